//! Keeps one copy's process running, gives it its orders, and carries its reports and register requests.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rialto_data::base::codec;
use rialto_data::model::copies::{CopyOrder, CopyReport, Fault, Intent, Role};
use rialto_data::model::register::{Operation, RegisterReply, RegisterRequest};
use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_process::launch::Program;
use rialto_node_runner::{failed, joined, succeeded};
use rialto_primitives::Backoff;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::connection::{Connection, connect};
use super::listener::Port;
use super::{Daemon, Settings, explain, launch};
use crate::control::{Command, Notice, Request, VERSION};
use crate::layout::Layout;
use crate::{frontend, lock, superseded};

const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of register requests of one copy that may be unanswered.
const REGISTER_REQUESTS_MAX: usize = 64;
const BACKOFF: Backoff = Backoff::from_ms(100, 10_000);
/// A process that has run for this long resets the pause.
const STABLE: Duration = Duration::from_secs(60);
/// The number of quick deaths after which a copy reports a fault.
const DEATHS_TOLERATED: u32 = 2;
/// How long a process that has closed its session may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// What a supervisor shares with the callers of [`super::Copies`].
pub(super) struct LocalCopy {
    pub layout: Layout,
    pub settings: Arc<Settings>,
    pub daemon: Arc<dyn Daemon>,
    pub report: Mutex<Option<CopyReport>>,
    pub session: watch::Sender<Session>,
    pub superseded_changed: Arc<Notify>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Session {
    /// Counts the sessions.
    pub number: u64,
    pub is_open: bool,
    pub is_outdated: bool,
}

impl LocalCopy {
    pub async fn register(&self, operation: Operation) -> Option<RegisterReply> {
        let request = RegisterRequest::new(self.layout.volume, operation);
        timeout(REGISTER_TIMEOUT, self.daemon.register(request)).await.ok().flatten()
    }

    /// Asks an outdated process to exit unless its volume is in use. Returns whether it does.
    pub async fn replace(&self) -> bool {
        // A new process takes its role from the register, while a running one needs no quorum.
        if !self.session.borrow().is_outdated || self.register(Operation::Read).await.is_none() {
            return false;
        }
        let ask = async { Connection::open(&self.layout, &Request::Exit { if_unused: true }).await?.response().await };
        matches!(timeout(REGISTER_TIMEOUT, ask).await, Ok(Ok(_)))
    }

    /// Makes a mount of the process visible, if an earlier daemon has started that in another mount namespace.
    pub async fn show(self: &Arc<Self>, at: PathBuf) -> io::Result<()> {
        self.blocking(move |copy| frontend::show(copy.layout.process().ok_or(io::ErrorKind::NotFound)?.pid, &at)).await
    }

    fn close_session(&self) {
        self.session.send_modify(|session| *session = Session { number: session.number, ..Session::default() });
    }

    fn publish(&self, report: CopyReport) {
        if lock(&self.report).replace(report.clone()).as_ref() != Some(&report) {
            self.daemon.report(self.layout.volume, report);
        }
    }

    /// Reports that the copy has no process. What the last one knew about the data remains true.
    fn publish_absence(&self, role: Role, fault: Option<Fault>) {
        let mut report = lock(&self.report).clone().unwrap_or_default();
        (report.role, report.fault, report.blocked) = (role, fault, None);
        (report.is_mounted, report.is_outdated) = (false, false);
        report.resyncing.clear();
        report.silent.clear();
        self.publish(report);
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let copy = self.clone();
        spawn_blocking(move || work(&copy)).await?
    }

    pub async fn end_process(self: &Arc<Self>) -> io::Result<()> {
        self.blocking(|copy| {
            launch::end(&copy.layout)?;
            launch::remove_cgroup(&launch::cgroup(&copy.settings, &copy.layout));
            Ok(())
        })
        .await
    }
}

pub(super) struct Supervisor {
    pub copy: Arc<LocalCopy>,
    /// It closes when the daemon stops.
    pub orders: watch::Receiver<Option<CopyOrder>>,
    pub port: watch::Receiver<Option<Port>>,
    /// The role with which the last process ended in good order.
    pub farewell: Option<Role>,
}

impl Supervisor {
    /// Returns true once the copy is deleted, and false when the daemon stops. After a panic, it adopts the process again.
    pub async fn run(&mut self) -> bool {
        self.copy.close_session();
        let mut failures = 0;
        while self.orders.has_changed().is_ok() {
            let order = self.orders.borrow_and_update().as_ref().map(|order| (order.intent, order.size));
            let began = Instant::now();
            let outcome = match order {
                Some((Intent::Delete { .. }, _)) if self.may_delete(failures) => match self.delete().await {
                    Ok(()) => return true,
                    Err(error) => Err(Fault::Failed(format!("cannot delete the copy: {error}"))),
                },
                Some((Intent::Stop, _)) if connect(&self.copy.layout).await.is_err() => self.stop().await,
                _ => self.keep_running(order.map(|(_, size)| size)).await,
            };
            failures = if outcome.is_ok() || began.elapsed() > STABLE { 0 } else { failures };
            let Err(fault) = outcome else { continue };
            failures += 1;
            let is_news = lock(&self.copy.report).as_ref().is_none_or(|report| report.fault.as_ref() != Some(&fault));
            if is_news {
                let reason = explain(&fault).unwrap_or_default();
                failed(format_args!("the copy of volume {} has no process: {reason}", self.copy.layout.volume.hex()));
            }
            let is_lasting = failures > DEATHS_TOLERATED || !matches!(fault, Fault::Failed(_));
            let known = lock(&self.copy.report).as_ref().map(|report| report.fault.clone());
            if is_lasting || known.is_some() {
                self.copy.publish_absence(Role::Waiting, if is_lasting { Some(fault) } else { known.flatten() });
            }
            let _ = timeout(BACKOFF.delay(failures - 1), self.orders.changed()).await;
        }
        false
    }

    /// The process decides when its data may go, unless there is no data or the process cannot run.
    fn may_delete(&self, failures: u32) -> bool {
        self.farewell == Some(Role::Deleted) || failures > DEATHS_TOLERATED || !self.copy.layout.dir().exists()
    }

    async fn stop(&mut self) -> Result<(), Fault> {
        self.copy.end_process().await.map_err(|error| Fault::Failed(format!("cannot stop the copy: {error}")))?;
        self.copy.publish_absence(Role::Stopped, None);
        succeeded();
        let _ = self.orders.changed().await;
        Ok(())
    }

    async fn delete(&mut self) -> io::Result<()> {
        self.copy.end_process().await?;
        let keeps_as = self.orders.borrow().as_ref().and_then(|order| order.keeps_as);
        if let Some(number) = keeps_as {
            self.copy.blocking(move |copy| superseded::set_aside(&copy.settings.data, &copy.layout, number)).await?;
            self.copy.superseded_changed.notify_one();
        }
        self.copy.blocking(|copy| launch::delete(&copy.layout)).await?;
        let mut report = CopyReport::default();
        report.role = Role::Deleted;
        self.copy.publish(report);
        self.farewell = None;
        Ok(())
    }

    /// Adopts or starts a process, and serves it until it ends. `size` is `None` before the first order.
    async fn keep_running(&mut self, size: Option<u64>) -> Result<(), Fault> {
        let (layout, watch) = (self.copy.layout.clone(), Request::Watch { version: VERSION });
        let fault = |error: io::Error| Fault::Failed(error.to_string());
        let mut child = None;
        self.farewell = None;
        let connection = match Connection::open(&layout, &watch).await {
            Ok(connection) => Ok(connection),
            Err(_) => {
                self.copy.blocking(|copy| launch::clean_up(&copy.layout, EXIT_TIMEOUT)).await.map_err(fault)?;
                let Some(size) = size else {
                    succeeded();
                    let _ = self.orders.changed().await;
                    return Ok(());
                };
                let start = move |copy: &LocalCopy| Ok(launch::start(&copy.settings, &copy.layout, size));
                let started = self.copy.blocking(start).await.map_err(fault)??;
                child = Some(started.ok_or_else(|| Fault::Failed("the copy's last process does not exit".into()))?);
                Connection::open(&layout, &watch).await
            }
        };
        let is_alive = match connection {
            Ok(connection) => self.serve(connection, child.is_some()).await.is_ok(),
            Err(_) => false,
        };
        self.copy.close_session();
        if is_alive {
            return Ok(());
        }
        self.copy.blocking(|copy| launch::clean_up(&copy.layout, EXIT_TIMEOUT)).await.map_err(fault)?;
        let status = match &mut child {
            Some(child) => timeout(EXIT_TIMEOUT, child.wait()).await.ok().and_then(Result::ok),
            None => None,
        };
        if self.farewell.is_some() { Ok(()) } else { Err(launch::cause_of_death(&layout, status)) }
    }

    /// Returns an error when the session breaks, and otherwise when the daemon stops.
    async fn serve(&mut self, mut connection: Connection, is_child: bool) -> io::Result<()> {
        let (mut requests, mut report) = (JoinSet::new(), None);
        self.orders.mark_changed();
        loop {
            tokio::select! {
                changed = self.orders.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    let order = self.orders.borrow_and_update().clone();
                    if let Some(order) = order {
                        send(&mut connection, Command::Order(Box::new(order))).await?;
                    }
                }
                Ok(()) = self.port.changed() => {}
                Some(reply) = requests.join_next() => {
                    if let Ok(reply) = joined(reply) {
                        send(&mut connection, reply).await?;
                    }
                }
                message = connection.receive() => match codec::decode(&message?) {
                    // Those roles are true only once the process has exited.
                    Ok(Notice::Report(last)) if matches!(last.role, Role::Stopped | Role::Deleted) => {
                        self.farewell = Some(last.role);
                    }
                    Ok(Notice::Report(new)) => {
                        if new.is_mounted && !report.as_ref().is_some_and(|old: &CopyReport| old.is_mounted) {
                            let shown = self.copy.show(self.copy.layout.mount_point()).await;
                            shown.unwrap_or_else(|error| warn!(%error, "cannot see the mount of a volume"));
                        }
                        report = Some(*new);
                        succeeded();
                    }
                    Ok(Notice::Register { id, request }) if requests.len() < REGISTER_REQUESTS_MAX => {
                        let copy = self.copy.clone();
                        requests.spawn(async move { Command::Register { id, reply: copy.register(request.operation).await } });
                    }
                    Ok(Notice::Register { id, .. }) => send(&mut connection, Command::Register { id, reply: None }).await?,
                    Ok(notice) => self.notice(notice, is_child),
                    Err(error) => warn!(%error, "ignored a message from the process of a copy"),
                },
            }
            report.iter().for_each(|report| self.complete_and_publish(report.clone()));
        }
    }

    fn notice(&self, notice: Notice, is_child: bool) {
        let volume = self.copy.layout.volume.hex();
        match notice {
            Notice::Hello { program, .. } => {
                let is_outdated = !is_child && Program::at(&self.copy.settings.program).is_ok_and(|own| own != program);
                self.copy.session.send_modify(|session| {
                    *session = Session { number: session.number + 1, is_open: true, is_outdated };
                });
                succeeded();
            }
            Notice::Log { is_warning: true, text } => warn!(%volume, "{text}"),
            Notice::Log { text, .. } => info!(%volume, "{text}"),
            Notice::TaskStarts => {
                let copy = self.copy.clone();
                background::spawn(async move { copy.replace().await });
            }
            Notice::Report(_) | Notice::Register { .. } => {}
        }
    }

    /// Adds what only the daemon knows.
    fn complete_and_publish(&self, mut report: CopyReport) {
        report.is_outdated = self.copy.session.borrow().is_outdated;
        let port = self.port.borrow().clone();
        match port {
            None => return,
            Some(Ok(port)) => report.contact.iter_mut().for_each(|contact| contact.port = port),
            Some(Err(reason)) => {
                report.contact = None;
                if self.orders.borrow().as_ref().is_some_and(|order| !order.others.is_empty()) {
                    report.blocked.get_or_insert(reason);
                }
            }
        }
        self.copy.publish(report);
    }
}

/// A process that reads nothing must not keep its supervisor from ending it.
async fn send(connection: &mut Connection, command: Command) -> io::Result<()> {
    timeout(STABLE, connection.send(&command)).await?
}
