//! The daemon's access to the proxy.
//!
//! The daemon binds the listening sockets and passes them to the process, and the next daemon gets them back from there.
//! They therefore stay open when either of the two ends, and connections wait in their queues.
//!
//! | Module | Purpose |
//! |---|---|
//! | `supervisor` | Keeps one up-to-date process running while routes exist |
//! | `link` | Carries the session with one process |
//! | `sockets` | Binds the listening sockets |
//! | `totals` | Adds up the counters of all processes |

mod link;
mod sockets;
mod supervisor;
#[cfg(test)]
mod tests;
mod totals;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use rialto_node_runner::{Name, supervise};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::certificates::{Answer, Certificates};
use crate::control::{Command, MESSAGE_MAX};
use crate::counters::Counters;
use crate::lock;
use crate::table::Table;
use link::Link;
use supervisor::Supervisor;
use totals::Totals;

/// The wait for a process's counters. After it, its last ones count.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// The capacity of each channel of [`Events`]. Further events are dropped.
const EVENTS_MAX: usize = 1_024;
/// The size of the table that the namespaces share, in bytes.
const TABLE_BUDGET: usize = 32 << 20;

/// What [`Proxy`] needs to know about its machine.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The directory of the control sockets and the access log.
    pub dir: PathBuf,
    /// The program that runs as `PROGRAM proxy DIR ID`. It is `rialtod`.
    pub program: PathBuf,
    /// The address for plain HTTP. `[::]` also serves IPv4.
    pub http: Option<SocketAddr>,
    pub https: Option<SocketAddr>,
}

impl Settings {
    /// The settings for a data directory, with this program and without addresses.
    pub fn new(data: &Path) -> Self {
        let dir = std::path::absolute(data).unwrap_or_else(|_| data.into()).join("proxy");
        Self { dir, program: "/proc/self/exe".into(), http: None, https: None }
    }
}

/// The state of this machine's proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// Whether the search for the processes of an earlier daemon is over. The other fields are empty before.
    pub is_known: bool,
    /// Whether a process runs, even one that only finishes its requests.
    pub is_running: bool,
    /// The addresses of the listening sockets.
    pub listening: Vec<SocketAddr>,
    /// The port to which plain HTTP is redirected. Absent if HTTPS is off.
    pub https_port: Option<u16>,
    /// Why an address is not served, as a sentence without its subject "the proxy".
    pub trouble: Option<String>,
}

/// What the proxy asks of the daemon. Drop a channel that nobody reads.
#[non_exhaustive]
pub struct Events {
    /// The [services](crate::table::Route::service) for which requests wait. Each comes at once, and again every second.
    pub needs: mpsc::Receiver<String>,
    /// The challenges that [`Certificates::answers`] lacks. The proxy limits their rate, and waits five seconds.
    pub questions: mpsc::Receiver<Question>,
}

/// A request for the answers to a host's challenges. Dropping it says that there are none.
pub struct Question {
    /// It comes from a client on the internet, and may have no route.
    pub host: String,
    id: u64,
    answers: Vec<Answer>,
    link: Arc<Link>,
}

impl Question {
    pub fn answer(mut self, answers: Vec<Answer>) {
        self.answers = answers;
    }
}

impl Drop for Question {
    fn drop(&mut self) {
        self.link.tell(Command::Answers { id: self.id, answers: std::mem::take(&mut self.answers) });
    }
}

/// This machine's proxy. Clones share their state.
#[derive(Clone)]
pub struct Proxy(Arc<Shared>);

struct Shared {
    settings: Settings,
    table: watch::Sender<Option<Arc<Table>>>,
    certificates: watch::Sender<Option<Arc<Certificates>>>,
    status: watch::Sender<Status>,
    /// Why the table lacks routes.
    table_trouble: Mutex<Option<&'static str>>,
    totals: Mutex<Totals>,
    needs: mpsc::Sender<String>,
    questions: mpsc::Sender<Question>,
    /// Wakes the supervisor.
    changed: Notify,
    stop: CancellationToken,
    /// Cancelled when the supervisor has ended.
    stopped: CancellationToken,
}

impl Proxy {
    /// Adopts the running processes. Without any, it reads one directory and starts nothing. Call it within a Tokio
    /// runtime. After `closing`, the processes run on their own.
    pub fn start(settings: Settings, closing: CancellationToken) -> (Self, Events) {
        let ((need, needs), (ask, questions)) = (mpsc::channel(EVENTS_MAX), mpsc::channel(EVENTS_MAX));
        let shared = Arc::new(Shared {
            settings,
            table: watch::Sender::default(),
            certificates: watch::Sender::default(),
            status: watch::Sender::default(),
            table_trouble: Mutex::default(),
            totals: Mutex::default(),
            needs: need,
            questions: ask,
            changed: Notify::new(),
            stop: CancellationToken::new(),
            stopped: CancellationToken::new(),
        });
        supervise(Name::Proxy, &closing, Supervisor::new(shared.clone()), |supervisor| Box::pin(supervisor.run()));
        (Self(shared), Events { needs, questions })
    }

    pub fn settings(&self) -> &Settings {
        &self.0.settings
    }

    /// Replaces the table. The first route starts the process, and a table without routes ends it. An adopted process keeps
    /// its own table until the first call.
    ///
    /// The namespaces share a limit on the table's size. A table that no process could read changes only the tasks of the
    /// last one.
    pub fn set_table(&self, mut table: Table) {
        let cut = table.fit(TABLE_BUDGET);
        let mut trouble = (!cut.is_empty()).then_some("closes some hosts of the namespaces with the most routes");
        if table.bytes() > MESSAGE_MAX / 2 {
            trouble = Some("keeps its earlier routes, because the cluster has too many");
            table = self.0.table.borrow().as_ref().map(|last| last.with_tasks_of(&table)).unwrap_or_default();
        }
        if std::mem::replace(&mut *lock(&self.0.table_trouble), trouble) != trouble {
            trouble.inspect(|trouble| tracing::warn!(namespaces = ?cut, "the proxy {trouble}"));
            self.0.changed.notify_one();
        }
        self.set(&self.0.table, table);
    }

    /// Replaces the certificates. Until the first call, an adopted process keeps its own and is not replaced. That call
    /// must therefore have all certificates that the daemon knows, even if there are none.
    pub fn set_certificates(&self, certificates: Certificates) {
        self.set(&self.0.certificates, certificates);
    }

    fn set<T: PartialEq>(&self, sender: &watch::Sender<Option<Arc<T>>>, value: T) {
        if sender.borrow().as_deref() != Some(&value) {
            sender.send_replace(Some(Arc::new(value)));
            self.0.changed.notify_one();
        }
    }

    pub fn status(&self) -> watch::Receiver<Status> {
        self.0.status.subscribe()
    }

    /// Returns the sum of the current counters of all processes, or `None` if none runs. It takes at most a second.
    ///
    /// The totals and the uptime continue when a process is replaced. They start again at the running processes' values
    /// when the daemon restarts.
    pub async fn counters(&self) -> Option<Counters> {
        let links = lock(&self.0.totals).links.clone();
        let _ = timeout(COUNT_TIMEOUT, join_all(links.iter().map(|link| link.count()))).await;
        lock(&self.0.totals).sum()
    }

    /// Ends all processes for good. Their requests get a few seconds to finish.
    pub async fn stop(&self) {
        self.0.stop.cancel();
        self.0.stopped.cancelled().await;
    }
}

/// Ends the processes in a data directory that has no running daemon.
pub async fn end_orphans(data: &Path) {
    Proxy::start(Settings::new(data), CancellationToken::new()).0.stop().await;
}
