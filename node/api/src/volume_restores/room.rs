//! Finds out, before anything changes, whether the restore of a volume fits and whether it can be undone.

use std::collections::BTreeMap;

use axum::body::to_bytes;
use rialto_node_task::disk_use;
use rialto_protocol::api::{Envelope, ErrorCode, VolumeRow};
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::model::format::amount;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::snapshots::is_snapshot_id;
use rialto_protocol::view::View;
use rialto_recovery::api::LATEST;
use tokio::task::spawn_blocking;

use crate::http::error::Problem;
use crate::http::extract::{Options, Segment};
use crate::http::principal::Identity;
use crate::volume_backups::{Place, listing};
use crate::volume_snapshots::find_snapshot;
use crate::{Shared, volumes};

/// The maximum size of the response that describes one volume.
const ROW_BYTES_MAX: usize = 1 << 20;
/// A restore needs this part of a block volume for itself, so the backup of a completely full one does not fit.
const MARGIN_SHARE: u64 = 256;

/// The data that a restore writes.
#[derive(Clone, Copy, Debug, Default)]
struct Content {
    /// An estimate. That of a backup counts holes and every hard link.
    bytes: u64,
    /// The volume that had the data.
    origin: Option<VolumeId>,
    is_snapshot: bool,
}

/// Where a restore writes. All amounts are in bytes.
#[derive(Clone, Debug, Default)]
struct Destination {
    machine: String,
    /// `None` if the restore creates the volume.
    existing: Option<VolumeId>,
    /// The machine of the volume that a new one replaces.
    released_on: Option<String>,
    is_block: bool,
    /// What the volume can hold, if it is or becomes a block volume.
    capacity: Option<u64>,
    /// Whether that capacity grows as the restore needs it.
    doubles: bool,
    /// The size of the present data of a plain volume, if it was measured.
    present: Option<u64>,
    free_disk: Option<u64>,
    /// What the namespace's disk limit leaves.
    quota: Option<u64>,
}

/// The bytes that the other volumes of the same restore take.
#[derive(Debug, Default)]
pub(crate) struct Taken {
    /// By the name of the machine.
    disks: BTreeMap<String, u64>,
    quota: u64,
}

impl Taken {
    fn subtract_from(&self, to: &mut Destination) {
        let disk = self.disks.get(&to.machine).copied().unwrap_or(0);
        to.free_disk = to.free_disk.map(|free| free.saturating_sub(disk));
        to.quota = to.quota.map(|quota| quota.saturating_sub(self.quota));
    }

    fn add(&mut self, content: Content, to: &Destination) {
        let bytes = written_bytes(content, to);
        let disk = self.disks.entry(to.machine.clone()).or_default();
        *disk = disk.saturating_add(bytes);

        if !to.is_block {
            let freed = if undo_blocker(content, to).is_some() { replaced_bytes(content, to) } else { 0 };
            self.quota = self.quota.saturating_add(bytes.saturating_sub(freed));
        }
    }
}

/// The limit that a restore would exceed, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shortage {
    Volume(u64),
    Disk(u64),
    Quota(u64),
}

/// Fails if the backup or snapshot `from` cannot fit into `volume`. Returns the reason if it fits, but the present data
/// cannot be kept for an undo. `size` is that of the block volume in the revision that will run.
pub(crate) async fn check(
    api: &Shared,
    volume: &str,
    from: &str,
    place: Option<&crate::volume_backups::Place>,
    size: Option<u64>,
    taken: &mut Taken,
) -> Result<Option<String>, Problem> {
    let content = content(api, volume, from, place).await?;
    let name = volume.to_string();
    let mut destination = api.read(move |view| destination(view, &name, size)).await??;
    if destination.quota.is_some() && destination.existing.is_some() && !destination.is_block {
        destination.present = measure(api, volume).await;
    }

    taken.subtract_from(&mut destination);
    let Some(shortage) = shortage(content, &destination) else {
        taken.add(content, &destination);
        return Ok(undo_blocker(content, &destination));
    };

    let shown = |bytes| amount(DISK_BYTES, bytes);
    let (limit, remedy) = match shortage {
        Shortage::Volume(bytes) => {
            (format!("its size leaves space for {}", shown(bytes)), "deploy it with a larger `size`")
        }
        Shortage::Disk(bytes) => {
            // An undo is the usual case: the disk has room for the snapshot and the present data, but not for a third copy.
            let remedy = if content.is_snapshot && destination.existing.is_some() && !destination.is_block {
                "the snapshot is copied while the present data stays, so free some space there, or delete the files in \
                 the volume that you no longer need"
            } else {
                "free some space there"
            };
            (format!("{} has {} of free disk space for it", destination.machine, shown(bytes)), remedy)
        }
        Shortage::Quota(bytes) => (
            format!("the namespace's disk limit leaves space for {}", shown(bytes)),
            "remove volumes or images, or have the limit raised",
        ),
    };
    let message = format!("volume {volume} needs space for about {}, but {limit}", shown(content.bytes));
    let cli = cli_for(api.namespace());
    let hint = format!("{remedy}; sparse files may need less, and `{cli} volume restore` tries without this check");
    Err(Problem::new(ErrorCode::Conflict, message).hint(hint))
}

async fn content(api: &Shared, volume: &str, from: &str, place: Option<&Place>) -> Result<Content, Problem> {
    if is_snapshot_id(from) {
        let found = find_snapshot(api, from, Some(volume)).await?;
        let origin = (!found.is_superseded_copy).then_some(found.at.volume.id);
        return Ok(Content { bytes: found.content_bytes, origin, is_snapshot: true });
    }

    let backups = listing(api, volume, place).await?.backups;
    let backup = backups.iter().rfind(|backup| from == LATEST || backup.id == from);
    let backup = backup.ok_or_else(|| Problem::not_found(format!("backup {from} of volume {volume}")))?;

    // Older versions of restic do not record the size. That of the last backup is then the best estimate.
    let name = volume.to_string();
    let last = api.read(move |view| view.backup_source(&name)?.last).await?;
    let bytes = backup.bytes.or(last.map(|(_, bytes)| bytes)).unwrap_or(0);
    Ok(Content { bytes, origin: backup.volume_id.as_deref().and_then(VolumeId::from_hex), is_snapshot: false })
}

fn destination(view: View<'_>, volume: &str, size: Option<u64>) -> Result<Destination, Problem> {
    let plan = view.plan_restore(volume, None)?;
    let existing = plan.existing.map(|volume| volume.id);
    let is_block = existing.is_some_and(|id| view.is_block_volume(&id));
    Ok(Destination {
        machine: plan.machine,
        existing,
        released_on: match existing {
            Some(_) => None,
            None => view.volume(volume, None).ok().map(|at| at.machine),
        },
        is_block,
        // A block volume never shrinks, and a new size takes effect only after the restore.
        capacity: match existing {
            Some(id) if is_block => view.block_capacity(id),
            _ => size,
        },
        doubles: existing.is_some_and(|id| view.doubles_in_use(id)),
        present: None,
        free_disk: view.free_disk_of(&plan.peer),
        quota: view.disk_room(),
    })
}

/// The bytes by which the namespace's data may still grow. `None` if it has no disk limit.
///
/// This measures the data on this machine. Its last report may lack a volume that was just written, and a restore,
/// which may also use the space of the data that it replaces, would then get that space twice.
pub(super) async fn left_under_limit(api: &Shared) -> Result<Option<u64>, Problem> {
    let namespace = api.namespace().to_string();
    let (reported, watch) = api.read(|view| (view.disk_room(), view.own_disk_watch())).await?;
    let (Some(reported), Some((watch, drill_bytes))) = (reported, watch) else { return Ok(reported) };

    let data = api.here.data.clone();
    let measuring = spawn_blocking(move || disk_use::measure(&data, &namespace, &watch.targets).bytes());
    let failed = |error| Problem::new(ErrorCode::Internal, format!("cannot measure the namespace's data: {error}"));
    let own = measuring.await.map_err(failed)?.saturating_sub(drill_bytes);
    let left = watch.limit.unwrap_or(0).saturating_sub(watch.elsewhere).saturating_sub(own);
    Ok(Some(left.min(reported)))
}

/// Asks the volume's machine for the size of its data. That gives up on a volume with very many files.
async fn measure(api: &Shared, volume: &str) -> Option<u64> {
    let options = Options(volumes::VolumeOptions::default());
    let response = volumes::one(api.clone(), Identity::Token, Segment(volume.into()), options).await.ok()?;
    let body = to_bytes(response.into_body(), ROW_BYTES_MAX).await.ok()?;
    serde_json::from_slice::<Envelope<VolumeRow>>(&body).ok()?.data.bytes
}

/// The space that the new data takes.
fn written_bytes(content: Content, to: &Destination) -> u64 {
    // The volume has held this data before, whatever the estimate says.
    let has_fitted = to.is_block && content.origin == to.existing;
    match to.capacity {
        _ if has_fitted && content.is_snapshot => 0,
        Some(capacity) if has_fitted => content.bytes.min(capacity),
        _ => content.bytes,
    }
}

fn shortage(content: Content, to: &Destination) -> Option<Shortage> {
    let bytes = written_bytes(content, to);

    // The estimate for sparse files does not tell how close they come to the limit.
    let is_sparse = bytes < content.bytes;
    if let Some(capacity) = to.capacity
        && !to.doubles
        && !is_sparse
    {
        let usable = capacity - capacity / MARGIN_SHARE;
        if bytes > usable {
            return Some(Shortage::Volume(usable));
        }
    }

    // The old data keeps its disk space: in a snapshot, or at least until the new data is complete.
    if let Some(free) = to.free_disk
        && bytes > free
    {
        return Some(Shortage::Disk(free));
    }

    // The size of a block volume counts against the limit already.
    if let Some(quota) = to.quota
        && !to.is_block
    {
        let allowed = quota.saturating_add(replaced_bytes(content, to));
        return (bytes > allowed).then_some(Shortage::Quota(allowed));
    }
    None
}

/// The size of the data that the restore of a plain volume replaces. Without a measurement, it resembles the new data.
fn replaced_bytes(content: Content, to: &Destination) -> u64 {
    if to.existing.is_some() { to.present.unwrap_or(content.bytes) } else { 0 }
}

/// Why the present data cannot be kept.
fn undo_blocker(content: Content, to: &Destination) -> Option<String> {
    if let Some(machine) = &to.released_on {
        return Some(format!("its present data on {machine} is unavailable"));
    }
    let quota = to.quota?;
    let is_over_limit = if to.is_block { quota == 0 } else { replaced_bytes(content, to) > quota };
    is_over_limit.then(|| "its present data cannot stay under the namespace's disk limit".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Option<VolumeId> = Some(VolumeId([1; 16]));

    fn backup(bytes: u64, origin: Option<VolumeId>) -> Content {
        Content { bytes, origin, is_snapshot: false }
    }

    #[test]
    fn a_block_volume_needs_space_for_the_new_data_only() {
        let block = Destination { existing: OWN, is_block: true, capacity: Some(100), ..Destination::default() };
        assert_eq!(shortage(backup(90, None), &block), None);
        assert_eq!(shortage(backup(101, None), &block), Some(Shortage::Volume(100)));
        assert_eq!(shortage(backup(900, OWN), &block), None, "it has held these sparse files");
        assert_eq!(shortage(backup(900, None), &Destination { doubles: true, ..block.clone() }), None);

        let crowded = Destination { free_disk: Some(50), quota: Some(0), ..block };
        assert_eq!(shortage(backup(90, OWN), &crowded), Some(Shortage::Disk(50)));
        assert_eq!(shortage(Content { is_snapshot: true, ..backup(90, OWN) }, &crowded), None);
        assert_eq!(shortage(backup(40, OWN), &crowded), None);
        assert!(undo_blocker(backup(40, OWN), &crowded).is_some());
    }

    #[test]
    fn the_backup_of_a_completely_full_volume_needs_a_larger_size() {
        let block = Destination { existing: OWN, is_block: true, capacity: Some(1024), ..Destination::default() };
        assert_eq!(shortage(backup(1023, OWN), &block), Some(Shortage::Volume(1020)));
        assert_eq!(shortage(backup(1020, OWN), &block), None);
    }

    #[test]
    fn a_plain_volume_may_use_the_quota_of_the_data_that_it_replaces() {
        let plain = Destination { existing: OWN, present: Some(60), quota: Some(30), ..Destination::default() };
        assert_eq!(shortage(backup(90, OWN), &plain), None);
        assert_eq!(shortage(backup(91, OWN), &plain), Some(Shortage::Quota(90)));
        assert!(undo_blocker(backup(1, OWN), &plain).is_some());
        assert_eq!(undo_blocker(backup(1, OWN), &Destination { quota: Some(60), ..plain }), None);
    }

    #[test]
    fn the_volumes_of_one_restore_share_the_disk_and_the_quota() {
        let plain = Destination { existing: OWN, free_disk: Some(150), quota: Some(120), ..Destination::default() };
        let mut taken = Taken::default();
        taken.add(backup(100, OWN), &plain);

        let mut beside = plain.clone();
        taken.subtract_from(&mut beside);
        assert_eq!(shortage(backup(100, OWN), &beside), Some(Shortage::Disk(50)));

        let mut elsewhere = Destination { machine: "m2".into(), ..plain };
        taken.subtract_from(&mut elsewhere);
        assert_eq!(shortage(backup(100, OWN), &elsewhere), None);
        assert!(undo_blocker(backup(100, OWN), &elsewhere).is_some());
    }

    #[test]
    fn a_new_volume_has_no_undo_if_it_replaces_another() {
        let new = Destination { capacity: Some(100), quota: Some(80), ..Destination::default() };
        assert_eq!(shortage(backup(101, None), &new), Some(Shortage::Volume(100)));
        assert_eq!(shortage(backup(81, None), &new), Some(Shortage::Quota(80)));
        assert_eq!(undo_blocker(backup(1, None), &new), None);
        assert!(undo_blocker(backup(1, None), &Destination { released_on: Some("m2".into()), ..new }).is_some());
    }
}
