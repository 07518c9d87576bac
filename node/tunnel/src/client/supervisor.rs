//! Keeps one up-to-date process running while a table exists.

use std::io;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use rialto_node_process::child::Child;
use rialto_node_runner::{Failure, failed, succeeded};
use rialto_primitives::Backoff;
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, sleep_until};

use super::descriptors::{open_device, open_socket, set_offload};
use super::link::Link;
use super::{Settings, Shared, Status};
use crate::control::{Command, Notice, Setup, State};
use crate::table::{MachineId, Table};

/// The first retry is immediate. These are the pauses before further ones.
const BACKOFF: Backoff = Backoff::from_ms(100, 5_000);
/// This long without a failure resets the back-off.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// A process that forwards.
struct Process {
    link: Link,
    setup: Setup,
    /// Whether it runs another program file than the daemon, or has other settings.
    is_outdated: bool,
    state: State,
    /// The device's interface index.
    device: Option<u32>,
    has_table: bool,
}

impl Process {
    /// Waits for the state of a process that is started.
    async fn new(mut link: Link, setup: Setup, is_outdated: bool) -> Result<Self, String> {
        let state = link.wait_for(|notice, _| if let Notice::State(state) = notice { Some(state) } else { None });
        let Ok(state) = state.await else { return Err(link.end().await) };
        let device = if_nametoindex(&*setup.device).ok();
        Ok(Self { link, setup, is_outdated, state, device, has_table: false })
    }
}

pub(super) struct Supervisor {
    shared: Arc<Shared>,
    connections: Receiver<TcpStream>,
    probes: Receiver<Vec<MachineId>>,
    setup: Setup,
    process: Option<Process>,
    trouble: Option<String>,
    failures: u32,
    next_attempt: Instant,
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.shared.stopped.cancel();
    }
}

impl Supervisor {
    pub fn new(shared: Arc<Shared>, connections: Receiver<TcpStream>, probes: Receiver<Vec<MachineId>>) -> Self {
        let Settings { device, mac, listen, mtu, no_offload, .. } = shared.settings.clone();
        let setup = Setup { device, mac, listen, mtu, no_offload };
        Self {
            shared,
            connections,
            probes,
            setup,
            process: None,
            trouble: None,
            failures: 0,
            next_attempt: Instant::now(),
        }
    }

    pub async fn run(&mut self) -> Result<(), Failure> {
        let mut tables = self.shared.table.subscribe();
        self.adopt().await;
        while !self.shared.stop.is_cancelled() {
            let table = tables.borrow().clone();
            let is_wanted = matches!(table, Some(Some(_)));
            match table {
                Some(Some(table)) => self.reconcile(table).await,
                Some(None) => {
                    self.trouble = None;
                    self.end().await;
                }
                None => {}
            }
            self.publish(is_wanted);
            if self.trouble.is_none() {
                succeeded();
            }
            let (is_idle, is_due) =
                (self.process.as_ref().is_none_or(|process| process.link.is_idle()), self.needs_repair());
            tokio::select! {
                biased;
                () = self.shared.stop.cancelled() => {}
                _ = tables.changed() => self.process.iter_mut().for_each(|process| process.has_table = false),
                Some(event) = async { Some(self.process.as_mut()?.link.exchange().await) } => self.handle(event).await,
                Some(peers) = self.probes.recv(), if is_idle => self.send(Command::Probe(peers), None),
                Some(stream) = self.connections.recv(), if is_idle => {
                    self.send(Command::Connection, Some(stream.into()));
                }
                () = sleep_until(self.next_attempt), if is_wanted && is_due => {}
            }
        }
        Ok(())
    }

    /// After a panic, the session begins again. The process forwards meanwhile.
    async fn adopt(&mut self) {
        self.process = None;
        self.trouble = None;
        for found in Child::adopt_all(&self.shared.settings.dir).await {
            let mut link = Link::new(found);
            match link.greeting(&self.shared.settings.program).await {
                Ok((Some(setup), is_old)) if self.process.is_none() => {
                    let is_outdated = is_old || setup != self.setup;
                    self.process = Process::new(link, setup, is_outdated).await.ok();
                }
                _ => drop(link.end().await),
            }
        }
    }

    fn needs_repair(&self) -> bool {
        self.process.as_ref().is_none_or(|process| process.is_outdated || !process.state.has_device)
    }

    async fn reconcile(&mut self, table: Arc<Table>) {
        if self.needs_repair() && Instant::now() >= self.next_attempt {
            let repaired = match &mut self.process {
                Some(process) if !process.is_outdated => {
                    open_device(&self.setup.device, self.setup.mac).and_then(|device| {
                        set_offload(&device, !self.setup.no_offload)?;
                        process.link.send(&Command::Device, vec![device]);
                        (process.state.has_device, process.device) = (true, if_nametoindex(&*self.setup.device).ok());
                        Ok(())
                    })
                }
                _ => self.start(table.clone()).await,
            };
            match repaired {
                Ok(()) => self.trouble = None,
                Err(error) => self.fail(format!("cannot start: {error}")),
            }
        }
        if let Some(process) = self.process.as_mut().filter(|process| !process.has_table && process.link.is_idle()) {
            process.link.send(&Command::Table(table), Vec::new());
            process.has_table = true;
        }
    }

    /// Starts a process. Its predecessor works until the new program has shown that it runs. The socket and the device then
    /// stay open and queue their packets, but never have two readers.
    async fn start(&mut self, table: Arc<Table>) -> io::Result<()> {
        let (settings, setup) = (self.shared.settings.clone(), self.setup.clone());
        let (mut socket, mut device, mut legacy) = (None, None, None);
        // What can fail does so before a process starts or ends.
        if self.process.is_none() {
            (socket, device) = (Some(open_socket(setup.listen)?), Some(open_device(&setup.device, setup.mac)?));
        }
        let mut link = Link::start(&settings).await?;
        if link.greeting(&settings.program).await.is_err() {
            return Err(io::Error::other(link.end().await));
        }
        if let Some(mut old) = self.process.take() {
            old.link.send(&Command::HandOver, Vec::new());
            let pick = |notice, kept| if let Notice::Legacy(legacy) = notice { Some((legacy, kept)) } else { None };
            if let Ok((left, kept)) = old.link.wait_for(pick).await {
                let mut kept = kept.into_iter();
                socket = kept.next().filter(|_| old.setup.listen == setup.listen);
                device = kept.next().filter(|_| old.setup.device == setup.device);
                legacy = Some(left);
            }
            old.link.end().await;
        }
        let socket = socket.map_or_else(|| open_socket(setup.listen), Ok)?;
        let device = device.map_or_else(|| open_device(&setup.device, setup.mac), Ok)?;
        // The process reports a device that has just been deleted, and then gets a new one.
        let _ = set_offload(&device, !setup.no_offload);
        let takes_over = legacy.is_some();
        link.send(&Command::Start { setup: setup.clone(), table, legacy }, vec![socket, device]);
        let process = Process::new(link, setup, false).await.map_err(io::Error::other)?;
        tracing::info!(port = process.state.announcement.port, takes_over, "started the tunnel");
        self.process = Some(Process { has_table: true, ..process });
        Ok(())
    }

    async fn handle(&mut self, event: io::Result<Option<(Notice, Vec<OwnedFd>)>>) {
        match (event, &mut self.process) {
            (Ok(Some((Notice::State(state), _))), Some(process)) => process.state = state,
            (Ok(Some((Notice::Report(report), _))), _) => {
                let report = Some(Arc::new(report));
                self.shared.report.send_if_modified(|shown| std::mem::replace(shown, report) != *shown);
            }
            (Ok(_), _) => {}
            (Err(_), _) => {
                let cause = self.end().await.unwrap_or_default();
                self.fail(format!("has ended: {cause}"));
            }
        }
    }

    fn send(&mut self, command: Command, descriptor: Option<OwnedFd>) {
        if let Some(process) = &mut self.process {
            process.link.send(&command, descriptor.into_iter().collect());
        }
    }

    async fn end(&mut self) -> Option<String> {
        Some(self.process.take()?.link.end().await)
    }

    fn fail(&mut self, trouble: String) {
        failed(format_args!("the tunnel {trouble}"));
        if self.next_attempt.elapsed() >= STABLE_AFTER {
            self.failures = 0;
        }
        self.trouble = Some(trouble);
        let pause = if self.failures == 0 { Duration::ZERO } else { BACKOFF.delay(self.failures - 1) };
        self.next_attempt = Instant::now() + pause;
        self.failures = self.failures.saturating_add(1);
    }

    fn publish(&self, is_wanted: bool) {
        let working = self.process.as_ref().filter(|process| process.state.has_device);
        let status = Status {
            is_known: true,
            is_wanted,
            announcement: self.process.as_ref().map(|process| process.state.announcement.clone()),
            device: working.and_then(|process| process.device),
            // An outdated process that cannot be replaced still works.
            trouble: self.trouble.clone().filter(|_| working.is_none()),
        };
        self.shared.status.send_if_modified(|shown| std::mem::replace(shown, status) != *shown);
        self.shared.report.send_if_modified(|shown| shown.take_if(|_| self.process.is_none()).is_some());
    }
}
