//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Forwards the logs of this machine's tasks by OTLP over HTTP.
//!
//! A thread copies new lines from the tasks' log files to a buffer on disk, and one sender per receiver empties that
//! buffer. No task ever waits for either. A line leaves the buffer only after its receiver has responded, so a crash
//! can repeat lines.
//!
//! | Module | Contents |
//! |---|---|
//! | `wire` | The messages of OTLP |
//! | `cursor` | Splits one task's output into lines, and stores the position |
//! | `spool` | The buffer on disk, and its counts |
//! | `collector` | The thread that follows the tasks' directories |
//! | `lanes` | Which tasks' lines wait apart after a refusal, and when they are tried |
//! | `sender` | Posts the buffered lines to one receiver |
//!
//! # Invariants
//!
//! - A task's cursor is stored after its lines are buffered, and they stay there until the receiver has responded. A
//!   task's log is handed over before its directory goes.

mod collector;
mod cursor;
mod lanes;
mod sender;
mod spool;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::{fs, io, thread};

use futures::future::BoxFuture;
use rialto_data::base::ids::TaskId;
use rialto_data::forwarding::ForwardingCounts;
use rialto_node_base::background::spawn_blocking;
use rialto_node_outbound::Client;
use rialto_node_task::dir::TaskDir;
use rialto_node_task::forwarding::handover_dir;
use tokio_util::task::AbortOnDropHandle;

use collector::Collector;
use spool::Spools;

/// Identifies a receiver and its buffer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReceiverId {
    /// A namespace, or the empty string for all.
    pub scope: String,
    /// The incarnation of that namespace.
    pub incarnation: u32,
    pub name: String,
    /// The time from which it gets output, in ms since the Unix epoch.
    pub since: u64,
}

/// Provides the headers of the next request, or the reason why it cannot.
pub type Headers = Arc<dyn Fn() -> BoxFuture<'static, Result<Vec<(String, String)>, String>> + Send + Sync>;

/// The way to a receiver.
#[derive(Clone)]
pub struct Endpoint {
    /// It changes whenever another field does.
    pub version: u64,
    pub url: String,
    pub client: Client,
    pub headers: Headers,
}

/// The state of one receiver on this machine.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    pub id: ReceiverId,
    pub counts: ForwardingCounts,
    /// The failure of the last request.
    pub problem: Option<String>,
}

/// The directories below the data directory.
#[derive(Clone)]
struct Layout {
    tasks: PathBuf,
    handed_over: PathBuf,
    root: PathBuf,
}

impl Layout {
    fn new(data: &Path) -> Self {
        let tasks = data.join("executor/tasks");
        Self { handed_over: handover_dir(&tasks), tasks, root: data.join("forwarding") }
    }

    fn cursors(&self) -> PathBuf {
        self.root.join("cursors")
    }

    fn spools(&self) -> PathBuf {
        self.root.join("buffers")
    }
}

/// The buffers, which the collector, the senders and the API share.
#[derive(Clone)]
pub struct Buffers(Arc<Mutex<Spools>>);

impl Buffers {
    fn with<T>(&self, work: impl FnOnce(&mut Spools) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Like [`Buffers::with`], for asynchronous callers. The lock is held during disk I/O.
    async fn access<T: Send + 'static>(&self, work: impl FnOnce(&mut Spools) -> T + Send + 'static) -> io::Result<T> {
        let buffers = self.clone();
        spawn_blocking(move || buffers.with(work)).await.map_err(io::Error::other)
    }

    pub async fn status(&self) -> Vec<Status> {
        self.access(|spools| spools.status()).await.unwrap_or_default()
    }
}

/// The forwarder of one machine. Dropping it stops the work and keeps the buffers.
pub struct Forwarder {
    layout: Layout,
    machine: String,
    unnamed: BTreeMap<String, TaskId>,
    buffers: Buffers,
    senders: BTreeMap<ReceiverId, (u64, AbortOnDropHandle<()>)>,
    /// The collector ends when the channel closes.
    collector: Option<(mpsc::Sender<()>, thread::JoinHandle<()>)>,
}

impl Forwarder {
    /// Creates a forwarder that does nothing until it is configured. `unnamed` identifies, by claim ID in hexadecimal,
    /// the tasks that an earlier release has started.
    pub fn new(data: &Path, machine: String, unnamed: BTreeMap<String, TaskId>) -> Self {
        let layout = Layout::new(data);
        let buffers = Buffers(Arc::new(Mutex::new(Spools::new(layout.spools()))));
        Self { layout, machine, unnamed, buffers, senders: BTreeMap::new(), collector: None }
    }

    pub fn buffers(&self) -> Buffers {
        self.buffers.clone()
    }

    /// Sets the receivers, and deletes the buffers of all others.
    pub async fn configure(&mut self, receivers: BTreeMap<ReceiverId, Endpoint>) -> io::Result<()> {
        self.senders.retain(|id, (version, _)| receivers.get(id).is_some_and(|endpoint| endpoint.version == *version));
        let (layout, ids) = (self.layout.clone(), receivers.keys().cloned().collect::<Vec<_>>());
        let prepare = move |spools: &mut Spools| {
            let dirs = [layout.cursors(), layout.spools(), layout.handed_over];
            dirs.into_iter().try_for_each(|dir| TaskDir::at(dir).create())?;
            spools.configure(&ids)
        };
        self.buffers.access(prepare).await??;
        for (id, endpoint) in receivers {
            self.senders
                .entry(id.clone())
                .or_insert_with(|| (endpoint.version, sender::start(self.buffers.clone(), id, endpoint)));
        }
        if self.collector.is_none() {
            let collector =
                Collector::new(self.layout.clone(), self.machine.clone(), self.unnamed.clone(), self.buffers.clone());
            let (keep, stop) = mpsc::channel();
            self.collector = Some((keep, collector.start(stop)?));
        }
        Ok(())
    }

    /// Stops the work, and waits until the collector has ended.
    pub async fn stop(mut self) {
        let thread = self.collector.take().map(|(_, thread)| thread);
        drop(self);
        let _ = spawn_blocking(move || thread.map(thread::JoinHandle::join)).await;
    }
}

/// Deletes everything that a forwarder has stored. No forwarder may be running.
pub async fn discard(data: &Path) -> io::Result<()> {
    let Layout { handed_over, root, .. } = Layout::new(data);
    if !handed_over.exists() && !root.exists() {
        return Ok(());
    }
    let remove = move || [handed_over, root].iter().filter(|dir| dir.exists()).try_for_each(fs::remove_dir_all);
    spawn_blocking(remove).await.map_err(io::Error::other)?
}
