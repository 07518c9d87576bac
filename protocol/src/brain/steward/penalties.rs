//! Collects the preferences of individual slots for an auction.

use std::collections::BTreeSet;

use super::Steward;
use super::frameworks::preferences;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::{rules, volumes};
use crate::ledger::index::ClaimEntry;
use crate::market::auction::Auction;
use crate::market::penalties::Penalties;
use crate::model::ClaimState;
use crate::steward::failures;
use crate::wire::is_given_back;
use crate::wire::market::Slot;

impl Steward {
    /// The machines that slots avoid because they keep failing there, or prefer because they are prepared there or
    /// have local data there.
    pub(super) fn penalties(&self, env: &Env, app: &AppId, name: &str, revision: u64, slots: &[Slot]) -> Penalties {
        if app.is_framework() {
            return preferences(env, app, slots);
        }
        let claims = env.state.index().slots(app, name).filter(|_| !env.cx.has(InjectedBug::IgnoreFailures));
        let of = |Slot { slot, .. }: &Slot| {
            let entries = claims.and_then(|claims| claims.get(slot));
            let mut penalties = entries.map(|entries| failures::by_machine(entries, revision)).unwrap_or_default();
            let prepared = self.prepared_on(app, name, revision, slot);
            // A crash is no reason to leave the data behind, but a machine that cannot start the task is.
            let last = entries.and_then(|entries| entries.iter().max_by_key(|entry| entry.claim.attempt));
            let has_failed = |last: &&ClaimEntry| last.claim.state == ClaimState::Failed || is_given_back(&last.claim);
            let cannot_start = last.filter(has_failed).is_some_and(|last| last.claim.started_at.is_none());
            for machine in volumes::local_data_holders(env, app, name, slot) {
                if prepared.is_none_or(|other| other == machine) && !(cannot_start && penalties.contains_key(&machine))
                {
                    penalties.insert(machine, -1);
                }
            }
            if creates_volume_beside_pools(env, app, name, slot) {
                for machine in env.peers.members().live().filter(|peer| env.state.is_pooled(peer)) {
                    penalties.entry(machine).or_insert(1);
                }
            }
            let prepared = prepared.or_else(|| self.standby_of(env, app, name, slot));
            if let Some(machine) = prepared.or_else(|| rules::preferred_primary(env, app, name)) {
                penalties.entry(machine).or_insert(-1);
            }
            (!penalties.is_empty()).then(|| (slot.clone(), penalties))
        };
        slots.iter().filter_map(of).collect()
    }
}

/// Whether a slot's task creates a named volume in a cluster with pools. It then prefers a permanent machine.
fn creates_volume_beside_pools(env: &Env, app: &AppId, name: &str, slot: &str) -> bool {
    let has_pools = env.state.index().pools.iter().next().is_some();
    env.state.desired_service(app, name).filter(|_| has_pools).is_some_and(|service| {
        let mut names = service.container.mounts.names(app).chain(rules::volumes_of((app, name, service), slot));
        names.any(|(volume, _)| volumes::holder(env, &volume).is_none())
    })
}

/// The machines that have local data of these slots, or should create their named volume.
pub(super) fn data_holders(env: &Env, app: &AppId, name: &str, slots: &[Slot]) -> BTreeSet<PeerId> {
    let holders = slots.iter().flat_map(|slot| volumes::local_data_holders(env, app, name, &slot.slot));
    holders.chain(rules::preferred_primary(env, app, name)).collect()
}

/// Whether an auction must not close early, because one of those machines has not responded.
pub(super) fn awaits_data_holder(env: &Env, auction: &Auction) -> bool {
    let is_silent = |peer: &PeerId| auction.asked.contains(peer) && !auction.has_answered(peer);
    data_holders(env, &auction.app, &auction.service, &auction.slots).iter().any(is_silent)
        || auction.slots.iter().any(|slot| creates_volume_beside_pools(env, &auction.app, &auction.service, &slot.slot))
            && auction.asked.iter().any(|peer| is_silent(peer) && !env.state.is_pooled(peer))
}
