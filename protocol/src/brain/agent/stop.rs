//! How this machine's tasks are ended: whose word counts, and how long nobody new is sent to one before.

use super::Agent;
use crate::base::ids::{ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::brain::state::State;
use crate::effect::{BadInput, Effect, Reply, RequestError};
use crate::market::bidder::LocalClaim;
use crate::model::{ClaimState, ServiceSpec};
use crate::wire::StopReason;

impl Agent {
    /// How long the word that a claim is about to be stopped has to go before it is: long enough to reach all that may
    /// send somebody to it.
    fn drain_ms(&self, state: &State, id: &ClaimId, why: StopReason) -> u64 {
        let Some(mine) = self.bidder.claims.get(id) else { return 0 };
        let is_wanted = state.documents().get(&mine.claim.task.app).is_some_and(|document| !document.deleted);
        match why {
            StopReason::Isolated | StopReason::Unleased | StopReason::Ungathered | StopReason::Readdressed => 0,
            _ if mine.claim.state != ClaimState::Running || !is_wanted => 0,
            _ => mine.spec.as_ref().map_or(0, |spec| spec.drain_ms),
        }
    }
}

impl Brain {
    /// A peer says, as its steward, that a claim is to end. The steward says it again for as long as it runs; whoever
    /// cannot be the steward is not heard.
    pub(in crate::brain) fn stop_told(&mut self, by: PeerId, id: ClaimId, why: StopReason) {
        let app = self.agent.bidder.claims.get(&id).map(|mine| mine.claim.task.app.clone());
        if by == self.cx.me()
            || self.cx.has(InjectedBug::AnyoneStops)
            || app.is_none_or(|app| self.may_steward(&app, &by))
        {
            self.stop_asked(id, why);
        } else {
            self.cx.report(Some(by), BadInput::Usurped);
        }
    }

    /// A claim is to end.
    pub(in crate::brain) fn stop_asked(&mut self, id: ClaimId, why: StopReason) {
        let drain_ms = self.agent.drain_ms(&self.state, &id, why);
        let Some(mine) = self.agent.bidder.claims.get_mut(&id) else { return };
        if mine.claim.state >= ClaimState::Stopping {
            return;
        }
        mine.stopping = Some(why);
        mine.claim.state = ClaimState::Stopping;
        mine.claim.reason = Some(why.words().into());
        if self.cx.has(InjectedBug::EndEarly) {
            mine.claim.state = ClaimState::Stopped;
        }
        let claim = mine.claim.clone();
        self.write_claim(&claim, Urgency::Now);
        match drain_ms {
            0 => self.order_stop(&id),
            _ => drop(self.agent.draining.insert(id, self.cx.now().ms + drain_ms)),
        }
        if self.cx.has(InjectedBug::FreeRoomEarly) {
            self.agent.bidder.ended(&id);
        }
    }

    /// Has a task stopped once it is durable that it is to be: a peer that starts in between would take its end for
    /// that of its work. A full disk keeps nothing, perhaps because of this very task: there only such work waits.
    fn order_stop(&mut self, id: &ClaimId) {
        let Some(mine) = self.agent.bidder.claims.get(id) else { return };
        let stop = Effect::Stop { claim: *id, grace_ms: mine.spec.as_ref().map_or(0, |spec| spec.grace_ms) };
        match self.agent.disk_full && self.leaves_no_work(mine) {
            true => self.cx.emit(stop),
            false => self.cx.hold(stop),
        }
    }

    /// Whether a task was started whose end nobody takes for finished work: it is kept up, or its app was removed.
    fn leaves_no_work(&self, mine: &LocalClaim) -> bool {
        let task = &mine.claim.task;
        let document = self.state.documents().get(&task.app).filter(|document| !document.deleted);
        let service = document.and_then(|document| document.spec.services.get(&task.service));
        mine.started && !service.is_some_and(ServiceSpec::is_batch)
    }

    /// The disk is full. What was told to stop before that was known stops now; and so does what was removed, for its
    /// steward may be this peer, which says nothing before it is durable.
    pub(super) fn stop_for_room(&mut self) {
        let all: Vec<ClaimId> = self.agent.bidder.claims.keys().copied().collect();
        for id in all {
            let Some(mine) = self.agent.bidder.claims.get(&id) else { continue };
            let is_removed = self.state.documents().get(&mine.claim.task.app).is_some_and(|document| document.deleted);
            match mine.claim.state {
                ClaimState::Stopping if self.agent.draining.contains_key(&id) => {}
                ClaimState::Stopping if self.leaves_no_work(mine) => {
                    let is_its = |effect: &Effect| matches!(effect, Effect::Stop { claim, .. } if *claim == id);
                    self.cx.release_held(is_its);
                }
                state if state < ClaimState::Stopping && is_removed => self.stop_asked(id, StopReason::Unwanted),
                _ => {}
            }
        }
    }

    /// Somebody wants a task started anew. It is still wanted when it has ended, and so its steward places it again.
    pub(in crate::brain) fn restart(&mut self, request: u64, id: ClaimId) -> Result<(), RequestError> {
        let lives = |mine: &&LocalClaim| mine.claim.state < ClaimState::Stopping;
        if self.agent.bidder.claims.get(&id).filter(lives).is_none() {
            return Err(RequestError::NotFound(format!("the task of claim {id} here")));
        }
        self.stop_asked(id, StopReason::Restarted);
        self.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    /// What has run for longer than its service allows has failed.
    pub(super) fn stop_overdue(&mut self) {
        let now = self.cx.now().ms;
        self.agent.overdue_ms = None;
        let mut over: Vec<ClaimId> = Vec::new();
        for mine in self.agent.bidder.timed().filter(|mine| mine.claim.state == ClaimState::Running) {
            let Some(due_ms) = mine.due_ms else { continue };
            if due_ms <= now {
                over.push(mine.claim.id);
                continue;
            }
            let first = self.agent.overdue_ms.get_or_insert(due_ms);
            *first = due_ms.min(*first);
        }
        over.into_iter().for_each(|claim| self.stop_asked(claim, StopReason::Overdue));
    }

    /// Nobody is sent to these any more: they are stopped.
    pub(super) fn stop_drained(&mut self) {
        let now = self.cx.now().ms;
        let over: Vec<ClaimId> =
            self.agent.draining.iter().filter(|(_, until_ms)| **until_ms <= now).map(|(id, _)| *id).collect();
        for id in over {
            self.agent.draining.remove(&id);
            if self.agent.bidder.claims.get(&id).is_some_and(|mine| !mine.claim.state.has_ended()) {
                self.order_stop(&id);
            }
        }
    }

    /// This machine is no member any more: what it runs ends, and it takes nothing new.
    pub(in crate::brain) fn stop_everything(&mut self) {
        self.agent.no_executor = Some("this machine has left the cluster".into());
        self.settle_closed(false);
        self.end_all(StopReason::Unwanted);
    }

    pub(in crate::brain) fn end_all(&mut self, why: StopReason) {
        let all: Vec<ClaimId> = self.agent.bidder.claims.keys().copied().collect();
        all.into_iter().for_each(|claim| self.stop_asked(claim, why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{ChangeId, TaskId};
    use crate::brain::test_support::{app, founder};
    use crate::ledger::Edit;
    use crate::model::{AppSpec, Claim, Restart};

    /// An app whose only task runs here.
    fn run(brain: &mut Brain, name: &str, restart: Restart, number: u8) -> ClaimId {
        let web = ServiceSpec { image: "host".into(), replicas: 1, restart, ..ServiceSpec::default() };
        let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
        brain.edit(&app(name), &Edit::Spec(spec), "test", ChangeId([number; 16]), Urgency::Now);
        let (id, task) = (ClaimId([number; 16]), TaskId { app: app(name), service: "web".into(), slot: "1".into() });
        brain.agent.bidder.restore(Claim { id, task, state: ClaimState::Running, ..Claim::default() }, None);
        brain.agent.bidder.claims.get_mut(&id).unwrap().started = true;
        id
    }

    /// What the executor is told to stop once the machine has measured its disk.
    fn stops(brain: &mut Brain, disk_full: bool) -> Vec<ClaimId> {
        brain.measured(0, Vec::new(), disk_full);
        let stop = |effect| if let Effect::Stop { claim, .. } = effect { Some(claim) } else { None };
        brain.cx.take_effects().into_iter().filter_map(stop).collect()
    }

    #[test]
    fn what_fills_the_disk_can_be_stopped() {
        let mut brain = founder();
        let kept_up = run(&mut brain, "shop", Restart::Always, 1);
        let work = run(&mut brain, "job", Restart::No, 2);
        let removed = run(&mut brain, "cache", Restart::Always, 3);
        // Nothing that is written here ever becomes durable.
        [kept_up, work].into_iter().for_each(|id| brain.stop_asked(id, StopReason::Restarted));
        assert!(stops(&mut brain, false).is_empty());
        assert_eq!(stops(&mut brain, true), [kept_up], "work is not lost for it");
        assert!(stops(&mut brain, true).is_empty(), "who is told twice is in a hurry");
        for (name, number) in [("job", 4), ("cache", 5)] {
            brain.edit(&app(name), &Edit::Delete, "test", ChangeId([number; 16]), Urgency::Now);
        }
        assert_eq!(stops(&mut brain, true), [work, removed]);
    }
}
