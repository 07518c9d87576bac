//! The signals that stop a peer.

use std::io;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::signal::unix::{self, SignalKind};

/// The kind of stop that a signal requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// SIGTERM or SIGINT: the configuration decides whether tasks stop.
    AsSet,
    /// SIGUSR1, sent by `rialtod --stop-tasks`: the tasks stop too.
    WithTasks,
}

/// The peer's signal handlers.
pub struct Signals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    with_tasks: unix::Signal,
}

impl Signals {
    /// Installs the handlers. These signals then no longer terminate the process.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: unix::signal(SignalKind::terminate())?,
            interrupt: unix::signal(SignalKind::interrupt())?,
            with_tasks: unix::signal(SignalKind::user_defined1())?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Stop {
        tokio::select! {
            _ = self.terminate.recv() => Stop::AsSet,
            _ = self.interrupt.recv() => Stop::AsSet,
            _ = self.with_tasks.recv() => Stop::WithTasks,
        }
    }
}

/// Signals the peer with process id `pid` to stop its tasks and exit.
pub fn stop_with_tasks(pid: i32) -> io::Result<()> {
    kill(Pid::from_raw(pid), Signal::SIGUSR1).map_err(io::Error::from)
}
