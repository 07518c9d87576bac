//! Keeps the data that a restore replaces as a snapshot, so that the user can undo the restore.

use std::io;

use rialto_data::model::Volume;
use rialto_data::model::snapshots::{Origin, REPLACED_MAX, Snapshot};
use rialto_node_task::snapshots::{Reservation, no_room};
use rialto_node_task::transfer::on_thread;

use super::{Snapshots, draft, take_block};

/// The snapshot for the data that a running restore replaces.
pub struct Undo {
    pub snapshot: Snapshot,
    snapshots: Snapshots,
    volume: Volume,
    /// A block volume needs none, because it has its snapshot already.
    reservation: Option<Reservation>,
}

impl Snapshots {
    /// Prepares to keep the data of a volume that no task uses. Returns `None` if the volume is empty, unless
    /// `keeps_empty`. It fails if the data takes more than `room` bytes.
    pub async fn prepare_undo(
        &self,
        volume: &Volume,
        room: Option<u64>,
        keeps_empty: bool,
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
        if existing.iter().filter(|snapshot| snapshot.origin == Origin::Restore).count() >= REPLACED_MAX {
            let message = format!("the volume already keeps the data of {REPLACED_MAX} earlier restores");
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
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
        Ok(Some(Undo { snapshot, snapshots: self.clone(), volume: volume.clone(), reservation }))
    }
}

impl Undo {
    /// Ends the restore. A restore that is known to have changed nothing leaves no snapshot.
    pub async fn finish(self, is_unchanged: bool) {
        if self.reservation.is_none() && is_unchanged {
            // If it stays, it lapses like any other.
            let _ = self.snapshots.delete(self.volume.id, &self.snapshot.id).await;
        }
        drop(self.reservation);
        self.snapshots.0.changed.notify_one();
    }
}

fn has_files(directory: &std::path::Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}
