//! A model of the lock group, and the lease renewers that use it.
//!
//! The renewers are the production code. The group is one store that never loses data. It serves a machine that reaches
//! a peer which in turn reaches a majority. Leases expire on the leader's clock and are reset to their full TTL when
//! the leader changes. The lock group's own simulator checks that the real group meets this model.

use std::collections::BTreeMap;

use rialto_protocol::Event;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::lease::{
    LeaseAction, LeaseRenewer, LeaseReport, LockRequest, LockResponse, Need, TTL_SECONDS, kill_at, term_at,
};
use rialto_protocol::model::{Guard, TaskSpec};
use rialto_protocol::permits::Permits;
use rialto_protocol::rights::Book;

use crate::executor::ContainerStep;
use crate::injected_bug::InjectedBug;
use crate::invariants::STRICT;
use crate::world::{SimEvent, World};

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

#[derive(Debug)]
struct Place {
    lease: i64,
    token: i64,
    holder: String,
}

/// The group's store and its leader.
#[derive(Debug, Default)]
pub struct LockGroup {
    pub(super) leader: Option<usize>,
    /// The machines that vote. Without it, all members do.
    pub(super) voters: Option<Vec<usize>>,
    revision: i64,
    leases: BTreeMap<i64, Lease>,
    queues: BTreeMap<String, Vec<Place>>,
    runs: BTreeMap<(String, String), (i64, String)>,
    floors: BTreeMap<String, String>,
    /// The rights under hard limits, by namespace.
    pub(super) rights: BTreeMap<String, Book>,
    /// The permits under disruption budgets, by register.
    pub(super) permits: BTreeMap<String, Permits>,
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
    pub(super) fn restored(wall_ms: u64) -> Self {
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

impl World {
    /// Deletes the lock key of every running singleton and leaves its lease, as an etcd client of an older peer can.
    pub fn delete_lock_keys(&mut self) {
        for queue in self.locks.queues.values_mut() {
            let now_ms = self.now_us / 1000;
            queue.retain(|place| !self.promises.strict.key_deleted(place.token as u64, now_ms));
        }
        // The holders must stop within one lease lifetime.
        self.schedule(self.now_us + TTL_SECONDS as u64 * 1_000_000, SimEvent::CheckLostKeys);
    }

    pub(super) fn check_lost_keys(&mut self) {
        let now_ms = self.now_us / 1000;
        let result = self.promises.strict.check_lost_keys(now_ms);
        self.promises.judge(STRICT, now_ms, result);
    }

    pub(super) fn acquire(&mut self, machine: usize, claim: ClaimId, need: Need) {
        let now_ms = self.machines[machine].now(self.now_us).ms;
        let mut renewer = LeaseRenewer::new(&claim, need);
        let acts = renewer.turn(now_ms);
        self.machines[machine].keepers.of.insert(claim, Kept { renewer, number: 0, until_ms: None });
        self.perform_lease_actions(machine, claim, acts);
    }

    pub(super) fn release(&mut self, machine: usize, claim: ClaimId) {
        let now_ms = self.machines[machine].now(self.now_us).ms;
        let Some(kept) = self.machines[machine].keepers.of.get_mut(&claim) else { return };
        kept.number = 0;
        let acts = kept.renewer.release(now_ms);
        self.perform_lease_actions(machine, claim, acts);
    }

    fn perform_lease_actions(&mut self, machine: usize, claim: ClaimId, acts: Vec<LeaseAction>) {
        let process = self.machines[machine].process;
        for act in acts {
            match act {
                LeaseAction::Ask(ask) => {
                    let keepers = &mut self.machines[machine].keepers;
                    keepers.last += 1;
                    let number = keepers.last;
                    let Some(kept) = keepers.of.get_mut(&claim) else { return };
                    kept.number = number;
                    let at_us = self.now_us + self.network.delay();
                    self.schedule(at_us, SimEvent::Asked { machine, process, claim, number, ask });
                }
                LeaseAction::Until(until_ms) => {
                    if let Some(kept) = self.machines[machine].keepers.of.get_mut(&claim) {
                        kept.until_ms = Some(until_ms);
                    }
                    self.lease_until(machine, claim, until_ms);
                }
                LeaseAction::Say(LeaseReport::Lost(_)) if self.plant == Some(InjectedBug::EndlessLeases) => {}
                LeaseAction::Say(word) => {
                    let at_us = self.now_us + 1 + self.rng.exponential(100);
                    self.schedule(at_us, SimEvent::Feed { machine, process, event: Event::Lease { claim, word } });
                }
            }
        }
        let Some(kept) = self.machines[machine].keepers.of.get(&claim) else { return };
        if kept.renewer.is_over() {
            self.machines[machine].keepers.of.remove(&claim);
        } else if let Some(due_ms) = kept.renewer.next_deadline() {
            let at_us = self.machines[machine].world_us(due_ms).max(self.now_us + 1);
            self.schedule(at_us, SimEvent::Keep { machine, process, claim, due_ms });
        }
    }

    /// Handles a lease renewer's timer.
    pub(super) fn keep(&mut self, machine: usize, process: u64, claim: ClaimId, due_ms: u64) {
        let target = &mut self.machines[machine];
        let Some(kept) = target.keepers.of.get(&claim).filter(|_| target.process == process) else { return };
        if kept.renewer.next_deadline() != Some(due_ms) {
            return;
        }
        if target.paused {
            return self.schedule(self.now_us + PAUSED_US, SimEvent::Keep { machine, process, claim, due_ms });
        }
        let now_ms = target.now(self.now_us).ms;
        let Some(kept) = target.keepers.of.get_mut(&claim) else { return };
        let acts = kept.renewer.turn(now_ms);
        self.perform_lease_actions(machine, claim, acts);
    }

    /// Delivers a request to the group, unless it is lost or there is no quorum.
    pub(super) fn asked(&mut self, machine: usize, process: u64, claim: ClaimId, number: u64, ask: LockRequest) {
        let sent = self.machines[machine].process == process && self.machines[machine].lock_traffic;
        let lost = self.network.dice.chance(self.network.weather.loss);
        let leader = self.leader_for(machine).filter(|_| sent && !lost);
        let Some(leader) = leader else {
            let answer = Err("too few voters can be reached".into());
            let at_us = self.now_us + REQUEST_TIMEOUT_US;
            return self.schedule(at_us, SimEvent::Answered { machine, process, claim, number, answer });
        };
        let rate = (1_000_000 + self.machines[leader].drift_ppm) as f64 / 1e6;
        let ask = match ask {
            LockRequest::RenewHeld { lease, .. } if self.plant == Some(InjectedBug::IgnoreLostKeys) => {
                LockRequest::Renew { lease }
            }
            ask => ask,
        };
        let answer = self.locks.answer(self.now_us, rate, &ask);
        let waits_us = match (&ask, &answer) {
            (LockRequest::Await { wait_ms, .. }, LockResponse::Behind { .. }) => wait_ms * 1000,
            _ => 0,
        };
        // The request has taken effect even if the response is lost.
        let lost = self.network.dice.chance(self.network.weather.loss);
        let (after_us, answer) = match lost {
            true => (REQUEST_TIMEOUT_US, Err("no answer came".into())),
            false => (waits_us + self.network.delay() + self.lock_distance_us(machine, leader), Ok(answer)),
        };
        self.schedule(self.now_us + after_us, SimEvent::Answered { machine, process, claim, number, answer });
    }

    pub(super) fn lease_answered(
        &mut self,
        machine: usize,
        process: u64,
        claim: ClaimId,
        number: u64,
        answer: Result<LockResponse, String>,
    ) {
        let target = &mut self.machines[machine];
        if target.process != process {
            return;
        }
        if target.paused {
            let at_us = self.now_us + PAUSED_US;
            return self.schedule(at_us, SimEvent::Answered { machine, process, claim, number, answer });
        }
        let now_ms = target.now(self.now_us).ms;
        let Some(kept) = target.keepers.of.get_mut(&claim).filter(|kept| kept.number == number) else { return };
        let acts = kept.renewer.answered(now_ms, answer);
        self.perform_lease_actions(machine, claim, acts);
    }

    pub(super) fn lock_voters(&self) -> Vec<usize> {
        let votes = |at: &usize| self.machines[*at].joined && self.machines[*at].belongs();
        self.locks.voters.clone().unwrap_or_else(|| (0..self.machines.len()).filter(votes).collect())
    }

    /// Whether a machine reaches a majority of the voters.
    fn may_lead_locks(&self, at: usize, voters: &[usize]) -> bool {
        let serves = |at: usize| self.machines[at].answers();
        let reaches = |to: usize| at == to || self.network.open_both(at, to);
        let behind = voters.iter().filter(|to| serves(**to) && reaches(**to)).count();
        serves(at) && 2 * behind > voters.len()
    }

    /// Whether any machine can grant leases. If none can, tasks that need a lease stay pending.
    pub fn grants_leases(&self) -> bool {
        let voters = self.lock_voters();
        voters.iter().any(|at| self.may_lead_locks(*at, &voters))
    }

    /// Returns the group's leader, if this machine can reach it.
    pub(super) fn leader_for(&mut self, machine: usize) -> Option<usize> {
        let voters = self.lock_voters();
        let reaches = |from: usize, to: usize| from == to || self.network.open_both(from, to);
        let leads = |at: usize| self.may_lead_locks(at, &voters);
        let leader =
            self.locks.leader.filter(|at| leads(*at)).or_else(|| voters.iter().copied().find(|at| leads(*at)))?;
        if self.locks.leader != Some(leader) {
            self.locks.expire(self.now_us);
            self.locks.leader = Some(leader);
            // A new leader cannot know when its predecessor renewed each lease.
            let now_us = self.now_us;
            self.locks.leases.values_mut().for_each(|lease| lease.ends_us = lease.ends_us.max(now_us + lease.ttl_us));
        }
        reaches(machine, leader).then_some(leader)
    }

    /// Whether a task needs no lease, or has one with enough time left to start.
    pub(super) fn may_run(&self, machine: usize, claim: &ClaimId, spec: &TaskSpec) -> bool {
        let target = &self.machines[machine];
        let is_free =
            spec.guard != Some(Guard::Lease) || self.plant.is_some() || target.executor.live.contains_key(claim);
        is_free || target.keepers.until_of(claim).is_some_and(|until| kill_at(until) > target.now(self.now_us).ms)
    }

    /// Passes a new lease deadline to a task's shim, which stops the task by then.
    pub(super) fn lease_until(&mut self, machine: usize, claim: ClaimId, until_ms: u64) {
        let target = &mut self.machines[machine];
        let Some(container) = target.executor.live.get_mut(&claim) else { return };
        container.until_ms = Some(until_ms);
        let grace_ms = container.spec.grace_ms;
        if self.plant == Some(InjectedBug::EndlessLeases) {
            return;
        }
        let boot = target.boot;
        for (at_ms, kill) in [(term_at(until_ms, grace_ms), false), (kill_at(until_ms), true)] {
            let at_us = self.machines[machine].world_us(at_ms).max(self.now_us);
            let course = ContainerStep::Expire { until_ms, kill };
            self.schedule(at_us, SimEvent::Container { machine, boot, claim, course });
        }
    }
}
