//! Controls the user's terminal: its size, raw mode, password prompts and input.

use std::io::{self, BufRead, IsTerminal, Read};
use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::libc;
use nix::sys::termios::{LocalFlags, SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use nix::unistd::{getpid, tcgetpgrp};
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Size};
use tokio::sync::mpsc;

/// Returns whether stdin and stdout are both terminals.
pub fn is_there() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Returns whether a user has typed this command at a terminal, without a redirection and in the foreground. A shell
/// makes such a command the leader of the terminal's process group. In a script, the script is the leader.
pub fn is_ours() -> bool {
    let leads = match tcgetpgrp(io::stdin()) {
        Ok(leader) => leader == getpid(),
        // A program has opened the terminal just for this process, without job control.
        Err(error) => error == Errno::ENOTTY,
    };
    leads && is_there() && io::stderr().is_terminal()
}

/// Returns the terminal size of stdout or stderr, or 80 by 24 if neither has one.
pub fn size() -> Size {
    let result = [libc::STDOUT_FILENO, libc::STDERR_FILENO].into_iter().find_map(size_of);
    result.unwrap_or(Size { columns: 80, rows: 24 })
}

fn size_of(descriptor: i32) -> Option<Size> {
    let mut size = libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: `TIOCGWINSZ` writes one `winsize`, and `size` is one.
    let result = unsafe { libc::ioctl(descriptor, libc::TIOCGWINSZ, &raw mut size) };
    (result == 0 && size.ws_col > 0).then_some(Size { columns: size.ws_col, rows: size.ws_row })
}

/// Raw mode, in which every key is passed through. Dropping it restores the terminal's settings.
#[derive(Debug)]
pub struct Raw(Termios);

impl Raw {
    pub fn begin() -> io::Result<Self> {
        let stdin = io::stdin();
        let before = tcgetattr(stdin.as_fd())?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(stdin.as_fd(), SetArg::TCSANOW, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin().as_fd(), SetArg::TCSANOW, &self.0);
    }
}

/// Prompts on stderr and reads a line without echo.
pub fn read_password(question: &str) -> io::Result<String> {
    let stdin = io::stdin();
    let before = tcgetattr(stdin.as_fd())?;
    let mut unseen = before.clone();
    unseen.local_flags.remove(LocalFlags::ECHO);
    unseen.local_flags.insert(LocalFlags::ECHONL);
    eprint!("{}", crate::output::printable(question));
    tcsetattr(stdin.as_fd(), SetArg::TCSAFLUSH, &unseen)?;
    let _restored = Raw(before);
    let mut line = String::new();
    stdin.lock().read_line(&mut line)?;
    Ok(line)
}

/// Reads stdin in chunks on a detached thread, until end of file.
pub fn input() -> mpsc::Receiver<Vec<u8>> {
    let (send, receive) = mpsc::channel(4);
    std::thread::spawn(move || {
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            match io::stdin().lock().read(&mut buffer) {
                Ok(0) => return,
                Ok(count) => {
                    if send.blocking_send(buffer[..count].to_vec()).is_err() {
                        return;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    });
    receive
}
