//! Collects the preferences of individual slots for an auction.

use std::collections::BTreeSet;

use super::Steward;
use super::frameworks::preferences;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::{rules, volumes};
use crate::market::auction::Auction;
use crate::market::penalties::Penalties;
use crate::model::ClaimState;
use crate::steward::failures;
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
            let cannot_start = last.is_some_and(|last| last.claim.state == ClaimState::Failed);
            for machine in volumes::local_data_holders(env, app, name, slot) {
                if prepared.is_none_or(|other| other == machine) && !(cannot_start && penalties.contains_key(&machine))
                {
                    penalties.insert(machine, -1);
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

/// The machines that have local data of these slots, or should create their named volume.
pub(super) fn data_holders(env: &Env, app: &AppId, name: &str, slots: &[Slot]) -> BTreeSet<PeerId> {
    let holders = slots.iter().flat_map(|slot| volumes::local_data_holders(env, app, name, &slot.slot));
    holders.chain(rules::preferred_primary(env, app, name)).collect()
}

/// Whether an auction must not close early, because one of those machines has not responded.
pub(super) fn awaits_data_holder(env: &Env, auction: &Auction) -> bool {
    let is_silent = |peer: &PeerId| auction.asked.contains(peer) && !auction.has_answered(peer);
    data_holders(env, &auction.app, &auction.service, &auction.slots).iter().any(is_silent)
}
