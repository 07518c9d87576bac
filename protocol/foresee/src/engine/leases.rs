//! A model of the lock group, and the lease renewers that use it.
//!
//! The renewers are the production code. The group is one store that never loses data. It serves a machine that reaches
//! a peer which in turn reaches a majority. Leases expire on the leader's clock and are reset to their full TTL when
//! the leader changes. The lock group's own simulator checks that the real group meets this model.

use std::collections::BTreeMap;

use rialto_protocol::Event;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::lease::{
    LeaseAction, LeaseRenewer, LeaseReport, LockRequest, LockResponse, Need, kill_at, term_at,
};
use rialto_protocol::model::{Guard, TaskSpec};
use rialto_protocol::permits::Permits;
use rialto_protocol::rights::Book;

use super::executor::ContainerStep;
use super::{Driver, EngineEvent};

/// The timeout of a request to the group, in µs.
const REQUEST_TIMEOUT_US: u64 = 2_000_000;
/// The delay before an event for a paused daemon is retried, in µs.
const PAUSED_US: u64 = 50_000;

/// A lease in the group's store.
#[derive(Debug)]
struct Lease {
    ends_us: u64,
    ttl_us: u64,
}

/// A lease's place in the queue of a lock.
#[derive(Debug)]
pub struct Place {
    lease: i64,
    pub token: i64,
    holder: String,
}

/// The group's store and its leader.
#[derive(Debug, Default)]
pub struct LockGroup {
    pub leader: Option<usize>,
    /// The machines that vote. Without it, all members do.
    pub voters: Option<Vec<usize>>,
    revision: i64,
    leases: BTreeMap<i64, Lease>,
    pub queues: BTreeMap<String, Vec<Place>>,
    runs: BTreeMap<(String, String), (i64, String)>,
    floors: BTreeMap<String, String>,
    /// The rights under hard limits, by namespace.
    pub rights: BTreeMap<String, Book>,
    /// The permits under disruption budgets, by register.
    pub permits: BTreeMap<String, Permits>,
}

/// The lease renewers of one daemon. They die with it.
#[derive(Debug, Default)]
pub struct LeaseRenewers {
    of: BTreeMap<ClaimId, Kept>,
    last: u64,
}

#[derive(Debug)]
struct Kept {
    renewer: LeaseRenewer,
    /// The number of the request in flight.
    number: u64,
    /// The task's deadline, in ms on the machine's clock.
    until_ms: Option<u64>,
}

impl LeaseRenewers {
    pub fn until_of(&self, claim: &ClaimId) -> Option<u64> {
        self.of.get(claim)?.until_ms
    }
}

impl LockGroup {
    /// A group that was restored at this wall-clock time, from a backup that predates all exactly-once runs.
    pub fn restored(wall_ms: u64) -> Self {
        Self { revision: wall_ms as i64 * 1000, ..Self::default() }
    }

    fn expire(&mut self, now_us: u64) {
        let over: Vec<i64> =
            self.leases.iter().filter(|(_, lease)| lease.ends_us <= now_us).map(|(id, _)| *id).collect();
        over.into_iter().for_each(|lease| self.revoke(lease));
    }

    fn revoke(&mut self, lease: i64) {
        self.leases.remove(&lease);
        self.queues.values_mut().for_each(|queue| queue.retain(|place| place.lease != lease));
    }

    fn is_queued(&self, name: &str, lease: i64) -> bool {
        self.queues.get(name).is_some_and(|queue| queue.iter().any(|place| place.lease == lease))
    }

    fn answer(&mut self, now_us: u64, rate: f64, ask: &LockRequest) -> LockResponse {
        self.expire(now_us);
        self.revision += 1;
        let revision = self.revision;
        match ask {
            LockRequest::Grant { lease, .. } if self.leases.contains_key(lease) => LockResponse::Exists,
            LockRequest::Grant { lease, ttl_seconds } => {
                let ttl_us = (*ttl_seconds as f64 * 1e6 / rate) as u64;
                self.leases.insert(*lease, Lease { ends_us: now_us + ttl_us, ttl_us });
                LockResponse::Lives
            }
            LockRequest::RenewHeld { name, lease } if !self.is_queued(name, *lease) => LockResponse::Gone,
            LockRequest::Renew { lease } | LockRequest::RenewHeld { lease, .. } => match self.leases.get_mut(lease) {
                Some(held) => {
                    held.ends_us = now_us + held.ttl_us;
                    LockResponse::Lives
                }
                None => LockResponse::Gone,
            },
            LockRequest::Enqueue { lease, .. } if !self.leases.contains_key(lease) => LockResponse::Gone,
            LockRequest::Enqueue { name, lease, holder } => {
                let queue = self.queues.entry(name.clone()).or_default();
                if let Some(place) = queue.iter().find(|place| place.lease == *lease) {
                    return LockResponse::Placed { token: place.token };
                }
                queue.push(Place { lease: *lease, token: revision, holder: holder.clone() });
                LockResponse::Placed { token: revision }
            }
            LockRequest::Await { name, lease, token, .. } => {
                let queue = self.queues.get(name).map_or(&[][..], Vec::as_slice);
                match queue.iter().position(|place| (place.lease, place.token) == (*lease, *token)) {
                    None => LockResponse::Gone,
                    Some(0) => LockResponse::First,
                    Some(_) => LockResponse::Behind { holder: queue[0].holder.clone() },
                }
            }
            LockRequest::Rights(_) | LockRequest::Permits(_) => {
                unreachable!("the module `transactions` delivers these requests")
            }
            LockRequest::Revoke { lease } => {
                self.revoke(*lease);
                LockResponse::Gone
            }
            LockRequest::Claim { name, run, floor, holder } => {
                let key = (name.clone(), run.clone());
                if let Some((token, by)) = self.runs.get(&key) {
                    return if by == holder {
                        LockResponse::Mine { token: *token }
                    } else {
                        LockResponse::Taken { by: by.clone() }
                    };
                }
                let held = self.floors.entry(name.clone()).or_default();
                if floor.is_some() && *run <= *held {
                    return LockResponse::Taken { by: "nobody knows any more".into() };
                }
                if let Some(floor) = floor.as_ref().filter(|floor| **floor > *held) {
                    *held = floor.clone();
                    let floor = held.clone();
                    self.runs.retain(|(other, run), _| other != name || *run > floor);
                }
                self.runs.insert(key, (revision, holder.clone()));
                LockResponse::Mine { token: revision }
            }
        }
    }
}

/// Runs the lease renewers against the lock group.
pub trait Leases: Driver {
    fn acquire(&mut self, machine: usize, claim: ClaimId, need: Need) {
        let now_ms = self.machines()[machine].now(self.now_us()).ms;
        let mut renewer = LeaseRenewer::new(&claim, need);
        let acts = renewer.turn(now_ms);
        self.machines_mut()[machine].keepers.of.insert(claim, Kept { renewer, number: 0, until_ms: None });
        self.perform_lease_actions(machine, claim, acts);
    }

    fn release(&mut self, machine: usize, claim: ClaimId) {
        let now_ms = self.machines()[machine].now(self.now_us()).ms;
        let Some(kept) = self.machines_mut()[machine].keepers.of.get_mut(&claim) else { return };
        kept.number = 0;
        let acts = kept.renewer.release(now_ms);
        self.perform_lease_actions(machine, claim, acts);
    }

    fn perform_lease_actions(&mut self, machine: usize, claim: ClaimId, acts: Vec<LeaseAction>) {
        let process = self.machines()[machine].process;
        for act in acts {
            match act {
                LeaseAction::Ask(ask) => {
                    let keepers = &mut self.machines_mut()[machine].keepers;
                    keepers.last += 1;
                    let number = keepers.last;
                    let Some(kept) = keepers.of.get_mut(&claim) else { return };
                    kept.number = number;
                    let at_us = self.now_us() + self.network_mut().delay();
                    self.schedule(at_us, EngineEvent::Asked { machine, process, claim, number, ask });
                }
                LeaseAction::Until(until_ms) => {
                    if let Some(kept) = self.machines_mut()[machine].keepers.of.get_mut(&claim) {
                        kept.until_ms = Some(until_ms);
                    }
                    self.lease_until(machine, claim, until_ms);
                }
                LeaseAction::Say(LeaseReport::Lost(_)) if self.ignores_lease_ends() => {}
                LeaseAction::Say(word) => {
                    let at_us = self.now_us() + 1 + self.rng().exponential(100);
                    self.schedule(at_us, EngineEvent::Feed { machine, process, event: Event::Lease { claim, word } });
                }
            }
        }
        let Some(kept) = self.machines()[machine].keepers.of.get(&claim) else { return };
        if kept.renewer.is_over() {
            self.machines_mut()[machine].keepers.of.remove(&claim);
        } else if let Some(due_ms) = kept.renewer.next_deadline() {
            let at_us = self.machines()[machine].world_us(due_ms).max(self.now_us() + 1);
            self.schedule(at_us, EngineEvent::Keep { machine, process, claim, due_ms });
        }
    }

    /// Handles a lease renewer's timer.
    fn keep(&mut self, machine: usize, process: u64, claim: ClaimId, due_ms: u64) {
        let now_us = self.now_us();
        let target = &mut self.machines_mut()[machine];
        let Some(kept) = target.keepers.of.get(&claim).filter(|_| target.process == process) else { return };
        if kept.renewer.next_deadline() != Some(due_ms) {
            return;
        }
        if target.paused {
            return self.schedule(now_us + PAUSED_US, EngineEvent::Keep { machine, process, claim, due_ms });
        }
        let now_ms = target.now(now_us).ms;
        let Some(kept) = target.keepers.of.get_mut(&claim) else { return };
        let acts = kept.renewer.turn(now_ms);
        self.perform_lease_actions(machine, claim, acts);
    }

    /// Delivers a request to the group, unless it is lost or there is no quorum.
    fn asked(&mut self, machine: usize, process: u64, claim: ClaimId, number: u64, ask: LockRequest) {
        let now_us = self.now_us();
        let sent = self.machines()[machine].process == process && self.machines()[machine].lock_traffic;
        let lost = self.network_mut().draw_loss();
        let leader = self.leader_for(machine).filter(|_| sent && !lost);
        let Some(leader) = leader else {
            let answer = Err("too few voters can be reached".into());
            let at_us = now_us + REQUEST_TIMEOUT_US;
            return self.schedule(at_us, EngineEvent::Answered { machine, process, claim, number, answer });
        };
        let rate = (1_000_000 + self.machines()[leader].drift_ppm) as f64 / 1e6;
        let ask = match ask {
            LockRequest::RenewHeld { lease, .. } if self.ignores_lost_keys() => LockRequest::Renew { lease },
            ask => ask,
        };
        let answer = self.locks_mut().answer(now_us, rate, &ask);
        let waits_us = match (&ask, &answer) {
            (LockRequest::Await { wait_ms, .. }, LockResponse::Behind { .. }) => wait_ms * 1000,
            _ => 0,
        };
        // The request has taken effect even if the response is lost.
        let lost = self.network_mut().draw_loss();
        let (after_us, answer) = match lost {
            true => (REQUEST_TIMEOUT_US, Err("no answer came".into())),
            false => (waits_us + self.network_mut().delay() + self.lock_distance_us(machine, leader), Ok(answer)),
        };
        self.schedule(now_us + after_us, EngineEvent::Answered { machine, process, claim, number, answer });
    }

    fn lease_answered(
        &mut self,
        machine: usize,
        process: u64,
        claim: ClaimId,
        number: u64,
        answer: Result<LockResponse, String>,
    ) {
        let now_us = self.now_us();
        let target = &mut self.machines_mut()[machine];
        if target.process != process {
            return;
        }
        if target.paused {
            let at_us = now_us + PAUSED_US;
            return self.schedule(at_us, EngineEvent::Answered { machine, process, claim, number, answer });
        }
        let now_ms = target.now(now_us).ms;
        let Some(kept) = target.keepers.of.get_mut(&claim).filter(|kept| kept.number == number) else { return };
        let acts = kept.renewer.answered(now_ms, answer);
        self.perform_lease_actions(machine, claim, acts);
    }

    fn lock_voters(&self) -> Vec<usize> {
        let votes = |at: &usize| self.machines()[*at].joined && self.machines()[*at].belongs();
        self.locks().voters.clone().unwrap_or_else(|| (0..self.machines().len()).filter(votes).collect())
    }

    /// Whether a machine reaches a majority of the voters.
    fn may_lead_locks(&self, at: usize, voters: &[usize]) -> bool {
        let serves = |at: usize| self.machines()[at].answers();
        let reaches = |to: usize| at == to || self.network().open_both(at, to);
        let behind = voters.iter().filter(|to| serves(**to) && reaches(**to)).count();
        serves(at) && 2 * behind > voters.len()
    }

    /// Whether any machine can grant leases. If none can, tasks that need a lease stay pending.
    fn grants_leases(&self) -> bool {
        let voters = self.lock_voters();
        voters.iter().any(|at| self.may_lead_locks(*at, &voters))
    }

    /// Returns the group's leader, if this machine can reach it.
    fn leader_for(&mut self, machine: usize) -> Option<usize> {
        let now_us = self.now_us();
        let voters = self.lock_voters();
        let leads = |at: usize| self.may_lead_locks(at, &voters);
        let leader =
            self.locks().leader.filter(|at| leads(*at)).or_else(|| voters.iter().copied().find(|at| leads(*at)))?;
        if self.locks().leader != Some(leader) {
            self.locks_mut().expire(now_us);
            self.locks_mut().leader = Some(leader);
            // A new leader cannot know when its predecessor renewed each lease.
            self.locks_mut()
                .leases
                .values_mut()
                .for_each(|lease| lease.ends_us = lease.ends_us.max(now_us + lease.ttl_us));
        }
        (machine == leader || self.network().open_both(machine, leader)).then_some(leader)
    }

    /// Whether a task needs no lease, or has one with enough time left to start.
    fn may_run(&self, machine: usize, claim: &ClaimId, spec: &TaskSpec) -> bool {
        let target = &self.machines()[machine];
        let is_free =
            spec.guard != Some(Guard::Lease) || self.starts_without_lease() || target.executor.live.contains_key(claim);
        is_free || target.keepers.until_of(claim).is_some_and(|until| kill_at(until) > target.now(self.now_us()).ms)
    }

    /// Passes a new lease deadline to a task's shim, which stops the task by then.
    fn lease_until(&mut self, machine: usize, claim: ClaimId, until_ms: u64) {
        let target = &mut self.machines_mut()[machine];
        let boot = target.boot;
        let Some(container) = target.executor.live.get_mut(&claim) else { return };
        container.until_ms = Some(until_ms);
        let grace_ms = container.spec.grace_ms;
        if self.ignores_lease_ends() {
            return;
        }
        for (at_ms, kill) in [(term_at(until_ms, grace_ms), false), (kill_at(until_ms), true)] {
            let at_us = self.machines()[machine].world_us(at_ms).max(self.now_us());
            let course = ContainerStep::Expire { until_ms, kill };
            self.schedule(at_us, EngineEvent::Container { machine, boot, claim, course });
        }
    }

    /// Draws the time that the distances add to a machine's request to the lock group, in µs. The request travels to
    /// the leader, which asks another voter.
    fn lock_distance_us(&mut self, machine: usize, leader: usize) -> u64 {
        let voter = (leader + 1) % self.machines().len();
        self.network_mut().distance_us(machine, leader, 2) + self.network_mut().distance_us(leader, voter, 2)
    }
}

impl<T: Driver> Leases for T {}
