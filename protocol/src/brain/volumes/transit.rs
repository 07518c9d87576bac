//! Reads and writes the records of volume moves, for the component `moves` and for those that must respect a move.

use super::holder;
use crate::base::codec::encode;
use crate::base::ids::{MoveId, PeerId, VolumeId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::record::Kind;
use crate::model::volume_move::{ArrivalState, MovePhase, VolumeMove, bounded_reason};

/// The move because of which no task may use or create the volume with this stored name now.
pub(crate) fn transit_of<'a>(env: &'a Env, name: &str) -> Option<&'a VolumeMove> {
    let (index, mut moves) = (env.state.index(), env.state.index().volumes.moves.of_name(name));
    let found = moves.find(|((source, _), record)| match holder(env, name) {
        Some((holder, volume)) => holder == *source && record.has(&volume.id) && record.phase.is_frozen(),
        // The source has deleted its volume, and the record of the copy is still on its way here.
        None => {
            record.phase.has_moved()
                && [source, &record.to].iter().all(|peer| !index.departed.contains_key(*peer))
                && env.state.complete(&record.to) < record.adopted_seq
        }
    });
    found.map(|(_, record)| &**record)
}

/// The moves that a machine has accepted and not yet adopted.
pub(in crate::brain) fn expected_on<'a>(env: &'a Env, peer: &PeerId) -> impl Iterator<Item = &'a VolumeMove> {
    let moves = &env.state.index().volumes.moves;
    let accepted =
        moves.arrivals(peer).filter(|(_, one)| matches!(one.state, ArrivalState::Accepted | ArrivalState::Ready));
    let records = accepted.filter_map(|(id, arrival)| moves.get(&(arrival.from, id)));
    records.map(|record| &**record).filter(|record| !record.phase.is_settled())
}

/// The disk space that the volumes of those moves reserve, in bytes.
pub(in crate::brain) fn expected_bytes(env: &Env, peer: &PeerId) -> u64 {
    expected_on(env, peer).fold(0, |sum, record| sum.saturating_add(record.size()))
}

pub(in crate::brain) fn own_move(env: &Env, id: MoveId) -> Option<VolumeMove> {
    env.state.index().volumes.moves.get(&(env.cx.me(), id)).map(|record| VolumeMove::clone(record))
}

/// The unsettled move that includes one of this machine's volumes.
pub(in crate::brain) fn move_of<'a>(env: &'a Env, volume: &VolumeId) -> Option<(MoveId, &'a VolumeMove)> {
    let mut moves = env.state.index().volumes.moves.of_source(env.cx.me());
    moves.find(|(_, record)| !record.phase.is_settled() && record.has(volume)).map(|(id, record)| (id, &**record))
}

pub(in crate::brain) fn write_move(env: &mut Env, id: MoveId, record: &VolumeMove) {
    env.write_and_apply(Kind::VOLUME_MOVE, &id.hex(), Some(encode(record)), Urgency::Now);
}

/// Records a move's phase and the reason for it, if either has changed.
pub(in crate::brain) fn set_phase(
    env: &mut Env,
    id: MoveId,
    record: &VolumeMove,
    phase: MovePhase,
    reason: Option<&str>,
) {
    let mut next = VolumeMove { phase, reason: reason.map(bounded_reason), ..record.clone() };
    if phase != record.phase {
        next.changed_at = env.cx.now().wall;
    }
    if next != *record {
        write_move(env, id, &next);
    }
}

/// Keeps further tasks from using the volumes of a move. Returns the move, unless it has failed.
pub(in crate::brain) fn freeze(env: &mut Env, id: MoveId) -> Option<VolumeMove> {
    let record = own_move(env, id).filter(|record| record.phase <= MovePhase::Stopping)?;
    set_phase(env, id, &record, MovePhase::Stopping, None);
    Some(record)
}

/// Whether a move still needs its tasks stopped.
pub(in crate::brain) fn is_stopping_for(env: &Env, id: &MoveId) -> bool {
    env.state.index().volumes.moves.get(&(env.cx.me(), *id)).is_some_and(|record| record.phase.is_reversible())
}
