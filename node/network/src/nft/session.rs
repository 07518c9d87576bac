//! Loads small scripts through one `nft --interactive` process. Starting `nft` costs several times more than such a script.
//!
//! The process runs each line as one transaction and prints nothing if it succeeds. A second command with a known output
//! marks the end of the response. Any other output is an error.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nix::libc::{self, PIPE_BUF};
use rialto_node_base::background;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{LOADING_MAX, failure};

/// A command without an effect, and the start of its only line of output.
const MARKER: &str = "describe meta length\n";
const MARKER_OUTPUT: &str = "meta expression, datatype ";
/// The longest line. A write of at most `PIPE_BUF` bytes is atomic, so `nft` never runs a part of a transaction.
const LINE_BYTES_MAX: usize = PIPE_BUF - MARKER.len();
/// The most output of one script to read.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// How many scripts one process runs. It keeps a history of them in memory.
const SCRIPTS_MAX: usize = 1_000;
/// How long an unused process is kept.
const IDLE: Duration = Duration::from_secs(10);

/// The time slice of the process. Threads with a shorter one preempt it.
const SLICE: Duration = Duration::from_millis(30);

/// Starts the process on demand, and ends it when it is idle.
#[derive(Default)]
pub struct Session {
    idle: Arc<Mutex<Option<Process>>>,
    /// Ends the idle process.
    timer: Option<AbortOnDropHandle<()>>,
    /// Whether this build of `nft` has no usable interactive mode.
    is_unsupported: bool,
}

struct Process {
    child: Child,
    input: ChildStdin,
    output: BufReader<Receiver>,
    scripts: usize,
}

impl Session {
    /// Loads a script atomically. Each of its lines must be a complete command.
    pub async fn run(&mut self, script: &str) -> io::Result<()> {
        let Some(line) = as_one_line(script) else { return super::run(script).await };
        let Some(mut process) = self.take_process().await else { return super::run(script).await };
        let output = process.exchange(&line).await?;
        if !output.is_empty() {
            return Err(failure(&output));
        }
        if process.scripts < SCRIPTS_MAX {
            self.keep(process);
        }
        Ok(())
    }

    async fn take_process(&mut self) -> Option<Process> {
        self.timer = None;
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(mut process) = idle
            && matches!(process.child.try_wait(), Ok(None))
        {
            return Some(process);
        }
        if self.is_unsupported {
            return None;
        }
        let started = Process::start().await;
        self.is_unsupported = started.is_err();
        started
            .inspect_err(|error| tracing::debug!(%error, "cannot keep nft running; starting it for each change"))
            .ok()
    }

    fn keep(&mut self, process: Process) {
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(process);
        let idle = self.idle.clone();
        self.timer = Some(AbortOnDropHandle::new(background::spawn(async move {
            sleep(IDLE).await;
            idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        })));
    }
}

impl Process {
    async fn start() -> io::Result<Self> {
        let (output, output_in) = io::pipe()?;
        let mut child = Command::new("nft")
            .arg("--interactive")
            // Keep `nft` from reading the user's key bindings and from writing a history file.
            .env("HOME", "/dev/null")
            .env("TERM", "dumb")
            .stdin(std::process::Stdio::piped())
            .stdout(output_in.try_clone()?)
            .stderr(output_in)
            .kill_on_drop(true)
            .spawn()?;
        child.id().into_iter().for_each(yield_to_others);
        let input = child.stdin.take().ok_or_else(|| io::Error::other("cannot open the standard input of nft"))?;
        let output = BufReader::new(Receiver::from_owned_fd(OwnedFd::from(output))?);
        let mut process = Self { child, input, output, scripts: 0 };
        // The line editor may print warnings when it starts.
        process.exchange("").await?;
        // Some line editors echo their input, which would look like an error.
        let echo = process.exchange("").await?;
        if echo.is_empty() { Ok(process) } else { Err(failure(&echo)) }
    }

    /// Sends a line and returns its output.
    async fn exchange(&mut self, line: &str) -> io::Result<String> {
        self.scripts += 1;
        let exchange = async {
            self.input.write_all([line, MARKER].concat().as_bytes()).await?;
            let (mut lines, mut output) = ((&mut self.output).take(OUTPUT_BYTES_MAX).lines(), String::new());
            while let Some(line) = lines.next_line().await? {
                if line.starts_with(MARKER_OUTPUT) {
                    return Ok(output);
                }
                output.extend([line.as_str(), "\n"]);
            }
            Err(failure(&format!("the response is incomplete\n{output}")))
        };
        timeout(LOADING_MAX, exchange).await.map_err(|_| io::Error::other("nft timed out"))?
    }
}

/// Makes a process give way to threads that wake up, such as those that start the task whose rules it loads. Its share of
/// the CPU stays the same. Kernels before 6.12 ignore the slice.
fn yield_to_others(pid: u32) {
    // SAFETY: the structure has only integers.
    let mut wanted: libc::sched_attr = unsafe { std::mem::zeroed() };
    (wanted.size, wanted.sched_policy) = (size_of::<libc::sched_attr>() as u32, libc::SCHED_BATCH as u32);
    wanted.sched_runtime = SLICE.as_nanos() as u64;
    // SAFETY: the calls take integers, and a structure that states its own size.
    unsafe {
        wanted.sched_nice = libc::getpriority(libc::PRIO_PROCESS, pid);
        libc::syscall(libc::SYS_sched_setattr, pid, &raw const wanted, 0);
    }
}

/// Joins the commands of a script. Returns `None` if the line would be too long, or if it has a comment or a character
/// that a line editor may interpret.
fn as_one_line(script: &str) -> Option<String> {
    let line = script.trim_end().replace('\n', "; ");
    let is_plain = line.bytes().all(|byte| matches!(byte, b' '..=b'~') && byte != b'#');
    (is_plain && line.len() < LINE_BYTES_MAX).then(|| line + "\n")
}

#[cfg(test)]
mod tests {
    use super::super::super::namespace::Namespace;
    use super::super::{probe, shown};
    use super::*;

    #[test]
    fn only_short_plain_scripts_become_one_line() {
        assert_eq!(as_one_line("add chain t a\nflush chain t a\n").unwrap(), "add chain t a; flush chain t a\n");
        assert_eq!(as_one_line(&"a".repeat(LINE_BYTES_MAX - 1)).unwrap().len() + MARKER.len(), PIPE_BUF);
        for script in ["a # b\nc\n", "a\tb\n", &"a".repeat(LINE_BYTES_MAX)] {
            assert_eq!(as_one_line(script), None);
        }
    }

    #[tokio::test]
    async fn scripts_are_atomic_and_the_session_survives_errors_and_kills() {
        let namespace = match probe().and(Namespace::with_loopback().await) {
            Ok(namespace) => namespace,
            Err(error) => return rialto_test_support::skip(format!("cannot load nftables rules: {error}")),
        };
        let checks = async |_| {
            let mut session = Session::default();
            let pid = |session: &Session| session.idle.lock().unwrap().as_ref().and_then(|process| process.child.id());
            let add = |number: u8| format!("add element ip t s {{ 192.0.2.{number} }}\n");
            session.run("add table ip t\nadd set ip t s { type ipv4_addr; }\n").await?;
            let first = pid(&session);
            session.run(&add(1)).await?;
            assert!(pid(&session) == first && first.is_some() != session.is_unsupported);
            let error = session.run(&(add(2) + "delete chain ip t missing\n")).await.unwrap_err();
            assert!(error.to_string().contains("Error"), "{error}");
            session.run(&add(3)).await?;
            if let Some(pid) = pid(&session) {
                rialto_node_base::sys::process::Pidfd::of(pid as i32)?.kill();
            }
            session.run(&add(4)).await?;
            session.run(&add(5).repeat(200)).await?;
            Ok(shown("ip", "t").await.unwrap())
        };
        let table = namespace.configure(checks).await.unwrap();
        let loaded: Vec<u8> = (1..=5).filter(|number| table.contains(&format!("192.0.2.{number}"))).collect();
        assert_eq!(loaded, [1, 3, 4, 5]);
    }
}
