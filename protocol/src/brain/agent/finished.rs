//! Keeps this machine's finished claims, and drops them when they are old or too many.
//!
//! A busy machine has thousands of them. Each cleanup therefore takes them out of the bidder, whose entries are large and
//! are scanned for many decisions. `bundles` handles the claims of frameworks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Agent, history_share};
use crate::action::Action;
use crate::base::ids::{AppId, ClaimId, TaskId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::{Context, Urgency};
use crate::brain::env::Env;
use crate::brain::rules::{pipeline_of, revision_of};
use crate::brain::state::State;
use crate::brain::volumes;
use crate::ledger::record::Kind;
use crate::market::bidder::LocalClaim;
use crate::model::pool::sort_for_eviction;
use crate::model::{Claim, ClaimState};
use crate::steward::array;
use crate::steward::last_run::last_result;

/// How long finished claims are kept, in ms.
const FINISHED_MS: u64 = 3_600_000;
/// Maximum number of finished claims kept.
const FINISHED_MAX: usize = 1_000;
/// Interval between cleanups of finished claims, in ms.
pub(super) const CLEANUP_MS: u64 = 5_000;
/// Interval between cleanups while there is a backlog, in ms. Each pass drops the fraction `1 / CLEANUP_SHARE` of the
/// backlog, and at least `CLEANUP_MIN` claims. Every drop is a write on every peer, so dropping all at once would
/// delay client requests. Under steady load, claims are dropped as fast as they finish.
const CLEANUP_BACKLOG_MS: u64 = 100;
const CLEANUP_SHARE: usize = 50;
const CLEANUP_MIN: usize = 50;
/// Maximum delay of a cleanup after a task has ended on a machine with more than [`FINISHED_MAX`] claims, in ms.
const CLEANUP_SURPLUS_MS: u64 = 200;

impl Agent {
    /// One of this machine's claims, in any state.
    pub(in crate::brain) fn claim(&self, id: &ClaimId) -> Option<&Claim> {
        self.bidder.claims.get(id).map(|mine| &mine.claim).or_else(|| self.finished.get(id).map(Arc::as_ref))
    }

    /// Brings the next cleanup forward if the finished claims may exceed their limit.
    pub(super) fn expect_surplus(&mut self, now_ms: u64) {
        if self.bidder.claims.len() + self.finished.len() > FINISHED_MAX {
            self.cleanup_ms = self.cleanup_ms.min(now_ms + CLEANUP_SURPLUS_MS);
        }
    }

    /// Runs the cleanup if it is due.
    pub(super) fn clean_finished(&mut self, env: &mut Env) {
        if self.cleanup_ms <= env.cx.now().ms {
            self.bidder.resting.expire(env.cx.now().ms);
            self.take_finished(env);
            self.stop_orphans(env);
            let is_all = self.drop_finished(env);
            self.cleanup_ms = env.cx.now().ms + if is_all { CLEANUP_MS } else { CLEANUP_BACKLOG_MS };
        }
    }

    /// Drops a finished claim of a confined run, together with that run.
    pub(in crate::brain) fn forget_confined(&mut self, env: &mut Env, id: ClaimId) {
        self.bidder.forget(&id);
        self.finished.remove(&id).into_iter().for_each(|claim| self.bidder.forget_award(&claim));
        env.apply_own_claim(id, None);
        env.cx.emit(Action::Forget { claim: id });
    }

    /// Takes the finished claims out of the bidder. Each shares its memory with the equal claim in the ledger's index.
    fn take_finished(&mut self, env: &Env) {
        let Agent { bidder, finished, .. } = self;
        bidder.claims.retain(|id, LocalClaim { claim, .. }| {
            let stays = !claim.state.has_ended() || claim.task.app.is_framework();
            if !stays {
                let indexed = env.state.index().claim_of(&env.cx.me(), id).filter(|indexed| indexed.as_ref() == claim);
                finished.insert(*id, indexed.cloned().unwrap_or_else(|| Arc::new(claim.clone())));
            }
            stays
        });
    }

    /// Drops finished claims that are old or exceed [`FINISHED_MAX`] or this machine's [share](history_share), except
    /// those whose outcome is not in the document yet. Returns `false` if a backlog remains.
    fn drop_finished(&mut self, env: &mut Env) -> bool {
        let kept = &self.finished;
        let mut finished: Vec<(u64, ClaimId)> =
            kept.iter().map(|(id, claim)| (claim.ended_at.unwrap_or(0), *id)).collect();
        finished.sort_unstable();
        let forgetful = env.cx.has(InjectedBug::ForgetFinished);
        let surplus = finished.len().saturating_sub(if forgetful { 0 } else { FINISHED_MAX });
        let is_old = |(ended, _): &(u64, ClaimId)| env.cx.now().wall.saturating_sub(*ended) > FINISHED_MS;
        let old = finished.partition_point(is_old);
        let beyond_share = history_share::excess(env, finished.len());
        if surplus.max(beyond_share) > old && !env.state.index().namespaces.is_single() {
            sort_for_eviction(&mut finished[old..], |(_, id)| &kept[id].task.app.namespace);
        }
        let expired = surplus.max(old);
        let count = expired.max(beyond_share);
        let at_once = (count / CLEANUP_SHARE).max(CLEANUP_MIN);
        let early = finished[expired..count].iter().filter(|(_, id)| history_share::may_go_early(env, &kept[id]));
        let due = finished[..expired].iter().chain(early).map(|(_, id)| *id);
        let mut deciding = BTreeMap::new();
        let mut needed = BTreeMap::new();
        let mut may_drop = |claim: &Claim| {
            is_recorded(&env.cx, &env.state, claim)
                && !shows_last_run(env, claim, &mut deciding)
                && !is_needed_by_pipeline(env, claim, &mut needed)
                && !volumes::marks_host_data(env, claim)
        };
        let due: Vec<ClaimId> = due.filter(|id| forgetful || may_drop(&kept[id])).take(at_once).collect();
        for id in &due {
            if let Some(claim) = self.finished.remove(id) {
                self.bidder.forget_award(&claim);
            }
            if env.end_confinement(id) {
                env.apply_own_claim(*id, None);
            } else {
                env.write_and_apply(Kind::CLAIM, &id.hex(), None, Urgency::Ordinary);
            }
            env.cx.emit(Action::Forget { claim: *id });
        }
        due.len() < at_once
    }
}

/// Whether the claim's task decides the result of a schedule's latest run, or is another task of that run that a retry
/// must find. `deciding` caches the deciding task's slot by service.
fn shows_last_run(env: &Env, claim: &Claim, deciding: &mut BTreeMap<(AppId, String), Option<String>>) -> bool {
    let TaskId { app, service, slot } = &claim.task;
    let find = || {
        let spec = env.state.desired_service(app, service);
        let (spec, slots) = (spec.filter(|spec| spec.schedule.is_some())?, env.state.index().slots(app, service)?);
        Some(last_result(spec, slots, env.majority_now().wall)?.claim.task.slot.clone())
    };
    let Some(instant) = array::instant(slot) else { return false };
    let Some(decider) = deciding.entry((app.clone(), service.clone())).or_insert_with(find) else { return false };

    let has_succeeded = || {
        let mut entries = env.state.index().slots(app, service).and_then(|slots| slots.get(slot)).into_iter().flatten();
        entries.any(|entry| entry.claim.state == ClaimState::Exited && entry.claim.exit_code == Some(0))
    };
    *decider == *slot || array::instant(decider) == Some(instant) && !has_succeeded()
}

/// Whether a pipeline needs the claim to go on, or to show its latest result. `needed` caches such runs by service.
fn is_needed_by_pipeline(env: &Env, claim: &Claim, needed: &mut BTreeMap<(AppId, String), BTreeSet<String>>) -> bool {
    let TaskId { app, service, slot } = &claim.task;
    let Some(run) = array::parts(slot).0 else { return false };

    let find = || {
        let document = env.state.documents().get(app).filter(|document| !document.deleted);
        let pipeline = document.and_then(|document| pipeline_of(env, document, service));
        pipeline.map(|pipeline| pipeline.needed_runs()).unwrap_or_default()
    };
    needed.entry((app.clone(), service.clone())).or_insert_with(find).contains(run)
}

/// Whether the claim can be dropped without losing an outcome.
fn is_recorded(cx: &Context, state: &State, claim: &Claim) -> bool {
    if state.is_confined(&claim.task.app) {
        // The claim is dropped with its run.
        return false;
    }
    let Some(document) = state.documents().get(&claim.task.app) else {
        // The document is either in transit or garbage-collected.
        return state.is_evicted(&claim.task.app)
            || cx.now().wall.saturating_sub(claim.ended_at.unwrap_or(0)) > FINISHED_MS;
    };
    let Some(service) = document.spec.services.get(&claim.task.service) else { return true };
    if let Some(instant) = array::instant(&claim.task.slot) {
        let cursor = state.cursor(document, &claim.task.service);
        let since = service.schedule.as_ref().map_or(u64::MAX, |schedule| schedule.since);
        return document.deleted || instant <= cursor.max(since);
    }
    // With a retry limit, every exit must be counted.
    let counts = service.batch.retries.is_some() && claim.exit_code.is_some();
    let finishing = claim.state == ClaimState::Exited && (service.finishes(claim.exit_code) || counts);
    let outcome = document.outcome(&claim.task.service, &claim.task.slot);
    document.deleted
        || !finishing
        || claim.revision != revision_of(document, &claim.task.service, service)
        || outcome.is_some_and(|outcome| outcome.revision == claim.revision)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::Now;
    use crate::brain::Brain;
    use crate::brain::test_support::{app, founder};
    use crate::effect::Effect;
    use crate::event::TaskReport;
    use crate::ledger::document::EditorId;
    use crate::ledger::{Document, Edit};
    use crate::model::schedule::slot_of;
    use crate::model::{AppSpec, Restart, Schedule, ServiceSpec};

    /// A peer with one claim that has just exited and has been through a cleanup.
    fn after_cleanup() -> (Brain, Claim) {
        let mut brain = founder();
        brain.agent.resume_tasks(&mut brain.env);
        let task = TaskId { app: app("job"), service: "main".into(), slot: "1".into() };
        let ended_at = Some(brain.now().wall);
        let claim = Claim { id: ClaimId([7; 16]), task, state: ClaimState::Exited, ended_at, ..Claim::default() };
        brain.agent.bidder.restore(claim.clone(), None);
        brain.agent.write_claim(&mut brain.env, &claim, Urgency::Now);
        clean_after(&mut brain, CLEANUP_MS);
        (brain, claim)
    }

    /// Returns the effects of the cleanup.
    fn clean_after(brain: &mut Brain, ms: u64) -> Vec<Effect> {
        let now = brain.now();
        brain.set_now(Now { ms: now.ms + ms, wall: now.wall + ms });
        brain.agent.clean_finished(&mut brain.env);
        brain.env.cx.take_effects()
    }

    fn indexed(brain: &Brain, claim: &Claim) -> Option<Arc<Claim>> {
        brain.env.state.index().claim_of(&brain.env.cx.me(), &claim.id).cloned()
    }

    #[test]
    fn a_finished_claim_is_stored_once() {
        let (brain, claim) = after_cleanup();
        assert!(brain.agent.bidder.claims.is_empty());
        assert!(Arc::ptr_eq(&brain.agent.finished[&claim.id], &indexed(&brain, &claim).unwrap()));
    }

    #[test]
    fn a_finished_claim_is_still_known() {
        let (mut brain, claim) = after_cleanup();
        brain.agent.reported(
            &mut brain.env,
            claim.id,
            TaskReport::Exited { exit_code: 0, oom_killed: false, ended_at: 1 },
        );
        assert!(brain.env.cx.take_effects().is_empty(), "the task's logs must be kept");
        brain.agent.reported(&mut brain.env, claim.id, TaskReport::Starting);
        assert!(matches!(brain.env.cx.take_effects()[..], [Effect::Stop { .. }]));
        assert!(brain.agent.strays.is_empty());
        assert_eq!(brain.agent.bidder.claims_of(&claim.bid), Some(&vec![("1".into(), claim.id)]));

        brain.env.apply_own_claim(claim.id, None);
        brain.agent.restate_claim(&mut brain.env, claim.id);
        assert_eq!(indexed(&brain, &claim).as_deref(), Some(&claim));
    }

    #[test]
    fn the_last_run_of_a_schedule_stays_visible_until_the_next_one() {
        let mut brain = founder();
        brain.agent.resume_tasks(&mut brain.env);
        let wall = brain.now().wall;
        let schedule = Schedule { cron: "@daily".into(), since: wall, ..Schedule::default() };
        let main =
            ServiceSpec { replicas: 1, restart: Restart::No, schedule: Some(schedule), ..ServiceSpec::default() };
        let spec = AppSpec { services: [("main".to_string(), main)].into(), single_run: false };
        let mut document = Document::new(app("job"));
        document.edit(EditorId::new(&brain.env.cx.me(), 1), &Edit::Spec(spec));
        brain.documents_mut().insert(app("job"), Arc::new(document));
        for (number, code) in [(1, 3), (2, 0)] {
            let slot = slot_of(wall - 9_000 + u64::from(number) * 1_000);
            let task = TaskId { app: app("job"), service: "main".into(), slot };
            let (id, state, ended_at) = (ClaimId([number; 16]), ClaimState::Exited, Some(brain.now().wall));
            let claim = Claim { id, task, state, exit_code: Some(code), ended_at, ..Claim::default() };
            brain.agent.bidder.restore(claim.clone(), None);
            brain.agent.write_claim(&mut brain.env, &claim, Urgency::Now);
            clean_after(&mut brain, 2 * FINISHED_MS);
            assert_eq!(brain.agent.finished.keys().collect::<Vec<_>>(), [&id]);
            let warnings = brain.view(brain.now()).status().warnings;
            assert_eq!(warnings.iter().any(|warning| warning.contains("job.main")), code != 0, "{warnings:?}");
        }
    }

    #[test]
    fn an_old_claim_is_dropped_with_its_award() {
        let (mut brain, claim) = after_cleanup();
        let effects = clean_after(&mut brain, FINISHED_MS);
        assert!(effects.iter().any(|effect| matches!(effect, Effect::Forget { claim: id } if *id == claim.id)));
        assert_eq!(brain.agent.claim(&claim.id), None);
        assert_eq!(brain.agent.bidder.claims_of(&claim.bid), None);
        assert_eq!(indexed(&brain, &claim), None);
    }
}
