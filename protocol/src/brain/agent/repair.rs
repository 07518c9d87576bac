//! The agent's part in the repair of a damaged ledger. Task specs are not replicated, so it derives them again.

use std::sync::Arc;

use super::Agent;
use crate::base::ids::ClaimId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules::revision_of;
use crate::ledger::record::Kind;
use crate::model::{Claim, ServiceSpec, TaskSpec};

impl Agent {
    /// Gives a live claim that has no spec the settings that govern a running task: its grace period, deadline, volumes
    /// and lease. Call it only for a claim that has had a container, because the result cannot start one.
    pub(super) fn rebuild_spec(&mut self, env: &mut Env, id: &ClaimId) {
        let mine = self.bidder.claims.get(id).filter(|mine| mine.spec.is_none() && !mine.claim.state.has_ended());
        let Some(claim) = mine.map(|mine| mine.claim.clone()) else { return };
        let Some(service) = service_of(env, &claim) else { return };
        let me = env.cx.me();
        let volume = |(name, _): (String, bool)| {
            let id = env.state.index().volumes.holder(&name, |peer| *peer != me)?.1.id;
            Some((name, id))
        };
        let names = service.container.mounts.task_names(&claim.task, &env.state.machine_name(&me));
        let spec = TaskSpec {
            volumes: names.into_iter().filter_map(volume).collect(),
            task: claim.task,
            attempt: claim.attempt,
            address: claim.address,
            grace_ms: service.grace_ms(),
            drain_ms: service.drain_ms(),
            stop_when_isolated_ms: service.stop_when_isolated_ms,
            deadline_ms: service.batch.deadline_ms,
            guard: service.guard(),
            api: service.api,
            container: service.container,
            ..TaskSpec::default()
        };
        self.bidder.set_spec(id, Arc::new(spec));
    }

    /// Whether a container may be running for a claim that is unknown here.
    pub(in crate::brain) fn may_have_stray(&self, id: &ClaimId) -> bool {
        !self.found || self.strays.contains(id)
    }

    /// Replaces a version of a claim that was lost with the ledger. A claim that is unknown here is deleted once its
    /// container is gone.
    pub(in crate::brain) fn restate_claim(&mut self, env: &mut Env, id: ClaimId) {
        if self.may_have_stray(&id) {
            return;
        }
        match self.claim(&id).cloned() {
            Some(claim) => self.write_claim(env, &claim, Urgency::Ordinary),
            None => env.cx.write(Kind::CLAIM, &id.hex(), None, Urgency::Ordinary),
        }
    }
}

/// The service as it was when a claim was made, or as it is now if that revision is not known.
fn service_of(env: &mut Env, claim: &Claim) -> Option<ServiceSpec> {
    let (app, name) = (&claim.task.app, &claim.task.service);
    let document = env.state.documents().get(app)?;
    let current = document.spec.services.get(name).cloned();
    if current.as_ref().is_some_and(|service| revision_of(document, name, service) == claim.revision) {
        return current;
    }
    env.state.service_at(app, name, claim.revision).or(current)
}
