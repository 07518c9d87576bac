//! Interactive terminals in tasks on other machines: `exec -it` and `attach` through the CLI, the API and the mesh.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use nix::errno::Errno;
use nix::libc;
use nix::pty::{Winsize, openpty};
use nix::sys::termios::{LocalFlags, tcgetattr};
use rialto_chaos::netns::{Machine, until};

use crate::{TIMEOUT, app_file, at_most, live, three};

/// A pseudo-terminal with `rialto` running on it.
pub struct Terminal {
    keys: File,
    /// The slave side, used to resize the terminal.
    end: OwnedFd,
    shown: Arc<Mutex<String>>,
    program: Child,
}

impl Terminal {
    pub fn begin(machine: &Machine, columns: u16, rows: u16, arguments: &[&str]) -> Self {
        let (master, end) = openpty(None, None).map(|pair| (pair.master, pair.slave)).unwrap();
        let rialto = machine.cli_command(arguments);
        // As the controlling terminal, it makes the kernel send SIGWINCH on a resize.
        let mut command = Command::new("setsid");
        command.args(["--ctty", "--wait"]).arg(rialto.get_program()).args(rialto.get_args()).env("TERM", "xterm");
        let stream = || Stdio::from(end.try_clone().unwrap());
        resize(&end, columns, rows);
        let program = command.stdin(stream()).stdout(stream()).stderr(stream()).spawn().unwrap();
        let shown = Arc::new(Mutex::new(String::new()));
        let (mut screen, seen) = (File::from(master.try_clone().unwrap()), shown.clone());
        // The thread ends when the terminal closes.
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count) = screen.read(&mut buffer) {
                seen.lock().unwrap().push_str(&String::from_utf8_lossy(&buffer[..count]));
            }
        });
        Self { keys: master.into(), end, shown, program }
    }

    pub fn resize(&self, columns: u16, rows: u16) {
        resize(&self.end, columns, rows);
    }

    pub fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).unwrap();
    }

    pub fn until_shown(&self, text: &str) {
        let probe = || match self.shown.lock().unwrap().clone() {
            shown if shown.contains(text) => Ok(()),
            shown => Err(format!("{shown:?}")),
        };
        until(text, TIMEOUT, probe).unwrap();
    }

    /// Starts a program in the remote shell, and ends it with Ctrl-C.
    pub fn interrupt_a_program(&mut self) {
        // A shell that is between two commands can miss the signal, so the program answers first.
        self.press("PS1='ready> '; sed s/ping/pong-/\npingpong\n");
        self.until_shown("pong-pong");
        self.press("\x03");
        // Until the prompt returns, the program may still read keys.
        self.until_shown("\nready> ");
    }

    /// Everything that `rialto` has written so far.
    pub fn output(&self) -> String {
        self.shown.lock().unwrap().clone()
    }

    /// Whether the terminal echoes keys, which it does not in raw mode.
    pub fn echoes(&self) -> bool {
        tcgetattr(&self.end).unwrap().local_flags.contains(LocalFlags::ECHO)
    }

    /// Waits for `rialto` to exit and returns its exit code.
    pub fn code(mut self) -> i32 {
        let ended = || match self.program.try_wait().unwrap() {
            Some(status) => Ok(status.code().unwrap()),
            None => Err(format!("{:?}", self.shown.lock().unwrap())),
        };
        until("the end of rialto", TIMEOUT, ended).unwrap().0
    }
}

impl Drop for Terminal {
    /// After a failed test, nothing else ends a program that waits for keys.
    fn drop(&mut self) {
        self.program.kill().ok();
        self.program.wait().ok();
    }
}

/// Sets both dimensions at once, as a terminal emulator does. `stty` sets one after the other.
fn resize(end: &OwnedFd, columns: u16, rows: u16) {
    let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the request only reads the size, which outlives the call.
    Errno::result(unsafe { libc::ioctl(end.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) }).unwrap();
}

#[test]
fn a_terminal_reaches_tasks_on_other_machines() {
    let Some(lab) = three() else { return };
    let text = "services:
  shell: {image: host, command: [sh], tty: true, stdin_open: true}
  reader: {image: host, command: [sh, -c, 'read line; echo got $$line; exit 5'], stdin_open: true, restart: 'no'}
";
    let file = app_file(&lab, "hands", text);
    lab.machine(0).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "hands"]).unwrap();
    let (rows, _) = lab.machine(0).ps_until("both", TIMEOUT, |rows| live(rows, "hands").len() == 2).unwrap();
    let elsewhere = |service: &str| {
        let at = rows.iter().find(|row| row.service == service).and_then(|row| row.machine.as_deref());
        let others: Vec<&Machine> = lab.machines().iter().filter(|machine| Some(machine.name()) != at).collect();
        assert_eq!(others.len(), 2, "{rows:?}");
        others
    };
    for machine in elsewhere("shell") {
        let mut terminal = Terminal::begin(machine, 91, 27, &["exec", "-it", "hands.shell.1", "--", "sh"]);
        terminal.press("stty size\n");
        terminal.until_shown("27 91");
        terminal.press("while stty size | grep -q 91; do sleep 0.1; done; stty size\n");
        terminal.resize(55, 19);
        terminal.until_shown("19 55");
        terminal.interrupt_a_program();
        terminal.press("exit 7\n");
        assert_eq!(terminal.code(), 7);
    }

    // Detaching from the task's own terminal leaves the task running.
    for (machine, size) in elsewhere("shell").into_iter().zip([(72, 31), (64, 33)]) {
        let mut terminal = Terminal::begin(machine, size.0, size.1, &["attach", "hands.shell.1"]);
        terminal.press("stty size\n");
        terminal.until_shown(&format!("{} {}", size.1, size.0));
        terminal.press("\x10\x11");
        assert_eq!(terminal.code(), 0);
    }
    let shell = |rows: &[rialto_protocol::api::TaskRow]| {
        rows.iter().any(|row| row.service == "shell" && row.state == "running" && row.attempt == 1)
    };
    lab.machine(0).ps_until("that the shell goes on", TIMEOUT, shell).unwrap();

    // Without a terminal, `attach` forwards standard input and returns the output and exit code.
    let attach = elsewhere("reader")[0].cli_command(&["attach", "hands.reader.1"]);
    let mut attach = at_most(TIMEOUT, &attach).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    attach.stdin.take().unwrap().write_all(b"news\n").unwrap();
    let output = attach.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stdout), (Some(5), b"got news\n".to_vec()));
}
