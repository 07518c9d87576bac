//! Obtains the passphrase for a restore, from the environment or from the terminal.

use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal};
use std::os::unix::ffi::OsStringExt;

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

/// Returns the variable's value, or else prompts. Returns `None` if there is neither a value nor a terminal.
pub fn obtain(variable: Option<OsString>) -> io::Result<Option<Vec<u8>>> {
    if let Some(value) = variable.filter(|value| !value.is_empty()) {
        return Ok(Some(value.into_vec()));
    }
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Ok(None);
    }
    let before = tcgetattr(&stdin)?;
    let mut hidden = before.clone();
    hidden.local_flags.remove(LocalFlags::ECHO);
    hidden.local_flags.insert(LocalFlags::ECHONL);
    tcsetattr(&stdin, SetArg::TCSAFLUSH, &hidden)?;
    eprint!("Passphrase of the backup: ");
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    tcsetattr(&stdin, SetArg::TCSANOW, &before)?;
    read.map(|_| Some(line.trim_end_matches(['\r', '\n']).into()))
}
