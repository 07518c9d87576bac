//! Keeps the data that a restore replaces as a snapshot, so that the user can undo the restore.

use std::io;

use rialto_data::base::ids::VolumeId;
use rialto_data::model::Volume;
use rialto_data::model::snapshots::{Origin, Snapshot};
use rialto_node_block::MountedSnapshot;
use rialto_node_task::snapshots::{Reservation, no_room};
use rialto_node_task::transfer::on_thread;

use super::surplus::{Spared, surplus};
use super::{Snapshots, draft, find_block, take_block};

/// The snapshot for the data that a running restore replaces.
pub struct Undo {
    pub snapshot: Snapshot,
    /// The snapshots of earlier restores that make room for it.
    discarded: Vec<Snapshot>,
    snapshots: Snapshots,
    volume: Volume,
    /// A block volume needs none, because it has its snapshot already.
    reservation: Option<Reservation>,
    /// Keeps that snapshot from being deleted while the restore relies on it.
    pin: Option<MountedSnapshot>,
}

impl Snapshots {
    /// The IDs of a volume's snapshots of replaced data, oldest first. A block volume knows them only once it is mounted.
    pub async fn of_restores(&self, volume: VolumeId) -> io::Result<Vec<String>> {
        if let Some(copies) = self.copies_of(volume) {
            copies.mounted(volume).await?;
        }

        let this = self.clone();
        let all = on_thread(move || this.0.store.await_replaced(volume).map(|()| this.list(volume))).await?;

        // The ledger may lack the snapshot of a restore that has outlived the last daemon.
        self.0.changed.notify_one();
        Ok(all.into_iter().filter(|snapshot| snapshot.origin == Origin::Restore).map(|snapshot| snapshot.id).collect())
    }

    /// Makes the data of a snapshot that of its plain volume, without a copy. The snapshot can then only be
    /// deleted. Until it is, a repetition succeeds and changes nothing.
    pub async fn put_back(&self, volume: VolumeId, id: &str) -> io::Result<()> {
        let store = self.0.store.clone();
        let id = id.to_owned();
        on_thread(move || store.put_back(volume, &id)).await
    }

    /// Reverses [`Self::put_back`], if that has happened.
    pub async fn set_aside(&self, volume: VolumeId, id: &str) -> io::Result<()> {
        let store = self.0.store.clone();
        let id = id.to_owned();
        on_thread(move || store.set_aside(volume, &id)).await
    }

    /// Prepares to keep the data of a volume that no task uses. Returns `None` if the volume is empty, unless
    /// `keeps_empty`. It fails if the data takes more than `room` bytes.
    pub async fn prepare_undo(
        &self,
        volume: &Volume,
        room: Option<u64>,
        keeps_empty: bool,
    ) -> io::Result<Option<Undo>> {
        self.prepare_undo_sparing(volume, room, keeps_empty, Spared::default()).await
    }

    /// Like [`Self::prepare_undo`]. It discards none of the `spared` snapshots.
    pub async fn prepare_undo_sparing(
        &self,
        volume: &Volume,
        room: Option<u64>,
        keeps_empty: bool,
        spared: Spared<'_>,
    ) -> io::Result<Option<Undo>> {
        let id = volume.id;
        let copies = self.copies_of(id);
        if let Some(copies) = copies {
            copies.mounted(id).await?;
        }
        let this = self.clone();
        let (has_files, existing) = on_thread(move || Ok((has_files(&this.0.store.data(id)), this.list(id)))).await?;
        if !has_files && !keeps_empty {
            return Ok(None);
        }

        let mut snapshot = draft(Origin::Restore);
        let (snapshot, reservation) = match copies {
            Some(_) if room == Some(0) => return Err(no_room()),
            Some(copies) => (take_block(copies, id, snapshot).await?, None),
            None => {
                let store = self.0.store.clone();
                let reserve = move || {
                    snapshot.bytes = store.measure(id)?.0;
                    if room.is_some_and(|room| snapshot.bytes > room) {
                        return Err(no_room());
                    }
                    let reservation = store.reserve_snapshot(id, &snapshot)?;
                    Ok((snapshot, Some(reservation)))
                };
                on_thread(reserve).await?
            }
        };

        // One snapshot waits for the outcome, so that a failed restore costs none. There are more only after restores that
        // never finished, and those must not pile up. One that is being read stays until the next restore.
        let discarded = surplus(&existing, spared);
        for earlier in discarded.iter().rev().skip(1) {
            let _ = self.delete(id, &earlier.id).await;
        }
        Ok(Some(Undo { snapshot, discarded, snapshots: self.clone(), volume: volume.clone(), reservation, pin: None }))
    }
}

impl Undo {
    /// The snapshots of earlier restores that are gone once this one has succeeded.
    pub fn discarded(&self) -> &[Snapshot] {
        &self.discarded
    }

    /// Lets the restore of a block volume delete the old data if it needs the space. Returns the number of the snapshot to
    /// which the volume's process returns if that restore fails, or `None` if the old data must stay.
    pub async fn allow_vacating(&mut self) -> Option<u64> {
        let id = self.volume.id;
        if !self.snapshots.can_revert(id) {
            return None;
        }
        let copies = self.snapshots.copies_of(id)?;
        let (number, _) = find_block(copies, id, &self.snapshot.id).ok()?;
        self.pin = Some(copies.mount_snapshot(id, number).await.ok()?);
        Some(number)
    }

    /// Ends the restore. A restore that is known to have changed nothing leaves no snapshot.
    pub async fn finish(self, is_unchanged: bool) {
        let Self { snapshot, discarded, snapshots, volume, reservation, pin } = self;
        let is_plain = reservation.is_some();
        drop(reservation);

        // A volume that a failed restore has vacated has its data again once it counts as mounted.
        let has_data = match snapshots.copies_of(volume.id) {
            Some(copies) if pin.is_some() => copies.mounted(volume.id).await.is_ok(),
            _ => true,
        };
        drop(pin);

        let this = snapshots.clone();
        let existing = on_thread(move || Ok(this.list(volume.id))).await.unwrap_or_default();
        let obsolete = if is_unchanged && has_data && !is_plain {
            Some(&snapshot)
        } else if existing.iter().any(|other| other.id == snapshot.id) {
            discarded.last()
        } else {
            None
        };
        if let Some(obsolete) = obsolete {
            // If it stays, it lapses like any other.
            let _ = snapshots.delete(volume.id, &obsolete.id).await;
        }
        snapshots.0.changed.notify_one();
    }
}

fn has_files(directory: &std::path::Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}
