//! Starts and stops this machine's members of gangs, for stewards and for the leaders of frameworks.

use std::collections::BTreeMap;

use super::Agent;
use super::frameworks::accepts_commands;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::GangBug;
use crate::brain::env::Env;
use crate::model::{ClaimState, gang};
use crate::steward::array;
use crate::wire::{GANG_BROKEN, GANG_ENDED, StopReason};

impl Agent {
    /// Starts members of a complete gang, with the variables that describe it.
    pub(in crate::brain) fn start_members(
        &mut self,
        env: &mut Env,
        from: PeerId,
        app: &AppId,
        members: &[(ClaimId, u32)],
        addresses: &[String],
    ) {
        if !accepts_commands(env, from, app) {
            return;
        }
        for (id, rank) in members {
            let held = self.live_claim_of(app, id).filter(|mine| mine.hold_until_ms.is_some());
            let Some(mut spec) = held.and_then(|mine| mine.spec.as_deref().cloned()) else { continue };
            gang::describe(&mut spec.environment, *rank, addresses);
            self.replace_spec(env, id, spec);
            self.start_gang(env, *id);
        }
    }

    /// Starts a claim whose gang is complete.
    pub(in crate::brain) fn start_gang(&mut self, env: &mut Env, id: ClaimId) {
        self.displace(env, &id);
        if self.bidder.go(&id) {
            self.start_if_due(&mut env.cx, &env.state, &id);
        }
    }

    /// Stops a member of a gang that is not complete, or no longer is.
    pub(super) fn stop_member(&mut self, env: &mut Env, id: ClaimId) {
        let Some(mine) = self.bidder.claims.get(&id) else { return };
        if mine.claim.state == ClaimState::Accepted && mine.hold_until_ms.is_some() {
            self.stop_claim(env, id, StopReason::Ungathered);
        } else if env.cx.gang_bug != Some(GangBug::KeepSurvivors) {
            // In such a gang, the order to stop may also follow a success.
            let ends_with = mine.spec.as_ref().map(|spec| spec.container.options().ends_with);
            let reason = if ends_with == Some(gang::EndsWith::First) { GANG_ENDED } else { GANG_BROKEN };
            self.stop_claim_because(env, id, StopReason::Ungathered, reason);
        }
    }
}

/// Completes the variables of a task that joins a running gang. Its award lists the addresses of the other members.
pub(super) fn join_gang(environment: &mut BTreeMap<String, String>, slot: &str) {
    let Some(listed) = environment.get(gang::ADDRESSES) else { return };
    let mut addresses: Vec<String> = listed.split(',').map(String::from).collect();
    let Some(rank) = array::parts(slot).1.checked_sub(1) else { return };
    if let Some((entry, own)) = addresses.get_mut(rank as usize).zip(environment.get("RIALTO_ADDRESS")) {
        entry.clone_from(own);
        gang::describe(environment, rank, &addresses);
    }
}
