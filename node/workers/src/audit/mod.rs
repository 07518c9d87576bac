//! This machine's part of the audit log.
//!
//! - `trail` is an entry in the making, to which handlers and workers add what only they know.
//! - `facts` selects what an entry may say.
//! - `writer` stores this machine's entries, and `copies` sends the files to other machines.
//! - `shelf` holds the files. The history has another one, and shares `copies`.

pub mod copies;
pub mod facts;
pub(crate) mod shelf;
#[cfg(test)]
mod tests;
mod trail;
mod writer;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rialto_node_audit::Store;
use rialto_node_base::pool::Pool;
use rialto_node_runner::Name;
use rialto_operations::audit::{AuditRetention, Journal, Recording, Scope};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::app::is_dns_label;
use tokio::sync::Notify;

use self::shelf::Shelf;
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
    shelf: Arc<Shelf>,
    /// Signals a new entry in the journal.
    recorded: Notify,
    pub searches: Pool,
    write_failures: AtomicU64,
}

impl Audit {
    /// With `data`, the entries are stored in that data directory once the workers run.
    pub fn new(me: PeerId, machine: String, data: Option<&Path>) -> Arc<Self> {
        let shelf = Shelf::new(data.map(|data| Store::open(data, me)));
        Arc::new(Self {
            machine,
            journal: Mutex::default(),
            store: shelf.store.clone(),
            shelf,
            recorded: Notify::new(),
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
        let incarnation = self.shelf.cluster.borrow().incarnations.get(namespace).copied().unwrap_or(0);
        Scope(is_dns_label(namespace).then(|| (namespace.into(), incarnation)))
    }
}

/// Starts the workers. Writing and copying outlast `closing`, because open requests do too.
pub(crate) fn start(context: &Arc<Context>) {
    let shelf = &context.audit.shelf;
    shelf::start(context, shelf, Name::AuditSettings, AuditRetention::of);
    writer::start(context.audit.clone(), context.closing.clone());
    copies::start(shelf, context.me, Arc::downgrade(&context.peers), Name::AuditCopies, "/v1/audit/copies");
}
