//! Publishes the snapshots of this machine's volumes, and keeps a move or a removal from losing them unnoticed.

use super::note_volume;
use crate::base::codec::encode;
use crate::base::ids::VolumeId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::record::Kind;
use crate::model::namespace::{cli_for, unqualify};
use crate::model::snapshots::{Origin, SnapshotRecord};
use crate::model::volume_move::VolumeMove;

/// The stored name of one of this machine's volumes, and its record.
fn own(env: &Env, id: VolumeId) -> Option<(String, SnapshotRecord)> {
    let (me, volumes) = (env.cx.me(), &env.state.index().volumes);
    let name = volumes.get(&me, &id)?.name.clone();
    Some((name, volumes.snapshots.get(&(id, me)).cloned().unwrap_or_default()))
}

/// Writes the record of one of this machine's volumes if it has changed, and deletes one that is empty.
pub(in crate::brain) fn publish_snapshots(env: &mut Env, id: VolumeId, record: &SnapshotRecord) {
    let Some((name, before)) = own(env, id) else { return };
    if env.standing.is_held || before == *record || !record.is_valid() {
        return;
    }
    let value = (*record != SnapshotRecord::default()).then(|| encode(record));
    env.write_and_apply(Kind::SNAPSHOTS, &id.hex(), value, Urgency::Now);
    let is_news = |message: &&String| before.failure.as_ref().is_none_or(|failure| failure.message != **message);
    if let Some(message) = record.failure.as_ref().map(|failure| &failure.message).filter(is_news) {
        note_volume(env, &name, &format!("has missed a scheduled snapshot: {message}"));
    }
}

/// Deletes the record of a volume that is about to be deleted from this machine, together with its snapshots.
pub(in crate::brain) fn forget_snapshots(env: &mut Env, id: VolumeId) {
    let Some((name, before)) = own(env, id).filter(|(_, record)| *record != SnapshotRecord::default()) else { return };
    env.write_and_apply(Kind::SNAPSHOTS, &id.hex(), None, Urgency::Now);
    let snapshots = match before.all().len() {
        0 => return,
        1 => "1 snapshot".into(),
        count => format!("{count} snapshots"),
    };
    note_volume(env, &name, &format!("had {snapshots} on this machine, now deleted with its data there"));
}

/// Why a move from this machine may not delete its volumes here. The snapshots from requests must stay, and so must
/// all that the restore of an app reads or keeps.
pub(in crate::brain) fn snapshots_in_the_way(env: &Env, record: &VolumeMove) -> Option<String> {
    record.volumes.iter().find_map(|volume| {
        if let Some((_, app, _)) = env.state.index().restore_with_volume(&volume.name) {
            return Some(format!("volume {} is being restored with {app}", unqualify(&volume.name).1));
        }

        let snapshots = &env.state.index().volumes.snapshots.get(&(volume.id, env.cx.me()))?.snapshots;
        let id = &snapshots.iter().find(|snapshot| snapshot.origin == Origin::Request)?.id;
        let (namespace, name) = unqualify(&volume.name);
        let cli = cli_for(namespace);
        Some(format!(
            "snapshots do not move, and volume {name} has some from requests; delete each first, as with `{cli} \
             snapshot rm {name} {id}`, after you have restored any that you need into a new volume"
        ))
    })
}
