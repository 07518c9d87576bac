//! The agent: this machine's side of scheduling. It bids for tasks, claims them and follows them to their end.
//!
//! - `claims`: bids, and turns awards into durable claims.
//! - `task_spec`: builds the spec and the environment of a claim's task.
//! - `required_ports`: decides at which ports a task must be reachable before it is ready.
//! - `live_changes`: applies the changes to a service that need no restart.
//! - `resize`: changes the size of running tasks in place.
//! - `replicas`: gives each task its own volumes, variables and names, and each volume one writer per slot.
//! - `history_share`: bounds the finished claims of the whole cluster.
//! - `start_rate`: limits the rate at which tasks are accepted.
//! - `offers`: offers freed capacity to pending services in priority order.
//! - `tied`: offers it first to the services that can run nowhere else.
//! - `holds`: keeps freed capacity for a task that restarts, and for a large task or a gang that starves.
//! - `turns`: divides free capacity among namespaces.
//! - `quota`: enforces limits and verifies plans to preempt other namespaces.
//! - `disk`: kills the tasks that write beyond the disk limit of their namespace.
//! - `prepare`: gets ready for a replacement before the steward stops the old task.
//! - `tasks`: applies the executor's reports, and recovers tasks after a restart.
//! - `failed_starts`: gives back the tasks that this machine could not start.
//! - `finished`: keeps finished claims, and drops them in time.
//! - `orphans`: stops the tasks of apps whose deploy was lost.
//! - `bundles`: stores the claims of frameworks, many in one record.
//! - `frameworks`: carries out the commands of a framework's leader.
//! - `gangs`: starts and stops the members of gangs.
//! - `container`: adapts a container to this machine and to its namespace.
//! - `cpu`: reports the CPU use of autoscaled tasks.
//! - `stop`: stops tasks, after a drain period where one is configured.
//! - `senders`: extends that period until the other machines have stopped sending traffic to the task.
//! - `open_requests`: extends that period until the requests from proxies have ended.
//! - `order`: holds back a stop until the task's dependents have ended.
//! - `file_servers`: stops the clients of a file server before it.
//! - `budget`, `permits`: keep voluntary stops within the disruption budgets of their services.
//! - `shared_network`: places and stops the tasks that join the network namespace of another.
//! - `repair`: derives the specs of running tasks that were lost with a damaged ledger.
//! - `rights`: draws and returns the rights that tasks need under a hard limit.
//! - `switches`: keeps the users of a mirror running until a drain can switch it over.
//! - `global`: stops the tasks of global services last when the machine drains.
//! - `global_room`: keeps room for global services on a machine that has just become eligible for them.
//! - `joining`: keeps waiting work off a new machine until it knows those services.
//! - `isolation`: stops the tasks that must not run on an isolated machine.
//! - `leases`: acquires leases from the lock group for the tasks that need one.
//! - `volumes`: reserves disk space for this machine's volumes, and finds the tasks that use them.
//! - `traffic`: reports the requests that this machine's proxy serves.
//! - `samples`: passes on the measured use of tasks.
//! - `peaks`: reports the peak use of services to their stewards.
//! - `oom_kills`: reports the processes of running tasks that the kernel has killed.
//! - `spare`: estimates the spare capacity, and evicts spare tasks.
//! - `fitness`: publishes the abilities that this machine lacks, and gives up the claims that need them.
//! - `machine`: follows this machine's description and measurements.

mod budget;
mod bundles;
mod claims;
mod container;
mod conversions;
mod cpu;
mod disk;
mod failed_starts;
mod file_servers;
mod finished;
mod fitness;
mod frameworks;
mod gangs;
mod global;
mod global_room;
mod history_share;
mod holds;
mod isolation;
mod joining;
mod leases;
mod live_changes;
mod machine;
mod offers;
mod oom_kills;
mod open_requests;
mod order;
mod orphans;
mod peaks;
mod permits;
mod prepare;
mod quota;
mod repair;
mod replicas;
mod required_ports;
mod resize;
mod rights;
mod samples;
mod senders;
mod shared_network;
mod spare;
mod start_rate;
mod stop;
mod switches;
mod task_spec;
mod tasks;
mod tied;
mod traffic;
mod turns;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) use self::conversions::follows_dependencies;
use crate::base::ids::{AppId, ClaimId, VolumeId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::state::Applied;
use crate::ledger::record::Kind;
use crate::market::bidder::Bidder;
use crate::model::{Claim, Range};
use crate::wire::{Message, StopReason};
pub(super) use cpu::report_cpu;

/// How long a gang's claim waits for the command to start, in ms.
const GANG_HOLD_MS: u64 = 30_000;

/// The state of this machine's tasks and of its executor.
#[derive(Debug, Default)]
pub(crate) struct Agent {
    /// This machine's capacity, reservations and claims.
    bidder: Bidder,
    /// The ended claims that have left the bidder.
    finished: BTreeMap<ClaimId, Arc<Claim>>,
    start_rate: start_rate::StartRate,
    bundles: bundles::Bundles,
    quotas: quota::Quotas,
    disk: disk::DiskLimits,
    turns: turns::Turns,
    tied: tied::TiedServices,
    global_room: global_room::GlobalRoom,
    joining: joining::Joining,
    switches: switches::Switches,
    converted: conversions::ConvertedTasks,
    evictions: spare::Evictions,
    /// The replacements that stewards have asked this machine to prepare.
    preparations: prepare::LocalPreparations,
    rights: rights::Rights,
    permits: permits::PermitState,
    order: order::StopOrder,
    senders: senders::Senders,
    orphans: orphans::Orphans,
    proxy: traffic::ProxyUse,
    peaks: peaks::Peaks,
    oom_kills: oom_kills::OomKills,
    resizes: resize::Resizes,
    outgoing: required_ports::Outgoing,
    withheld_ports: required_ports::WithheldPorts,
    /// Images that are present on this machine.
    images: BTreeSet<String>,
    /// The volumes that users have created or restored since this peer started, and that no task has used.
    unused_volumes: BTreeSet<VolumeId>,
    /// The disk is full, so new tasks would fail.
    disk_full: bool,
    /// The bytes that are left on the disk, once they have been measured.
    disk_free: Option<u64>,
    /// The same for the volumes, if they have a disk of their own.
    volume_disk_free: Option<u64>,
    null: bool,
    /// The executor has reported all tasks left by earlier runs of this peer.
    found: bool,
    cleanup_ms: u64,
    /// Containers without a claim that are being stopped. They use capacity that is not accounted for.
    strays: BTreeSet<ClaimId>,
    /// The reason why this machine cannot run tasks, from its description.
    no_executor: Option<String>,
    /// Stopping claims that receive no new traffic, each with the monotonic end of its drain period in ms.
    draining: BTreeMap<ClaimId, u64>,
    /// Stopping claims that have had their time for open requests, or have it now.
    awaited: BTreeSet<ClaimId>,
    /// Global tasks that stop once the other tasks of this draining machine have ended.
    deferred: BTreeMap<ClaimId, StopReason>,
    /// The monotonic time until which stop commands from a cancelled drain may still arrive, in ms.
    stale_stops_until_ms: u64,
    /// Claims with a lease that was requested and not yet released.
    leases: BTreeSet<ClaimId>,
    /// The earliest run-time deadline of any task, as monotonic time in ms.
    overdue_ms: Option<u64>,
    /// Capacity was freed, and pending services may fit now.
    capacity_freed: bool,
    /// Capacity was freed, and the waiting solicitations have not been answered since.
    has_stale_waiting: bool,
    /// The monotonic time since which this machine has been isolated, in ms.
    isolated_since_ms: Option<u64>,
    /// Services that recently got an offer, each with the monotonic time before which it gets no other, in ms.
    offered: BTreeMap<(AppId, String), u64>,
    /// The address range of the task network, from this machine's description.
    task_range: Option<Range>,
}

impl Agent {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.draining
            .values()
            .copied()
            .chain([self.cleanup_ms])
            .chain(self.overdue_ms)
            .chain(self.has_stale_waiting.then_some(0))
            .chain(self.quotas.deadline())
            .chain(self.bundles.deadline())
            .chain(self.turns.again_ms)
            .chain(self.resizes.due_ms)
            .chain(self.preparations.deadline())
            .chain(self.rights.deadline())
            .chain(self.permits.deadline())
            .chain(self.order.deadline())
            .chain(self.global_room.deadline())
            .chain(self.joining.until_ms)
            .chain(self.senders.deadline())
            .chain(self.bidder.deadline())
            .min()
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.disk_full
    }

    /// Takes over an ended claim that another daemon of this identity wrote, so that it is dropped in time.
    pub(super) fn restore_finished(&mut self, claim: Claim) {
        self.bidder.restore(claim, None);
    }

    pub(crate) fn bidder(&self) -> &Bidder {
        &self.bidder
    }

    /// The address range of the task network, if this machine has one.
    pub(super) fn task_range(&self) -> Option<Range> {
        self.task_range
    }

    /// Adopts the address range from a new description of this machine.
    pub(super) fn set_task_range(&mut self, range: Option<Range>) {
        self.task_range = range;
    }

    pub(super) fn observe(&mut self, env: &mut Env, applied: &Applied) {
        match applied {
            Applied::Machine { owner, life, .. } if *owner == env.cx.me() => {
                self.keep_global_room(env);
                self.joining.machine_changed(env, *life);
            }
            Applied::Document { app, is_old, .. } => {
                self.follow_global_services(env, app);
                if *is_old {
                    self.joining.document_synced(env);
                }
            }
            Applied::Departure { by, peer, .. } => self.forfeit_rights(env, *by, *peer),
            Applied::Namespace { name } => {
                self.limit_changed(env, name);
                // Pending services may be entitled to this machine's free capacity now.
                self.capacity_freed = true;
            }
            // A steward that has learned of the end first may have been declined here.
            Applied::Restore { .. } => self.capacity_freed = true,
            Applied::Shortage { owner, namespace, exists } => self.shortage_changed(env, *owner, namespace, *exists),
            Applied::VolumeSize { owner, before, size } if *owner == env.cx.me() => {
                self.bidder.resize_volume(*before, *size);
                self.capacity_freed |= size < before;
            }
            _ => {}
        }
    }

    /// Writes a record that only the agent follows, and observes it at once. The agent may bid again in this step.
    fn write_and_observe(&mut self, env: &mut Env, kind: Kind, id: &str, value: Option<Vec<u8>>, urgency: Urgency) {
        if let Some(applied) = env.write_for_caller(kind, id, value, urgency) {
            self.observe(env, &applied);
        }
    }

    pub(super) fn tick(&mut self, env: &mut Env) {
        self.follow_holds(env);
        env.review_kept_rooms();
        self.capacity_freed |= std::mem::take(&mut env.kept_rooms.has_released);
        let (late, freed) = self.bidder.expire(env.cx.now().ms);
        for (steward, decline) in late {
            env.cx.send(steward, Message::Decline(decline));
        }
        if freed {
            self.offer_again_soon(env);
        }
        if std::mem::take(&mut self.has_stale_waiting) || freed {
            let again = self.bidder.look_again();
            self.solicited_again(env, again);
        }
        for claim in self.bidder.forsaken(env.cx.now().ms) {
            self.bidder.go(&claim);
            self.stop_claim(env, claim, StopReason::Ungathered);
        }
        self.expire_preparations(env);
        self.expire_global_room(env);
        self.joining_tick(env);
        self.follow_apps(env);
        self.publish_withheld_ports(env);
        self.resize_tick(env);
        self.quota_tick(env);
        self.spare_tick(env);
        self.isolation_tick(env);
        self.permits_tick(env);
        self.stop_deferred(env);
        self.release_stops(env);
        self.senders_tick(env);
        self.stop_drained(env);
        self.stop_overdue(env);
        self.rights_tick(env);
        self.clean_bundles(env);
        let is_due = self.turns.again_ms.take_if(|again_ms| *again_ms <= env.cx.now().ms).is_some();
        if std::mem::take(&mut self.capacity_freed) || is_due {
            self.offer_capacity(env);
        }
        self.clean_finished(env);
    }
}

#[cfg(test)]
impl Agent {
    pub(super) fn set_capacity(&mut self, capacity: crate::model::Resources) {
        self.bidder.capacity = capacity;
    }
}
