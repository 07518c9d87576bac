//! The state machine that acquires, renews and releases one task's lease.

use super::{
    LeaseReport, LockRequest, LockResponse, Need, RENEW_MS, RETRY_MS, TTL_SECONDS, lease_of, reserved_lease_of, until,
};
use crate::base::ids::ClaimId;
use crate::model::singleton::Guard;

/// The minimum remaining lease time for starting a task, in ms. A shorter lease is renewed first.
const START_MS_MIN: u64 = 5_000;
/// How long to keep trying to revoke an unneeded lease, in ms. After that it has expired anyway.
const RELEASE_MS: u64 = TTL_SECONDS as u64 * 1000;

/// An action that the driver must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseAction {
    /// Send a request to the lock group, abandoning any unanswered one.
    Ask(LockRequest),
    /// The task may run until this time and no longer, in ms on the clock that drives the renewer.
    Until(u64),
    /// Report to the component that runs the task.
    Say(LeaseReport),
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
pub struct LeaseRenewer {
    need: Need,
    lease: i64,
    /// The ID to try if a running task's lease is not found, because release 0a461c7 may have started the task.
    earlier_lease: Option<i64>,
    phase: Phase,
    /// The request in flight, and when it was sent.
    in_flight: Option<(LockRequest, u64)>,
    /// The earliest time for the next request.
    again_ms: u64,
    renew_ms: u64,
    until_ms: u64,
    token: i64,
    /// The time until which revoking the lease is worthwhile.
    leave_ms: u64,
    /// The last reported reason for waiting.
    reported: Option<String>,
}

impl LeaseRenewer {
    pub fn new(claim: &ClaimId, need: Need) -> Self {
        let phase = if need.fence.is_some() { Phase::Adopted } else { Phase::Fresh };
        Self {
            lease: reserved_lease_of(claim),
            earlier_lease: Some(lease_of(claim)),
            phase,
            in_flight: None,
            again_ms: 0,
            renew_ms: 0,
            until_ms: 0,
            token: 0,
            leave_ms: 0,
            reported: None,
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
        let next = match (&self.in_flight, self.phase) {
            (_, Phase::Over) => return None,
            (Some(_), _) => None,
            (None, Phase::Held) => Some(self.again_ms.max(self.renew_ms)),
            (None, _) => Some(self.again_ms),
        };
        end.into_iter().chain(next).min()
    }

    /// Advances the time and returns the actions that are due.
    pub fn turn(&mut self, now_ms: u64) -> Vec<LeaseAction> {
        let mut acts = Vec::new();
        self.advance(now_ms, &mut acts);
        acts
    }

    /// Releases the lease, because the task has ended or never started.
    pub fn release(&mut self, now_ms: u64) -> Vec<LeaseAction> {
        let mut acts = Vec::new();
        if !matches!(self.phase, Phase::Leaving | Phase::Over) {
            let has_none = self.need.guard == Guard::Once || (self.phase == Phase::Fresh && self.in_flight.is_none());
            self.phase = if has_none { Phase::Over } else { Phase::Leaving };
            (self.in_flight, self.again_ms, self.leave_ms) = (None, 0, now_ms + RELEASE_MS);
            self.advance(now_ms, &mut acts);
        }
        acts
    }

    /// Handles the response to the request in flight, or the error that occurred instead.
    pub fn answered(&mut self, now_ms: u64, answer: Result<LockResponse, String>) -> Vec<LeaseAction> {
        let mut acts = Vec::new();
        let Some((ask, sent_ms)) = self.in_flight.take() else { return acts };
        match answer {
            Ok(answer) => self.handle_response(now_ms, sent_ms, &ask, answer, &mut acts),
            Err(why) => {
                self.again_ms = now_ms + RETRY_MS;
                self.waits(why, &mut acts);
            }
        }
        self.advance(now_ms, &mut acts);
        acts
    }

    /// Acts on the response to `ask`, which was sent at `sent_ms`.
    fn handle_response(
        &mut self,
        now_ms: u64,
        sent_ms: u64,
        ask: &LockRequest,
        answer: LockResponse,
        acts: &mut Vec<LeaseAction>,
    ) {
        match (ask, answer) {
            (LockRequest::Revoke { .. }, _) => self.phase = Phase::Over,
            (
                LockRequest::Grant { .. } | LockRequest::Renew { .. } | LockRequest::RenewHeld { .. },
                LockResponse::Lives,
            ) => self.extend_lease(sent_ms, acts),
            // An earlier request succeeded, but its response was lost. The lease's remaining time is unknown.
            (LockRequest::Grant { .. }, LockResponse::Exists) => {
                self.phase = Phase::Leased;
                self.renew_ms = 0;
            }

            (LockRequest::RenewHeld { .. }, LockResponse::Gone) => {
                self.lose(now_ms, "it expired or was revoked, or its key was deleted", acts)
            }
            (LockRequest::Renew { .. }, LockResponse::Gone) if self.phase == Phase::Adopted => {
                match self.earlier_lease.take() {
                    Some(lease) => self.lease = lease,
                    None => self.lose(now_ms, "it expired or was revoked", acts),
                }
            }
            (
                LockRequest::Renew { .. } | LockRequest::Enqueue { .. } | LockRequest::Await { .. },
                LockResponse::Gone,
            ) => match self.phase {
                Phase::Held | Phase::Adopted => self.lose(now_ms, "it expired or was revoked", acts),
                _ => self.phase = Phase::Fresh,
            },

            (LockRequest::Enqueue { .. }, LockResponse::Placed { token }) => self.enter_queue(now_ms, token, acts),
            (LockRequest::Await { .. }, LockResponse::First) => self.acquire_lock(now_ms, acts),
            (LockRequest::Await { .. }, LockResponse::Behind { holder }) => {
                self.waits(format!("it is held by {holder}"), acts)
            }

            (LockRequest::Claim { .. }, LockResponse::Mine { token }) => {
                self.phase = Phase::Over;
                acts.push(LeaseAction::Say(LeaseReport::Granted { token: token as u64 }));
            }
            (LockRequest::Claim { .. }, LockResponse::Taken { by }) => {
                self.phase = Phase::Over;
                acts.push(LeaseAction::Say(LeaseReport::Spent(by)));
            }

            (..) => {
                self.again_ms = now_ms + RETRY_MS;
                self.waits("the lock group sent an unexpected response".into(), acts);
            }
        }
    }

    /// Records that the lease was granted or renewed by a request that was sent at `sent_ms`.
    fn extend_lease(&mut self, sent_ms: u64, acts: &mut Vec<LeaseAction>) {
        self.earlier_lease = None;
        self.until_ms = until(sent_ms);
        self.renew_ms = sent_ms + RENEW_MS;

        match self.phase {
            Phase::Fresh => self.phase = Phase::Leased,
            Phase::Held => acts.push(LeaseAction::Until(self.until_ms)),
            _ => {}
        }
    }

    /// Records the lease's place in the lock's queue.
    fn enter_queue(&mut self, now_ms: u64, token: i64, acts: &mut Vec<LeaseAction>) {
        self.token = token;
        if self.phase != Phase::Adopted {
            self.phase = Phase::Queued;
            return;
        }

        // A task that is already running may continue only with the token under which it started.
        if self.need.fence == Some(token as u64) {
            self.phase = Phase::Held;
            acts.push(LeaseAction::Until(self.until_ms));
        } else {
            self.lose(now_ms, "it had expired, and another task may have held the lock since", acts);
        }
    }

    /// Lets the task start, because its lease is first in the queue. A lease that ends soon is renewed first.
    fn acquire_lock(&mut self, now_ms: u64, acts: &mut Vec<LeaseAction>) {
        if self.until_ms < now_ms + START_MS_MIN {
            self.renew_ms = 0;
            return;
        }

        self.phase = Phase::Held;
        acts.push(LeaseAction::Until(self.until_ms));
        acts.push(LeaseAction::Say(LeaseReport::Granted { token: self.token as u64 }));
    }

    fn advance(&mut self, now_ms: u64, acts: &mut Vec<LeaseAction>) {
        match self.phase {
            Phase::Held if self.until_ms <= now_ms => self.lose(now_ms, "it could not be renewed", acts),
            // The lease may have expired, and its place in the queue with it.
            Phase::Leased | Phase::Queued if self.until_ms <= now_ms && self.in_flight.is_none() => self.renew_ms = 0,
            Phase::Leaving if self.leave_ms <= now_ms => self.phase = Phase::Over,
            _ => {}
        }
        if self.in_flight.is_some() || now_ms < self.again_ms {
            return;
        }
        let Need { name, holder, .. } = &self.need;
        let (lease, is_due) = (self.lease, self.renew_ms <= now_ms);
        let (name, holder) = (name.clone(), holder.clone());
        let ask = match self.phase {
            Phase::Over => return,
            Phase::Fresh if self.need.guard == Guard::Once => {
                let Need { run, floor, .. } = &self.need;
                LockRequest::Claim { name, run: run.clone(), floor: floor.clone(), holder }
            }
            Phase::Fresh => LockRequest::Grant { lease, ttl_seconds: TTL_SECONDS },
            Phase::Leaving => LockRequest::Revoke { lease },
            Phase::Held if !is_due => return,
            Phase::Held => LockRequest::RenewHeld { name, lease },
            _ if is_due => LockRequest::Renew { lease },
            Phase::Queued => LockRequest::Await { name, lease, token: self.token, wait_ms: self.renew_ms - now_ms },
            _ => LockRequest::Enqueue { name, lease, holder },
        };
        self.in_flight = Some((ask.clone(), now_ms));
        acts.push(LeaseAction::Ask(ask));
    }

    fn lose(&mut self, now_ms: u64, why: &str, acts: &mut Vec<LeaseAction>) {
        self.phase = Phase::Over;
        self.in_flight = None;
        acts.push(LeaseAction::Until(now_ms));
        acts.push(LeaseAction::Say(LeaseReport::Lost(why.into())));
    }

    /// Reports the reason for waiting if it has changed.
    fn waits(&mut self, why: String, acts: &mut Vec<LeaseAction>) {
        let is_waiting = matches!(self.phase, Phase::Fresh | Phase::Leased | Phase::Queued);
        if is_waiting && self.reported.as_ref() != Some(&why) {
            self.reported = Some(why.clone());
            acts.push(LeaseAction::Say(LeaseReport::Waits(why)));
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

    fn renewer(fence: Option<u64>) -> LeaseRenewer {
        LeaseRenewer::new(&ClaimId([1; 16]), need(Guard::Lease, fence))
    }

    fn asks(acts: &[LeaseAction]) -> Option<&LockRequest> {
        acts.iter().find_map(|act| if let LeaseAction::Ask(ask) = act { Some(ask) } else { None })
    }

    /// A renewer that has held its lease since time 0, with token 7.
    fn held() -> LeaseRenewer {
        let mut renewer = renewer(None);
        assert!(matches!(asks(&renewer.turn(0)), Some(LockRequest::Grant { .. })));
        assert!(matches!(asks(&renewer.answered(10, Ok(LockResponse::Lives))), Some(LockRequest::Enqueue { .. })));
        let acts = renewer.answered(20, Ok(LockResponse::Placed { token: 7 }));
        assert!(matches!(asks(&acts), Some(LockRequest::Await { token: 7, wait_ms: 2_480, .. })));
        let acts = renewer.answered(30, Ok(LockResponse::First));
        assert_eq!(acts, [LeaseAction::Until(9_700), LeaseAction::Say(LeaseReport::Granted { token: 7 })]);
        renewer
    }

    #[test]
    fn expiry_is_measured_from_when_the_renewal_was_sent() {
        let mut renewer = held();
        assert_eq!(renewer.next_deadline(), Some(2_500));
        assert!(matches!(asks(&renewer.turn(2_600)), Some(LockRequest::RenewHeld { .. })));
        assert_eq!(renewer.answered(5_000, Ok(LockResponse::Lives)), [LeaseAction::Until(until(2_600))]);
        assert_eq!(renewer.next_deadline(), Some(5_100));
        // The lock group is unreachable, and the renewer retries until the lease expires.
        renewer.turn(5_100);
        let mut now = 5_200;
        while now < until(2_600) {
            renewer.answered(now, Err("too few voters".into()));
            now += RETRY_MS;
            renewer.turn(now);
        }
        assert!(renewer.is_over() && renewer.next_deadline().is_none());
    }

    #[test]
    fn an_expired_lease_is_lost_immediately_and_not_recreated() {
        let mut renewer = held();
        renewer.turn(2_500);
        let acts = renewer.answered(2_510, Ok(LockResponse::Gone));
        assert!(matches!(&acts[..], [LeaseAction::Until(2_510), LeaseAction::Say(LeaseReport::Lost(_))]), "{acts:?}");
        assert!(renewer.is_over());
    }

    #[test]
    fn a_running_task_continues_only_under_its_original_lease() {
        for (token, goes_on) in [(7, true), (8, false)] {
            let mut renewer = renewer(Some(7));
            assert!(matches!(asks(&renewer.turn(100)), Some(LockRequest::Renew { .. })), "it requests no new lease");
            assert!(matches!(asks(&renewer.answered(110, Ok(LockResponse::Lives))), Some(LockRequest::Enqueue { .. })));
            let acts = renewer.answered(120, Ok(LockResponse::Placed { token }));
            assert_eq!(acts[0], LeaseAction::Until(if goes_on { until(100) } else { 120 }));
            assert_eq!(renewer.is_over(), !goes_on);
        }
        let mut renewer = renewer(Some(7));
        renewer.turn(0);
        renewer.answered(5_000, Err("too few voters".into()));
        renewer.turn(6_000);
        renewer.answered(6_000, Ok(LockResponse::Gone));
        assert!(matches!(
            renewer.answered(6_001, Ok(LockResponse::Gone))[..],
            [LeaseAction::Until(6_001), LeaseAction::Say(LeaseReport::Lost(_))]
        ));
    }

    #[test]
    fn a_task_that_the_first_release_started_keeps_its_lease() {
        let mut renewer = renewer(Some(7));
        let acts = renewer.turn(0);
        assert!(matches!(asks(&acts), Some(LockRequest::Renew { lease }) if RESERVED_LEASES.contains(lease)));
        let earlier = lease_of(&ClaimId([1; 16]));
        assert_eq!(
            renewer.answered(10, Ok(LockResponse::Gone)),
            [LeaseAction::Ask(LockRequest::Renew { lease: earlier })]
        );
        renewer.answered(20, Ok(LockResponse::Lives));
        assert_eq!(renewer.answered(30, Ok(LockResponse::Placed { token: 7 })), [LeaseAction::Until(until(10))]);
        let acts = renewer.turn(2_510);
        assert!(matches!(asks(&acts), Some(LockRequest::RenewHeld { lease, .. }) if *lease == earlier));
    }

    #[test]
    fn a_waiter_renews_its_lease_and_reports_the_holder() {
        let mut renewer = renewer(None);
        renewer.turn(0);
        renewer.answered(1, Ok(LockResponse::Lives));
        renewer.answered(2, Ok(LockResponse::Placed { token: 9 }));
        let behind = || Ok(LockResponse::Behind { holder: "m2".into() });
        let acts = renewer.answered(2_500, behind());
        assert_eq!(acts[0], LeaseAction::Say(LeaseReport::Waits("it is held by m2".into())));
        assert!(matches!(asks(&acts), Some(LockRequest::Renew { .. })));
        assert!(matches!(asks(&renewer.answered(2_501, Ok(LockResponse::Lives))), Some(LockRequest::Await { .. })));
        assert!(asks(&renewer.answered(5_000, behind())).is_some_and(|ask| matches!(ask, LockRequest::Renew { .. })));
        // It reaches the front with too little lease time left, so it renews first.
        renewer.answered(6_000, Ok(LockResponse::Lives));
        let acts = renewer.answered(10_000, Ok(LockResponse::First));
        assert!(matches!(asks(&acts), Some(LockRequest::Renew { .. })) && acts.len() == 1, "{acts:?}");
        // The lease is no longer needed.
        assert!(matches!(asks(&renewer.release(10_100)), Some(LockRequest::Revoke { .. })));
        renewer.answered(10_200, Err("lost".into()));
        assert!(matches!(asks(&renewer.turn(10_500)), Some(LockRequest::Revoke { .. })));
        renewer.answered(10_600, Ok(LockResponse::Gone));
        assert!(renewer.is_over());
    }

    #[test]
    fn a_run_is_claimed_once() {
        for (answer, word) in [
            (LockResponse::Mine { token: 3 }, LeaseReport::Granted { token: 3 }),
            (LockResponse::Taken { by: "m2".into() }, LeaseReport::Spent("m2".into())),
        ] {
            let mut renewer = LeaseRenewer::new(&ClaimId([1; 16]), need(Guard::Once, None));
            assert!(matches!(asks(&renewer.turn(0)), Some(LockRequest::Claim { .. })));
            assert_eq!(renewer.answered(1, Err("none".into())), [LeaseAction::Say(LeaseReport::Waits("none".into()))]);
            assert!(matches!(asks(&renewer.turn(251)), Some(LockRequest::Claim { .. })));
            assert_eq!(renewer.answered(300, Ok(answer)), [LeaseAction::Say(word)]);
            assert!(renewer.is_over());
        }
    }

    #[test]
    fn signals_are_sent_before_the_lease_expires() {
        assert_eq!((term_at(10_000, 10_000), kill_at(10_000), term_at(10_000, 0)), (7_700, 9_700, 9_700));
        assert_eq!(lease_of(&ClaimId([1; 16])), lease_of(&ClaimId([1; 16])));
    }

    use super::super::{RESERVED_LEASES, kill_at, term_at};
}
