//! Takes, opens and deletes the snapshots of this machine's volumes, whatever their kind.
//!
//! A plain volume keeps each snapshot as a directory ([`rialto_node_task::snapshots`]). A block volume keeps them in its
//! copies, and only its primary can use them.

mod surplus;
mod together;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use rialto_data::base::ids::VolumeId;
use rialto_data::model::Volume;
use rialto_data::model::namespace::unqualify;
use rialto_data::model::snapshots::{Origin, SNAPSHOTS_MAX, Snapshot};
use rialto_node_base::pool::Pool;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_block::{Copies, MountedSnapshot};
pub use rialto_node_task::snapshots::Progress;
use rialto_node_task::snapshots::{SnapshotReader, no_room, no_such_snapshot};
use rialto_node_task::transfer::on_thread;
use rialto_node_task::volumes::{DATA, VolumeStore};
pub use surplus::Spared;
use tokio::sync::{Mutex as Turn, Notify};
pub use undo::Undo;

/// The number of plain volumes that are copied at once. More would lengthen each other's pauses.
const COPYING_MAX: usize = 2;

/// The snapshots of this machine's volumes. Clones share their state.
#[derive(Clone)]
pub struct Snapshots(Arc<Shared>);

struct Shared {
    store: VolumeStore,
    copies: Option<Copies>,
    /// A volume takes one snapshot at a time.
    turns: Mutex<BTreeMap<VolumeId, Weak<Turn<()>>>>,
    copying: Pool,
    /// The IDs of the snapshots that running backups need.
    needed: Mutex<BTreeSet<String>>,
    changed: Notify,
}

/// A snapshot whose files stay until this value is dropped, even if its plain volume is removed meanwhile. The primary
/// of a block volume that loses its role fails further reads.
pub struct OpenSnapshot {
    pub snapshot: Snapshot,
    root: Root,
    /// It is dropped after `root`, so that the snapshot can then be deleted.
    _need: Option<Need>,
}

enum Root {
    Plain(SnapshotReader),
    Block(MountedSnapshot),
}

/// Keeps the snapshot of a backup from being deleted as a leftover.
struct Need {
    snapshots: Snapshots,
    id: String,
}

impl Drop for Need {
    fn drop(&mut self) {
        locked(&self.snapshots.0.needed).remove(&self.id);
        self.snapshots.0.changed.notify_one();
    }
}

impl OpenSnapshot {
    /// A directory that is laid out like that of a volume.
    pub fn root(&self) -> &Path {
        match &self.root {
            Root::Plain(reader) => reader.path(),
            Root::Block(mounted) => mounted.path(),
        }
    }

    /// The directory with the volume's files. Mount it read-only.
    pub fn data(&self) -> PathBuf {
        self.root().join(DATA)
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A snapshot with a new ID.
fn draft(origin: Origin) -> Snapshot {
    Snapshot::new(RandomState::new().hash_one(()) as u32, wall_ms(), origin)
}

impl Snapshots {
    /// `copies` is `None` on a machine without block volumes.
    pub fn new(store: VolumeStore, copies: Option<Copies>) -> Self {
        let (turns, needed, changed) = Default::default();
        Self(Arc::new(Shared { store, copies, turns, copying: Pool::new(COPYING_MAX), needed, changed }))
    }

    fn copies_of(&self, volume: VolumeId) -> Option<&Copies> {
        self.0.copies.as_ref().filter(|copies| copies.has(volume) || self.0.store.is_block(volume))
    }

    /// This machine's copies of block volumes, if it can have any.
    pub fn copies(&self) -> Option<&Copies> {
        self.0.copies.as_ref()
    }

    /// Whether a volume has nothing to copy, because no task has used it yet. This blocks.
    pub fn is_unused(&self, volume: VolumeId) -> bool {
        self.copies_of(volume).is_none() && !self.0.store.data(volume).exists()
    }

    /// A volume's snapshots, oldest first. This blocks.
    pub fn list(&self, volume: VolumeId) -> Vec<Snapshot> {
        match self.copies_of(volume) {
            Some(copies) => block_snapshots(copies, volume).map(|(_, snapshot)| snapshot).collect(),
            None => self.0.store.snapshots(volume),
        }
    }

    /// Whether a snapshot was taken for a backup that has ended, so that it should be deleted.
    pub fn is_leftover(&self, snapshot: &Snapshot) -> bool {
        snapshot.origin == Origin::Backup && !locked(&self.0.needed).contains(&snapshot.id)
    }

    /// Completes after a snapshot was taken or deleted, or has become a leftover. Only one caller may wait.
    pub async fn changed(&self) {
        self.0.changed.notified().await;
    }

    /// Takes a snapshot that stays. It fails if it needs more than `room` bytes. Dropping the future abandons it.
    pub async fn take(
        &self,
        volume: &Volume,
        origin: Origin,
        room: Option<u64>,
        progress: Arc<Progress>,
    ) -> io::Result<Snapshot> {
        self.take_as(volume, draft(origin), room, progress).await
    }

    /// Takes a snapshot for a backup, and opens it. It is deleted once it is closed, also after a crash or a failover.
    /// No quota applies. Dropping the future abandons it. [`io::ErrorKind::NotFound`] means that no task has used the
    /// volume yet.
    pub async fn take_for_backup(&self, volume: &Volume, progress: Arc<Progress>) -> io::Result<OpenSnapshot> {
        let draft = draft(Origin::Backup);
        locked(&self.0.needed).insert(draft.id.clone());
        let need = Need { snapshots: self.clone(), id: draft.id.clone() };
        let snapshot = self.take_as(volume, draft, None, progress).await?;
        Ok(OpenSnapshot { _need: Some(need), ..self.open(volume.id, &snapshot.id).await? })
    }

    async fn take_as(
        &self,
        volume: &Volume,
        draft: Snapshot,
        room: Option<u64>,
        progress: Arc<Progress>,
    ) -> io::Result<Snapshot> {
        let (id, name, this) = (volume.id, volume.name.clone(), self.clone());
        let turn = self.turn_of(id).lock_owned().await;
        let existing = on_thread(move || Ok(this.list(id))).await?;
        let count = existing.iter().filter(|snapshot| snapshot.origin == draft.origin).count();
        // A schedule takes a snapshot before it deletes one.
        if count >= SNAPSHOTS_MAX + usize::from(draft.origin == Origin::Schedule) {
            let message = format!("it already has {count} such snapshots, which is the limit; delete one first");
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
        }
        let taken = match self.copies_of(id) {
            Some(_) if room == Some(0) => Err(no_room()),
            Some(copies) => take_block(copies, id, draft).await,
            None => {
                let permit = self.0.copying.take(unqualify(&name).0).await;
                // The thread's clone does not count, so that it notices a dropped future.
                let (wanted, this) = (Arc::new(()), self.clone());
                let is_wanted = Arc::downgrade(&wanted);
                let take = move || {
                    let _held = (turn, permit);
                    let is_wanted = || is_wanted.strong_count() > 0;
                    let taken = this.0.store.take_snapshot((id, &name), draft, room, &progress, &is_wanted);
                    this.0.changed.notify_one();
                    taken
                };
                on_thread(take).await
            }
        };
        self.0.changed.notify_one();
        taken
    }

    fn turn_of(&self, volume: VolumeId) -> Arc<Turn<()>> {
        let mut turns = locked(&self.0.turns);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&volume).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(volume, Arc::downgrade(&turn));
        turn
    }

    /// Opens a snapshot for reading. An unknown ID fails with [`io::ErrorKind::NotFound`].
    pub async fn open(&self, volume: VolumeId, id: &str) -> io::Result<OpenSnapshot> {
        let (snapshot, root) = match self.copies_of(volume) {
            Some(copies) => {
                let (number, snapshot) = find_block(copies, volume, id)?;
                (snapshot, Root::Block(copies.mount_snapshot(volume, number).await?))
            }
            None => {
                let (store, id) = (self.0.store.clone(), id.to_owned());
                let (snapshot, reader) = on_thread(move || store.open_snapshot(volume, &id)).await?;
                (snapshot, Root::Plain(reader))
            }
        };
        Ok(OpenSnapshot { snapshot, root, _need: None })
    }

    /// Whether [`Self::revert`] works for a volume. The process of an older version cannot do it.
    pub fn can_revert(&self, volume: VolumeId) -> bool {
        self.copies_of(volume).and_then(|copies| copies.report(volume)).is_some_and(|report| !report.is_outdated)
    }

    /// Whether a volume is a block volume.
    pub fn is_block(&self, volume: VolumeId) -> bool {
        self.copies_of(volume).is_some()
    }

    /// Replaces the outdated process of an unused block volume, so that [`Self::can_revert`] holds. The process stays if
    /// the lock group has no quorum.
    pub async fn renew(&self, volume: VolumeId) -> io::Result<()> {
        match self.copies_of(volume) {
            Some(copies) if !self.can_revert(volume) => copies.renewed(volume).await,
            _ => Ok(()),
        }
    }

    /// Whether a block volume is not mounted. Only its mount shows if an interrupted restore still needs a snapshot.
    pub fn is_unmounted(&self, volume: VolumeId) -> bool {
        self.copies_of(volume).and_then(|copies| copies.report(volume)).is_some_and(|report| !report.is_mounted)
    }

    /// Returns an unused block volume to one of its snapshots, in place.
    pub async fn revert(&self, volume: VolumeId, id: &str) -> io::Result<()> {
        let copies = self.copies_of(volume).ok_or(io::ErrorKind::Unsupported)?;
        copies.mounted(volume).await?;
        copies.revert(volume, find_block(copies, volume, id)?.0).await
    }

    /// Deletes a snapshot. An unknown ID fails with [`io::ErrorKind::NotFound`], and a snapshot that is open with
    /// [`io::ErrorKind::ResourceBusy`].
    pub async fn delete(&self, volume: VolumeId, id: &str) -> io::Result<()> {
        match self.copies_of(volume) {
            Some(copies) => copies.delete_snapshot(volume, find_block(copies, volume, id)?.0).await?,
            None => {
                let (this, id) = (self.clone(), id.to_owned());
                on_thread(move || this.0.store.delete_snapshot(volume, &id, || this.0.changed.notify_one())).await?;
            }
        }
        self.0.changed.notify_one();
        Ok(())
    }
}

/// The snapshots in a copy's last report, each with its number there.
fn block_snapshots(copies: &Copies, volume: VolumeId) -> impl Iterator<Item = (u64, Snapshot)> + use<> {
    let reported = copies.report(volume).map(|report| report.snapshots).unwrap_or_default();
    reported.into_iter().filter_map(|block| Some((block.id, Snapshot::of_block(&block)?)))
}

fn find_block(copies: &Copies, volume: VolumeId, id: &str) -> io::Result<(u64, Snapshot)> {
    block_snapshots(copies, volume).find(|(_, snapshot)| snapshot.id == id).ok_or_else(|| no_such_snapshot(id))
}

/// Takes a snapshot of a block volume, and waits until the copy reports it.
async fn take_block(copies: &Copies, volume: VolumeId, mut snapshot: Snapshot) -> io::Result<Snapshot> {
    const LOOKUPS_MAX: u32 = 500;
    const LOOKUP_PAUSE: std::time::Duration = std::time::Duration::from_millis(20);
    copies.mounted(volume).await?;
    snapshot.taken_at = wall_ms();
    copies.snapshot(volume, &snapshot.label()).await?;
    for _ in 0..LOOKUPS_MAX {
        if find_block(copies, volume, &snapshot.id).is_ok() {
            break;
        }
        tokio::time::sleep(LOOKUP_PAUSE).await;
    }
    Ok(snapshot)
}
