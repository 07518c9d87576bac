//! The audit log.
//!
//! - `requests` is the middleware that starts an entry for each request, and `facts` selects what it may say.
//! - `trail` is an entry in the making, to which handlers and background work add what only they know.
//! - `streams` finds the result of a session or a streaming response.
//! - `writer` stores this machine's entries, and `copies` sends the files to other machines.
//! - `list` serves the entries of all machines, and the retention.

pub mod copies;
mod facts;
pub mod list;
pub mod requests;
pub mod streams;
mod trail;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rialto_node_audit::Store;
use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_base::pool::Pool;
use rialto_node_driver::handle::Handle;
use rialto_operations::audit::{AuditRetention, Journal, Recording, Scope};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::app::is_dns_label;
use tokio::sync::{Notify, watch};

pub use self::trail::Trail;
use crate::{Api, State};

/// The searches of this machine's files that one namespace can run at once.
const SEARCHES_MAX: usize = 2;

/// This machine's part of the audit log.
pub struct Audit {
    machine: String,
    journal: Mutex<Journal>,
    /// Without it, the entries stay in the journal's queue.
    store: Option<Arc<tokio::sync::Mutex<Store>>>,
    cluster: watch::Sender<Cluster>,
    /// Whether the store has files, whose copying needs [`Cluster::up`].
    has_files: watch::Sender<bool>,
    /// Signals a new entry in the journal.
    recorded: Notify,
    /// Signals new data in the store.
    stored: Notify,
    searches: Pool,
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
    /// With `is_stored`, [`start`] must follow.
    pub fn new(state: &State, is_stored: bool) -> Arc<Self> {
        Arc::new(Self {
            machine: state.machine.clone(),
            journal: Mutex::default(),
            store: is_stored.then(|| Arc::new(Store::open(&state.here.data, state.me).into())),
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

    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current incarnation of a namespace. Any other text stands for the cluster.
    fn scope(&self, namespace: &str) -> Scope {
        let incarnation = self.cluster.borrow().incarnations.get(namespace).copied().unwrap_or(0);
        Scope(is_dns_label(namespace).then(|| (namespace.into(), incarnation)))
    }

    /// Uses the store on a thread that may block. Returns `None` without a store, or if the peer shuts down.
    async fn with_store<T: Send + 'static>(&self, work: impl FnOnce(&mut Store) -> T + Send + 'static) -> Option<T> {
        let mut store = self.store.clone()?.lock_owned().await;
        spawn_blocking(move || work(&mut store)).await.ok()
    }
}

/// Starts the background work. Writing and copying outlast [`State::closing`], because open requests do too.
pub fn start(api: &Arc<Api>) {
    background::spawn(api.closing.clone().run_until_cancelled_owned(follow(api.audit.clone(), api.handle.clone())));
    background::spawn(writer::run(api.audit.clone(), api.closing.clone()));
    background::spawn(copies::run(api.audit.clone(), api.me, Arc::downgrade(&api.peers)));
}

/// Keeps [`Audit::cluster`] current.
async fn follow(audit: Arc<Audit>, handle: Handle) {
    let mut has_files = audit.has_files.subscribe();
    loop {
        let (changed, is_copying) = (handle.cluster_change(), *has_files.borrow_and_update());
        let read = handle.watch(move |brain, now| {
            let view = brain.view(now);
            Cluster {
                up: is_copying.then(|| Arc::new(view.members_by_state().0.into_iter().collect())),
                incarnations: view.removed_namespaces().map(|(name, number)| (name.into(), number)).collect(),
                retention: Some(AuditRetention::of(&view)),
            }
        });
        let Some(new) = read.await else { return };
        audit.cluster.send_if_modified(|cluster| std::mem::replace(cluster, new) != *cluster);
        tokio::select! {
            is_running = changed => if !is_running { return },
            _ = has_files.changed() => {}
        }
    }
}
