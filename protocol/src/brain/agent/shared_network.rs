//! Places and stops the tasks of services with `network_mode: service:NAME`.
//!
//! Such a task, the *guest*, joins the network namespace of a running task of the named service, the *owner*. It can
//! therefore run only on the owner's machine, and only for as long as the owner does.
//!
//! # Invariants
//!
//! - A task that joins the network namespace of another has no address in its claim, and is stopped when that task
//!   ends.

use super::Agent;
use crate::base::ids::{AppId, ClaimId};
use crate::brain::env::Env;
use crate::brain::rules;
use crate::model::{Claim, ServiceSpec};
use crate::wire::market::{Award, DeclineReason, NackReason};

impl Agent {
    /// Chooses the owner for a slot of an award: the task with the same slot, or else the one with the fewest guests
    /// of this service. A sidecar accepts only the former. Returns `None` for a service that has its own network.
    pub(super) fn network_owner_for(
        &self,
        env: &Env,
        award: &Award,
        slot: &str,
    ) -> Result<Option<ClaimId>, NackReason> {
        let Some(owner) = &award.container.network.shared_with else { return Ok(None) };
        let guests =
            |owner: &Claim| self.guests_of(owner.id).filter(|guest| guest.task.service == award.service).count();
        let me = env.cx.me();
        let is_eligible = |owner: &&Claim| !award.container.network.sidecar || owner.task.slot == slot;
        let owners =
            rules::running_on(env, rules::home_app(env, &award.app, &award.container), owner, &me).filter(is_eligible);
        let chosen =
            owners.min_by_key(|owner| (owner.task.slot != slot, guests(owner), std::cmp::Reverse(owner.attempt)));
        chosen.map(|owner| Some(owner.id)).ok_or(NackReason::NoRoom)
    }

    /// Whether a local claim is a sidecar. It leaves a draining machine only with its owner.
    pub(super) fn is_sidecar(&self, id: &ClaimId) -> bool {
        let spec = self.bidder.claims.get(id).and_then(|mine| mine.spec.as_ref());
        spec.is_some_and(|spec| spec.container.network.sidecar)
    }

    /// Stops the guests of a claim that has ended. Their steward then places them next to the owner's replacement.
    pub(super) fn stop_guests(&mut self, env: &mut Env, owner: &Claim) {
        let guests: Vec<ClaimId> = self.guests_of(owner.id).map(|guest| guest.id).collect();
        for guest in guests {
            let reason = format!("it shared the network of {}, which has ended", owner.task);
            self.stop_guest(env, guest, &reason);
        }
    }

    /// Offers this machine to the pending guests of a task that has begun to run.
    pub(super) fn invite_guests(&mut self, env: &mut Env, owner: &Claim) {
        let Some(document) = env.state.documents().get(&owner.task.app) else { return };
        let is_guest = |other: &ServiceSpec| other.container.network.shared_with.as_ref() == Some(&owner.task.service);
        if document.spec.services.values().any(is_guest) {
            self.capacity_freed = true;
            env.dirty.mark_capacity();
        }
    }

    /// The live local claims that have joined the network of a claim.
    pub(super) fn guests_of(&self, owner: ClaimId) -> impl Iterator<Item = &Claim> {
        self.bidder.guests().map(|mine| &mine.claim).filter(move |claim| claim.network_of == Some(owner))
    }
}

/// Like `unfit_for_shared_network`, for this machine and a service of its copy of the app.
pub(super) fn decline_shared_network(env: &Env, app: &AppId, service: &str) -> Option<DeclineReason> {
    let service = env.state.documents().get(app)?.spec.services.get(service)?;
    let me = env.cx.me();
    rules::unfit_for_shared_network(env, app, &me, env.state.index().machines.get(&me)?, service)
}
