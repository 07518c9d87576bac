//! The life cycle of this machine's tasks: executor reports, task exits, and recovery after a restart.
//!
//! `claims` creates the claims, `stop` stops them, and `finished` drops them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::finished::CLEANUP_MS;
use super::{Agent, GANG_HOLD_MS};
use crate::base::codec::{decode, encode};
use crate::base::ids::ClaimId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::effect::Effect;
use crate::event::TaskReport;
use crate::ledger::index::ClaimEntry;
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;
use crate::market::bidder::LocalClaim;
use crate::model::{Claim, ClaimState, Executor, Health, Machine, TaskSpec};
use crate::wire::market::{DeclineReason, full};
use crate::wire::{Message, StopReason};

/// The exit code of a task that ran past its deadline, as in timeout(1).
const OVERDUE_CODE: i32 = 124;
/// The reason recorded for an unhealthy task.
const CHECK_FAILS: &str = "health check failed";
/// Maximum number of characters of health check output in that reason.
const CHECK_OUTPUT_MAX: usize = 200;

impl Agent {
    /// Whether the claims reflect this machine's actual tasks. After a restart they do not until the executor has
    /// reported.
    pub(in crate::brain) fn knows_its_tasks(&self) -> bool {
        self.found || self.bidder.claims.values().all(|mine| mine.claim.state.has_ended())
    }

    /// Notes that a task has no output. The record of its end carries that.
    pub(in crate::brain) fn mark_silent(&mut self, id: &ClaimId) {
        if let Some(LocalClaim { claim, .. }) = self.bidder.claims.get_mut(id).filter(|mine| mine.spec.is_some()) {
            claim.silent = claim.task.app.is_drawn() && !claim.task.app.is_framework();
        }
    }
}

impl Brain {
    /// Applies the machine record to the bidder.
    pub(in crate::brain) fn take_description(&mut self, machine: &Machine) {
        self.agent.bidder.describe(machine);
        self.gossip.machine_described(self.cx.now().ms);
        self.agent.null = machine.executor == Executor::Null;
        self.agent.no_executor = match &machine.executor {
            Executor::None(reason) => Some(reason.clone()),
            _ => None,
        };
        self.update_availability(machine.draining);
        if machine.draining {
            self.return_spare_rights();
        }
    }

    pub(super) fn update_availability(&mut self, draining: bool) {
        self.agent.bidder.closed = if let Some(reason) = &self.agent.no_executor {
            Some(DeclineReason::NoExecutor(reason.clone()))
        } else if draining {
            Some(DeclineReason::Draining)
        } else if !self.agent.found {
            Some(DeclineReason::NoExecutor("still recovering its tasks after a restart".into()))
        } else if self.resources.range().is_some() && self.agent.bidder.subnet.is_none() {
            Some(DeclineReason::NoExecutor("no subnet is available for its tasks".into()))
        } else if !self.agent.strays.is_empty() {
            Some(DeclineReason::NoExecutor("still stopping the tasks of its previous identity".into()))
        } else {
            self.agent.disk_full.then(|| DeclineReason::Full(full::DISK.into()))
        };
    }

    pub(in crate::brain) fn write_claim(&mut self, claim: &Claim, urgency: Urgency) {
        if claim.task.app.is_framework() {
            return self.write_bundled_claim(claim, urgency);
        }
        self.apply_claim(self.cx.me(), claim.id, Some(Arc::new(claim.clone())), None);
        self.cx.write(Kind::CLAIM, &claim.id.hex(), Some(encode(claim)), urgency);
    }

    /// Applies the executor's report about a task.
    pub(in crate::brain) fn reported(&mut self, id: ClaimId, report: TaskReport) {
        let ended = report.is_end();
        self.rebuild_spec(&id);
        if self.agent.claim(&id).is_some_and(|claim| claim.state.has_ended()) {
            if !ended {
                self.cx.emit(Effect::Stop { claim: id, grace_ms: 0 });
            }
            return;
        }
        let Some(mine) = self.agent.bidder.claims.get_mut(&id) else {
            return self.stray(id, ended);
        };
        mine.started = true;
        let stopping = mine.claim.state == ClaimState::Stopping;
        let stopped = mine.stopped();
        let before = mine.claim.clone();
        if let TaskReport::Running { started_at, .. } = &report {
            mine.runs(self.cx.now(), *started_at);
        }
        let claim = &mut mine.claim;
        let urgency = match report {
            TaskReport::Starting => {
                if claim.state == ClaimState::Accepted {
                    claim.state = ClaimState::Starting;
                }
                Urgency::Ordinary
            }
            TaskReport::Running { image_digest, started_at, health, ailment } => {
                match (claim.health, health) {
                    // Keep the stop reason, which is more informative.
                    _ if stopping => {}
                    // A daemon that has just started has no check output yet, so keep the earlier reason.
                    (_, Health::Unhealthy) => claim.reason = ailment.map(unhealthy_reason).or(claim.reason.take()),
                    (Health::Unhealthy, _) => claim.reason = None,
                    _ => {}
                }
                claim.health = health;
                claim.image_digest = image_digest.or(claim.image_digest.take());
                claim.started_at = Some(started_at);
                if !stopping {
                    claim.state = ClaimState::Running;
                }
                Urgency::Urgent
            }
            TaskReport::Exited { exit_code, oom_killed, ended_at } => {
                // A task that was stopped before it started gets no start time.
                claim.started_at = claim.started_at.or((!stopping).then_some(ended_at));
                (claim.exit_code, claim.oom_killed, claim.ended_at) = (Some(exit_code), oom_killed, Some(ended_at));
                claim.state = if stopping { stopped } else { ClaimState::Exited };
                if mine.stopping == Some(StopReason::Overdue) {
                    // Report the exit code of timeout(1), whatever the task returned when it was stopped.
                    (claim.state, claim.exit_code) = (ClaimState::Exited, Some(OVERDUE_CODE));
                }
                Urgency::Now
            }
            TaskReport::Expired { exit_code, ended_at } => {
                super::leases::expired(claim, exit_code, ended_at);
                if stopping {
                    claim.state = stopped;
                }
                Urgency::Now
            }
            TaskReport::Failed { reason } => {
                claim.ended_at = Some(self.cx.now().wall);
                claim.state = if stopping { stopped } else { ClaimState::Failed };
                claim.reason = Some(reason);
                Urgency::Now
            }
        };
        if ended {
            if !stopping && claim.state == ClaimState::Exited && claim.health == Health::Unhealthy {
                // The exit status is more informative than the last health check.
                claim.reason = None;
            }
            claim.health = Health::None;
        }
        let claim = claim.clone();
        if claim == before {
            return;
        }
        self.count_start(before.state, &claim);
        if claim.state == ClaimState::Running && before.state != ClaimState::Running {
            self.invite_guests(&claim);
        }
        if claim.health != before.health {
            self.note_health(&claim, before.health);
        }
        if ended {
            self.end(&claim);
        }
        self.write_claim(&claim, urgency);
    }

    /// Logs an event when a task becomes unhealthy or recovers.
    fn note_health(&mut self, claim: &Claim, before: Health) {
        match (before, claim.health) {
            (_, Health::Unhealthy) => {
                let why = claim.reason.as_deref().unwrap_or(CHECK_FAILS);
                self.note_in(&claim.task.app.namespace, "unhealthy", claim.task.to_string(), why);
            }
            (Health::Unhealthy, Health::Healthy) => {
                self.note_in(&claim.task.app.namespace, "healthy", claim.task.to_string(), "health check passed again");
            }
            _ => {}
        }
    }

    /// Handles a container without a claim, left by an older identity or a dropped claim. The container is stopped, and
    /// the machine accepts no tasks until it is gone.
    fn stray(&mut self, id: ClaimId, ended: bool) {
        if !ended {
            self.agent.strays.insert(id);
            self.cx.emit(Effect::Stop { claim: id, grace_ms: 0 });
        } else {
            self.agent.strays.remove(&id);
            self.cx.emit(Effect::Forget { claim: id });
        }
        self.update_availability(self.drains());
        self.steward.capacity_changed();
    }

    /// Releases the resources of a claim that has ended, and retries the work that waited for them.
    pub(super) fn end(&mut self, claim: &Claim) {
        let freed = self.agent.bidder.ended(&claim.id);
        self.stop_guests(claim);
        self.moves.task_ended();
        self.agent.release_lease(&mut self.cx, &claim.id);
        self.rights_freed(&claim.task.app.namespace);
        let local = Local { key: spec_key(&claim.id), value: None };
        self.cx.write_local(local, Urgency::Ordinary);
        let text = match (claim.state, claim.exit_code) {
            (ClaimState::Failed, _) => format!("failed: {}", claim.reason.as_deref().unwrap_or("no reason given")),
            (ClaimState::Superseded, _) => self.superseded_text(claim),
            (_, Some(code)) if claim.oom_killed => format!("ended with code {code}, out of memory"),
            (state, Some(code)) => format!("{} with code {code}", state.word()),
            (state, None) => state.word().to_string(),
        };
        // A framework gets its own events, and its successful tasks would flood the log.
        if !claim.task.app.is_framework() || claim.exit_code != Some(0) {
            self.note_in(&claim.task.app.namespace, claim.state.word(), claim.task.to_string(), text);
        }
        freed.iter().for_each(|successor| self.agent.start_if_due(&mut self.cx, &self.state, successor));
        if !claim.task.app.is_framework() {
            self.agent.expect_surplus(self.cx.now().ms);
        }
        self.agent.capacity_freed = true;
        let again = self.agent.bidder.look_again();
        self.solicited_again(again);
    }

    /// The event text for a duplicate task that was stopped in favour of another copy.
    fn superseded_text(&self, claim: &Claim) -> String {
        let copies =
            self.state.index().slots(&claim.task.app, &claim.task.service).and_then(|all| all.get(&claim.task.slot));
        let stays = |entry: &&ClaimEntry| {
            entry.claim.id != claim.id && matches!(entry.claim.state, ClaimState::Running | ClaimState::Exited)
        };
        let on: BTreeSet<String> =
            copies.into_iter().flatten().filter(stays).map(|entry| self.state.machine_name(&entry.owner)).collect();
        match on.is_empty() {
            true => "duplicate task stopped; another copy is kept".into(),
            false => format!(
                "duplicate task stopped; the copy on {} is kept",
                on.into_iter().collect::<Vec<_>>().join(" and ")
            ),
        }
    }

    /// Restores this machine's claims after a restart, so that capacity is accounted for before the first bid.
    pub(in crate::brain) fn restore_claims(&mut self, local: &BTreeMap<String, Vec<u8>>) {
        let own: Vec<Claim> = self.state.index().claims_of(&self.cx.me()).map(|claim| Claim::clone(claim)).collect();
        for claim in own {
            let spec = local.get(&spec_key(&claim.id)).and_then(|bytes| decode::<TaskSpec>(bytes).ok());
            let (id, has_run) = (claim.id, claim.state > ClaimState::Starting || claim.fence.is_some());
            self.agent.bidder.restore(claim, spec);
            if has_run {
                self.rebuild_spec(&id);
            }
        }
        self.agent.bidder.recount_inherited();
        self.restore_bundles();
        self.restore_rights(local);
        self.agent.resume_leases(&mut self.cx, &self.state);
        self.update_availability(false);
        self.agent.cleanup_ms = self.cx.now().ms + CLEANUP_MS;
    }

    /// Handles the end of the executor's startup scan. A claim that the scan did not report has no container. It is
    /// started if it never ran, and ends otherwise.
    pub(in crate::brain) fn tasks_found(&mut self) {
        if self.identity.defers_tasks() {
            return;
        }
        self.agent.found = true;
        self.resume_rights();
        self.resume_permits();
        self.inject_revival();
        self.update_availability(self.drains());
        let open: Vec<ClaimId> =
            self.agent.bidder.claims.values().filter(|m| !m.claim.state.has_ended()).map(|m| m.claim.id).collect();
        let is_confirmed = self.changed_hardware().is_none();
        for id in open {
            let has_rights = !self.agent.rights.withholds(&id);
            let Some(mine) = self.agent.bidder.claims.get_mut(&id) else { continue };
            let state = mine.claim.state;
            if mine.started {
                if state == ClaimState::Stopping {
                    let grace_ms = mine.spec.as_ref().map_or(0, |spec| spec.grace_ms);
                    self.cx.emit(Effect::Stop { claim: id, grace_ms });
                }
                continue;
            }
            // A task that held its lease may have run, and must not run again under the same lease.
            let may_start = mine.spec.as_ref().is_some_and(|spec| is_confirmed || spec.volumes.is_empty());
            // A framework's task starts once, and a reboot leaves no trace of whether it did.
            let booted_at = self.cx.now().wall.saturating_sub(self.cx.now().ms);
            let may_have_run =
                mine.claim.fence.is_some() || mine.claim.task.app.is_framework() && mine.claim.accepted_at <= booted_at;
            if state <= ClaimState::Starting && may_start && has_rights && !may_have_run {
                // The gang's start command may have been lost in the restart. Its steward will repeat it.
                if state == ClaimState::Accepted && mine.claim.gang {
                    self.agent.bidder.hold(&id, self.cx.now().ms + GANG_HOLD_MS);
                } else {
                    self.displace(&id);
                }
                self.agent.start_if_due(&mut self.cx, &self.state, &id);
                continue;
            }
            mine.claim.state = if state == ClaimState::Stopping { mine.stopped() } else { ClaimState::Failed };
            if mine.stopping == Some(StopReason::Overdue) {
                (mine.claim.state, mine.claim.exit_code) = (ClaimState::Exited, Some(OVERDUE_CODE));
            }
            mine.claim.ended_at = Some(self.cx.now().wall);
            if may_have_run {
                mine.claim.started_at.get_or_insert(mine.claim.accepted_at);
            }
            mine.claim.reason = Some("its container no longer existed when the machine restarted".into());
            let claim = mine.claim.clone();
            self.end(&claim);
            self.write_claim(&claim, Urgency::Now);
        }
        self.agent.capacity_freed = true;
        self.steward.capacity_changed();
        self.switch_on();
        self.refute_when_known();
    }

    /// Injected bug: marks ended claims as running again.
    fn inject_revival(&mut self) {
        if self.cx.has(InjectedBug::ReviveEnded) {
            let ended = self.agent.bidder.claims.values().filter(|mine| mine.claim.state.has_ended());
            for mut claim in ended.map(|mine| mine.claim.clone()).collect::<Vec<_>>() {
                claim.state = ClaimState::Running;
                self.write_claim(&claim, Urgency::Ordinary);
            }
        }
    }

    pub(in crate::brain) fn measured(&mut self, load_millis: u64, images: Vec<String>, disk_full: bool) {
        self.agent.bidder.load_millis = load_millis;
        self.agent.images = images.into_iter().collect();
        if std::mem::replace(&mut self.agent.disk_full, disk_full) != disk_full {
            self.report_disk_change();
            self.update_availability(self.drains());
            // Work that was declined while the disk was full may fit now.
            self.agent.capacity_freed |= !disk_full;
            self.steward.capacity_changed();
        }
        if disk_full {
            self.stop_for_disk_space();
        }
    }

    pub(super) fn drains(&self) -> bool {
        self.state.index().machines.get(&self.cx.me()).is_some_and(|machine| machine.draining)
    }

    pub(in crate::brain) fn agent_tick(&mut self) {
        let (late, freed) = self.agent.bidder.expire(self.cx.now().ms);
        for (steward, decline) in late {
            self.cx.send(steward, Message::Decline(decline));
        }
        if freed {
            self.offer_again_soon();
            let again = self.agent.bidder.look_again();
            self.solicited_again(again);
        }
        for claim in self.agent.bidder.forsaken(self.cx.now().ms) {
            self.agent.bidder.go(&claim);
            self.stop_claim(claim, StopReason::Ungathered);
        }
        self.expire_preparations();
        self.follow_apps();
        self.quota_tick();
        self.isolation_tick();
        self.permits_tick();
        self.stop_deferred();
        self.stop_drained();
        self.stop_overdue();
        self.rights_tick();
        self.clean_bundles();
        let is_due = self.agent.turns.again_ms.take_if(|again_ms| *again_ms <= self.cx.now().ms).is_some();
        if std::mem::take(&mut self.agent.capacity_freed) || is_due {
            self.offer_capacity();
        }
        self.clean_finished();
    }
}

pub(super) fn spec_key(claim: &ClaimId) -> String {
    format!("task/{claim}")
}

/// Formats the reason for an unhealthy task from the check's output.
fn unhealthy_reason(ailment: String) -> String {
    format!("{CHECK_FAILS}: {}", ailment.chars().take(CHECK_OUTPUT_MAX).collect::<String>())
}
