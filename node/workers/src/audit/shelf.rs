//! A directory of bounded files, with what the copying and the deletion of those files need to know.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rialto_node_audit::Store;
use rialto_node_base::background::spawn_blocking;
use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded, supervise};
use rialto_operations::audit::AuditRetention;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::View;
use tokio::sync::{Mutex, Notify, watch};

use crate::Context;

/// Reads how long a shelf keeps its files.
type Retention = fn(&View<'_>) -> AuditRetention;

pub(crate) struct Shelf {
    /// `None` if this peer keeps no files.
    pub store: Option<Arc<Mutex<Store>>>,
    pub(super) cluster: watch::Sender<Cluster>,
    /// Whether the store has files, whose copying needs [`Cluster::up`].
    pub(super) has_files: watch::Sender<bool>,
    /// Signals new data in the store.
    pub stored: Notify,
}

/// What a shelf needs to know from the brain.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Cluster {
    /// `None` while there is nothing to copy, because the list grows with the cluster.
    pub up: Option<Arc<BTreeSet<PeerId>>>,
    /// The incarnations of namespaces, except for first ones.
    pub incarnations: BTreeMap<String, u32>,
    /// `None` until the brain has answered.
    pub retention: Option<AuditRetention>,
}

impl Shelf {
    pub fn new(store: Option<Store>) -> Arc<Self> {
        Arc::new(Self {
            store: store.map(|store| Arc::new(Mutex::new(store))),
            cluster: watch::Sender::default(),
            has_files: watch::Sender::default(),
            stored: Notify::new(),
        })
    }

    /// Uses the store on a thread that may block. Fails without a store, or if the peer shuts down.
    pub async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Store) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let mut store = self.store.clone().or_closed()?.lock_owned().await;
        joined(spawn_blocking(move || work(&mut store)).await)
    }
}

pub(crate) fn start(context: &Arc<Context>, shelf: &Arc<Shelf>, name: Name, retention: Retention) {
    let state = (context.clone(), shelf.clone(), retention);
    supervise(name, &context.closing, state, |(context, shelf, retention)| {
        Box::pin(follow(context, shelf, *retention))
    });
}

/// Keeps [`Shelf::cluster`] current.
async fn follow(context: &Context, shelf: &Shelf, retention: Retention) -> Result<(), Failure> {
    let mut has_files = shelf.has_files.subscribe();
    loop {
        let changed = context.handle.cluster_change();
        let is_copying = *has_files.borrow_and_update();
        let read = context.watch(move |view| Cluster {
            up: is_copying.then(|| Arc::new(view.members_by_state().0.into_iter().collect())),
            incarnations: view.removed_namespaces().map(|(name, number)| (name.into(), number)).collect(),
            retention: Some(retention(&view)),
        });
        let new = read.await?;
        shelf.cluster.send_if_modified(|cluster| std::mem::replace(cluster, new) != *cluster);
        succeeded();
        tokio::select! {
            is_running = changed => if !is_running { return Ok(()) },
            _ = has_files.changed() => {}
        }
    }
}
