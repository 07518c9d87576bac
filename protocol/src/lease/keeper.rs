//! The state machine that acquires, renews and releases one task's lease.

use super::{Answer, Ask, Need, RENEW_MS, RETRY_MS, TTL_SECONDS, Word, lease_of, until};
use crate::base::ids::ClaimId;
use crate::model::singleton::Guard;

/// The minimum remaining lease time for starting a task, in ms. A shorter lease is renewed first.
const START_MS_MIN: u64 = 5_000;
/// How long to keep trying to revoke an unneeded lease, in ms. After that it has expired anyway.
const RELEASE_MS: u64 = TTL_SECONDS as u64 * 1000;

/// An action that the driver must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Act {
    /// Send a request to the lock group, abandoning any unanswered one.
    Ask(Ask),
    /// The task may run until this time and no longer, in ms on the clock that drives the renewer.
    Until(u64),
    /// Report to the component that runs the task.
    Say(Word),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Nothing has been acquired yet.
    Fresh,
    /// The task is already running, so its lease must be the one under which it started.
    Adopted,
    /// The lease exists but is not in the lock's queue.
    Leased,
    /// The lease is in the queue, possibly behind others.
    Queued,
    Held,
    /// The task is gone, and the lease is being revoked.
    Leaving,
    Over,
}

/// Decides which requests to send to the lock group for one task. One request is in flight at a time, and each gets a
/// response or an error.
#[derive(Debug)]
pub struct Keeper {
    need: Need,
    lease: i64,
    phase: Phase,
    /// The request in flight, and when it was sent.
    asked: Option<(Ask, u64)>,
    /// The earliest time for the next request.
    again_ms: u64,
    renew_ms: u64,
    until_ms: u64,
    token: i64,
    /// The time until which revoking the lease is worthwhile.
    leave_ms: u64,
    /// The last reported reason for waiting.
    said: Option<String>,
}

impl Keeper {
    pub fn new(claim: &ClaimId, need: Need) -> Self {
        let phase = if need.fence.is_some() { Phase::Adopted } else { Phase::Fresh };
        Self {
            lease: lease_of(claim),
            phase,
            asked: None,
            again_ms: 0,
            renew_ms: 0,
            until_ms: 0,
            token: 0,
            leave_ms: 0,
            said: None,
            need,
        }
    }

    /// Whether the renewer has finished.
    pub fn is_over(&self) -> bool {
        self.phase == Phase::Over
    }

    /// When [`LeaseRenewer::turn`] is next due. `None` if only a response can make progress.
    pub fn next_deadline(&self) -> Option<u64> {
        let end = (self.phase == Phase::Held).then_some(self.until_ms);
        let next = match (&self.asked, self.phase) {
            (_, Phase::Over) => return None,
            (Some(_), _) => None,
            (None, Phase::Held) => Some(self.again_ms.max(self.renew_ms)),
            (None, _) => Some(self.again_ms),
        };
        end.into_iter().chain(next).min()
    }

    /// Advances the time and returns the actions that are due.
    pub fn turn(&mut self, now_ms: u64) -> Vec<Act> {
        let mut acts = Vec::new();
        self.go_on(now_ms, &mut acts);
        acts
    }

    /// Releases the lease, because the task has ended or never started.
    pub fn release(&mut self, now_ms: u64) -> Vec<Act> {
        let mut acts = Vec::new();
        if !matches!(self.phase, Phase::Leaving | Phase::Over) {
            let has_none = self.need.guard == Guard::Once || (self.phase == Phase::Fresh && self.asked.is_none());
            self.phase = if has_none { Phase::Over } else { Phase::Leaving };
            (self.asked, self.again_ms, self.leave_ms) = (None, 0, now_ms + RELEASE_MS);
            self.go_on(now_ms, &mut acts);
        }
        acts
    }

    /// Handles the response to the request in flight, or the error that occurred instead.
    pub fn answered(&mut self, now_ms: u64, answer: Result<Answer, String>) -> Vec<Act> {
        let mut acts = Vec::new();
        let Some((ask, sent_ms)) = self.asked.take() else { return acts };
        match answer {
            Ok(answer) => self.take(now_ms, sent_ms, &ask, answer, &mut acts),
            Err(why) => {
                self.again_ms = now_ms + RETRY_MS;
                self.waits(why, &mut acts);
            }
        }
        self.go_on(now_ms, &mut acts);
        acts
    }

    fn take(&mut self, now_ms: u64, sent_ms: u64, ask: &Ask, answer: Answer, acts: &mut Vec<Act>) {
        match (ask, answer) {
            (Ask::Revoke { .. }, _) => self.phase = Phase::Over,
            (Ask::Grant { .. } | Ask::Renew { .. }, Answer::Lives) => {
                (self.until_ms, self.renew_ms) = (until(sent_ms), sent_ms + RENEW_MS);
                match self.phase {
                    Phase::Fresh => self.phase = Phase::Leased,
                    Phase::Held => acts.push(Act::Until(self.until_ms)),
                    _ => {}
                }
            }
            // An earlier request succeeded, but its response was lost.
            (Ask::Grant { .. }, Answer::Exists) => (self.phase, self.renew_ms) = (Phase::Leased, 0),
            (Ask::Renew { .. } | Ask::Enqueue { .. } | Ask::Await { .. }, Answer::Gone) => match self.phase {
                Phase::Held | Phase::Adopted => self.lose(now_ms, "it expired or was revoked", acts),
                _ => self.phase = Phase::Fresh,
            },
            (Ask::Enqueue { .. }, Answer::Placed { token }) => {
                self.token = token;
                match (self.phase, self.need.fence) {
                    (Phase::Adopted, Some(fence)) if fence == token as u64 => {
                        self.phase = Phase::Held;
                        acts.push(Act::Until(self.until_ms));
                    }
                    (Phase::Adopted, _) => {
                        self.lose(now_ms, "it had expired, and another task may have held the lock since", acts)
                    }
                    _ => self.phase = Phase::Queued,
                }
            }
            (Ask::Await { .. }, Answer::First) if self.until_ms < now_ms + START_MS_MIN => self.renew_ms = 0,
            (Ask::Await { .. }, Answer::First) => {
                self.phase = Phase::Held;
                acts.push(Act::Until(self.until_ms));
                acts.push(Act::Say(Word::Granted { token: self.token as u64 }));
            }
            (Ask::Await { .. }, Answer::Behind { holder }) => self.waits(format!("it is held by {holder}"), acts),
            (Ask::Claim { .. }, Answer::Mine { token }) => {
                self.phase = Phase::Over;
                acts.push(Act::Say(Word::Granted { token: token as u64 }));
            }
            (Ask::Claim { .. }, Answer::Taken { by }) => {
                self.phase = Phase::Over;
                acts.push(Act::Say(Word::Spent(by)));
            }
            (..) => {
                self.again_ms = now_ms + RETRY_MS;
                self.waits("the lock group sent an unexpected response".into(), acts);
            }
        }
    }

    fn go_on(&mut self, now_ms: u64, acts: &mut Vec<Act>) {
        match self.phase {
            Phase::Held if self.until_ms <= now_ms => self.lose(now_ms, "it could not be renewed", acts),
            // The lease may have expired, and its place in the queue with it.
            Phase::Leased | Phase::Queued if self.until_ms <= now_ms && self.asked.is_none() => self.renew_ms = 0,
            Phase::Leaving if self.leave_ms <= now_ms => self.phase = Phase::Over,
            _ => {}
        }
        if self.asked.is_some() || now_ms < self.again_ms {
            return;
        }
        let Need { name, holder, .. } = &self.need;
        let (lease, is_due) = (self.lease, self.renew_ms <= now_ms);
        let (name, holder) = (name.clone(), holder.clone());
        let ask = match self.phase {
            Phase::Over => return,
            Phase::Fresh if self.need.guard == Guard::Once => {
                let Need { run, floor, .. } = &self.need;
                Ask::Claim { name, run: run.clone(), floor: floor.clone(), holder }
            }
            Phase::Fresh => Ask::Grant { lease, ttl_seconds: TTL_SECONDS },
            Phase::Leaving => Ask::Revoke { lease },
            Phase::Held if !is_due => return,
            _ if is_due => Ask::Renew { lease },
            Phase::Queued => Ask::Await { name, lease, token: self.token, wait_ms: self.renew_ms - now_ms },
            _ => Ask::Enqueue { name, lease, holder },
        };
        self.asked = Some((ask.clone(), now_ms));
        acts.push(Act::Ask(ask));
    }

    fn lose(&mut self, now_ms: u64, why: &str, acts: &mut Vec<Act>) {
        self.phase = Phase::Over;
        self.asked = None;
        acts.push(Act::Until(now_ms));
        acts.push(Act::Say(Word::Lost(why.into())));
    }

    /// Reports the reason for waiting if it has changed.
    fn waits(&mut self, why: String, acts: &mut Vec<Act>) {
        let is_waiting = matches!(self.phase, Phase::Fresh | Phase::Leased | Phase::Queued);
        if is_waiting && self.said.as_ref() != Some(&why) {
            self.said = Some(why.clone());
            acts.push(Act::Say(Word::Waits(why)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{AppId, TaskId};

    fn need(guard: Guard, fence: Option<u64>) -> Need {
        let app = AppId { namespace: "default".into(), name: "shop".into(), generation: 1 };
        let task = TaskId { app, service: "db".into(), slot: "1".into() };
        Need::of(guard, &task, &ClaimId([1; 16]), "m1", fence)
    }

    fn keeper(fence: Option<u64>) -> Keeper {
        Keeper::new(&ClaimId([1; 16]), need(Guard::Lease, fence))
    }

    fn asks(acts: &[Act]) -> Option<&Ask> {
        acts.iter().find_map(|act| if let Act::Ask(ask) = act { Some(ask) } else { None })
    }

    /// A renewer that has held its lease since time 0, with token 7.
    fn held() -> Keeper {
        let mut keeper = keeper(None);
        assert!(matches!(asks(&keeper.turn(0)), Some(Ask::Grant { .. })));
        assert!(matches!(asks(&keeper.answered(10, Ok(Answer::Lives))), Some(Ask::Enqueue { .. })));
        let acts = keeper.answered(20, Ok(Answer::Placed { token: 7 }));
        assert!(matches!(asks(&acts), Some(Ask::Await { token: 7, wait_ms: 2_480, .. })));
        let acts = keeper.answered(30, Ok(Answer::First));
        assert_eq!(acts, [Act::Until(9_700), Act::Say(Word::Granted { token: 7 })]);
        keeper
    }

    #[test]
    fn expiry_is_measured_from_when_the_renewal_was_sent() {
        let mut keeper = held();
        assert_eq!(keeper.next_deadline(), Some(2_500));
        assert!(matches!(asks(&keeper.turn(2_600)), Some(Ask::Renew { .. })));
        assert_eq!(keeper.answered(5_000, Ok(Answer::Lives)), [Act::Until(until(2_600))]);
        assert_eq!(keeper.next_deadline(), Some(5_100));
        // The lock group is unreachable, and the renewer retries until the lease expires.
        keeper.turn(5_100);
        let mut now = 5_200;
        while now < until(2_600) {
            keeper.answered(now, Err("too few voters".into()));
            now += RETRY_MS;
            keeper.turn(now);
        }
        assert!(keeper.is_over() && keeper.next_deadline().is_none());
    }

    #[test]
    fn an_expired_lease_is_lost_immediately_and_not_recreated() {
        let mut keeper = held();
        keeper.turn(2_500);
        let acts = keeper.answered(2_510, Ok(Answer::Gone));
        assert!(matches!(&acts[..], [Act::Until(2_510), Act::Say(Word::Lost(_))]), "{acts:?}");
        assert!(keeper.is_over());
    }

    #[test]
    fn a_running_task_continues_only_under_its_original_lease() {
        for (token, goes_on) in [(7, true), (8, false)] {
            let mut keeper = keeper(Some(7));
            assert!(matches!(asks(&keeper.turn(100)), Some(Ask::Renew { .. })), "it requests no new lease");
            assert!(matches!(asks(&keeper.answered(110, Ok(Answer::Lives))), Some(Ask::Enqueue { .. })));
            let acts = keeper.answered(120, Ok(Answer::Placed { token }));
            assert_eq!(acts[0], Act::Until(if goes_on { until(100) } else { 120 }));
            assert_eq!(keeper.is_over(), !goes_on);
        }
        let mut keeper = keeper(Some(7));
        keeper.turn(0);
        keeper.answered(5_000, Err("too few voters".into()));
        keeper.turn(6_000);
        assert!(matches!(keeper.answered(6_001, Ok(Answer::Gone))[..], [Act::Until(6_001), Act::Say(Word::Lost(_))]));
    }

    #[test]
    fn a_waiter_renews_its_lease_and_reports_the_holder() {
        let mut keeper = keeper(None);
        keeper.turn(0);
        keeper.answered(1, Ok(Answer::Lives));
        keeper.answered(2, Ok(Answer::Placed { token: 9 }));
        let behind = || Ok(Answer::Behind { holder: "m2".into() });
        let acts = keeper.answered(2_500, behind());
        assert_eq!(acts[0], Act::Say(Word::Waits("it is held by m2".into())));
        assert!(matches!(asks(&acts), Some(Ask::Renew { .. })));
        assert!(matches!(asks(&keeper.answered(2_501, Ok(Answer::Lives))), Some(Ask::Await { .. })));
        assert!(asks(&keeper.answered(5_000, behind())).is_some_and(|ask| matches!(ask, Ask::Renew { .. })));
        // It reaches the front with too little lease time left, so it renews first.
        keeper.answered(6_000, Ok(Answer::Lives));
        let acts = keeper.answered(10_000, Ok(Answer::First));
        assert!(matches!(asks(&acts), Some(Ask::Renew { .. })) && acts.len() == 1, "{acts:?}");
        // The lease is no longer needed.
        assert!(matches!(asks(&keeper.release(10_100)), Some(Ask::Revoke { .. })));
        keeper.answered(10_200, Err("lost".into()));
        assert!(matches!(asks(&keeper.turn(10_500)), Some(Ask::Revoke { .. })));
        keeper.answered(10_600, Ok(Answer::Gone));
        assert!(keeper.is_over());
    }

    #[test]
    fn a_run_is_claimed_once() {
        for (answer, word) in [
            (Answer::Mine { token: 3 }, Word::Granted { token: 3 }),
            (Answer::Taken { by: "m2".into() }, Word::Spent("m2".into())),
        ] {
            let mut keeper = Keeper::new(&ClaimId([1; 16]), need(Guard::Once, None));
            assert!(matches!(asks(&keeper.turn(0)), Some(Ask::Claim { .. })));
            assert_eq!(keeper.answered(1, Err("none".into())), [Act::Say(Word::Waits("none".into()))]);
            assert!(matches!(asks(&keeper.turn(251)), Some(Ask::Claim { .. })));
            assert_eq!(keeper.answered(300, Ok(answer)), [Act::Say(word)]);
            assert!(keeper.is_over());
        }
    }

    #[test]
    fn signals_are_sent_before_the_lease_expires() {
        assert_eq!((term_at(10_000, 10_000), kill_at(10_000), term_at(10_000, 0)), (7_700, 9_700, 9_700));
        assert_eq!(lease_of(&ClaimId([1; 16])), lease_of(&ClaimId([1; 16])));
    }

    use super::super::{kill_at, term_at};
}
