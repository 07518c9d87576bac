//! Runs a command in a container and relays its standard streams to the client.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use libcontainer::oci_spec::runtime as oci;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{fchown, pipe2};
use rialto_data::api::ErrorCode;
use rialto_data::api::session::{Exec, FRAME_BYTES_MAX, Failed, Frame};
use rialto_node_base::sys::process::{Pidfd, reap};
use rialto_node_task::control::PROXY_VARIABLES;
use rialto_node_task::passwd;
use rialto_node_task::secret_variables::SecretVariables;

use super::frames::{Connection, Received};
use super::join::{self, Program};
use super::reaper::Check;
use super::session_processes::SessionProcesses;
use super::terminal::{self, Terminal};
use super::{Entered, broken, failed};

/// The most input to buffer for the process. Reading from the client pauses at this limit.
const PENDING_MAX: usize = 4 * FRAME_BYTES_MAX;
/// How often to send an empty frame to the client while the input buffer is full.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// `POLLRDHUP`, which nix lacks: the client closed its end, although input may still be unread.
const CLOSED: PollFlags = PollFlags::from_bits_retain(libc::POLLRDHUP);
/// The most reads of output after the process has exited. Other processes may still hold its streams.
const REST_READS_MAX: usize = 64;

/// Runs the command and returns its exit code. With `is_check`, a disconnect kills the command and its descendants.
pub fn run(entered: &Entered, exec: &Exec, is_check: bool, connection: &mut Connection) -> Result<i32, Failed> {
    let root = entered.root().map_err(broken("cannot open the container's root directory"))?;
    let spec: oci::Spec = entered.dir.read_oci_config().map_err(|error| {
        failed(ErrorCode::Internal, format!("cannot read the container's OCI configuration: {error}"))
    })?;
    let mut program = Program { has_reaper: is_check, ..program(entered, exec, &spec)? };
    let stream_error = broken("cannot create the standard streams");
    let owner = entered.owner(&program.user)?;
    let mut ends = ends(&root, exec, owner, &mut program).map_err(stream_error)?;
    let (error_reader, error_pipe) =
        pipe2(OFlag::O_CLOEXEC).map_err(|errno| broken("cannot create a pipe")(errno.into()))?;
    let processes = (!is_check).then(|| SessionProcesses::begin(&entered.plan.cgroup));
    let pid = join::start(entered, &program, &spec, &error_pipe).map_err(|error| {
        let startup_error = startup_error(&error_reader);
        failed(ErrorCode::Conflict, if startup_error.is_empty() { error.to_string() } else { startup_error })
    })?;
    // Close the ends that belong to the child.
    drop((program, error_pipe));
    let pidfd = Pidfd::of(pid.as_raw()).map_err(broken("cannot open the new process"))?;
    match (ends.relay(connection, &pidfd), processes) {
        (Relayed::Exited, _) => {}
        (Relayed::ClientGone, Some(processes)) => {
            // Closing a terminal hangs up its processes, so the input and output end first.
            drop(ends);
            processes.hang_up(pid, &pidfd);
        }
        // The streams stay open, because closing them could end the first process and release the others.
        (Relayed::ClientGone, None) => Check { reaper: pid.as_raw(), cgroup: entered.plan.cgroup.clone() }.kill(&pidfd),
    }
    let code = reap(pid);
    let startup_error = startup_error(&error_reader);
    if !startup_error.is_empty() {
        let _ = connection.send(&Frame::ErrorOutput(format!("rialto: {startup_error}\n").into_bytes()));
    }
    Ok(code)
}

fn program(entered: &Entered, exec: &Exec, spec: &oci::Spec) -> Result<Program, Failed> {
    let invalid = |message: String| failed(ErrorCode::Invalid, message);
    if exec.command.first().is_none_or(String::is_empty) {
        return Err(invalid("no command was given".into()));
    }
    let words = exec.command.iter().chain(&exec.environment).chain(&exec.user).chain(&exec.working_dir);
    if words.into_iter().any(|word| word.contains('\0')) {
        return Err(invalid("the command, environment, user and working directory must not contain NUL bytes".into()));
    }
    let own =
        spec.process().as_ref().ok_or_else(|| invalid("the container's OCI configuration has no process".into()))?;
    let secrets = entered.secret_variables(spec).map_err(broken("cannot read the variables from secrets"))?;
    let mut environment = environment(own, secrets, exec);
    if exec.terminal.is_some() && !environment.iter().any(|line| line.starts_with(b"TERM=")) {
        environment.push("TERM=xterm".into());
    }
    let user = match &exec.user {
        Some(user) => passwd::user_of(format!("/proc/{}/root", entered.init).as_ref(), user).map_err(invalid)?,
        None => passwd::User {
            uid: own.user().uid(),
            gid: own.user().gid(),
            groups: own.user().additional_gids().clone().unwrap_or_default(),
        },
    };
    if !environment.iter().any(|line| line.starts_with(b"HOME=")) {
        let home = passwd::home_of(format!("/proc/{}/root", entered.init).as_ref(), user.uid);
        environment.push(format!("HOME={}", home.as_deref().unwrap_or("/")).into());
    }
    let working_dir = exec.working_dir.clone().unwrap_or_else(|| own.cwd().display().to_string());
    let none = || File::open("/dev/null").map(OwnedFd::from).map_err(broken("/dev/null"));
    let streams = [none()?, none()?, none()?];
    let terminal = exec.terminal.is_some();
    Ok(Program {
        arguments: exec.command.clone(),
        environment,
        working_dir,
        user,
        streams,
        terminal,
        has_reaper: false,
    })
}

/// The variables of a command, as `NAME=VALUE`. Those of its session override those from secrets, which override those
/// of the container.
fn environment(container: &oci::Process, secrets: SecretVariables, exec: &Exec) -> Vec<Vec<u8>> {
    let of_secrets = secrets.0.iter().map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes()].concat());
    let of_session = proxy_variables().into_iter().chain(exec.environment.iter().cloned()).map(String::into_bytes);
    let name_of = |line: &[u8]| line.split(|byte| *byte == b'=').next().unwrap_or_default().to_vec();

    let mut lines: Vec<Vec<u8>> = container.env().iter().flatten().map(|line| line.clone().into_bytes()).collect();
    for added in [of_secrets.collect::<Vec<_>>(), of_session.collect()] {
        let names: Vec<Vec<u8>> = added.iter().map(|line| name_of(line)).collect();
        lines.retain(|line| !names.contains(&name_of(line)));
        lines.extend(added);
    }
    lines
}

/// The HTTP proxy, if the daemon has given one to this session. Programs differ in the case of the names that they read.
fn proxy_variables() -> Vec<String> {
    let mut variables = Vec::new();
    for name in PROXY_VARIABLES {
        if let Ok(value) = std::env::var(name) {
            variables.extend([format!("{name}={value}"), format!("{}={value}", name.to_ascii_lowercase())]);
        }
    }
    variables
}

/// This process's ends of the command's standard streams.
struct Ends {
    input: Option<File>,
    /// Standard output (or the terminal) and standard error. The flag is set for standard error.
    outputs: Vec<(bool, File)>,
    master: Option<OwnedFd>,
    pending: Vec<u8>,
    input_ended: bool,
}

/// Creates the streams and stores the child's ends in `program`. `owner` is a host UID.
fn ends(root: &File, exec: &Exec, owner: u32, program: &mut Program) -> io::Result<Ends> {
    let mut ends =
        Ends { input: None, outputs: Vec::new(), master: None, pending: Vec::new(), input_ended: !exec.input };
    if let Some(size) = exec.terminal {
        let Terminal { master, slave } = Terminal::open(root, size, owner)?;
        program.streams = [slave.try_clone()?, slave.try_clone()?, slave];
        ends.input = Some(master.try_clone()?.into());
        ends.outputs.push((false, master.try_clone()?.into()));
        ends.master = Some(master);
    } else {
        if exec.input {
            let (stdin, input) = pipe2(OFlag::O_CLOEXEC)?;
            fchown(&stdin, Some(owner.into()), None)?;
            program.streams[0] = stdin;
            ends.input = Some(input.into());
        }
        for (at, is_error) in [(1, false), (2, true)] {
            let (output, stream) = pipe2(OFlag::O_CLOEXEC)?;
            // The process may also open the stream by path, such as `/dev/stdout`.
            fchown(&stream, Some(owner.into()), None)?;
            program.streams[at] = stream;
            ends.outputs.push((is_error, output.into()));
        }
    }
    for fd in ends.input.iter().chain(ends.outputs.iter().map(|(_, file)| file)) {
        fcntl(fd.as_fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    }
    Ok(ends)
}

/// The reason why a relay has ended.
#[derive(Debug, PartialEq, Eq)]
enum Relayed {
    /// The process has exited, and its output is sent.
    Exited,
    ClientGone,
}

impl Ends {
    /// Relays data in both directions.
    fn relay(&mut self, connection: &mut Connection, pidfd: &Pidfd) -> Relayed {
        // Frames that arrived with the first one are already buffered and will not wake `poll`.
        let held = connection.held().map(|frame| frame.map_or(Received::Nothing, Received::Frame));
        let mut stays = self.receive(held, connection, pidfd);
        self.copy_input();
        while stays {
            let began = Instant::now();
            let (received, ended) = self.wait(connection, pidfd);
            if ended {
                // Other processes may hold the streams forever. Send the available output and do not wait for more.
                for _ in 0..REST_READS_MAX {
                    if !self.copy_outputs(connection) {
                        break;
                    }
                }
                return Relayed::Exited;
            }
            match (received, self.has_capacity()) {
                (true, true) => {
                    let received = connection.receive();
                    stays = self.receive(received, connection, pidfd);
                }
                (true, false) => stays = false,
                // The proxy that forwards input is blocked. It detects a disconnected client only by writing to it.
                (false, false) if began.elapsed() >= PROBE_INTERVAL => {
                    let _ = connection.send(&Frame::Output(Vec::new()));
                }
                (false, _) => {}
            }
            if stays {
                self.copy_input();
                self.copy_outputs(connection);
            }
        }
        Relayed::ClientGone
    }

    /// Returns whether the input buffer can take more data.
    fn has_capacity(&self) -> bool {
        self.pending.len() < PENDING_MAX
    }

    /// Waits for any event. Returns whether the client is readable (or has disconnected, if the input buffer is full)
    /// and whether the process has exited.
    fn wait(&self, connection: &Connection, pidfd: &Pidfd) -> (bool, bool) {
        let mut fds = vec![
            PollFd::new(pidfd.0.as_fd(), PollFlags::POLLIN),
            PollFd::new(connection.fd(), if self.has_capacity() { PollFlags::POLLIN } else { CLOSED }),
        ];
        if let Some(input) = self.input.as_ref().filter(|_| !self.pending.is_empty()) {
            fds.push(PollFd::new(input.as_fd(), PollFlags::POLLOUT));
        }
        fds.extend(self.outputs.iter().map(|(_, file)| PollFd::new(file.as_fd(), PollFlags::POLLIN)));
        let timeout = match self.has_capacity() {
            true => PollTimeout::NONE,
            false => PollTimeout::try_from(PROBE_INTERVAL).unwrap_or(PollTimeout::MAX),
        };
        match poll(&mut fds, timeout) {
            Ok(_) => (fds[1].any().unwrap_or(true), fds[0].any().unwrap_or(true)),
            Err(_) => (false, false),
        }
    }

    /// Handles a received frame and all buffered ones. Returns `false` if the client has disconnected.
    fn receive(&mut self, mut received: io::Result<Received>, connection: &mut Connection, pidfd: &Pidfd) -> bool {
        loop {
            match received {
                Ok(Received::Frame(Frame::Input(bytes))) => self.pending.extend(bytes),
                Ok(Received::Frame(Frame::InputEnd)) => self.input_ended = true,
                Ok(Received::Frame(Frame::Resize(size))) => {
                    if let Some(master) = &self.master {
                        let _ = terminal::resize(master, size);
                    }
                }
                Ok(Received::Frame(Frame::Signal(number))) => drop(pidfd.signal(i32::from(number.min(64)))),
                Ok(Received::Frame(_)) => return false,
                Ok(Received::Nothing) => return true,
                Ok(Received::Gone) | Err(_) => return false,
            }
            received = connection.held().map(|frame| frame.map_or(Received::Nothing, Received::Frame));
        }
    }

    fn copy_input(&mut self) {
        let Some(input) = &mut self.input else {
            return self.pending.clear();
        };
        while !self.pending.is_empty() {
            match input.write(&self.pending) {
                Ok(count) => drop(self.pending.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The process closed its standard input.
                Err(_) => {
                    self.input = None;
                    return self.pending.clear();
                }
            }
        }
        if self.input_ended {
            if let Some(master) = self.input.as_mut().filter(|_| self.master.is_some()) {
                // A terminal signals the end of input with the EOT character.
                let _ = master.write(&[4]);
            }
            self.input = None;
        }
    }

    /// Sends the available output. Returns whether there was any.
    fn copy_outputs(&mut self, connection: &mut Connection) -> bool {
        let mut any = false;
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        self.outputs.retain_mut(|(is_error, file)| match file.read(&mut buffer) {
            Ok(0) => false,
            Ok(count) => {
                any = true;
                let bytes = buffer[..count].to_vec();
                let frame = if *is_error { Frame::ErrorOutput(bytes) } else { Frame::Output(bytes) };
                // Keep the stream open after a failure: the next poll reports the disconnect.
                let _ = connection.send(&frame);
                true
            }
            Err(error) => matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted),
        });
        any
    }
}

/// Reads the child's startup error without blocking. The writer has exited or is about to.
fn startup_error(error_reader: &OwnedFd) -> String {
    const BYTES_MAX: usize = 1024;
    let Ok(file) = error_reader.try_clone() else { return String::new() };
    let _ = fcntl(error_reader.as_fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK));
    let mut bytes = vec![0; BYTES_MAX];
    let count = File::from(file).read(&mut bytes).unwrap_or(0);
    String::from_utf8_lossy(&bytes[..count]).into_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_disconnect_is_noticed_while_the_process_reads_no_input() {
        let mut process = Command::new("sleep").arg("30").spawn().unwrap();
        let pidfd = Pidfd::of(process.id() as i32).unwrap();
        let (_unread, input) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK).unwrap();
        let pending = vec![0; 2 * PENDING_MAX];
        let mut ends =
            Ends { input: Some(input.into()), outputs: Vec::new(), master: None, pending, input_ended: false };
        let (mut client, connection) = UnixStream::pair().unwrap();
        client.write_all(&Frame::Input(vec![0]).encode()).unwrap();
        // Like the proxy, leave the other direction open.
        client.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(ends.relay(&mut Connection::new(connection), &pidfd), Relayed::ClientGone);
        process.kill().unwrap();
        process.wait().unwrap();
    }
}
