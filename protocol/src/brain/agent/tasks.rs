//! The life cycle of this machine's tasks: executor reports, task exits, and recovery after a restart.
//!
//! `claims` creates the claims, `stop` stops them, and `finished` drops them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::finished::CLEANUP_MS;
use super::fitness::end_given_back;
use super::machine::drains;
use super::required_ports::are_closed_ports_reported;
use super::{Agent, GANG_HOLD_MS, failed_starts};
use crate::action::Action;
use crate::base::codec::decode;
use crate::base::ids::ClaimId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::{Env, may_keep_room};
use crate::brain::{rules, volumes};
use crate::event::TaskReport;
use crate::ledger::index::ClaimEntry;
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;
use crate::market::bidder::LocalClaim;
use crate::model::filesystem::HANGS;
use crate::model::{Claim, ClaimState, Health, TaskSpec, closed_ports};
use crate::wire::{MACHINE_FAULT, OVER_DISK_LIMIT, StopReason, blames_machine, is_given_back};

/// The exit code of a task that ran past its deadline, as in timeout(1).
const OVERDUE_CODE: i32 = 124;
/// The exit code of a task that was killed for a disk limit: that of SIGKILL.
const KILLED_CODE: i32 = 137;
/// The reason recorded for an unhealthy task.
const CHECK_FAILS: &str = "health check failed";
/// Maximum number of characters of health check output in that reason.
const CHECK_OUTPUT_MAX: usize = 200;

impl Agent {
    /// Whether the claims reflect this machine's actual tasks. After a restart they do not until the executor has
    /// reported.
    pub(crate) fn knows_its_tasks(&self) -> bool {
        self.found || self.bidder.claims.values().all(|mine| mine.claim.state.has_ended())
    }

    /// Notes that a task has no output. The record of its end carries that.
    pub(in crate::brain) fn mark_silent(&mut self, id: &ClaimId) {
        if let Some(LocalClaim { claim, .. }) = self.bidder.claims.get_mut(id).filter(|mine| mine.spec.is_some()) {
            claim.silent = claim.task.app.is_drawn() && !claim.task.app.is_framework();
        }
    }

    pub(in crate::brain) fn write_claim(&mut self, env: &mut Env, claim: &Claim, urgency: Urgency) {
        let is_framework = claim.task.app.is_framework();
        let claim = Arc::new(claim.clone());
        if is_framework {
            self.bundles.note_end(env, &claim);
        }
        if claim.started_at.is_some() {
            env.cx.emit(Action::Meter { claim: claim.clone() });
        }
        env.apply_own_claim(claim.id, Some(claim.clone()));
        if env.write_confined_claim(&claim, urgency) {
            return;
        }
        if is_framework {
            return self.bundles.write(env, &claim, urgency);
        }
        let value = rules::encode_claim(env, &claim);
        env.write_for_app(&claim.task.app, Kind::CLAIM, &claim.id.hex(), value, urgency);
    }

    /// Moves one of this machine's claims to the ledger, if it is confined.
    pub(in crate::brain) fn publish_claim(&mut self, env: &mut Env, id: &ClaimId) {
        if let Some(claim) = self.claim(id).filter(|_| env.own_claims.contains(id)).cloned() {
            env.end_confinement(id);
            self.write_claim(env, &claim, Urgency::Now);
        }
    }

    /// Ends a claim that other peers attribute to this machine, but that its disk has lost. No task would end it.
    pub(in crate::brain) fn end_if_unknown(&mut self, env: &mut Env, claim: &Claim) {
        if self.claim(&claim.id).is_some() || self.may_have_stray(&claim.id) {
            return;
        }
        let mut claim = claim.clone();
        if !claim.state.has_ended() {
            claim.state = ClaimState::Failed;
            claim.started_at.get_or_insert(claim.accepted_at);
            claim.ended_at = Some(env.cx.now().wall);
            claim.reason = Some("its machine lost the record of it".into());
        }
        self.restore_finished(claim.clone());
        self.write_claim(env, &claim, Urgency::Now);
    }

    /// Applies the executor's report about a task.
    pub(in crate::brain) fn reported(&mut self, env: &mut Env, id: ClaimId, mut report: TaskReport) {
        let ended = report.is_end();
        self.rebuild_spec(env, &id);
        self.attribute_kill(env, id, &mut report);
        self.withhold_ports(env, id, &report);

        // A claim that has ended stays ended, so its container must not run.
        if self.claim(&id).is_some_and(|claim| claim.state.has_ended()) {
            if !ended {
                env.cx.emit(Action::Stop { claim: id, grace_ms: 0 });
            }
            return;
        }
        let Some(mine) = self.bidder.claims.get_mut(&id) else {
            return self.stray(env, id, ended);
        };

        mine.started = true;
        let before = mine.claim.clone();
        if matches!(report, TaskReport::Exited { oom_killed: true, .. }) && !before.oom_killed {
            self.oom_kills.count += 1;
            self.peaks.killed(env, &before, mine.spec.as_deref());
        }
        let urgency = apply_report(env, mine, report);

        let claim = &mut mine.claim;
        if ended {
            let was_stopping = before.state == ClaimState::Stopping;
            if !was_stopping && claim.state == ClaimState::Exited && claim.health == Health::Unhealthy {
                // The exit status is more informative than the last health check.
                claim.reason = None;
            }
            claim.reason.take_if(|reason| closed_ports::is_description(reason));
            claim.health = Health::None;
            if blames_machine(&before) {
                end_given_back(env, claim, before.reason.clone());
            }
        }
        let claim = claim.clone();
        if claim == before {
            return;
        }

        self.count_start(env, before.state, &claim);
        if claim.state == ClaimState::Running && before.state != ClaimState::Running {
            self.invite_guests(env, &claim);
            self.check_size(env, &claim);
        }
        if claim.health != before.health {
            note_health(env, &claim, before.health);
        }
        if ended {
            self.end(env, &claim);
        }
        self.write_claim(env, &claim, urgency);
    }

    /// Handles a container without a claim, left by an older identity or a dropped claim. The container is stopped, and
    /// the machine accepts no tasks until it is gone.
    fn stray(&mut self, env: &mut Env, id: ClaimId, ended: bool) {
        if !ended {
            self.strays.insert(id);
            env.cx.emit(Action::Stop { claim: id, grace_ms: 0 });
        } else {
            self.strays.remove(&id);
            env.cx.emit(Action::Forget { claim: id });
        }
        self.update_availability(drains(env));
        env.dirty.mark_capacity();
    }

    /// Releases the resources of a claim that has ended, and retries the work that waited for them.
    pub(super) fn end(&mut self, env: &mut Env, claim: &Claim) {
        debug_assert!(claim.state.has_ended(), "a claim keeps its resources until it has ended");

        let freed = self.bidder.ended(&claim.id);
        self.order.held.remove(&claim.id);
        self.awaited.remove(&claim.id);
        self.resizes.candidates.remove(&claim.id);
        if claim.state == ClaimState::Preempted && claim.need.is_spare() {
            self.evictions.count += 1;
        }
        if claim.state == ClaimState::Exited {
            self.turns.exited_ms = Some(env.cx.now().ms);
        }
        self.rest_address(env, claim);
        self.stop_guests(env, claim);

        self.release_lease(&mut env.cx, &claim.id);
        self.rights_freed(env, &claim.task.app.namespace);
        let local = Local { key: spec_key(&claim.id), value: None };
        env.cx.write_local(local, Urgency::Ordinary);

        let text = match (claim.state, claim.exit_code) {
            (ClaimState::Failed, _) => format!("failed: {}", claim.reason.as_deref().unwrap_or("no reason given")),
            _ if is_given_back(claim) => format!("given back: {}", claim.reason.as_deref().unwrap_or_default()),
            (ClaimState::Superseded, _) => superseded_text(env, claim),
            (_, Some(code)) if claim.oom_killed => format!("ended with code {code}, out of memory"),
            (state, Some(code)) => format!("{} with code {code}", state.word()),
            (state, None) => state.word().to_string(),
        };
        let namespace = &claim.task.app.namespace;
        let what = claim.state.word();
        if claim.task.app.is_framework() && claim.exit_code == Some(0) {
            // A framework gets its own events, and its successful tasks would flood the log.
        } else if env.stays_confined(claim) {
            env.note_here_in(namespace, what, &claim.task.to_string(), text);
        } else {
            env.note_in(namespace, what, claim.task.to_string(), text);
        }

        for successor in &freed {
            self.start_if_due(&mut env.cx, &env.state, successor);
        }
        if !claim.task.app.is_framework() {
            self.expect_surplus(env.cx.now().ms);
        }
        self.capacity_freed = true;
        if may_keep_room(claim) {
            // The room is kept only once the caller has written the claim.
            self.has_stale_waiting = true;
            return;
        }
        let again = self.bidder.look_again();
        self.solicited_again(env, again);
    }

    /// Restores this machine's claims after a restart, so that capacity is accounted for before the first bid.
    pub(in crate::brain) fn restore_claims(&mut self, env: &mut Env, local: &BTreeMap<String, Vec<u8>>) {
        let own: Vec<Claim> = env.state.index().claims_of(&env.cx.me()).map(|claim| Claim::clone(claim)).collect();
        for claim in own {
            let spec = local.get(&spec_key(&claim.id)).and_then(|bytes| decode::<TaskSpec>(bytes).ok());
            let id = claim.id;
            let has_run = claim.state > ClaimState::Starting || claim.fence.is_some();
            if claim.state.has_ended() {
                self.rest_address(env, &claim);
            }
            self.bidder.restore(claim, spec);
            if has_run {
                self.rebuild_spec(env, &id);
            }
        }

        self.bidder.recount_inherited();
        self.restore_bundles(env);
        self.restore_rights(env, local);
        self.restore_disk_limits(env, local);
        self.task_range = env.own_machine().and_then(|own| own.network).map(|network| network.range);
        self.resume_leases(&mut env.cx, &env.state);
        self.update_availability(false);
        self.cleanup_ms = env.cx.now().ms + CLEANUP_MS;
    }

    /// Handles the end of the executor's startup scan. A claim that the scan did not report has no container. It is
    /// started if it never ran, and ends otherwise.
    pub(in crate::brain) fn resume_tasks(&mut self, env: &mut Env) {
        self.found = true;
        self.resume_rights(env);
        self.resume_permits(env);
        self.resizes.due_ms = Some(env.cx.now().ms);
        self.inject_revival(env);
        self.update_availability(drains(env));

        let open: Vec<ClaimId> =
            self.bidder.claims.values().filter(|m| !m.claim.state.has_ended()).map(|m| m.claim.id).collect();
        let is_confirmed = env.changed_hardware().is_none();
        for id in open {
            let has_rights = !self.rights.withholds(&id);
            let Some(mine) = self.bidder.claims.get_mut(&id) else { continue };
            let state = mine.claim.state;
            if mine.started {
                if state == ClaimState::Stopping {
                    let grace_ms = mine.spec.as_ref().map_or(0, |spec| spec.grace_ms);
                    if !self.await_requests(env, id) {
                        env.cx.emit(Action::Stop { claim: id, grace_ms });
                    }
                }
                continue;
            }

            // A task that held its lease may have run, and must not run again under the same lease.
            let has_volumes = |spec: &Arc<TaskSpec>| {
                spec.volumes.values().all(|volume| is_confirmed && volumes::is_mounted_here(env, volume))
                    && spec.volumes.keys().all(|name| env.state.app_holding_volume(name).is_none())
            };
            let may_start = mine.spec.as_ref().is_some_and(has_volumes);
            // A framework's task starts once, and a reboot leaves no trace of whether it did.
            let booted_at = env.cx.now().wall.saturating_sub(env.cx.now().ms);
            let may_have_run =
                mine.claim.fence.is_some() || mine.claim.task.app.is_framework() && mine.claim.accepted_at <= booted_at;
            if state <= ClaimState::Starting && may_start && has_rights && !may_have_run {
                // The gang's start command may have been lost in the restart. Its steward will repeat it.
                if state == ClaimState::Accepted && mine.claim.gang {
                    self.bidder.hold(&id, env.cx.now().ms + GANG_HOLD_MS);
                } else {
                    self.displace(env, &id);
                }
                self.start_if_due(&mut env.cx, &env.state, &id);
                continue;
            }

            mine.claim.state = if state == ClaimState::Stopping { mine.stopped() } else { ClaimState::Failed };
            if mine.stopping == Some(StopReason::Overdue) {
                mine.claim.state = ClaimState::Exited;
                mine.claim.exit_code = Some(failure_code(&mine.claim));
            }
            mine.claim.ended_at = Some(env.cx.now().wall);
            if may_have_run {
                mine.claim.started_at.get_or_insert(mine.claim.accepted_at);
            }
            mine.claim.reason = Some("its container no longer existed when the machine restarted".into());

            // Only the restart keeps this task from starting. With changed hardware, another copy of the disk may run it.
            if state <= ClaimState::Starting && !may_have_run && is_confirmed && mine.spec.is_some() {
                let missing = if may_start { "its rights under a hard limit" } else { "one of its volumes" };
                let reason = format!("{MACHINE_FAULT}after a restart, the peer lacked {missing}");
                let guard = mine.spec.as_ref().and_then(|spec| spec.guard);
                mine.claim.state = failed_starts::state_after(env, &mine.claim, guard, &reason);
                mine.claim.reason = Some(reason);
            }

            let claim = mine.claim.clone();
            self.end(env, &claim);
            self.write_claim(env, &claim, Urgency::Now);
        }
        self.give_back_unstartable(env);
        self.capacity_freed = true;
        env.dirty.mark_capacity();
    }

    /// Injected bug: marks ended claims as running again.
    fn inject_revival(&mut self, env: &mut Env) {
        if env.cx.has(InjectedBug::ReviveEnded) {
            let ended = self.bidder.claims.values().filter(|mine| mine.claim.state.has_ended());
            for mut claim in ended.map(|mine| mine.claim.clone()).collect::<Vec<_>>() {
                claim.state = ClaimState::Running;
                self.write_claim(env, &claim, Urgency::Ordinary);
            }
        }
    }
}

/// Updates a claim that has not ended from the executor's report. Returns how soon the claim must be written.
fn apply_report(env: &mut Env, local: &mut LocalClaim, report: TaskReport) -> Urgency {
    let is_stopping = local.claim.state == ClaimState::Stopping;
    let stopped_state = local.stopped();
    let guard = local.spec.as_ref().and_then(|spec| spec.guard);
    if let TaskReport::Running { started_at, .. } = &report {
        local.runs(env.cx.now(), *started_at);
    }

    let claim = &mut local.claim;
    match report {
        TaskReport::Starting => {
            if claim.state == ClaimState::Accepted {
                claim.state = ClaimState::Starting;
            }
            Urgency::Ordinary
        }
        TaskReport::Running { image_digest, started_at, health, ailment } => {
            if is_stopping {
                // Keep the stop reason, which is more informative.
                if ailment.as_deref() == Some(HANGS) {
                    env.note_in(&claim.task.app.namespace, "stop-order", claim.task.to_string(), HANGS);
                }
            } else if health == Health::Unhealthy {
                // A daemon that has just started has no check output yet, so keep the earlier reason.
                claim.reason = ailment.map(unhealthy_reason).or(claim.reason.take());
            } else if let Some(ports) = ailment.filter(|text| closed_ports::is_description(text)) {
                claim.reason = (!health.serves() || are_closed_ports_reported(env)).then_some(ports);
            } else if claim.health == Health::Unhealthy
                || claim.reason.as_deref().is_some_and(closed_ports::is_description)
            {
                claim.reason = None;
            }

            claim.health = health;
            claim.image_digest = image_digest.or(claim.image_digest.take());
            claim.started_at = Some(started_at);
            if !is_stopping {
                claim.state = ClaimState::Running;
            }

            // Requests may be waiting for the task.
            if env.state.can_sleep(&claim.task.app, &claim.task.service) { Urgency::Now } else { Urgency::Urgent }
        }
        TaskReport::Exited { exit_code, oom_killed, ended_at } => {
            // A task that was stopped before it started gets no start time.
            if !is_stopping {
                claim.started_at.get_or_insert(ended_at);
            }
            claim.exit_code = Some(exit_code);
            claim.oom_killed = oom_killed;
            claim.ended_at = Some(ended_at);
            claim.state = if is_stopping { stopped_state } else { ClaimState::Exited };

            if local.stopping == Some(StopReason::Overdue) {
                claim.state = ClaimState::Exited;
                claim.exit_code = Some(failure_code(claim));
            }
            Urgency::Now
        }
        TaskReport::Expired { exit_code, ended_at } => {
            super::leases::expired(claim, exit_code, ended_at);
            if is_stopping {
                claim.state = stopped_state;
            }
            Urgency::Now
        }
        TaskReport::Failed { reason } => {
            claim.ended_at = Some(env.cx.now().wall);
            claim.state =
                if is_stopping { stopped_state } else { failed_starts::state_after(env, claim, guard, &reason) };
            claim.reason = Some(reason);
            Urgency::Now
        }
    }
}

/// The exit code of a task that was stopped and counts as failed, whatever the task itself returned.
fn failure_code(claim: &Claim) -> i32 {
    if claim.reason.as_deref() == Some(OVER_DISK_LIMIT) { KILLED_CODE } else { OVERDUE_CODE }
}

/// Logs an event when a task becomes unhealthy or recovers.
fn note_health(env: &mut Env, claim: &Claim, before: Health) {
    match (before, claim.health) {
        (_, Health::Unhealthy) => {
            let why = claim.reason.as_deref().unwrap_or(CHECK_FAILS);
            env.note_in(&claim.task.app.namespace, "unhealthy", claim.task.to_string(), why);
        }
        (Health::Unhealthy, Health::Healthy) => {
            env.note_in(&claim.task.app.namespace, "healthy", claim.task.to_string(), "health check passed again");
        }
        _ => {}
    }
}

/// The event text for a duplicate task that was stopped in favour of another copy.
fn superseded_text(env: &Env, claim: &Claim) -> String {
    let copies =
        env.state.index().slots(&claim.task.app, &claim.task.service).and_then(|all| all.get(&claim.task.slot));
    let stays = |entry: &&ClaimEntry| {
        entry.claim.id != claim.id && matches!(entry.claim.state, ClaimState::Running | ClaimState::Exited)
    };
    let on: BTreeSet<String> =
        copies.into_iter().flatten().filter(stays).map(|entry| env.state.machine_name(&entry.owner)).collect();
    match on.is_empty() {
        true => "duplicate task stopped; another copy is kept".into(),
        false => {
            format!("duplicate task stopped; the copy on {} is kept", on.into_iter().collect::<Vec<_>>().join(" and "))
        }
    }
}

pub(super) fn spec_key(claim: &ClaimId) -> String {
    format!("task/{claim}")
}

/// Formats the reason for an unhealthy task from the check's output.
fn unhealthy_reason(ailment: String) -> String {
    if closed_ports::is_description(&ailment) {
        return ailment;
    }
    format!("{CHECK_FAILS}: {}", ailment.chars().take(CHECK_OUTPUT_MAX).collect::<String>())
}
