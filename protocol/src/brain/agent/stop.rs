//! Stops this machine's tasks: checks who may request a stop, and drains traffic first.

use std::net::Ipv4Addr;

use super::Agent;
use super::order::{REVIEW_MS, may_wait};
use super::permits::Disruption;
use crate::action::Action;
use crate::base::ids::{ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{BadInput, Reply, RequestError};
use crate::market::bidder::LocalClaim;
use crate::model::app::DRAIN_MS;
use crate::model::{ClaimState, ServiceSpec, Subnet};
use crate::wire::StopReason;

impl Agent {
    /// The drain period before a task is stopped, in ms. It gives every client time to learn that the task is stopping.
    pub(super) fn drain_ms(&self, env: &Env, id: &ClaimId, why: StopReason) -> u64 {
        let Some(mine) = self.bidder.claims.get(id) else { return 0 };
        let is_wanted = env.state.documents().get(&mine.claim.task.app).is_some_and(|document| !document.deleted);
        match why {
            StopReason::Isolated | StopReason::Unleased | StopReason::Ungathered | StopReason::Readdressed => 0,
            _ if mine.claim.state != ClaimState::Running || !is_wanted => 0,
            StopReason::Preempted | StopReason::Draining if mine.claim.task.app.is_framework() => {
                mine.spec.as_ref().map_or(0, |spec| spec.drain_ms).max(super::frameworks::NOTICE_MS)
            }
            _ => match mine.spec.as_ref().map_or(0, |spec| spec.drain_ms) {
                // The default is the time that the news needs on a LAN.
                DRAIN_MS => env.wait_for_all_ms(DRAIN_MS, 6),
                chosen_ms => chosen_ms,
            },
        }
    }

    /// Handles a steward's stop command. Commands from a peer that cannot be the app's steward are rejected. The real
    /// steward repeats its command for as long as the task runs.
    pub(in crate::brain) fn handle_stop(&mut self, env: &mut Env, by: PeerId, id: ClaimId, why: StopReason) {
        let app = self.bidder.claims.get(&id).map(|mine| mine.claim.task.app.clone());
        if by == env.cx.me()
            || env.cx.has(InjectedBug::AnyoneStops)
            || app.is_none_or(|app| env.is_plausible_steward(&app, &by))
        {
            if let Some(mine) = self.bidder.claims.get(&id).filter(|_| why == StopReason::Outdated) {
                self.outgoing.remember(env, &mine.claim.task);
            }
            match why {
                StopReason::Draining if self.is_sidecar(&id) || self.ask_for_switch(&id) => {}
                StopReason::Outdated | StopReason::Draining | StopReason::Duplicate => {
                    self.disrupt(env, id, Disruption::Command(why));
                }
                StopReason::Ungathered => self.stop_member(env, id),
                _ => self.stop_or_defer(env, id, why),
            }
        } else {
            env.cx.report(Some(by), BadInput::Usurped);
        }
    }

    /// Stops a claim, after the tasks that must end before it.
    pub(in crate::brain) fn stop_claim(&mut self, env: &mut Env, id: ClaimId, why: StopReason) {
        let is_outgrown = why == StopReason::Outdated && self.is_undersized(env, &id);
        self.stop_claim_because(env, id, why, if is_outgrown { "replaced by a larger task" } else { why.words() });
    }

    /// Like [`Agent::stop_claim`], with a more specific `reason` for users.
    pub(super) fn stop_claim_because(&mut self, env: &mut Env, id: ClaimId, why: StopReason, reason: &str) {
        if !self.hold_stop(env, id, why, reason) {
            self.begin_stop(env, id, why, reason, self.drain_ms(env, &id, why));
        }
    }

    /// Takes a claim out of service. Its task is stopped after `drain_ms`, and after its guests.
    pub(super) fn begin_stop(&mut self, env: &mut Env, id: ClaimId, why: StopReason, reason: &str, drain_ms: u64) {
        self.order.held.remove(&id);
        if !may_wait(env, why) {
            // An earlier stop may be waiting for the task's guests.
            self.order.hosts.remove(&id);
            self.senders.cancel(&id);
        }
        let Some(mine) = self.bidder.claims.get_mut(&id) else { return };
        if mine.claim.state >= ClaimState::Stopping {
            return;
        }
        mine.stopping = Some(why);
        mine.claim.state = ClaimState::Stopping;
        mine.claim.reason = Some(reason.into());
        if env.cx.has(InjectedBug::EndEarly) {
            mine.claim.state = ClaimState::Stopped;
        }
        let claim = mine.claim.clone();
        self.write_claim(env, &claim, Urgency::Now);
        self.poll_senders(env, &claim, why, drain_ms);
        let drained_ms = env.cx.now().ms + drain_ms;
        let guests = if may_wait(env, why) { self.leading_guests(env, id) } else { Vec::new() };
        let guests_ms = guests.into_iter().map(|(_, stop_ms)| stop_ms).max();
        self.order.hosts.extend(guests_ms.map(|guests_ms| (id, drained_ms.saturating_add(guests_ms))));
        match (drain_ms, guests_ms) {
            (0, None) if self.ports_to_await(env, &id).is_empty() => self.order_stop(env, &id),
            _ => drop(self.draining.insert(id, drained_ms)),
        }
        if env.cx.has(InjectedBug::FreeRoomEarly) {
            self.bidder.ended(&id);
        }
    }

    /// Has the executor stop a task once the stopping state is durable. Otherwise a restart in between would mistake
    /// the exit for completed work. A full disk persists nothing, possibly because of this task, so in that case only
    /// batch tasks wait.
    pub(super) fn order_stop(&self, env: &mut Env, id: &ClaimId) {
        let Some(mine) = self.bidder.claims.get(id) else { return };
        let stop = Action::Stop { claim: *id, grace_ms: mine.spec.as_ref().map_or(0, |spec| spec.grace_ms) };
        match self.disk_full && leaves_no_work(env, mine) {
            true => env.cx.emit(stop),
            false => env.cx.hold(stop),
        }
    }

    /// Frees space on a full disk. Releases the stop commands that wait for a write, and stops the tasks of removed
    /// apps. This peer may be their steward, and a steward sends no command until its writes are durable.
    pub(super) fn stop_for_disk_space(&mut self, env: &mut Env) {
        let all: Vec<ClaimId> = self.bidder.claims.keys().copied().collect();
        for id in all {
            let Some(mine) = self.bidder.claims.get(&id) else { continue };
            let is_removed = env.state.documents().get(&mine.claim.task.app).is_some_and(|document| document.deleted);
            match mine.claim.state {
                ClaimState::Stopping if self.draining.contains_key(&id) => {}
                ClaimState::Stopping if leaves_no_work(env, mine) => {
                    let is_its = |action: &Action| matches!(action, Action::Stop { claim, .. } if *claim == id);
                    env.cx.release_held(is_its);
                }
                state if state < ClaimState::Stopping && is_removed => self.stop_claim(env, id, StopReason::Unwanted),
                _ => {}
            }
        }
    }

    /// Restarts a task by stopping it. The task is still desired, so its steward places it again.
    pub(in crate::brain) fn restart(
        &mut self,
        env: &mut Env,
        request: u64,
        namespace: &str,
        id: ClaimId,
    ) -> Result<(), RequestError> {
        let lives =
            |mine: &&LocalClaim| mine.claim.state < ClaimState::Stopping && mine.claim.task.app.namespace == namespace;
        let Some(task) = self.bidder.claims.get(&id).filter(lives).map(|mine| mine.claim.task.to_string()) else {
            return Err(RequestError::NotFound(format!("running task with claim {id} on this machine")));
        };
        if env.cx.has_user() {
            env.note_in(namespace, "restarted", task, format!("restart requested{}", env.cx.by_user()));
        }
        self.stop_claim(env, id, StopReason::Restarted);
        env.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    /// Stops the tasks that have exceeded their run-time deadline. They count as failed.
    pub(super) fn stop_overdue(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        self.overdue_ms = None;
        let mut over: Vec<ClaimId> = Vec::new();
        for mine in self.bidder.timed().filter(|mine| mine.claim.state == ClaimState::Running) {
            let Some(due_ms) = mine.due_ms else { continue };
            if due_ms <= now {
                over.push(mine.claim.id);
                continue;
            }
            let first = self.overdue_ms.get_or_insert(due_ms);
            *first = due_ms.min(*first);
        }
        over.into_iter().for_each(|claim| self.stop_claim(env, claim, StopReason::Overdue));
    }

    /// Stops the tasks whose drain period has ended.
    pub(super) fn stop_drained(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        let over: Vec<ClaimId> =
            self.draining.iter().filter(|(_, until_ms)| **until_ms <= now).map(|(id, _)| *id).collect();
        for id in over {
            self.draining.remove(&id);
            if self.awaits_senders(&id) {
                self.draining.insert(id, now + REVIEW_MS);
                continue;
            }
            if self.await_requests(env, id) {
                continue;
            }
            if self.awaits_guests(env, id) {
                self.draining.insert(id, now + REVIEW_MS);
            } else if self.bidder.claims.get(&id).is_some_and(|mine| !mine.claim.state.has_ended()) {
                self.order_stop(env, &id);
            }
        }
    }

    /// Stops all tasks and accepts no new ones, because this machine was removed from the cluster.
    pub(in crate::brain) fn stop_everything(&mut self, env: &mut Env) {
        self.no_executor = Some("this machine has left the cluster".into());
        self.update_availability(false);
        self.end_all(env, StopReason::Unwanted);
    }

    fn end_all(&mut self, env: &mut Env, why: StopReason) {
        let all: Vec<ClaimId> = self.bidder.claims.keys().copied().collect();
        all.into_iter().for_each(|claim| self.stop_claim(env, claim, why));
    }

    /// Restarts the tasks whose address is outside this machine's subnet, or that have an address while the machine has
    /// no subnet.
    pub(in crate::brain) fn leave_lost_addresses(&mut self, env: &mut Env, subnet: Option<Subnet>) {
        let is_lost = |address: Ipv4Addr| subnet.is_none_or(|subnet| !subnet.contains(address));
        let live = self.bidder().claims.values().filter(|mine| !mine.claim.state.has_ended());
        let lost: Vec<ClaimId> =
            live.filter(|mine| mine.claim.address.is_some_and(is_lost)).map(|mine| mine.claim.id).collect();
        lost.into_iter().for_each(|claim| self.stop_claim(env, claim, StopReason::Readdressed));
    }
}

/// Whether the task has started and its exit cannot be mistaken for completed work, because it is long-running or
/// its app was removed.
fn leaves_no_work(env: &Env, mine: &LocalClaim) -> bool {
    let task = &mine.claim.task;
    let service = env.state.desired_service(&task.app, &task.service);
    mine.started && !service.is_some_and(ServiceSpec::is_batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{ChangeId, TaskId};
    use crate::brain::test_support::{app, founder};
    use crate::brain::{Brain, edits};
    use crate::effect::Effect;
    use crate::ledger::Edit;
    use crate::model::{AppSpec, Claim, Restart};

    /// Deploys an app whose only task runs on this machine.
    fn run(brain: &mut Brain, name: &str, restart: Restart, number: u8) -> ClaimId {
        let web = ServiceSpec { image: "host".into(), replicas: 1, restart, ..ServiceSpec::default() };
        let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
        edits::edit(&mut brain.env, &app(name), &Edit::Spec(spec), "test", ChangeId([number; 16]), Urgency::Now);
        let (id, task) = (ClaimId([number; 16]), TaskId { app: app(name), service: "web".into(), slot: "1".into() });
        brain.agent.bidder.restore(Claim { id, task, state: ClaimState::Running, ..Claim::default() }, None);
        brain.agent.bidder.claims.get_mut(&id).unwrap().started = true;
        id
    }

    /// The tasks that the executor is told to stop after a disk measurement.
    fn stops(brain: &mut Brain, disk_full: bool) -> Vec<ClaimId> {
        brain.agent.measured(&mut brain.env, 0, Vec::new(), disk_full);
        let stop = |effect| if let Effect::Stop { claim, .. } = effect { Some(claim) } else { None };
        brain.env.cx.take_effects().into_iter().filter_map(stop).collect()
    }

    #[test]
    fn tasks_can_be_stopped_on_a_full_disk() {
        let mut brain = founder();
        let kept_up = run(&mut brain, "shop", Restart::Always, 1);
        let work = run(&mut brain, "job", Restart::No, 2);
        let removed = run(&mut brain, "cache", Restart::Always, 3);
        // No write ever becomes durable in this test.
        [kept_up, work].into_iter().for_each(|id| brain.agent.stop_claim(&mut brain.env, id, StopReason::Restarted));
        assert!(stops(&mut brain, false).is_empty());
        assert_eq!(stops(&mut brain, true), [kept_up], "the batch task must keep running");
        assert!(stops(&mut brain, true).is_empty(), "a second stop command would cut the grace period short");
        for (name, number) in [("job", 4), ("cache", 5)] {
            edits::edit(&mut brain.env, &app(name), &Edit::Delete, "test", ChangeId([number; 16]), Urgency::Now);
        }
        assert_eq!(stops(&mut brain, true), [work, removed]);
    }

    #[test]
    fn a_fencing_stop_ends_the_wait_for_guests() {
        for (why, waits) in [(StopReason::Unwanted, true), (StopReason::Unleased, false), (StopReason::Isolated, false)]
        {
            let mut brain = founder();
            let id = run(&mut brain, "shop", Restart::Always, 1);
            brain.agent.stop_claim(&mut brain.env, id, StopReason::Preempted);
            brain.agent.order.hosts.insert(id, u64::MAX);
            brain.agent.stop_claim(&mut brain.env, id, why);
            assert_eq!(brain.agent.order.hosts.contains_key(&id), waits, "{why:?}");
        }
    }
}
