//! Checks in with the neighbours, and decides between this daemon and a rival with the same identity.
//!
//! A witness cannot tell a rival from a daemon's predecessor, which has ended. Each daemon therefore names the others in
//! its next check-in. Two daemons that name each other are both alive, and the one with the lower rank retires.

use std::collections::BTreeSet;

use super::Identity;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::cluster::Cluster;
use crate::brain::env::Env;
use crate::brain::gossip::{self, Gossip};
use crate::effect::BadInput;
use crate::wire::check_in::{CheckIn, InstanceId, SIGHTINGS_MAX, Sighting, Sightings};
use crate::wire::{Message, PROTOCOL_SAFETY};

/// How long a daemon waits for a rival with a higher rank to prove that it is alive, in ms.
pub(super) const RIVAL_MS: u64 = 2_000;
/// The penalty for a daemon that starts without its identity's latest records, in ms. It is below the penalty for one
/// sign of a copy, because a copy that started first has written those records.
const BEHIND_MS: u64 = 15_000;
/// A daemon corrects its start time only by more than this, in ms, because all witnesses respond to each change.
const CORRECTION_MS: u64 = 5_000;
/// The maximum number of daemons that are remembered after they were dropped from the check-in.
const DROPPED_MAX: usize = 1_024;

/// [`RIVAL_MS`] on this cluster's links. The proof passes through a witness twice.
pub(super) fn rival_ms(env: &Env) -> u64 {
    env.wait_for_all_ms(RIVAL_MS, 12)
}

impl Identity {
    /// Sends the check-in to the neighbours that do not have it. That includes links that are not up, because a
    /// neighbour's half of the link may lead to the rival.
    pub(super) fn check_in(&self, env: &mut Env, gossip: &Gossip, cluster: &Cluster) {
        let Some(own) = &self.own else { return };
        let neighbours: BTreeSet<PeerId> = gossip.links().chain(cluster.wanted_links()).collect();
        for peer in neighbours.difference(&own.informed) {
            if env.state.supports(peer, PROTOCOL_SAFETY) {
                env.cx.send(*peer, Message::CheckIn(Box::new(own.check_in.clone())));
            }
        }
    }

    /// Handles a witness's list of the daemons with this identity.
    pub(in crate::brain) fn take_sightings(&mut self, env: &mut Env, from: PeerId, sightings: &Sightings) {
        if sightings.all.len() > SIGHTINGS_MAX || !sightings.all.iter().all(|one| one.check_in.is_within_limits()) {
            return env.cx.report(Some(from), BadInput::Malformed);
        }
        let (now, rival_ms) = (env.cx.now().ms, rival_ms(env));
        let Some(own) = &mut self.own else { return };
        let (mine, rivals): (Vec<&Sighting>, Vec<&Sighting>) =
            sightings.all.iter().partition(|one| one.check_in.id == own.check_in.id);
        let Some(mine) = mine.first().map(|one| &one.check_in) else {
            own.informed.remove(&from);
            return;
        };
        if mine.version >= own.check_in.version {
            own.informed.insert(from);
            own.fork.witnessed(sightings);
        }
        let is_first = own.witnessed_ms.is_none();
        if is_first {
            (own.witnessed_ms, own.awaits_witness_ms) = (Some(now), None);
            if sightings.yours.seq > env.cx.writer().last() {
                own.penalty_ms += BEHIND_MS;
                // The signed record that proves this is requested below.
                own.await_rival(now + rival_ms);
            }
        }
        // The cluster's time may have gone back since the first response, and a later copy would then seem older.
        let age_ms = now.saturating_sub(own.witnessed_ms.unwrap_or(now));
        let since = sightings.wall.saturating_sub(age_ms).saturating_add(own.penalty_ms);
        if own.check_in.since.is_none_or(|before| since.saturating_add(CORRECTION_MS) < before) {
            own.check_in.since = Some(since);
            own.announce();
        }
        let keeps_both = env.cx.has(InjectedBug::KeepClones);
        for Sighting { check_in: rival, ended } in rivals.into_iter().filter(|_| !keeps_both) {
            // The rival may know this daemon from before it took a branch.
            let unbranched = InstanceId { branch: 0, ..own.check_in.id };
            let is_alive = rival.seen.contains(&own.check_in.id) || rival.seen.contains(&unbranched);
            // Witnesses may list more predecessors than a check-in can name. Naming a dropped one again would drop
            // another, and each change makes all witnesses respond.
            let is_dropped = own.dropped.contains(&rival.id) || own.dropped.len() == DROPPED_MAX;
            let is_new = !own.check_in.seen.contains(&rival.id) && (is_alive || !is_dropped);
            if is_new {
                if own.check_in.seen.len() == SIGHTINGS_MAX {
                    own.dropped.push(own.check_in.seen.remove(0));
                    own.dropped.truncate(DROPPED_MAX);
                }
                own.check_in.seen.push(rival.id);
                own.announce();
            }
            if !rival.outranks(&own.check_in) {
                if is_first && !ended {
                    // The rival may correct its rank.
                    own.await_rival(now + rival_ms);
                }
                if is_alive && !std::mem::replace(&mut own.has_won, true) {
                    let text = format!("{} is a copy of this machine and is being stopped", rival.label);
                    env.cx.note_here("cloned", own.host.name.clone(), text);
                }
            } else if mine.has_met(rival) {
                // The witness has this daemon's response too, so the rival can learn that it has won.
                let reason = yield_reason(&own.check_in, rival);
                return env.cx.retire(reason);
            } else if (is_alive || is_new) && !ended {
                own.await_rival(now + rival_ms);
            }
        }
        gossip::check_mark(env, from, sightings.yours);
    }
}

/// Explains why `own` yields to `rival`.
fn yield_reason(own: &CheckIn, rival: &CheckIn) -> String {
    let why = if rival.generation > own.generation {
        "the identity was moved there and confirmed"
    } else if own.unconfirmed && !rival.unconfirmed {
        "it has the original hardware"
    } else {
        "it was in the cluster first, or still has the original name, address and files"
    };
    format!(
        "this machine is a clone: {} uses the same identity, and keeps it because {why}",
        rival.label.escape_debug()
    )
}
