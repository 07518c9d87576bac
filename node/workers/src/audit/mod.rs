//! This machine's part of the audit log.
//!
//! - `trail` is an entry in the making, to which handlers and workers add what only they know.
//! - `facts` selects what an entry may say.
//! - `writer` stores this machine's entries, and `copies` sends the files to other machines.

pub mod copies;
pub mod facts;
#[cfg(test)]
mod tests;
mod trail;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rialto_node_audit::Store;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::pool::Pool;
use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded, supervise};
use rialto_operations::audit::{AuditRetention, Journal, Recording, Scope};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::app::is_dns_label;
use tokio::sync::{Notify, watch};

pub use self::trail::{Draft, Trail, Unfinished};
use crate::Context;

/// The searches of this machine's files that one namespace can run at once.
const SEARCHES_MAX: usize = 2;

/// This machine's part of the audit log.
pub struct Audit {
    machine: String,
    journal: Mutex<Journal>,
    /// Without it, the entries stay in the journal's queue.
    pub store: Option<Arc<tokio::sync::Mutex<Store>>>,
    cluster: watch::Sender<Cluster>,
    /// Whether the store has files, whose copying needs [`Cluster::up`].
    has_files: watch::Sender<bool>,
    /// Signals a new entry in the journal.
    recorded: Notify,
    /// Signals new data in the store.
    stored: Notify,
    pub searches: Pool,
    write_failures: AtomicU64,
}

/// What the audit log needs to know from the brain.
#[derive(Clone, Default, PartialEq)]
struct Cluster {
    /// `None` while there is nothing to copy, because the list grows with the cluster.
    up: Option<Arc<BTreeSet<PeerId>>>,
    /// The incarnations of namespaces, except for first ones.
    incarnations: BTreeMap<String, u32>,
    /// `None` until the brain has answered.
    retention: Option<AuditRetention>,
}

impl Audit {
    /// With `data`, the entries are stored in that data directory once the workers run.
    pub fn new(me: PeerId, machine: String, data: Option<&Path>) -> Arc<Self> {
        Arc::new(Self {
            machine,
            journal: Mutex::default(),
            store: data.map(|data| Arc::new(Store::open(data, me).into())),
            cluster: watch::Sender::default(),
            has_files: watch::Sender::default(),
            recorded: Notify::new(),
            stored: Notify::new(),
            searches: Pool::new(SEARCHES_MAX),
            write_failures: AtomicU64::new(0),
        })
    }

    /// Begins the entry of something that the daemon does by itself. [`Trail::finish`] records it.
    pub fn begin(self: &Arc<Self>, user: &str, action: &str) -> Trail {
        let trail = Trail::new(self.clone(), action.into(), "daemon".into(), Recording::Each);
        trail.user(user);
        trail
    }

    /// The number of entries that were lost, because too many waited for the disk.
    pub fn dropped(&self) -> u64 {
        self.journal().dropped()
    }

    pub fn write_failures(&self) -> u64 {
        self.write_failures.load(Ordering::Relaxed)
    }

    pub fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current incarnation of a namespace. Any other text stands for the cluster.
    fn scope(&self, namespace: &str) -> Scope {
        let incarnation = self.cluster.borrow().incarnations.get(namespace).copied().unwrap_or(0);
        Scope(is_dns_label(namespace).then(|| (namespace.into(), incarnation)))
    }

    /// Uses the store on a thread that may block. Fails without a store, or if the peer shuts down.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Store) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let mut store = self.store.clone().or_closed()?.lock_owned().await;
        joined(spawn_blocking(move || work(&mut store)).await)
    }
}

/// Starts the workers. Writing and copying outlast `closing`, because open requests do too.
pub(crate) fn start(context: &Arc<Context>) {
    supervise(Name::AuditSettings, &context.closing, context.clone(), |context| Box::pin(follow(context)));
    writer::start(context.audit.clone(), context.closing.clone());
    copies::start(context.audit.clone(), context.me, Arc::downgrade(&context.peers));
}

/// Keeps [`Audit::cluster`] current.
async fn follow(context: &Context) -> Result<(), Failure> {
    let audit = &context.audit;
    let mut has_files = audit.has_files.subscribe();
    loop {
        let changed = context.handle.cluster_change();
        let is_copying = *has_files.borrow_and_update();
        let read = context.watch(move |view| Cluster {
            up: is_copying.then(|| Arc::new(view.members_by_state().0.into_iter().collect())),
            incarnations: view.removed_namespaces().map(|(name, number)| (name.into(), number)).collect(),
            retention: Some(AuditRetention::of(&view)),
        });
        let new = read.await?;
        audit.cluster.send_if_modified(|cluster| std::mem::replace(cluster, new) != *cluster);
        succeeded();
        tokio::select! {
            is_running = changed => if !is_running { return Ok(()) },
            _ = has_files.changed() => {}
        }
    }
}
