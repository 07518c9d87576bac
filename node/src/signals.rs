//! The signals that stop a peer.

use std::io;

use futures::FutureExt;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_node_upgrade::Installation;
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
    /// SIGUSR2, which an upgrade sends.
    upgrade: unix::Signal,
    is_upgrade: bool,
    has_received: bool,
}

impl Signals {
    /// Installs the handlers. These signals then no longer terminate the process.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: unix::signal(SignalKind::terminate())?,
            interrupt: unix::signal(SignalKind::interrupt())?,
            with_tasks: unix::signal(SignalKind::user_defined1())?,
            upgrade: unix::signal(SignalKind::user_defined2())?,
            is_upgrade: false,
            has_received: false,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Stop {
        let (stop, is_upgrade) = tokio::select! {
            // Any other signal takes precedence over an upgrade.
            biased;
            _ = self.terminate.recv() => (Stop::AsSet, false),
            _ = self.interrupt.recv() => (Stop::AsSet, false),
            _ = self.with_tasks.recv() => (Stop::WithTasks, false),
            _ = self.upgrade.recv(), if !self.has_received => (Stop::AsSet, true),
        };
        (self.is_upgrade, self.has_received) = (is_upgrade, true);
        Installation::of_process().inspect(|installation| installation.note_signal(is_upgrade));
        stop
    }

    /// Whether the last signal asks for the restart of an upgrade, which leaves the tasks and their network in place.
    pub(crate) fn is_upgrade(&self) -> bool {
        self.is_upgrade
    }

    /// Whether the machine's tasks must stop after the last signal. `is_set` is the setting `stop-tasks`.
    pub(crate) fn stops_tasks(&self, stop: Stop, is_set: bool) -> bool {
        !self.is_upgrade && (is_set || stop == Stop::WithTasks)
    }

    /// Takes a signal that arrived during the shutdown, so that a peer that was told to stop does not restart.
    pub(crate) fn finish(mut self) {
        self.next().now_or_never();
    }
}

/// Signals the peer with process id `pid` to stop its tasks and exit.
pub fn stop_with_tasks(pid: i32) -> io::Result<()> {
    kill(Pid::from_raw(pid), Signal::SIGUSR1).map_err(io::Error::from)
}
