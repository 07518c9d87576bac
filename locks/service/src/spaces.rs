//! Handles to the key spaces of namespaces, and the driver's state for the key spaces that are in use.

use std::collections::HashMap;
use std::future::pending;

use rialto_locks::{KeySpace, Op, RequestError, Store};
use tokio::sync::{oneshot, watch};

use crate::slots::{Pool, Slots};
use crate::{Group, Job};

/// What all handles to one key space share: its revision and its slots.
pub(crate) type Opened = (watch::Receiver<i64>, Slots);

/// The key spaces to which a handle exists.
pub(crate) struct OpenSpaces {
    open: HashMap<KeySpace, OpenSpace>,
    shared: Pool,
}

struct OpenSpace {
    revision: watch::Sender<i64>,
    slots: Slots,
    /// Whether the store had this key space at the last update.
    is_stored: bool,
}

impl OpenSpaces {
    pub fn new() -> Self {
        Self { open: HashMap::new(), shared: Pool::shared() }
    }

    pub fn open(&mut self, space: KeySpace, store: &Store) -> Opened {
        let open = self.open.entry(space).or_insert_with_key(|space| OpenSpace {
            revision: watch::Sender::new(store.space(space).revision()),
            slots: Slots::new(space, &self.shared),
            is_stored: store.has_space(space),
        });
        (open.revision.subscribe(), open.slots.clone())
    }

    /// Publishes the revisions that changed. Closes the key spaces that were removed or have no handle left.
    pub fn publish(&mut self, store: &Store) {
        self.open.retain(|space, open| {
            let was_stored = std::mem::replace(&mut open.is_stored, store.has_space(space));
            let is_removed = was_stored && !open.is_stored && space.tenant().is_some();
            if is_removed || open.revision.is_closed() {
                return false;
            }
            let revision = store.space(space).revision();
            open.revision.send_if_modified(|known| std::mem::replace(known, revision) != revision);
            true
        });
    }
}

impl Group {
    /// Returns a handle whose keys, leases, queues and revisions are those of `space`.
    pub async fn in_key_space(&self, space: KeySpace) -> Result<Group, RequestError> {
        if space == self.space {
            return Ok(self.clone());
        }
        let (reply, opened) = oneshot::channel();
        self.put(Job::Open(space.clone(), reply)).await?;
        let (revisions, slots) = opened.await.map_err(|_| RequestError::NoLeader)?;
        Ok(Group { space, revisions, slots, ..self.clone() })
    }

    pub fn key_space(&self) -> &KeySpace {
        &self.space
    }

    /// Like [`Group::look`], but passes the store of this handle's key space.
    pub async fn look_at_store<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Store) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let space = self.space.clone();
        self.look(move |replica| look(&replica.store().space(&space))).await
    }

    /// Deletes the keys, leases and history of a key space other than the default one, and disconnects its clients.
    pub async fn remove_key_space(&self, space: KeySpace) -> Result<(), RequestError> {
        self.in_key_space(KeySpace::default()).await?.write(Op::RemoveSpace(space)).await.map(drop)
    }

    /// Returns when this handle's key space has been removed.
    pub(crate) async fn removed(&self) {
        if self.space.is_default() {
            return pending().await;
        }
        let mut revisions = self.revisions();
        while revisions.changed().await.is_ok() {}
    }
}
