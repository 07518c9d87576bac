//! Reconciles one app: plans each of its services and carries the plans out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::auctions::AuctionOptions;
use super::dormancy::Attempt;
use super::pacing::{StopQuota, UNPACED_SIZE_MAX, app_size};
use super::pipelines::release_steps;
use super::{SLOTS_MAX, Steward};
use crate::base::ids::AppId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::journals::Journals;
use crate::ledger::index::Slots;
use crate::model::{AppSpec, Outcome, ServiceSpec};
use crate::steward::reconcile::Plan;
use crate::wire::{Message, StopReason};

/// Interval at which an app is retried while this daemon is unsure of its identity, in ms.
const HELD_MS: u64 = 100;
/// An app with more claims and services than this is reconciled at most every [`RECONCILE_MS`]. Each task reports
/// several times, and each reconciliation examines all of them.
const LARGE: usize = 20;
const RECONCILE_MS: u64 = 25;

/// What the plans of an app's services have found.
#[derive(Default)]
struct PlanTotals {
    /// The number of duplicate live claims.
    overlaps: u32,
    /// By service, the outcomes of finished tasks that are not in the document yet.
    outcomes: BTreeMap<String, Vec<Outcome>>,
}

impl Steward {
    /// Reconciles one app, unless it has to wait: for this daemon's identity, for the settling period, or for its turn.
    pub(super) fn reconcile_app(&mut self, env: &mut Env, journals: &Journals, app: &AppId) {
        let now_ms = env.cx.now().ms;
        if env.cx.has(InjectedBug::NeedMajority)
            && env.peers.members().live_count() * 2 <= env.peers.members().known_count()
        {
            return;
        }
        if env.standing.is_held {
            // The daemon may retire without writing its changes, and their tasks would then belong to no app.
            return self.timers.schedule(app, now_ms + HELD_MS);
        }

        let size = app_size(env, app);
        let Some(document) = env.state.documents().get(app) else { return };
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };

        // Another steward may have placed tasks whose claims are still in transit. Only failovers do not wait for them.
        if let Some(settle_until) = stewarded.settle_until {
            let until_ms = settle_until + env.confined_settling_ms(app);
            if now_ms < until_ms {
                self.timers.schedule(app, until_ms);
                return self.follow_failovers(env, app);
            }
            stewarded.settle_until = None;
        }

        if app.is_framework() {
            return self.place_framework_tasks(env, journals, app);
        }

        let claims: usize =
            env.state.index().services(app).map_or(0, |services| services.values().map(Slots::len).sum());
        let is_large = claims + document.spec.services.len() > LARGE;
        if is_large && now_ms < stewarded.reconciled_ms + RECONCILE_MS {
            return self.timers.schedule(app, stewarded.reconciled_ms + RECONCILE_MS);
        }
        if let Err(turn_ms) = self.lanes.admit(now_ms, size, &mut stewarded.place) {
            return self.timers.schedule(app, turn_ms);
        }

        stewarded.stops = StopQuota::default();
        stewarded.reconciled_ms = now_ms;
        stewarded.sent.retain(|_, again_ms| *again_ms > now_ms);

        // A deleted app wants no services, so the plans stop all its tasks.
        let spec = if document.deleted { Arc::default() } else { document.spec.clone() };
        let is_paced = size > UNPACED_SIZE_MAX;
        self.reconcile_now(env, app, spec, is_paced);
    }

    /// Compares an app's desired state with its claims, acts on the difference, and records the result.
    fn reconcile_now(&mut self, env: &mut Env, app: &AppId, spec: Arc<AppSpec>, is_paced: bool) {
        self.drop_settled_awards(env, app);
        self.write_summaries(env, app);
        let spec = self.review_sizes(env, app, spec);
        self.review_sleep(env, app, &spec);
        self.evaluate_conditions(env, app, &spec, is_paced);
        release_steps(env, app, &spec);

        let PlanTotals { overlaps, outcomes } = self.reconcile_services(env, app, &spec);

        if !self.postpone_outcome(env, app, &spec, &outcomes) {
            self.settle(env, app, outcomes);
        }
        self.advance_migration(env, app, &spec);
        self.log_overlap(env, app, overlaps);

        self.refresh_app_state(env, app, &spec);
        self.review_hold(env, app, &spec);
        self.write_stewardship(env, app, &spec);
        self.judge_changes(env, app);
    }

    /// Plans each service of an app and carries the plan out.
    fn reconcile_services(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec) -> PlanTotals {
        // A service that has left the spec may still have tasks to stop.
        let mut names: BTreeSet<String> = spec.services.keys().cloned().collect();
        names.extend(env.state.index().services(app).into_iter().flat_map(|claimed| claimed.keys().cloned()));

        let in_flight = self.slots_in_flight(app);
        let mut totals = PlanTotals::default();
        for name in names {
            self.merge_rollout_progress(env, app, &name);
            self.review_preparations(env, app, spec, &name);
            self.review_stability(env, app, spec, &name);

            let mut plan =
                self.plan_without_storage(env, app, spec, &name, in_flight.get(&name).unwrap_or(&BTreeSet::new()));
            if let Some(recheck) = self.withhold_for_storage(env, app, spec, &name, &mut plan) {
                self.schedule_recheck(env.cx.now().ms, app, recheck);
            }

            totals.overlaps += plan.overlaps;
            self.update_service_state(env, app, &name, &mut plan);
            self.revert_or_replace(env, app, spec, &name, &mut plan);

            let outcomes = std::mem::take(&mut plan.outcomes);
            if !outcomes.is_empty() {
                totals.outcomes.insert(name.clone(), outcomes);
            }

            let is_being_placed = in_flight.contains_key(&name);
            self.send_planned_commands(env, app, spec, &name, &mut plan);
            self.place_missing(env, app, spec, &name, plan, is_being_placed);
        }
        totals
    }

    /// Rolls a service back if its plan says so. Otherwise advances its replacements, which amends the plan.
    fn revert_or_replace(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec, name: &str, plan: &mut Plan) {
        if let Some(revision) = plan.revert {
            // A rollback could give the service replicas. The end of the hold has the app reconciled again.
            if env.state.restore_holding(&app.namespace, &app.name).is_some() {
                return plan.missing.clear();
            }
            self.revert(env, app, name, revision);

            // The missing slots are placed in the next pass, with the reverted spec.
            plan.missing.clear();
            return self.timers.schedule(app, env.cx.now().ms);
        }

        self.replace_undersized(env, app, spec, name, plan);
        self.advance_preparations(env, app, spec, name, plan);
        self.prepare_standby(env, app, spec, name);
        self.place_prepared(env, app, spec, name, plan);
        self.replace_unhealthy(env, app, spec, name, plan);
    }

    /// Stops the tasks that a plan names, and starts the members of a complete gang.
    fn send_planned_commands(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec, name: &str, plan: &mut Plan) {
        for (owner, claim, why) in std::mem::take(&mut plan.stop) {
            if why == StopReason::Duplicate && env.cx.has(InjectedBug::KeepDuplicates) {
                continue;
            }
            self.send_command(&mut env.cx, app, owner, claim, Message::Stop { claim, app: app.clone(), why });
        }

        if let Some(service) = spec.services.get(name) {
            self.send_gang_start(env, (app, name, service), &plan.go);
        }
    }

    /// Sets a plan's timer, and opens auctions for its unclaimed slots unless the service is backing off.
    /// `is_being_placed` means that the service already has an open auction or an outstanding award.
    fn place_missing(
        &mut self,
        env: &mut Env,
        app: &AppId,
        spec: &AppSpec,
        name: &str,
        plan: Plan,
        is_being_placed: bool,
    ) {
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        if let Some(wake_ms) = plan.look_ms {
            self.timers.schedule(app, wake_ms);
        }

        let mut missing = plan.missing;
        let (former_revision, mut to_restore) = plan.former;
        if missing.is_empty() && to_restore.is_empty() && !is_being_placed {
            // Nothing is left to place, so the service leaves the queue.
            stewarded.waiting.remove(name);
            stewarded.waited.remove(name);
            return;
        }

        let service = spec.services.get(name);
        if let Some(waiting) = stewarded.waiting.get_mut(name) {
            let now_ms = env.cx.now().ms;
            if waiting.is_dormant() {
                // A service is dormant only for the slots of its last attempt, and only for its current revision.
                let is_unchanged = |service| waiting.attempt == Attempt::of(env, (app, name, service), &missing);
                match service {
                    Some(service) if to_restore.is_empty() && is_unchanged(service) => {
                        let rises_in_ms = waiting.age(service, env.majority_now().wall);
                        self.timers.schedule(app, now_ms + rises_in_ms);
                    }
                    _ => waiting.wake(),
                }
            }
            if now_ms < waiting.due_ms() {
                return self.timers.schedule(app, waiting.due_ms());
            }
        }

        // While a rollout is paused or cannot begin, lost tasks are restored at their earlier revision.
        if !to_restore.is_empty() {
            to_restore.truncate(SLOTS_MAX);

            // The slots of a global service do not carry over to a replicated one, or the reverse.
            let has_same_mode = |former: &Arc<ServiceSpec>| service.is_some_and(|service| service.mode == former.mode);
            match self.former(env, app, name, former_revision).filter(has_same_mode) {
                // Batch work of the previous revision is not replaced while the new revision waits.
                Some(former) if plan.gated && former.is_batch() => {}
                Some(former) => self.call_for_bids(env, (app, name, &former), to_restore, AuctionOptions::default()),
                // The previous spec is no longer known. The slots get the current one, unless that still waits.
                None if plan.gated => {}
                None => missing.append(&mut to_restore),
            }
        }

        if let Some(service) = service
            && !missing.is_empty()
        {
            let attempt = Attempt::of(env, (app, name, service), &missing);
            missing.truncate(SLOTS_MAX);
            self.with_volumes(env, app, spec, name, &mut missing);
            if missing.is_empty() {
                // The app is reconciled again when its volume has been created.
                return;
            }

            if let Some(waiting) = self.stewarded.get_mut(app).and_then(|stewarded| stewarded.waiting.get_mut(name)) {
                waiting.attempt = attempt;
            }

            let options = AuctionOptions { together: plan.together, single_run: spec.single_run };
            self.call_for_bids(env, (app, name, service), missing, options);
        }
    }

    /// Brings the steward's memory of an app in line with its spec, and drops what no service needs any more.
    fn refresh_app_state(&mut self, env: &Env, app: &AppId, spec: &AppSpec) {
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };

        stewarded.ended_at = match env.state.documents().get(app) {
            // The holders of a confined run drop it without an eviction.
            Some(document) if !env.state.is_confined(app) => stewarded.run_ended_at(document),
            _ => None,
        };
        if stewarded.ended_at.is_some() {
            stewarded.awaits_retry = env.state.documents().get(app).is_some_and(|run| super::runs::awaits_retry(run));
        } else {
            // The age of a run that is retried counts from its new end.
            stewarded.finished_ms = None;
        }

        stewarded.answers.retain(|name, _| stewarded.waiting.contains_key(name));
        stewarded.preparations.retain(|name, _| spec.services.contains_key(name));
        stewarded.ready_since.retain(|name, _| spec.services.contains_key(name));
        stewarded.replaced.retain(|name, _| spec.services.contains_key(name));

        stewarded
            .autoscalers
            .retain(|name, _| spec.services.get(name).is_some_and(|service| service.autoscale.is_some()));
        for (name, service) in &spec.services {
            if service.autoscale.is_some() && service.needs_traffic() {
                stewarded.autoscalers.entry(name.clone()).or_default();
            }
        }

        stewarded.drop_old_responses();
    }
}
