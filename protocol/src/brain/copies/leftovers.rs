//! Deletes the plain volume that a conversion to a mirror has left, once that mirror has proved itself.
//!
//! The machine waits until the mirror is healthy, has every copy scrubbed, and then publishes the time of the deletion.
//!
//! # Invariants
//!
//! - Only a volume with a `leftover` record is deleted, and only the commit of a conversion creates such a record.
//! - At the deletion, the mirror has the volume's name, is healthy, and has passed a scrub of every copy.
//! - If the mirror loses the name, the plain volume stays for good.

use super::conversion::delete_old_volume;
use super::{Copies, log};
use crate::base::codec::encode;
use crate::base::ids::{PeerId, VolumeId};
use crate::base::time::rfc3339;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::ledger::index::copies::BlockVolume;
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::Volume;
use crate::model::copy_records::{CopyRecord, LEFTOVER_HOURS, Leftover};
use crate::model::snapshots::Origin;

/// How long nothing must have blocked a deletion, in ms. A peer that has just started or returned has an old ledger.
const STEADY_MS: u64 = 60_000;

/// Why a plain volume may not be deleted now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blocker {
    /// Another volume has the name, or none.
    MirrorGone,
    Degraded,
    Damaged,
    Unverified,
    /// A user has taken snapshots of the plain volume, which the mirror lacks.
    Snapshots,
    /// A restore is replacing the mirror's data, or can still be undone from the plain volume.
    Restore,
}

/// What keeps `machine` from deleting a plain volume, apart from the time.
pub(crate) fn deletion_blocker(env: &Env, machine: &PeerId, plain: &Volume, leftover: &Leftover) -> Option<Blocker> {
    let current = volumes::block_named(env, &plain.name).filter(|(volume, _)| volume.id == leftover.mirror);
    let Some((_, block)) = current else { return Some(Blocker::MirrorGone) };

    let copies = usable_copies(env, block);
    if !block.is_serving() || copies.len() < usize::from(block.layout().wanted.max(2)) {
        return Some(Blocker::Degraded);
    }
    if copies.iter().any(|copy| copy.report.needs_repair || copy.report.scrub.damaged > 0) {
        return Some(Blocker::Damaged);
    }
    if copies.iter().any(|copy| copy.report.scrub.began_at < leftover.scrub_since || copy.report.scrub.percent < 100) {
        return Some(Blocker::Unverified);
    }

    let snapshots = env.state.index().volumes.snapshots.get(&(plain.id, *machine));
    if snapshots.is_some_and(|record| record.snapshots.iter().any(|snapshot| snapshot.origin == Origin::Request)) {
        return Some(Blocker::Snapshots);
    }

    // A restore may read a snapshot of the plain volume. The data that an earlier one has replaced lapses by itself.
    let is_restoring = env.state.index().restore_with_volume(&plain.name).is_some();
    let has_undo = snapshots.is_some_and(|record| !record.replaced.is_empty());
    (is_restoring || has_undo).then_some(Blocker::Restore)
}

/// The copies that are in sync and could serve, and that both this peer and the primary can reach.
fn usable_copies<'a>(env: &Env, block: &'a BlockVolume) -> Vec<&'a CopyRecord> {
    let is_silent = |peer: &PeerId| block.copy(&block.primary()).is_some_and(|copy| copy.report.silent.contains(peer));
    let is_alive = |peer: &PeerId| env.peers.members().state(peer) == State::Alive;
    let usable = block.copies().filter(|(peer, _)| block.is_usable(peer) && is_alive(peer) && !is_silent(peer));
    usable.filter(|(peer, copy)| copy.report.is_mounted || env.state.can_mount(peer)).map(|(_, copy)| copy).collect()
}

impl Copies {
    pub(super) fn review_leftovers(&mut self, env: &mut Env, agent: &mut Agent) {
        let leftovers = env.state.index().volumes.copies.leftovers(env.cx.me());
        let leftovers: Vec<(VolumeId, Leftover)> = leftovers.map(|(id, leftover)| (id, leftover.clone())).collect();

        // Each review names the unblocked ones again, so any blocker restarts their wait.
        let unblocked = std::mem::take(&mut self.unblocked_leftovers);
        for (id, leftover) in leftovers {
            let Some(plain) = env.state.index().volumes.get(&env.cx.me(), &id).cloned() else {
                write_leftover(env, &id, None);
                continue;
            };
            // This machine may be a clone.
            if env.changed_hardware().is_some() {
                continue;
            }

            match deletion_blocker(env, &env.cx.me(), &plain, &leftover) {
                Some(Blocker::MirrorGone) => {
                    write_leftover(env, &id, None);
                    self.log_leftover(env, &plain, "keeps its data from before the conversion, as that mirror is gone");
                }
                Some(Blocker::Unverified) => request_scrub(env, &leftover),
                Some(Blocker::Degraded | Blocker::Damaged | Blocker::Snapshots | Blocker::Restore) => {}
                None => {
                    let since_ms = unblocked.get(&id).copied().unwrap_or(env.cx.now().ms);
                    self.unblocked_leftovers.insert(id, since_ms);
                    self.expire_leftover(env, agent, &plain, leftover, since_ms);
                }
            }
        }
    }

    /// Sets the time of a deletion that nothing has blocked since `since_ms`, or carries it out.
    fn expire_leftover(&mut self, env: &mut Env, agent: &mut Agent, plain: &Volume, leftover: Leftover, since_ms: u64) {
        // One machine's wrong clock must not shorten the time that the user was given.
        let wall = env.majority_now().wall;
        let Some(deletes_at) = leftover.deletes_at else {
            let deletes_at = wall + LEFTOVER_HOURS * 3_600_000;
            write_leftover(env, &plain.id, Some(&Leftover { deletes_at: Some(deletes_at), ..leftover }));
            let text =
                format!("was verified; its data from before the conversion is deleted at {}", rfc3339(deletes_at));
            return self.log_leftover(env, plain, &text);
        };

        let is_due = wall >= deletes_at && self.review.is_due(env, since_ms + STEADY_MS);
        if is_due && agent.user_of(&plain.id).is_none() {
            write_leftover(env, &plain.id, None);
            delete_old_volume(env, agent, plain, leftover.mirror);
            self.log_leftover(env, plain, "no longer has its data from before the conversion");
        }
    }

    fn log_leftover(&mut self, env: &mut Env, plain: &Volume, happened: &str) {
        let demand = self.demand(env, &plain.name);
        log(env, &demand.ties, &plain.name, happened);
    }
}

/// Has all copies scrub, once. If the mirror has left this machine by then, its monthly scrub verifies it.
fn request_scrub(env: &mut Env, leftover: &Leftover) {
    let own = volumes::own_copy(env, &leftover.mirror).filter(|copy| copy.scrub_at < leftover.scrub_since);
    if let Some(copy) = own.cloned() {
        let scrub_at = env.cx.now().wall.max(leftover.scrub_since);
        volumes::write_copy(env, &leftover.mirror, &CopyRecord { scrub_at, ..copy });
    }
}

pub(super) fn write_leftover(env: &mut Env, id: &VolumeId, record: Option<&Leftover>) {
    env.write_and_apply(Kind::LEFTOVER, &id.hex(), record.map(encode), Urgency::Now);
}
