//! Places and stops the tasks of services with `network_mode: service:NAME`.
//!
//! Such a task, the *guest*, joins the network namespace of a running task of the named service, the *owner*. It can
//! therefore run only on the owner's machine, and only for as long as the owner does.

use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::Brain;
use crate::ledger::index::ClaimEntry;
use crate::model::{Claim, ClaimState, Machine, Mode, ServiceSpec, constraint};
use crate::wire::StopReason;
use crate::wire::market::{Award, DeclineReason, NackReason};

impl Brain {
    /// Why a machine cannot run a service because of a shared network namespace. A guest needs an owner there. An owner
    /// with one replica needs a machine that suits its guests.
    pub(in crate::brain) fn unfit_for_shared_network(
        &self,
        app: &AppId,
        peer: &PeerId,
        machine: &Machine,
        service: &ServiceSpec,
    ) -> Option<DeclineReason> {
        if let Some(owner) = &service.container.network.shared_with {
            let is_absent = self.running_on(app, owner, peer).next().is_none();
            return is_absent.then(|| DeclineReason::Constraint(format!("network_mode: service:{owner}")));
        }
        let is_single = service.replicas == 1 && service.mode == Mode::Replicated;
        let document = self.state.documents().get(app).filter(|_| is_single)?;
        let spec = &document.spec;
        let is_guest = |other: &&ServiceSpec| {
            other.container.network.shared_with.is_some() && other.replicas > 0 && spec.network_owner(other) == service
        };
        // The owner's own volumes take precedence. Otherwise a conflict would leave it without any machine.
        let mounts = &service.container.mounts;
        let is_free = || !mounts.has_per_replica() && mounts.names(app).all(|(name, _)| self.holder(&name).is_none());
        spec.services.values().filter(is_guest).filter(|_| is_free()).find_map(|guest| {
            let unmet = constraint::unmet(&guest.constraints, &machine.name, &machine.labels);
            let volumes = guest.container.mounts.names(app).filter(|(name, _)| self.holder(name).is_some());
            unmet.map(|unmet| DeclineReason::Constraint(unmet.to_string())).or_else(|| self.astray(peer, volumes))
        })
    }

    /// Like [`Brain::unfit_for_shared_network`], for this machine and a service of its copy of the app.
    pub(super) fn decline_shared_network(&self, app: &AppId, service: &str) -> Option<DeclineReason> {
        let service = self.state.documents().get(app)?.spec.services.get(service)?;
        let me = self.cx.me();
        self.unfit_for_shared_network(app, &me, self.state.index().machines.get(&me)?, service)
    }

    /// Chooses the owner for a slot of an award: the task with the same slot, or else the one with the fewest guests
    /// of this service. A sidecar accepts only the former. Returns `None` for a service that has its own network.
    pub(super) fn network_owner_for(&self, award: &Award, slot: &str) -> Result<Option<ClaimId>, NackReason> {
        let Some(owner) = &award.container.network.shared_with else { return Ok(None) };
        let guests =
            |owner: &Claim| self.guests_of(owner.id).filter(|guest| guest.task.service == award.service).count();
        let me = self.cx.me();
        let is_eligible = |owner: &&Claim| !award.container.network.sidecar || owner.task.slot == slot;
        let owners = self.running_on(&award.app, owner, &me).filter(is_eligible);
        let chosen =
            owners.min_by_key(|owner| (owner.task.slot != slot, guests(owner), std::cmp::Reverse(owner.attempt)));
        chosen.map(|owner| Some(owner.id)).ok_or(NackReason::NoRoom)
    }

    /// Whether a local claim is a sidecar. It leaves a draining machine only with its owner.
    pub(super) fn is_sidecar(&self, id: &ClaimId) -> bool {
        let spec = self.agent.bidder.claims.get(id).and_then(|mine| mine.spec.as_ref());
        spec.is_some_and(|spec| spec.container.network.sidecar)
    }

    /// Stops the guests of a claim that has ended. Their steward then places them next to the owner's replacement.
    pub(super) fn stop_guests(&mut self, owner: &Claim) {
        let guests: Vec<ClaimId> = self.guests_of(owner.id).map(|guest| guest.id).collect();
        for guest in guests {
            let reason = format!("it shared the network of {}, which has ended", owner.task);
            self.stop_claim_because(guest, StopReason::Readdressed, &reason);
        }
    }

    /// Offers this machine to the pending guests of a task that has begun to run.
    pub(super) fn invite_guests(&mut self, owner: &Claim) {
        let Some(document) = self.state.documents().get(&owner.task.app) else { return };
        let is_guest = |other: &ServiceSpec| other.container.network.shared_with.as_ref() == Some(&owner.task.service);
        if document.spec.services.values().any(is_guest) {
            self.agent.capacity_freed = true;
            self.steward.capacity_changed();
        }
    }

    /// The live local claims that have joined the network of a claim.
    fn guests_of(&self, owner: ClaimId) -> impl Iterator<Item = &Claim> {
        self.agent.bidder.live().map(|mine| &mine.claim).filter(move |claim| claim.network_of == Some(owner))
    }

    /// The running claims of a service on one machine.
    fn running_on(&self, app: &AppId, service: &str, peer: &PeerId) -> impl Iterator<Item = &Claim> + use<'_> {
        let peer = *peer;
        let entries = self.state.index().slots(app, service).into_iter().flat_map(|slots| slots.values()).flatten();
        let runs = move |entry: &&ClaimEntry| entry.owner == peer && entry.claim.state == ClaimState::Running;
        entries.filter(runs).map(|entry| &*entry.claim)
    }
}
