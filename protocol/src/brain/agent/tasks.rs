//! The machine's own tasks: what the executor tells of them, their ends, and what a restart finds again. How they are won
//! is in `claims`, how they are stopped in `stop`.

use std::collections::{BTreeMap, BTreeSet};

use super::{Agent, GANG_HOLD_MS};
use crate::base::codec::{decode, encode};
use crate::base::ids::ClaimId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::{Context, Urgency};
use crate::brain::state::State;
use crate::brain::steward::revision_of;
use crate::effect::Effect;
use crate::event::TaskReport;
use crate::ledger::index::ClaimEntry;
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;
use crate::model::{Claim, ClaimState, Executor, Health, Machine, TaskSpec};
use crate::steward::array;
use crate::wire::market::DeclineReason;
use crate::wire::{Message, StopReason};

/// Finished claims are kept so long, ms,
const FINISHED_MS: u64 = 3_600_000;
/// and at most so many.
const FINISHED_MAX: usize = 1_000;
/// The exit code of a task that ran past its deadline: that of timeout(1).
const OVERDUE_CODE: i32 = 124;
/// How often finished claims are looked through, ms;
const TIDY_MS: u64 = 5_000;
/// and again so soon where some are to be dropped, each time this share of them and at least so many: each is a write at
/// every peer, and all at once would keep what people wait for. Under a steady stream as many go as come.
const TIDY_AGAIN_MS: u64 = 100;
const TIDY_SHARE: usize = 50;
const TIDY_AT_LEAST: usize = 10;
/// Said of a task that its check finds unhealthy,
const CHECK_FAILS: &str = "its health check fails";
/// with so much of what the check found, in characters.
const AILMENT_MAX: usize = 200;

impl Agent {
    /// Whether what the claims say of this machine's tasks is true: not right after a start.
    pub(in crate::brain) fn knows_its_tasks(&self) -> bool {
        self.found || self.bidder.claims.values().all(|mine| mine.claim.state.has_ended())
    }

    /// Whether nothing would be forgotten with this claim.
    fn is_recorded(&self, cx: &Context, state: &State, id: &ClaimId) -> bool {
        let Some(mine) = self.bidder.claims.get(id) else { return true };
        let claim = &mine.claim;
        let Some(document) = state.documents().get(&claim.task.app) else {
            // It may be on its way, or be forgotten.
            return cx.now().wall.saturating_sub(claim.ended_at.unwrap_or(0)) > FINISHED_MS;
        };
        let Some(service) = document.spec.services.get(&claim.task.service) else { return true };
        if let Some(instant) = array::instant(&claim.task.slot) {
            let cursor = document.cursors.get(&claim.task.service).copied().unwrap_or(0);
            let since = service.schedule.as_ref().map_or(u64::MAX, |schedule| schedule.since);
            return document.deleted || instant <= cursor.max(since);
        }
        // What may fail so often is counted.
        let counts = service.batch.retries.is_some() && claim.exit_code.is_some();
        let finishing = claim.state == ClaimState::Exited && (service.finishes(claim.exit_code) || counts);
        let outcome = document.outcomes.get(&claim.task.service).and_then(|slots| slots.get(&claim.task.slot));
        document.deleted
            || !finishing
            || claim.revision != revision_of(document, &claim.task.service, service)
            || outcome.is_some_and(|outcome| outcome.revision == claim.revision)
    }
}

impl Brain {
    /// The account follows what the machine record says.
    pub(in crate::brain) fn take_description(&mut self, machine: &Machine) {
        self.agent.bidder.describe(machine);
        self.gossip.machine_described(self.cx.now().ms);
        self.agent.null = machine.executor == Executor::Null;
        self.agent.no_executor = match &machine.executor {
            Executor::None(reason) => Some(reason.clone()),
            _ => None,
        };
        self.settle_closed(machine.draining);
    }

    pub(super) fn settle_closed(&mut self, draining: bool) {
        self.agent.bidder.closed = if let Some(reason) = &self.agent.no_executor {
            Some(DeclineReason::NoExecutor(reason.clone()))
        } else if draining {
            Some(DeclineReason::Draining)
        } else if !self.agent.found {
            Some(DeclineReason::NoExecutor("it is still looking for the tasks of its last life".into()))
        } else if self.resources.range().is_some() && self.agent.bidder.subnet.is_none() {
            Some(DeclineReason::NoExecutor("it has no addresses for tasks".into()))
        } else if !self.agent.strays.is_empty() {
            Some(DeclineReason::NoExecutor("it is still stopping tasks of an identity that it has lost".into()))
        } else {
            self.agent.disk_full.then(|| DeclineReason::Full("disk".into()))
        };
    }

    pub(in crate::brain) fn write_claim(&mut self, claim: &Claim, urgency: Urgency) {
        let value = encode(claim);
        self.read_own(Kind::CLAIM, &claim.id.hex(), Some(&value));
        self.cx.write(Kind::CLAIM, &claim.id.hex(), Some(value), urgency);
    }

    /// The executor tells what became of a task.
    pub(in crate::brain) fn reported(&mut self, id: ClaimId, report: TaskReport) {
        let ended = report.is_end();
        let Some(mine) = self.agent.bidder.claims.get_mut(&id) else {
            return self.stray(id, ended);
        };
        mine.started = true;
        if mine.claim.state.has_ended() {
            if !ended {
                self.cx.emit(Effect::Stop { claim: id, grace_ms: 0 });
            }
            return;
        }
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
                    // Why it is stopped says more.
                    _ if stopping => {}
                    // A daemon that has just started has not looked itself.
                    (_, Health::Unhealthy) => claim.reason = ailment.map(says_check).or(claim.reason.take()),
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
                // What was stopped before it ran has not run.
                claim.started_at = claim.started_at.or((!stopping).then_some(ended_at));
                (claim.exit_code, claim.oom_killed, claim.ended_at) = (Some(exit_code), oom_killed, Some(ended_at));
                claim.state = if stopping { stopped } else { ClaimState::Exited };
                if mine.stopping == Some(StopReason::Overdue) {
                    // However it went when it was told to: as timeout(1) says it.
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
                // How it has ended says more.
                claim.reason = None;
            }
            claim.health = Health::None;
        }
        let claim = claim.clone();
        if claim == before {
            return;
        }
        if claim.health != before.health {
            self.note_health(&claim, before.health);
        }
        if ended {
            self.end(&claim);
        }
        self.write_claim(&claim, urgency);
    }

    /// Only a turn for the worse, and the recovery from it, are events.
    fn note_health(&mut self, claim: &Claim, before: Health) {
        match (before, claim.health) {
            (_, Health::Unhealthy) => {
                let why = claim.reason.as_deref().unwrap_or(CHECK_FAILS);
                self.note("unhealthy", claim.task.to_string(), why);
            }
            (Health::Unhealthy, Health::Healthy) => {
                self.note("healthy", claim.task.to_string(), "its health check succeeds again");
            }
            _ => {}
        }
    }

    /// A container that no claim stands for: of an older identity, or of a claim long gone. It is stopped, and nothing
    /// new is taken before it is gone.
    fn stray(&mut self, id: ClaimId, ended: bool) {
        if !ended {
            self.agent.strays.insert(id);
            self.cx.emit(Effect::Stop { claim: id, grace_ms: 0 });
        } else {
            self.agent.strays.remove(&id);
            self.cx.emit(Effect::Forget { claim: id });
        }
        self.settle_closed(self.drains());
        self.steward.room_may_be_free();
    }

    /// A claim has ended: the room is free, and whoever waits for it is asked again.
    pub(super) fn end(&mut self, claim: &Claim) {
        let freed = self.agent.bidder.ended(&claim.id);
        self.agent.give_lease_up(&mut self.cx, &claim.id);
        let local = Local { key: spec_key(&claim.id), value: None };
        self.cx.write_local(local, Urgency::Ordinary);
        let text = match (claim.state, claim.exit_code) {
            (ClaimState::Failed, _) => format!("failed: {}", claim.reason.as_deref().unwrap_or("no reason given")),
            (ClaimState::Superseded, _) => self.says_who_stays(claim),
            (_, Some(code)) if claim.oom_killed => format!("ended with code {code}, out of memory"),
            (state, Some(code)) => format!("{} with code {code}", state.word()),
            (state, None) => state.word().to_string(),
        };
        self.note(claim.state.word(), claim.task.to_string(), text);
        freed.iter().for_each(|heir| self.agent.start_if_due(&mut self.cx, &self.state, heir));
        self.agent.room_freed = true;
        let again = self.agent.bidder.look_again();
        self.solicited_again(again);
    }

    /// A task ran twice, and this copy is the one that ended.
    fn says_who_stays(&self, claim: &Claim) -> String {
        let copies =
            self.state.index().slots(&claim.task.app, &claim.task.service).and_then(|all| all.get(&claim.task.slot));
        let stays = |entry: &&ClaimEntry| {
            entry.claim.id != claim.id && matches!(entry.claim.state, ClaimState::Running | ClaimState::Exited)
        };
        let on: BTreeSet<String> =
            copies.into_iter().flatten().filter(stays).map(|entry| self.state.machine_name(&entry.owner)).collect();
        match on.is_empty() {
            true => "it ran twice: another copy stays".into(),
            false => format!("it ran twice: the copy on {} stays", on.into_iter().collect::<Vec<_>>().join(" and ")),
        }
    }

    /// Takes back the claims of the last life: the account is right before the first bid.
    pub(in crate::brain) fn restore_claims(&mut self, local: &BTreeMap<String, Vec<u8>>) {
        let own: Vec<Claim> = self.state.index().claims_of(&self.cx.me()).map(|claim| Claim::clone(claim)).collect();
        for claim in own {
            let spec = local.get(&spec_key(&claim.id)).and_then(|bytes| decode::<TaskSpec>(bytes).ok());
            self.agent.bidder.restore(claim, spec);
        }
        self.agent.bidder.recount_inherited();
        self.agent.keep_leases(&mut self.cx, &self.state);
        self.settle_closed(false);
        self.agent.tidy_ms = self.cx.now().ms + TIDY_MS;
    }

    /// The executor has found all that lives. What it did not name has no container: what never ran
    /// is started, and what ran is gone.
    pub(in crate::brain) fn tasks_found(&mut self) {
        self.agent.found = true;
        self.revive_planted();
        self.settle_closed(self.drains());
        let open: Vec<ClaimId> =
            self.agent.bidder.claims.values().filter(|m| !m.claim.state.has_ended()).map(|m| m.claim.id).collect();
        for id in open {
            let Some(mine) = self.agent.bidder.claims.get_mut(&id) else { continue };
            let state = mine.claim.state;
            if mine.started {
                if state == ClaimState::Stopping {
                    let grace_ms = mine.spec.as_ref().map_or(0, |spec| spec.grace_ms);
                    self.cx.emit(Effect::Stop { claim: id, grace_ms });
                }
                continue;
            }
            // What had its lease may have run: it does not run again under the same.
            if state <= ClaimState::Starting && mine.spec.is_some() && mine.claim.fence.is_none() {
                // Whether its gang has been told to start may have been forgotten: its steward tells it again.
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
            if mine.claim.fence.is_some() {
                mine.claim.started_at.get_or_insert(mine.claim.accepted_at);
            }
            mine.claim.reason = Some("its container was gone when the machine came back".into());
            let claim = mine.claim.clone();
            self.end(&claim);
            self.write_claim(&claim, Urgency::Now);
        }
        self.agent.room_freed = true;
        self.steward.room_may_be_free();
        self.switch_on();
        self.refute_when_known();
    }

    /// Of the simulator alone.
    fn revive_planted(&mut self) {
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
            self.settle_closed(self.drains());
            // What was turned away meanwhile may come.
            self.agent.room_freed |= !disk_full;
            self.steward.room_may_be_free();
        }
        if disk_full {
            self.stop_for_room();
        }
    }

    fn drains(&self) -> bool {
        self.state.index().machines.get(&self.cx.me()).is_some_and(|machine| machine.draining)
    }

    pub(in crate::brain) fn machine_turn(&mut self) {
        let (late, freed) = self.agent.bidder.expire(self.cx.now().ms);
        for (steward, decline) in late {
            self.cx.send(steward, Message::Decline(decline));
        }
        if freed {
            let again = self.agent.bidder.look_again();
            self.solicited_again(again);
        }
        for claim in self.agent.bidder.forsaken(self.cx.now().ms) {
            self.agent.bidder.go(&claim);
            self.stop_asked(claim, StopReason::Ungathered);
        }
        self.follow_apps();
        self.isolation_turn();
        self.stop_drained();
        self.stop_overdue();
        if std::mem::take(&mut self.agent.room_freed) {
            self.offer_room();
        }
        if self.agent.tidy_ms <= self.cx.now().ms {
            let is_all = self.tidy();
            self.agent.tidy_ms = self.cx.now().ms + if is_all { TIDY_MS } else { TIDY_AGAIN_MS };
        }
    }

    /// Drops finished claims that are old, or more than [`FINISHED_MAX`]; never one whose outcome
    /// the document does not have yet. Whether that were all: many go bit by bit.
    fn tidy(&mut self) -> bool {
        let mut finished: Vec<(u64, ClaimId)> = self
            .agent
            .bidder
            .claims
            .values()
            .filter(|mine| mine.claim.state.has_ended())
            .map(|mine| (mine.claim.ended_at.unwrap_or(0), mine.claim.id))
            .collect();
        finished.sort_unstable();
        let forgetful = self.cx.has(InjectedBug::ForgetFinished);
        let surplus = finished.len().saturating_sub(if forgetful { 0 } else { FINISHED_MAX });
        let is_old = |(ended, _): &(u64, ClaimId)| self.cx.now().wall.saturating_sub(*ended) > FINISHED_MS;
        let count = surplus.max(finished.partition_point(is_old));
        let at_once = (count / TIDY_SHARE).max(TIDY_AT_LEAST);
        let due = finished[..count].iter().map(|(_, id)| *id);
        let due: Vec<ClaimId> =
            due.filter(|id| forgetful || self.agent.is_recorded(&self.cx, &self.state, id)).take(at_once).collect();
        for id in &due {
            self.agent.bidder.forget(id);
            self.read_own(Kind::CLAIM, &id.hex(), None);
            self.cx.write(Kind::CLAIM, &id.hex(), None, Urgency::Ordinary);
            self.cx.emit(Effect::Forget { claim: *id });
        }
        due.len() < at_once
    }
}

pub(super) fn spec_key(claim: &ClaimId) -> String {
    format!("task/{claim}")
}

/// Why a task is unhealthy, for people.
fn says_check(ailment: String) -> String {
    format!("{CHECK_FAILS}: {}", ailment.chars().take(AILMENT_MAX).collect::<String>())
}
