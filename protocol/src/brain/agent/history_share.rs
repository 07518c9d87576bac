//! Bounds the finished claims of the whole cluster, because every peer stores all of them.
//!
//! Below the bound, only each machine's own limits apply. Above it, a machine keeps an equal share. The outcomes of the
//! other tasks stay in their documents, and their output in the machine's log archive.

use crate::brain::env::Env;
use crate::model::{Claim, ClaimState};

/// The number of finished claims in the cluster above which the shares apply.
const CLUSTER_MAX: usize = 30_000;
/// How long a claim stays in any case, in ms. Its outcome reaches all peers first, and clients can still open its log.
const KEPT_MIN_MS: u64 = 5_000;
/// The same for an attempt that is not its task's last. The steward derives back-offs and failure counts from these.
const ATTEMPT_KEPT_MIN_MS: u64 = 600_000;

/// How many of this machine's `kept` finished claims exceed its share.
pub(super) fn excess(env: &Env, kept: usize) -> usize {
    if env.state.index().tallies.finished <= CLUSTER_MAX {
        return 0;
    }
    kept.saturating_sub(CLUSTER_MAX / env.peers.members().live_count().max(1))
}

/// Whether a claim beyond the share is old enough to go. The caller checks that its outcome is recorded.
pub(super) fn may_go_early(env: &Env, claim: &Claim) -> bool {
    let app = &claim.task.app;
    let document = env.state.documents().get(app).filter(|document| !document.deleted && !app.is_framework());
    let service = document.and_then(|document| document.spec.services.get(&claim.task.service));
    let is_last = service.is_none_or(|service| claim.state == ClaimState::Exited && service.finishes(claim.exit_code));
    let age_ms = env.cx.now().wall.saturating_sub(claim.ended_at.unwrap_or(0));
    age_ms >= if is_last { KEPT_MIN_MS } else { ATTEMPT_KEPT_MIN_MS }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::{AppId, ClaimId, PeerId, TaskId};
    use crate::base::time::Now;
    use crate::brain::Brain;
    use crate::brain::context::Urgency;
    use crate::brain::rules::revision_of;
    use crate::brain::test_support::{app, founder};
    use crate::ledger::document::EditorId;
    use crate::ledger::{Document, Edit};
    use crate::membership::Member;
    use crate::model::{AppSpec, Outcome, Restart, ServiceSpec};

    const TASKS: u8 = 90;

    /// One of 500 machines, with [`TASKS`] finished claims of an app. The others have `elsewhere` finished claims.
    fn machine_with(app: &AppId, restart: Restart, elsewhere: usize) -> Brain {
        let mut brain = founder();
        let now = brain.now();
        brain.agent.resume_tasks(&mut brain.env);
        for number in brain.env.peers.members().live_count() as u16..500 {
            let mut id = PeerId([0; 32]);
            id.0[..2].copy_from_slice(&number.to_be_bytes());
            let member = Member { id, rack: None, life: 1, restarting_until: None, wall: now.wall, draining: false };
            brain.members_mut().upsert(now, member);
        }
        brain.index_mut().tallies.finished = elsewhere;
        let main = ServiceSpec { replicas: TASKS.into(), restart, ..ServiceSpec::default() };
        let spec = AppSpec { services: [("main".to_string(), main.clone())].into(), single_run: false };
        let mut document = Document::new(app.clone());
        document.edit(EditorId::new(&brain.env.cx.me(), 1), &Edit::Spec(spec));
        let revision = revision_of(&document, "main", &main);
        if !app.is_framework() {
            brain.documents_mut().insert(app.clone(), Arc::new(document));
        }
        for number in 1..=TASKS {
            let task = TaskId { app: app.clone(), service: "main".into(), slot: number.to_string() };
            let (id, state, ended_at) = (ClaimId([number; 16]), ClaimState::Exited, Some(now.wall));
            let claim = Claim { id, task, revision, state, exit_code: Some(0), ended_at, ..Claim::default() };
            brain.agent.bidder.restore(claim.clone(), None);
            brain.agent.write_claim(&mut brain.env, &claim, Urgency::Now);
        }
        brain
    }

    fn record_outcomes(brain: &mut Brain) {
        let me = brain.env.cx.me();
        let outcome = |claim: &Arc<Claim>| Outcome {
            slot: claim.task.slot.clone(),
            revision: claim.revision,
            attempt: claim.attempt,
            exit_code: claim.exit_code,
            lost: false,
            reason: None,
            ended_at: claim.ended_at,
            machine: Some(me),
        };
        let outcomes = [("main".to_string(), brain.env.state.index().claims_of(&me).map(outcome).collect())].into();
        let edit = Edit::Outcomes { batch: "1".into(), by: "m1".into(), outcomes, cursors: Default::default() };
        Arc::make_mut(brain.documents_mut().get_mut(&app("job")).unwrap()).edit(EditorId::new(&me, 1), &edit);
    }

    /// The number of own claims after a cleanup.
    fn kept_after(brain: &mut Brain, ms: u64) -> usize {
        let now = brain.now();
        brain.set_now(Now { ms: now.ms + ms, wall: now.wall + ms });
        brain.agent.cleanup_ms = 0;
        brain.agent.clean_finished(&mut brain.env);
        brain.agent.clean_bundles(&mut brain.env);
        brain.env.state.index().claims_of(&brain.env.cx.me()).count()
    }

    #[test]
    fn claims_beyond_the_share_go_once_their_outcomes_are_recorded() {
        let mut brain = machine_with(&app("job"), Restart::No, CLUSTER_MAX);
        assert_eq!(kept_after(&mut brain, 60_000), 90, "only the claims keep the tasks from running again");
        record_outcomes(&mut brain);
        assert_eq!(kept_after(&mut brain, 1), 60);
        let rows = brain.view(brain.now()).tasks(&Default::default());
        assert_eq!(rows.len(), 90);
        assert!(rows.iter().all(|row| row.done && row.exit_code == Some(0) && row.machine.is_some()), "{rows:?}");
    }

    #[test]
    fn a_busy_machine_keeps_its_claims_while_the_cluster_has_few() {
        let mut brain = machine_with(&app("job"), Restart::No, CLUSTER_MAX - 90);
        record_outcomes(&mut brain);
        assert_eq!(kept_after(&mut brain, 60_000), 90);
    }

    #[test]
    fn recent_claims_stay() {
        let mut job = machine_with(&app("job"), Restart::No, CLUSTER_MAX);
        record_outcomes(&mut job);
        assert_eq!([KEPT_MIN_MS - 1, 1].map(|ms| kept_after(&mut job, ms)), [90, 60]);
        let mut service = machine_with(&app("web"), Restart::Always, CLUSTER_MAX);
        assert_eq!([ATTEMPT_KEPT_MIN_MS - 1, 1].map(|ms| kept_after(&mut service, ms)), [90, 60]);
    }

    #[test]
    fn the_share_also_applies_to_frameworks() {
        for (elsewhere, kept) in [(0, 90), (CLUSTER_MAX, 60)] {
            let mut brain = machine_with(&AppId::of_framework("default", "queue"), Restart::No, elsewhere);
            // The claims of a framework that stays unknown for a minute count as acknowledged.
            assert_eq!([60_000, 60_000].map(|ms| kept_after(&mut brain, ms)), [90, kept]);
        }
    }
}
