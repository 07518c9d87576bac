//! The invariants, one per module. The cheap ones are checked after every event, and the expensive ones after the
//! faults end. P1 to P7 number the guarantees of the design.
//!
//! | Topic | Modules |
//! |---|---|
//! | Resources (P1) | [`capacity`], [`release_order`] |
//! | Ledger (P2, P3) | [`acknowledged`], [`owners`], [`budget`], [`backups`] |
//! | Recovery (P4) | [`settles`], [`convergence`], [`finished`], [`resurrection`], [`stop_authority`] |
//! | Membership and access | `admissions`, `tokens` |
//! | Singletons (P5) | [`strict`] |
//! | Hard limits | `hard_limits` |
//! | Availability (P7) | [`survivors`], `disruptions` |
//! | Scheduling | [`priority`], [`gangs`], [`graph`], [`cron`], [`volumes`], `writers`, [`addresses`] |
//! | Rollouts | [`rollout`], [`rollout_ends`] |
//!
//! The module `clones` checks [`ONE_IDENTITY`], `frameworks` checks [`FRAMEWORKS`], and `stop_order` checks
//! [`STOP_ORDER`]. `copies` checks [`PRIMARY_ONLY`] and [`COPIES_KEPT`]. `floating` checks [`ONE_HOLDER`].
//! `fitness` checks [`FIT_MACHINES`], and `job_runs` checks [`RUNS_TRUE`].
//! `pools` checks [`POOL_MAX`], [`POOL_LEAKS`], [`POOL_OWN`] and [`POOL_VOLUMES`].
//! `duties` checks [`NOTIFICATIONS`], [`SOURCES`], [`CERTIFICATES`], [`SCHEDULED_BACKUPS`], [`DRILLS`],
//! [`FOLLOWED_IMAGES`], [`ONE_MOMENT`], [`RESTORES_END`], [`RESTORES_TRUE`],
//! [`IMAGE_COPIES`] and [`CONFINED_RUNS`].
//! `incidents` checks [`RESULTS_TRUE`], [`RESULTS_END`], [`RESULTS_KEPT`], [`STOPS_ANNOUNCED`] and
//! [`WORKING_STOPS_LAST`].
//! [`history`] records the container runs on which several checks rely. [`confined`] finds the claims outside the ledger.

pub mod acknowledged;
pub mod addresses;
pub(crate) mod admissions;
pub mod backups;
pub mod budget;
pub mod capacity;
pub mod confined;
pub mod convergence;
pub mod cron;
pub(crate) mod disruptions;
pub mod finished;
pub mod gangs;
pub mod graph;
pub(crate) mod hard_limits;
pub mod history;
pub mod owners;
pub mod priority;
pub mod release_order;
pub mod resurrection;
pub mod rollout;
pub mod rollout_ends;
pub mod settles;
pub mod stop_authority;
pub mod strict;
pub mod survivors;
pub(crate) mod tokens;
pub mod volumes;
pub(crate) mod writers;

use std::collections::BTreeSet;
use std::sync::Arc;

use rialto_protocol::base::codec;
use rialto_protocol::base::ids::{AppId, ClaimId, PeerId, TaskId};
use rialto_protocol::effect::BadInput;
use rialto_protocol::ledger::bundle::decode_bundle;
use rialto_protocol::ledger::record::{Draft, Kind, Signature, Stored};
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::model::{Claim, Resources};
use rialto_protocol::wire::Message;

use crate::disk::Disk;
use crate::executor::VirtualExecutor;
use budget::Budget;
use capacity::Capacity;
use gangs::Gangs;
use graph::Graph;
use history::History;
use owners::Owners;
use resurrection::Resurrection;
use strict::Strict;
use volumes::Volumes;

/// P1: no machine commits more resources than it has.
pub const CAPACITY: &str = "capacity";
/// P1: resources are released only after the container is gone.
pub const FREED_LAST: &str = "room-freed-last";
/// P2: no acknowledged change is lost.
pub const ACKNOWLEDGED: &str = "acknowledged-kept";
/// P3: only its owner writes a record, and each sequence number is used once.
pub const OWNERS: &str = "owners-only";
/// A backup restores the apps and their history.
pub const BACKUPS: &str = "backup-restores";
/// Of a machine and its clone, only one keeps the identity and the volumes.
pub const ONE_IDENTITY: &str = "one-identity";
/// No peer accepts more data from an owner than the owner's budget.
pub const BUDGET: &str = "budget-held";
/// P4: after the faults end, exactly the desired tasks run.
pub const SETTLES: &str = "settles";
/// P4: removed apps and ended claims do not come back.
pub const RESURRECTION: &str = "no-resurrection";
/// P4: finished work is not run again.
pub const FINISHED: &str = "finished-stays-finished";
/// P4: after the faults end, all peers have the same ledger and view.
pub const CONVERGENCE: &str = "convergence";
/// No two tasks share an address, no two machines share a subnet, and each machine's ranges cover all subnets.
pub const ADDRESSES: &str = "addresses-apart";
/// P4: only a claim's machine or a steward can end the claim.
pub const STEWARDS: &str = "stewards-only";
/// Admissions after a revocation or a removal are undone, and earlier ones stay.
pub const ADMISSIONS: &str = "admissions-valid";
/// All members refuse revoked tokens and those of removed machines, and accept the others.
pub const TOKENS: &str = "tokens-valid";
/// After the faults end, exactly one healthy machine has a floating address, and gets its traffic.
pub const ONE_HOLDER: &str = "one-holder";
/// A pool never has more machines than its maximum.
pub const POOL_MAX: &str = "pool-max";
/// A pool that has ended leaves no machine and no member.
pub const POOL_LEAKS: &str = "pool-leaks";
/// A pool drains, removes and deletes only its own machines.
pub const POOL_OWN: &str = "pool-own";
/// A pool never gives up a machine that has a volume.
pub const POOL_VOLUMES: &str = "pool-volumes";
/// No task of a gang starts before all are claimed.
pub const GANGS: &str = "gang-atomic";
/// The members of a gang that restarts together belong to one attempt, and know each other's addresses.
pub const GANG_ROUNDS: &str = "gang-rounds";
/// A task with a volume runs on the machine that has the volume.
pub const VOLUMES: &str = "volumes-pinned";
/// No volume is written by two tasks of its slot.
pub const ONE_WRITER: &str = "one-writer";
/// A volume that moves keeps every write, and always has a complete copy.
pub const MOVED_DATA: &str = "moved-data";
/// No task starts on a copy of a block volume that is not the primary.
pub const PRIMARY_ONLY: &str = "primary-only";
/// No copy is deleted while the register names it as in sync, so the last such copy never is.
pub const COPIES_KEPT: &str = "copies-kept";
/// All peers give each host to the same namespace, and its requests reach only that namespace's tasks.
pub const ROUTES: &str = "routes-apart";
/// No task starts before its dependencies are met.
pub const GRAPH: &str = "graph-order";
/// A run succeeds, and releases the jobs that depend on it, only if each task has ended by itself with code 0.
pub const RUNS_TRUE: &str = "runs-true";
/// No task is stopped before its dependents, and no sidecar before its owner.
pub const STOP_ORDER: &str = "stop-order";
/// No machine accepts a task that needs an ability which it lacks, and a lack that has passed keeps no task waiting.
pub const FIT_MACHINES: &str = "fit-machines";
/// Every scheduled time runs, and runs only once if there is no fault.
pub const SCHEDULED_RUNS: &str = "instants-run";
/// A rollout keeps as many tasks running as its policy requires.
pub const ROLLOUT: &str = "rollout-spares";
/// Every rollout ends.
pub const ROLLOUT_ENDS: &str = "rollout-ends";
/// A rollout stops no task before its replacement can start.
pub const REPLACEMENT_READY: &str = "replacement-ready";
/// A task that keeps failing on one machine moves to another.
pub const FAILURES_MOVE: &str = "failures-move";
/// With `on_unhealthy: replace`, unhealthy tasks are replaced, and only one at a time.
pub const UNHEALTHY_REPLACED: &str = "unhealthy-replaced";
/// An autoscaled service follows its load within its bounds, and does not shrink within its scale-down delay.
pub const AUTOSCALE: &str = "autoscale-steady";
/// With `resources: auto`, a task that is killed for memory gets enough, and none is stopped for a size that fits nowhere.
pub const RESIZES: &str = "sizes-follow-use";
/// A request wakes a sleeping service, a busy one does not sleep, and a stopped one never wakes.
pub const SLEEP: &str = "sleeps-when-idle";
/// Spare tasks delay no ordinary task, are evicted when memory is short, and use no retries for that.
pub const SPARE: &str = "spare-gives-way";
/// Every peer learns the peak use of a service, and no restart or new steward loses it.
pub const SUMMARIES: &str = "peaks-are-kept";
/// Pending tasks are placed in priority order.
pub const PRIORITY: &str = "priority-order";
/// A starving gang gets a hold and starts, and no hold outlives its steward.
pub const HOLDS: &str = "no-starvation";
/// A restart, a short outage or a drain takes no room, mirror or connection from a task that is well.
pub const NO_OUTAGE: &str = "no-outage";
/// Namespaces that compete for capacity reach their weighted shares and keep them.
pub const FAIR_SHARE: &str = "fair-share";
/// A guarantee is returned in time, and no other namespace preempts within it.
pub const GUARANTEES: &str = "guarantees";
/// P5: the runs of a strict singleton never overlap.
pub const STRICT: &str = "strict-apart";
/// A namespace never exceeds its hard limit, and can use all of it.
pub const HARD_LIMIT: &str = "hard-limit";
/// Voluntary stops never exceed a disruption budget, and none waits forever.
pub const DISRUPTIONS: &str = "disruption-budget";
/// A framework's task is neither lost nor left behind, and starts once unless there is a partition.
pub const FRAMEWORKS: &str = "framework-tasks";
/// The receiver hears of every machine that is down and of its return, and of each event once if there is no fault.
pub const NOTIFICATIONS: &str = "incidents-told";
/// A source's app ends at the latest commit unless that fails, and no worker deploys an older commit over a newer one.
pub const SOURCES: &str = "sources-followed";
/// Every host gets a valid certificate, with one order if there is no fault. One authority remains.
pub const CERTIFICATES: &str = "hosts-certified";
/// Backups follow their schedule and serve every request, with one backup if there is no fault.
pub const SCHEDULED_BACKUPS: &str = "backups-taken";
/// Scheduled drills run once for each time, and every drill's copy is removed, also after a crash.
pub const DRILLS: &str = "drills-cleaned-up";
/// No task runs while the volumes of its app have the data of two moments, unless a user has forced a restore to end.
pub const ONE_MOMENT: &str = "one-moment";
/// The restore of an app names the machine that it waits for, and ends after the faults.
pub const RESTORES_END: &str = "restores-end";
/// A restore that has succeeded has replaced all volumes and started the app. One that went back has changed no data.
pub const RESTORES_TRUE: &str = "restores-true";
/// A service gets the digest of the tag that it follows, once if there is no fault, or the failure is reported.
pub const FOLLOWED_IMAGES: &str = "images-followed";
/// An imported image gets all its copies, and no more if there is no fault. The pulled image of a service gets two.
pub const IMAGE_COPIES: &str = "images-copied";
/// An acknowledged confined run ends, and a lookup finds its true outcome.
pub const CONFINED_RUNS: &str = "runs-found";
/// When a change's result says "succeeded", the containers are as the change asked.
pub const RESULTS_TRUE: &str = "results-true";
/// Every change ends or names what it waits for, and a good release succeeds once the faults have ended.
pub const RESULTS_END: &str = "results-end";
/// A recorded result changes only when it meets another, and all peers keep the same one.
pub const RESULTS_KEPT: &str = "results-kept";
/// No task stops or restarts that a plan or a command did not announce, unless a fault caused it.
pub const STOPS_ANNOUNCED: &str = "stops-announced";
/// No command stops the last working task of a service, unless the user chose that.
pub const WORKING_STOPS_LAST: &str = "working-stops-last";
/// P7: any surviving subset of machines keeps working.
pub const SURVIVORS: &str = "survivors";
/// The brain does not panic, spin or respond twice to a request.
pub const BRAIN: &str = "brain";

/// The name under which the invariants know an app in all its generations. It includes the namespace.
fn key(app: &AppId) -> String {
    qualify(&app.namespace, &app.name)
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name, such as [`CAPACITY`].
    pub promise: &'static str,
    pub at_ms: u64,
    pub text: String,
}

/// The state of the invariants that are checked continuously, and the violations so far.
#[derive(Debug)]
pub struct Invariants {
    pub capacity: Capacity,
    pub gangs: Gangs,
    pub volumes: Volumes,
    pub graph: Graph,
    pub strict: Strict,
    pub(crate) hard_limits: hard_limits::HardLimits,
    pub(crate) disruptions: disruptions::Disruptions,
    pub owners: Owners,
    pub budget: Budget,
    pub history: History,
    resurrection: Resurrection,
    confined_claims: confined::ConfinedClaims,
    /// The tasks that a hostile machine claimed. Whether they ran is unknowable.
    pub forged: BTreeSet<TaskId>,
    violations: Vec<Violation>,
}

impl Invariants {
    pub fn new(machines: usize) -> Self {
        Self {
            capacity: Capacity::new(machines),
            gangs: Gangs::default(),
            volumes: Volumes::default(),
            graph: Graph::default(),
            strict: Strict::default(),
            hard_limits: hard_limits::HardLimits::default(),
            disruptions: disruptions::Disruptions::default(),
            owners: Owners::default(),
            budget: Budget::default(),
            history: History::default(),
            resurrection: Resurrection::default(),
            confined_claims: confined::ConfinedClaims::new(),
            forged: BTreeSet::new(),
            violations: Vec::new(),
        }
    }

    /// Whether no invariant has been violated yet.
    pub fn is_kept(&self) -> bool {
        self.violations.is_empty()
    }

    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Records a violation.
    pub fn broken(&mut self, promise: &'static str, at_ms: u64, text: String) {
        self.violations.push(Violation { promise, at_ms, text });
    }

    /// Records a violation if `result` is an error.
    pub(crate) fn judge(&mut self, promise: &'static str, at_ms: u64, result: Result<(), String>) {
        if let Err(text) = result {
            self.broken(promise, at_ms, text);
        }
    }

    /// Checks the records that a machine signs.
    pub fn signed(&mut self, at_ms: u64, machine: usize, owner: &PeerId, draft: &Draft, signature: &Signature) {
        let result = self.owners.signed(machine, owner, draft, signature);
        self.judge(OWNERS, at_ms, result);
    }

    /// Checks one of a machine's own records that has become durable.
    pub fn durable(&mut self, at_ms: u64, machine: usize, owner: &PeerId, stored: &Stored, executor: &VirtualExecutor) {
        let result = self.owners.durable(machine, owner, stored);
        self.judge(OWNERS, at_ms, result);
        let record = &stored.record;
        if record.key.kind == Kind::BUNDLE {
            let Some(claims) = decode_bundle(record.value.as_deref().unwrap_or_default()) else {
                return self.broken(BRAIN, at_ms, format!("m{machine} wrote a bundle that cannot be decoded"));
            };
            for claim in claims {
                self.claim_durable(at_ms, (machine, owner), &claim.id.hex().into(), Some(claim), executor);
            }
        }
        if record.key.kind != Kind::CLAIM {
            return;
        }
        self.gangs.durable(stored);
        let claim = record.value.as_ref().map(|value| codec::decode::<Claim>(value));
        let claim = match claim.transpose() {
            Ok(claim) => claim,
            Err(error) => {
                return self.broken(BRAIN, at_ms, format!("m{machine} wrote a claim that cannot be decoded: {error}"));
            }
        };
        self.claim_durable(at_ms, (machine, owner), &record.key.id, claim, executor);
    }

    fn claim_durable(
        &mut self,
        at_ms: u64,
        (machine, owner): (usize, &PeerId),
        id: &Arc<str>,
        claim: Option<Claim>,
        executor: &VirtualExecutor,
    ) {
        let result = release_order::durable(machine, id, claim.as_ref(), executor);
        self.judge(FREED_LAST, at_ms, result);
        let result = self.resurrection.durable(machine, owner, id, claim.as_ref());
        self.judge(RESURRECTION, at_ms, result);
        claim.iter().for_each(|claim| self.hard_limits.durable(claim));
        let result = claim.as_ref().map_or(Ok(()), |claim| self.disruptions.durable(at_ms, machine, claim, executor));
        self.judge(DISRUPTIONS, at_ms, result);
        self.capacity.durable(machine, id, claim);
    }

    /// Checks a machine's capacity after its durable claims have changed.
    pub fn room(&mut self, at_ms: u64, machine: usize, capacity: &Resources, executor: &VirtualExecutor) {
        let result = self.capacity.check(machine, capacity, executor);
        self.judge(CAPACITY, at_ms, result);
    }

    /// Records that a machine lost its disk. Its old claims count as long as their containers run.
    pub fn renewed(&mut self, machine: usize) {
        self.capacity.renewed(machine);
        self.volumes.forgot(machine);
    }

    /// Records that a machine's disk was rolled back. Its owner may then reuse sequence numbers.
    pub fn put_back(&mut self, machine: usize, owner: &PeerId, disk: &Disk) {
        self.owners.forked(*owner);
        self.volumes.forgot(machine);
        self.resurrection.forked(*owner);
        self.history.forked(machine);
        self.strict.forked(machine);
        self.capacity.put_back(machine, owner, disk);
    }

    /// Records that a machine's ledger was fetched from other peers. It lacks the claims that never left the machine,
    /// but its owner must still not reuse a sequence number.
    pub(crate) fn repaired(&mut self, machine: usize, owner: &PeerId, disk: &Disk) {
        self.volumes.forgot(machine);
        self.resurrection.forked(*owner);
        self.capacity.put_back(machine, owner, disk);
    }

    /// Checks a message that a machine sends.
    pub fn sent(&mut self, at_ms: u64, machine: usize, message: &Message) {
        let result = self.owners.sent(machine, message);
        self.judge(OWNERS, at_ms, result);
    }

    /// Checks a new container.
    pub fn made(&mut self, at_ms: u64, machine: usize, claim: ClaimId, task: TaskId, attempt: u32) {
        let result = self.capacity.made(machine, claim, &task);
        self.judge(CAPACITY, at_ms, result);
        let result = self.gangs.made(claim);
        self.judge(GANGS, at_ms, result);
        let result = self.graph.made(&task, &self.history, &self.forged);
        self.judge(GRAPH, at_ms, result);
        let result = self.history.made(at_ms, machine, claim, task, attempt);
        self.judge(RESURRECTION, at_ms, result);
    }

    /// Checks a brain's report of bad input. Honest peers never cause most kinds.
    pub fn reported(&mut self, at_ms: u64, machine: usize, from: Option<usize>, what: BadInput) {
        if matches!(what, BadInput::Signature | BadInput::Malformed | BadInput::Unreadable | BadInput::Inapplicable) {
            let from = from.map_or("somebody".to_string(), |from| format!("m{from}"));
            let text = format!("m{machine} rejected input from honest {from}: {}", what.name());
            self.broken(BRAIN, at_ms, text);
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use FREED_LAST as ROOM;
#[doc(hidden)]
pub use Invariants as Promises;
#[doc(hidden)]
pub use SCHEDULED_RUNS as INSTANTS;
#[doc(hidden)]
pub use release_order as room;
#[doc(hidden)]
pub use stop_authority as usurpers;
