//! Follows the block volumes of a move.
//!
//! Their primary sees the move's record. It gives the target a copy, switches over after the hand-over, and names its
//! own copy as the one to drop.

use crate::base::ids::PeerId;
use crate::brain::env::Env;
use crate::ledger::index::copies::BlockVolume;
use crate::membership::State;
use crate::model::namespace::unqualify;
use crate::model::volume_move::{MovePhase, VolumeMove};

/// How long the tasks may wait for the switchover after the hand-over, in ms.
const SWITCH_MS: u64 = 30_000;

/// The block volumes of a move, each with its name.
fn blocks<'a>(env: &'a Env, record: &'a VolumeMove) -> impl Iterator<Item = (&'a str, &'a BlockVolume)> {
    let copies = &env.state.index().volumes.copies;
    record.volumes.iter().filter_map(|volume| Some((unqualify(&volume.name).1, copies.get(&volume.id)?)))
}

/// The disk space for the copies that a machine does not have yet, in bytes.
pub(super) fn new_copy_bytes(env: &Env, record: &VolumeMove, peer: &PeerId) -> u64 {
    let new = blocks(env, record).filter(|(_, block)| block.copy(peer).is_none());
    new.fold(0, |sum, (_, block)| sum.saturating_add(block.layout().size))
}

/// The bytes that the target has received and their total, while one of its copies is not in sync.
pub(super) fn copy_progress(env: &Env, record: &VolumeMove) -> Option<(u64, u64)> {
    blocks(env, record).find(|(_, block)| !block.is_usable(&record.to))?;
    let reports = blocks(env, record).filter_map(|(_, block)| Some((block, &block.copy(&block.primary())?.report)));
    Some(reports.fold((0u64, 0u64), |(done, total), (block, report)| {
        let percent = if block.is_usable(&record.to) { Some(&100) } else { report.resyncing.get(&record.to) };
        let received = report.used / 100 * u64::from(percent.map_or(0, |percent| 100.min(*percent)));
        (done.saturating_add(received), total.saturating_add(report.used))
    }))
}

/// Returns the reason why the target's copies cannot serve. A new move may still wait for them to be created.
pub(super) fn check_copies(env: &Env, record: &VolumeMove, is_new: bool) -> Result<(), String> {
    let target = env.state.machine_name(&record.to);
    for (name, block) in blocks(env, record) {
        match block.copy(&record.to) {
            Some(copy) if copy.report.fault.is_some() => {
                return Err(format!("the copy of {name} on {target} has failed"));
            }
            None if !is_new => return Err(format!("{target} did not receive a copy of {name}")),
            _ if record.phase > MovePhase::Copying && !block.is_usable(&record.to) => {
                return Err(format!("the copy of {name} on {target} is no longer in sync"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Whether the block volumes have left the source after the hand-over, which was `waited_ms` ago.
///
/// # Errors
///
/// A move without plain volumes can still fail, because only the registers decide where its volumes are.
pub(super) fn has_switched_over(env: &Env, record: &VolumeMove, waited_ms: u64) -> Result<bool, String> {
    let Some((name, block)) = blocks(env, record).find(|(_, block)| block.primary() != record.to) else {
        return Ok(true);
    };
    let (is_here, target) = (block.primary() == env.cx.me(), env.state.machine_name(&record.to));
    match record.plain().next() {
        Some(_) => Ok(!is_here),
        None if !is_here => Err(format!("volume {name} failed over to {}", env.state.machine_name(&block.primary()))),
        None if waited_ms > SWITCH_MS || env.peers.members().state(&record.to) > State::Suspect => {
            Err(format!("{target} did not become the primary of {name}; that needs a quorum of the lock group"))
        }
        None => Ok(false),
    }
}
