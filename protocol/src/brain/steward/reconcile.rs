//! Reconciles one app: plans each of its services and carries the plans out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::pacing::{StopQuota, UNPACED_SIZE_MAX, app_size};
use super::{SLOTS_MAX, Steward};
use crate::base::ids::AppId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::journals::Journals;
use crate::ledger::index::Slots;
use crate::model::AppSpec;
use crate::steward::reconcile::Plan;
use crate::wire::{Message, StopReason};

/// Interval at which an app is retried while this daemon is unsure of its identity, in ms.
const HELD_MS: u64 = 100;
/// An app with more claims and services than this is reconciled at most every [`RECONCILE_MS`]. Each task reports
/// several times, and each reconciliation examines all of them.
const LARGE: usize = 20;
const RECONCILE_MS: u64 = 25;

impl Steward {
    /// Reconciles one app: compares its desired state with its claims and acts on the difference.
    pub(super) fn reconcile_app(&mut self, env: &mut Env, journals: &Journals, app: &AppId) {
        let now = env.cx.now();
        if env.cx.has(InjectedBug::NeedMajority)
            && env.peers.members().live_count() * 2 <= env.peers.members().known_count()
        {
            return;
        }
        if env.standing.is_held {
            // The daemon may retire without writing its changes, and their tasks would then belong to no app.
            return self.timers.schedule(app, now.ms + HELD_MS);
        }
        let size = app_size(env, app);
        let Some(document) = env.state.documents().get(app) else { return };
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        if let Some(until) = stewarded.settle_until.map(|until| until + env.confined_settling_ms(app)) {
            if now.ms < until {
                self.timers.schedule(app, until);
                return self.follow_failovers(env, app);
            }
            stewarded.settle_until = None;
        }
        if app.is_framework() {
            return self.place_framework_tasks(env, journals, app);
        }
        let claims: usize = env.state.index().services(app).map_or(0, |held| held.values().map(Slots::len).sum());
        if claims + document.spec.services.len() > LARGE && now.ms < stewarded.reconciled_ms + RECONCILE_MS {
            self.timers.schedule(app, stewarded.reconciled_ms + RECONCILE_MS);
            return;
        }
        if let Err(turn_ms) = self.lanes.admit(now.ms, size, &mut stewarded.place) {
            return self.timers.schedule(app, turn_ms);
        }
        stewarded.stops = StopQuota::default();
        stewarded.reconciled_ms = now.ms;
        stewarded.sent.retain(|_, again| *again > now.ms);
        let spec = if document.deleted { Arc::default() } else { document.spec.clone() };
        self.drop_settled_awards(env, app);
        self.write_summaries(env, app);
        let spec = self.review_sizes(env, app, spec);
        self.review_sleep(env, app, &spec);
        self.evaluate_conditions(env, app, &spec, size > UNPACED_SIZE_MAX);
        let mut services: BTreeSet<String> = spec.services.keys().cloned().collect();
        services.extend(env.state.index().services(app).into_iter().flat_map(|held| held.keys().cloned()));
        let mut overlaps = 0;
        let given = self.given(app);
        let mut outcomes = BTreeMap::new();
        for name in services {
            self.merge_rollout_progress(env, app, &name);
            self.review_preparations(env, app, &spec, &name);
            let mut plan = self.plan_among(env, app, &spec, &name, given.get(&name).unwrap_or(&BTreeSet::new()));
            overlaps += plan.overlaps;
            self.update_service_state(env, app, &name, &mut plan);
            if let Some(revision) = plan.revert {
                self.revert(env, app, &name, revision);
                // The missing slots are placed in the next pass, with the reverted spec.
                plan.missing.clear();
                self.timers.schedule(app, env.cx.now().ms);
            } else {
                self.replace_undersized(env, app, &spec, &name, &mut plan);
                self.advance_preparations(env, app, &spec, &name, &plan);
                self.prepare_standby(env, app, &spec, &name);
                self.place_prepared(env, app, &spec, &name, &mut plan);
                self.replace_unhealthy(env, app, &spec, &name, &mut plan);
            }
            let finished = std::mem::take(&mut plan.outcomes);
            if !finished.is_empty() {
                outcomes.insert(name.clone(), finished);
            }
            self.execute_plan(env, app, &spec, &name, plan, given.contains_key(&name));
        }
        if !self.postpone_outcome(env, app, &spec, &outcomes) {
            self.settle(env, app, outcomes);
        }
        self.advance_migration(env, app, &spec);
        self.log_overlap(env, app, overlaps);
        if let Some(stewarded) = self.stewarded.get_mut(app) {
            // The holders of a confined run drop it without an eviction.
            let replicated = env.state.documents().get(app).filter(|_| !env.state.is_confined(app));
            stewarded.ended_at = replicated.and_then(|document| stewarded.run_ended_at(document));
            stewarded.answers.retain(|service, _| stewarded.waiting.contains_key(service));
            stewarded.preparations.retain(|service, _| spec.services.contains_key(service));
            stewarded.replaced.retain(|service, _| spec.services.contains_key(service));
            stewarded.autoscalers.retain(|name, _| spec.services.get(name).is_some_and(|one| one.autoscale.is_some()));
            for (name, _) in spec.services.iter().filter(|(_, one)| one.autoscale.is_some() && one.needs_traffic()) {
                stewarded.autoscalers.entry(name.clone()).or_default();
            }
            stewarded.drop_old_responses();
        }
        self.review_hold(env, app, &spec);
        self.write_stewardship(env, app, &spec);
    }

    fn execute_plan(
        &mut self,
        env: &mut Env,
        app: &AppId,
        spec: &AppSpec,
        service: &str,
        plan: Plan,
        in_auction: bool,
    ) {
        let now = env.cx.now().ms;
        for (owner, claim, why) in plan.stop {
            if why == StopReason::Duplicate && env.cx.has(InjectedBug::KeepDuplicates) {
                continue;
            }
            self.send_command(&mut env.cx, app, owner, claim, Message::Stop { claim, app: app.clone(), why });
        }
        if let Some(gang) = spec.services.get(service) {
            self.send_gang_start(env, (app, service, gang), &plan.go);
        }
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let timers = &mut self.timers;
        plan.look_ms.into_iter().for_each(|ms| timers.schedule(app, ms));
        let mut missing = plan.missing;
        let (revision, mut lost) = plan.former;
        match stewarded.waiting.get(service) {
            _ if missing.is_empty() && lost.is_empty() && !in_auction => {
                stewarded.waiting.remove(service);
                stewarded.waited.remove(service);
            }
            Some(waiting) if now < waiting.again_ms => {
                timers.schedule(app, waiting.again_ms);
                missing.clear();
                lost.clear();
            }
            _ => {}
        }
        if !lost.is_empty() {
            lost.truncate(SLOTS_MAX);
            // The slots of a global service do not carry over to a replicated one, or the reverse.
            let mode = spec.services.get(service).map(|wanted| wanted.mode);
            match self.former(env, app, service, revision).filter(|former| Some(former.mode) == mode) {
                // Batch work of the previous revision is not replaced while the new revision waits.
                Some(former) if plan.gated && former.is_batch() => {}
                Some(former) => self.call_for_bids(env, (app, service, &former), lost, false, false),
                // The previous spec is no longer known.
                None if plan.gated => {}
                None => missing.append(&mut lost),
            }
        }
        if let Some(wanted) = spec.services.get(service)
            && !missing.is_empty()
        {
            missing.truncate(SLOTS_MAX);
            self.with_volumes(env, app, spec, service, &mut missing);
            if missing.is_empty() {
                // The app is reconciled again when its volume has been created.
                return;
            }
            self.call_for_bids(env, (app, service, wanted), missing, plan.together, spec.single_run);
        }
    }
}
