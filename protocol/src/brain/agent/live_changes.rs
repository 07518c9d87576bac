//! Applies the changes to a service that need no restart to its running claims.

use super::Agent;
use super::tasks::spec_key;
use crate::base::codec::encode;
use crate::base::ids::TaskId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules::revision_of;
use crate::ledger::store_op::Local;
use crate::market::bidder::LocalClaim;
use crate::model::{Claim, ClaimState, OnLost, ServiceSpec, TaskSpec};

impl Agent {
    /// Updates running claims when a service's priority, isolation timeout, drain period, deadline or retry policy changes.
    pub(super) fn follow_apps(&mut self, env: &mut Env) {
        let apps = env.dirty.take_specs();
        if apps.is_empty() {
            return;
        }
        self.leave_lost_servers(env);
        self.permits.review_by(env.cx.now().ms);

        // An award may be older than its app's last change, so each new claim is compared once too.
        let mut ids = std::mem::take(&mut self.bidder.unreviewed);
        ids.extend(apps.iter().flat_map(|app| self.bidder.live_of(app)).map(|local| local.claim.id));
        self.resizes.candidates.extend(&ids);
        self.resizes.due_ms = Some(env.cx.now().ms);

        let (mut claims, mut specs, mut once) = (Vec::new(), Vec::new(), Vec::new());
        for LocalClaim { claim, spec, .. } in ids.iter().filter_map(|id| self.bidder.live_claim(id)) {
            let Some(service) = service_run_by(env, claim) else { continue };
            once.push((claim.id, service.on_lost == OnLost::Retry(0)));
            if claim.priority != service.priority {
                claims.push(Claim { priority: service.priority, ..claim.clone() });
            }
            let (stop_when_isolated_ms, drain_ms) = (service.stop_when_isolated_ms, service.drain_ms());
            let deadline_ms = service.batch.deadline_ms;
            if let Some(spec) = spec
                && (spec.stop_when_isolated_ms, spec.drain_ms, spec.deadline_ms)
                    != (stop_when_isolated_ms, drain_ms, deadline_ms)
            {
                specs.push((
                    claim.id,
                    TaskSpec { stop_when_isolated_ms, drain_ms, deadline_ms, ..TaskSpec::clone(spec) },
                ));
            }
        }
        for (id, once) in once {
            self.bidder.claims.get_mut(&id).into_iter().for_each(|mine| mine.once = once);
        }
        for claim in claims {
            self.bidder.set_priority(&claim.id, claim.priority);
            self.write_claim(env, &claim, Urgency::Ordinary);
        }
        for (id, spec) in specs {
            let local = Local { key: spec_key(&id), value: Some(encode(&spec)) };
            env.cx.write_local(local, Urgency::Ordinary);
            self.bidder.update_spec(env.cx.now(), &id, spec);
        }
    }
}

/// Returns the current spec of a live claim's service, if the claim runs that revision.
pub(super) fn service_run_by<'a>(env: &'a Env, claim: &Claim) -> Option<&'a ServiceSpec> {
    if claim.state >= ClaimState::Stopping {
        return None;
    }
    let TaskId { app, service: name, .. } = &claim.task;
    let document = env.state.documents().get(app)?;
    let service = document.spec.services.get(name)?;
    (revision_of(document, name, service) == claim.revision).then_some(service)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{ChangeId, ClaimId};
    use crate::brain::edits;
    use crate::brain::test_support::{app, founder};
    use crate::ledger::Edit;
    use crate::model::AppSpec;

    #[test]
    fn running_claims_follow_changes_that_need_no_restart() {
        let (priority, stop_when_isolated_ms, drain_ms) = (50, Some(7), Some(9));
        let service = ServiceSpec { priority, stop_when_isolated_ms, drain_ms, ..ServiceSpec::default() };
        let (now, earlier) = (service.revision(), service.revision() ^ 1);
        for (revision, expected) in [(now, (50, Some(7), 9)), (earlier, (0, None, 0))] {
            let mut brain = founder();
            let spec = AppSpec { services: [("web".to_string(), service.clone())].into(), single_run: false };
            edits::edit(&mut brain.env, &app("shop"), &Edit::Spec(spec), "test", ChangeId([1; 16]), Urgency::Now);
            let (id, task) = (ClaimId([1; 16]), TaskId { app: app("shop"), service: "web".into(), slot: "1".into() });
            let claim = Claim { id, task, revision, state: ClaimState::Running, ..Claim::default() };
            brain.agent.bidder.restore(claim, Some(TaskSpec::default()));
            brain.agent.tick(&mut brain.env);
            let LocalClaim { claim, spec: Some(spec), .. } = &brain.agent.bidder.claims[&id] else {
                panic!("the claim has no spec")
            };
            assert_eq!((claim.priority, spec.stop_when_isolated_ms, spec.drain_ms), expected);
        }
    }

    #[test]
    fn a_claim_follows_every_change_of_its_app_and_one_that_preceded_it() {
        let mut brain = founder();
        let id = ClaimId([1; 16]);
        let service = |priority| ServiceSpec { priority, ..ServiceSpec::default() };
        let deploy = |brain: &mut crate::brain::Brain, name: &str, priority: u8| {
            let services = [("web".to_string(), service(priority.into()))].into();
            let edit = Edit::Spec(AppSpec { services, single_run: false });
            edits::edit(&mut brain.env, &app(name), &edit, "test", ChangeId([priority; 16]), Urgency::Now);
            brain.agent.tick(&mut brain.env);
            brain.agent.claim(&id).map(|claim| claim.priority)
        };

        assert_eq!(deploy(&mut brain, "shop", 10), None);
        let task = TaskId { app: app("shop"), service: "web".into(), slot: "1".into() };
        let claim = Claim { id, task, revision: service(0).revision(), state: ClaimState::Running, ..Claim::default() };
        brain.agent.bidder.restore(claim, Some(TaskSpec::default()));

        assert_eq!(deploy(&mut brain, "blog", 20), Some(10));
        assert_eq!(deploy(&mut brain, "shop", 30), Some(30));
    }
}
