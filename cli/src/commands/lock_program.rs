//! Supervises a child process that may run only while a lease is held.

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use nix::sys::signal::{SigHandler, SigSet, Signal, killpg};
use nix::unistd::{Pid, getpgrp, tcgetpgrp, tcsetpgrp};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until};

use super::lock_session::Session;
use crate::exit::{Exit, Failure};
use crate::output::report;

/// The child gets SIGTERM this long before the lease expires, or a quarter of the TTL if that is less.
const GRACE_MAX: Duration = Duration::from_secs(5);
/// The child gets SIGKILL this long before the lease expires, because a kill takes time.
const MARGIN: Duration = Duration::from_millis(300);
/// The time between SIGTERM and SIGKILL if the lease has already ended.
const KILL_DELAY: Duration = Duration::from_secs(1);

/// The lock or leadership that the child runs under.
pub struct Held<'a> {
    pub name: &'a str,
    pub token: i64,
    pub ttl: Duration,
}

/// Runs the child until it exits. The caller releases the lease.
///
/// # Errors
///
/// The child could not be started, or was terminated because the lease could not be renewed.
pub async fn run(command: &[String], held: &Held<'_>, session: &Session) -> Result<Exit, Failure> {
    let (program, arguments) = command.split_first().ok_or_else(|| Failure::usage("no command was given"))?;
    let mut signals = Signals::new()?;
    // Ignore Ctrl-Z. If this process were suspended, it would stop renewing the lease. The child inherits the setting;
    // if it were suspended, it would hold the lock indefinitely.
    // SAFETY: `SigIgn` installs no handler function.
    let ignored = unsafe { nix::sys::signal::signal(Signal::SIGTSTP, SigHandler::SigIgn) };
    ignored.map_err(io::Error::from)?;
    let mut starting = Command::new(program);
    starting.args(arguments).env("RIALTO_FENCE_TOKEN", held.token.to_string()).env("RIALTO_LOCK", held.name);
    // Use a new process group, so that signals also reach the child's descendants.
    starting.process_group(0);
    #[cfg(target_os = "linux")]
    // SAFETY: the closure makes one system call, which is allowed between fork and exec.
    unsafe {
        // If this process is killed, the lease is no longer renewed, so the child must die too.
        starting.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?));
    }
    let mut child = tokio::process::Command::from(starting).spawn().map_err(|error| not_started(program, &error))?;
    let Some(group) = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw) else {
        return Err(Failure::new(Exit::Own, format!("cannot get the process ID of {program}")));
    };
    let _terminal = Foreground::give(group);
    let grace = GRACE_MAX.min(held.ttl / 4);
    let mut sent_at: Option<Instant> = None;
    let mut killed = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            signal = signals.next() => drop(killpg(group, signal)),
            () = session.is_about_to_end(grace), if sent_at.is_none() => {
                report(format!("{}: the lease {}; sending SIGTERM to the command", held.name, if session.has_ended() {
                    "has ended"
                } else {
                    "cannot be renewed"
                }));
                sent_at = Some(Instant::now());
                let _ = killpg(group, Signal::SIGTERM);
            }
            () = too_late(session, sent_at), if sent_at.is_some() && !killed => {
                killed = true;
                let _ = killpg(group, Signal::SIGKILL);
            }
        }
    };
    if sent_at.is_some() {
        // No descendant may outlive the lease.
        let _ = killpg(group, Signal::SIGKILL);
        return Err(Failure::new(Exit::Own, format!("lost the lock {}; the command was terminated", held.name)));
    }
    Ok(Exit::Task(code_of(status)))
}

/// Waits until the child must be killed.
async fn too_late(session: &Session, sent_at: Option<Instant>) {
    session.is_about_to_end(MARGIN).await;
    if let Some(sent_at) = sent_at.filter(|_| session.has_ended()) {
        sleep_until(sent_at + KILL_DELAY).await;
    }
}

fn not_started(program: &str, error: &io::Error) -> Failure {
    let code = if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
    Failure::new(Exit::Task(code), format!("{program}: {error}"))
}

/// Converts an exit status to a code, as a shell does.
fn code_of(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// The signals to forward to a program.
pub struct Signals(Vec<(Signal, tokio::signal::unix::Signal)>);

impl Signals {
    pub fn new() -> io::Result<Self> {
        use Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
        Self::of(&[SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2])
    }

    pub fn of(kinds: &[Signal]) -> io::Result<Self> {
        let open = |&kind: &Signal| Ok((kind, signal(SignalKind::from_raw(kind as i32))?));
        kinds.iter().map(open).collect::<io::Result<_>>().map(Self)
    }

    pub async fn next(&mut self) -> Signal {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        let waiting = self.0.iter_mut().map(|(kind, signal)| {
            let kind = *kind;
            Box::pin(async move {
                signal.recv().await;
                kind
            })
        });
        futures::future::select_all(waiting).await.0
    }
}

/// Makes the child's process group the terminal's foreground group until this value is dropped.
struct Foreground(Pid);

impl Foreground {
    fn give(group: Pid) -> Option<Self> {
        let own = getpgrp();
        let stdin = io::stdin();
        if tcgetpgrp(&stdin).ok()? != own {
            return None;
        }
        tcsetpgrp(&stdin, group).ok()?;
        // The child may have been stopped for reading the terminal while in the background.
        let _ = killpg(group, Signal::SIGCONT);
        Some(Self(own))
    }
}

impl Drop for Foreground {
    fn drop(&mut self) {
        // A background process that calls `tcsetpgrp` is stopped by SIGTTOU unless it blocks that signal.
        let mut stops = SigSet::empty();
        stops.add(Signal::SIGTTOU);
        if stops.thread_block().is_ok() {
            let _ = tcsetpgrp(io::stdin(), self.0);
            let _ = stops.thread_unblock();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_match_the_shell() {
        let of = |raw| code_of(ExitStatus::from_raw(raw));
        assert_eq!((of(0), of(3 << 8), of(15)), (0, 3, 143));
    }
}
