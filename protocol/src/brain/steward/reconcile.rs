//! Reconciles one app: plans each of its services and carries the plans out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::SLOTS_MAX;
use super::pacing::{StopQuota, UNPACED_SIZE_MAX};
use crate::base::ids::AppId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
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

impl Brain {
    /// Reconciles one app: compares its desired state with its claims and acts on the difference.
    pub(super) fn reconcile_app(&mut self, app: &AppId) {
        let now = self.cx.now();
        if self.cx.has(InjectedBug::NeedMajority)
            && self.cluster.members().live_count() * 2 <= self.cluster.members().known_count()
        {
            return;
        }
        if self.identity.is_held() {
            // The daemon may retire without writing its changes, and their tasks would then belong to no app.
            return self.steward.timers.schedule(app, now.ms + HELD_MS);
        }
        let size = self.size_of(app);
        let Some(document) = self.state.documents().get(app) else { return };
        let Some(stewarded) = self.steward.stewarded.get_mut(app) else { return };
        if let Some(until) = stewarded.settle_until {
            if now.ms < until {
                self.steward.timers.schedule(app, until);
                return;
            }
            stewarded.settle_until = None;
        }
        if app.is_framework() {
            return self.place_framework_tasks(app);
        }
        let claims: usize = self.state.index().services(app).map_or(0, |held| held.values().map(Slots::len).sum());
        if claims + document.spec.services.len() > LARGE && now.ms < stewarded.reconciled_ms + RECONCILE_MS {
            self.steward.timers.schedule(app, stewarded.reconciled_ms + RECONCILE_MS);
            return;
        }
        if let Err(turn_ms) = self.steward.lanes.admit(now.ms, size, &mut stewarded.place) {
            return self.steward.timers.schedule(app, turn_ms);
        }
        stewarded.stops = StopQuota::default();
        stewarded.reconciled_ms = now.ms;
        stewarded.sent.retain(|_, again| *again > now.ms);
        let spec = if document.deleted { Arc::default() } else { document.spec.clone() };
        self.drop_settled_awards(app);
        self.evaluate_conditions(app, &spec, size > UNPACED_SIZE_MAX);
        let mut services: BTreeSet<String> = spec.services.keys().cloned().collect();
        services.extend(self.state.index().services(app).into_iter().flat_map(|held| held.keys().cloned()));
        let mut overlaps = 0;
        let given = self.steward.given(app);
        let mut outcomes = BTreeMap::new();
        for name in services {
            self.merge_rollout_progress(app, &name);
            self.review_preparations(app, &spec, &name);
            let mut plan = self.plan_among(app, &spec, &name, given.get(&name).unwrap_or(&BTreeSet::new()));
            overlaps += plan.overlaps;
            self.update_service_state(app, &name, &mut plan);
            if let Some(revision) = plan.revert {
                self.revert(app, &name, revision);
                // The missing slots are placed in the next pass, with the reverted spec.
                plan.missing.clear();
                self.steward.timers.schedule(app, self.cx.now().ms);
            } else {
                self.advance_preparations(app, &spec, &name, &plan);
                self.place_prepared(app, &spec, &name, &mut plan);
                self.replace_unhealthy(app, &spec, &name, &mut plan);
            }
            let finished = std::mem::take(&mut plan.outcomes);
            if !finished.is_empty() {
                outcomes.insert(name.clone(), finished);
            }
            self.execute_plan(app, &spec, &name, plan, given.contains_key(&name));
        }
        if !self.postpone_outcome(app, &spec, &outcomes) {
            self.settle(app, outcomes);
        }
        self.advance_migration(app, &spec);
        self.log_overlap(app, overlaps);
        if let Some(stewarded) = self.steward.stewarded.get_mut(app) {
            stewarded.ended_at = self.state.documents().get(app).and_then(|document| stewarded.run_ended_at(document));
            stewarded.answers.retain(|service, _| stewarded.waiting.contains_key(service));
            stewarded.preparations.retain(|service, _| spec.services.contains_key(service));
            stewarded.replaced.retain(|service, _| spec.services.contains_key(service));
            stewarded.autoscalers.retain(|name, _| spec.services.get(name).is_some_and(|one| one.autoscale.is_some()));
        }
        self.write_stewardship(app, &spec);
    }

    fn execute_plan(&mut self, app: &AppId, spec: &AppSpec, service: &str, plan: Plan, in_auction: bool) {
        let now = self.cx.now().ms;
        for (owner, claim, why) in plan.stop {
            if why == StopReason::Duplicate && self.cx.has(InjectedBug::KeepDuplicates) {
                continue;
            }
            self.steward.send_command(&mut self.cx, app, owner, claim, Message::Stop { claim, app: app.clone(), why });
        }
        self.steward.send_gang_start(&mut self.cx, &self.state, app, &plan.go);
        let Some(stewarded) = self.steward.stewarded.get_mut(app) else { return };
        let timers = &mut self.steward.timers;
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
            match self.former(app, service, revision).filter(|former| Some(former.mode) == mode) {
                // Batch work of the previous revision is not replaced while the new revision waits.
                Some(former) if plan.gated && former.is_batch() => {}
                Some(former) => self.call_for_bids(app, service, &former, lost, false, false),
                // The previous spec is no longer known.
                None if plan.gated => {}
                None => missing.append(&mut lost),
            }
        }
        if let Some(wanted) = spec.services.get(service)
            && !missing.is_empty()
        {
            missing.truncate(SLOTS_MAX);
            self.with_volumes(app, spec, service, &mut missing);
            if missing.is_empty() {
                // The app is reconciled again when its volume has been created.
                return;
            }
            self.call_for_bids(app, service, wanted, missing, plan.together, spec.single_run);
        }
    }
}
