//! The messages between a steward and the bidders in an auction. Each is idempotent, keyed by its bid or auction
//! number.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::codec::is_default;
use crate::base::ids::{AppId, BidId, ClaimId, PeerId};
use crate::model::access::Role;
use crate::model::constraint::Constraint;
use crate::model::gpus::GpuSelection;
use crate::model::rank::Rank;
use crate::model::{Container, Guard, NetworkMode, OnLost, PortSpec, PullPolicy, Resources, ServiceRef};

/// A steward's request for bids on a number of identical tasks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Solicit {
    /// The auction number, which is unique per steward.
    pub auction: u64,
    pub app: AppId,
    pub service: String,
    /// The number of tasks to place.
    pub count: u32,
    pub need: Resources,
    pub priority: i32,
    /// The position in the queue of pending tasks.
    pub rank: Rank,
    pub image: String,
    /// The permissions that a machine must grant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub asks: Vec<String>,
    /// The constraints that a machine must meet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<Constraint>,
    /// The maximum number of the service's tasks per machine. 0 means no limit.
    #[serde(default)]
    pub max_per_machine: u32,
    /// Services whose tasks must not be on the same machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart_from: Vec<ServiceRef>,
    /// The named volumes that the tasks use, each with whether it must already exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<(String, bool)>,
    /// The ingress ports. On a machine without a task network, only one task can use each of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The GPUs to which the share in `need` applies. Without a selection, the machine chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<GpuSelection>,
    /// Whether the tasks are a gang, placed all together or not at all. Reservations then last longer.
    #[serde(default)]
    pub gang: bool,
    /// Set for a gang that did not fit into free capacity. Machines may then offer preemption even if some copies fit
    /// without it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub presses: bool,
    /// The claims that the steward plans to preempt because of a quota. The machine verifies the plan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub victims: Vec<ClaimId>,
    /// Whether no other namespace could preempt the tasks: see [`crate::model::Claim::pinned`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// Excludes machines that have had no contact with any other for this long, in ms.
    #[serde(default)]
    pub stop_when_isolated_ms: Option<u64>,
    /// The time between the request and the steward's decision, in ms.
    pub deadline_ms: u64,
}

/// A machine's bid. The machine reserves the capacity in memory until the reservation expires.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Bid {
    pub auction: u64,
    pub bid: BidId,
    /// The number of copies reserved.
    pub count: u32,
    /// The machine's own rating, from information that only it has. Higher is better.
    pub score: i64,
    /// The estimated time until a task runs, in ms. It is 0 if the image is present.
    pub start_estimate_ms: u64,
    /// The cost of the preemptions that the bid requires. `None` if there is free capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost: Option<Cost>,
}

/// An unsolicited bid. A machine with free capacity sends it to the steward of the first pending service that fits. It
/// is valid as long as its reservation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Offer {
    pub app: AppId,
    pub service: String,
    /// The [`crate::model::ServiceSpec::revision`] on which the machine based the bid.
    pub revision: u64,
    pub bid: Bid,
}

/// A machine's response that it will not bid.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Decline {
    pub auction: u64,
    pub reason: DeclineReason,
}

/// The reason why a machine does not bid, as shown by `rialto explain`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeclineReason {
    /// The machine's total capacity in this dimension is too small for one task.
    TooSmall(String),
    /// The machine has too little free in this dimension.
    Full(String),
    Draining,
    /// The machine does not meet this constraint.
    Constraint(String),
    /// The machine does not grant this permission.
    Forbidden(String),
    /// The machine already runs this maximum number of the service's tasks.
    Crowded(u32),
    /// The machine runs a task of this service, which an anti-affinity rule excludes.
    Apart(String),
    /// A volume that the task uses is on the machine `on`. If `on` is `None`, the volume does not exist.
    Volume {
        volume: String,
        on: Option<String>,
    },
    /// The free capacity is reserved for work that is ahead in the queue.
    Queued,
    /// The quota of the namespace does not allow the task, for this reason.
    Quota(String),
    /// The policy of the namespace does not allow the task, or the namespace does not exist.
    Policy(String),
    /// The namespace has a hard limit, and the machine lacks the rights.
    Rights(Shortfall),
    /// The machine has been isolated for longer than the service allows.
    Isolated,
    /// The machine cannot run tasks, for this reason.
    NoExecutor(String),
    /// Neither the machine nor any peer that it knows has this image.
    NoImage(String),
    /// The machine does not support the request, because it belongs to another cluster or version.
    Unsupported(String),
}

/// The amounts of the dimension in which a machine lacks rights under a hard limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct Shortfall {
    pub dimension: String,
    /// The task's need.
    pub need: u64,
    /// The machine's unused rights.
    pub spare: u64,
    pub limit: u64,
    /// The rights of all machines. `None` if the machine cannot reach a quorum of the lock group.
    pub held: Option<u64>,
}

/// Values of [`DeclineReason::Full`] that are not resource names. They are part of the wire format.
#[doc(hidden)]
pub mod full {
    /// The machine's disk is nearly full.
    pub const DISK: &str = "disk";
    /// All task addresses of the machine are in use.
    pub const ADDRESSES: &str = "addresses";
    /// The machine has accepted too many tasks recently.
    #[doc(hidden)]
    pub const START_RATE: &str = "start rate";
    /// Ordinary tasks or the host use the memory that is not reserved.
    #[doc(hidden)]
    pub const MEMORY_IN_USE: &str = "memory in use";
    /// The machine has just evicted spare tasks for lack of memory.
    #[doc(hidden)]
    pub const AFTER_EVICTION: &str = "after an eviction";
    /// Open bids have reserved the free capacity.
    pub const RESERVED: &str = "reserved for others";
}

/// The start of a [`DeclineReason::NoExecutor`] that concerns only the tasks which need some ability.
#[doc(hidden)]
pub const INABILITY: &str = "it cannot ";

impl std::fmt::Display for DeclineReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DeclineReason::TooSmall(dimension) => write!(f, "too small: {dimension}"),
            DeclineReason::Full(dimension) => write!(f, "full: {dimension}"),
            DeclineReason::Draining => f.write_str("draining"),
            DeclineReason::Constraint(constraint) => write!(f, "not {constraint}"),
            DeclineReason::Forbidden(ask) => write!(f, "does not allow {ask}"),
            DeclineReason::Crowded(most) => write!(f, "at most {most} of its tasks on one machine"),
            DeclineReason::Apart(other) => write!(f, "apart from {other}"),
            DeclineReason::Volume { volume, on: Some(machine) } => write!(f, "volume {volume} is on {machine}"),
            DeclineReason::Volume { volume, on: None } => write!(f, "there is no volume {volume}"),
            DeclineReason::Queued => f.write_str("capacity is reserved for tasks ahead in the queue"),
            DeclineReason::Quota(reason) | DeclineReason::Policy(reason) => f.write_str(reason),
            DeclineReason::Rights(Shortfall { dimension, held: Some(_), .. }) => write!(f, "hard limit: {dimension}"),
            DeclineReason::Rights(_) => f.write_str("hard limit: no spare rights, and no quorum of the lock group"),
            DeclineReason::Isolated => f.write_str("isolated from all other machines"),
            DeclineReason::NoExecutor(reason) => match reason.strip_prefix(INABILITY) {
                Some(action) => write!(f, "cannot {action}"),
                None => write!(f, "cannot run tasks: {reason}"),
            },
            DeclineReason::NoImage(image) => write!(f, "image {image} not found"),
            DeclineReason::Unsupported(what) => write!(f, "not supported: {what}"),
        }
    }
}

/// Tells a machine to release its reservation, or the part that was not awarded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Release {
    pub auction: u64,
    pub bid: BidId,
}

/// The steward's award to a winning bidder: the slots, and the task to run in them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Award {
    pub auction: u64,
    pub bid: BidId,
    pub app: AppId,
    pub service: String,
    pub revision: u64,
    pub slots: Vec<Slot>,
    /// For a framework, the details of each slot's task.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub launches: Vec<super::framework::Launch>,
    pub image: String,
    /// The digest of the manifest to run.
    #[serde(default)]
    pub image_digest: Option<String>,
    /// Machines that have the image.
    pub image_at: Vec<PeerId>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub pull: PullPolicy,
    pub command: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub ports: Vec<PortSpec>,
    pub limits: Resources,
    #[serde(default, skip_serializing_if = "Container::is_usual")]
    pub container: Container,
    pub grace_ms: u64,
    pub priority: i32,
    pub on_lost: OnLost,
    /// Whether the claims must wait for the steward's signal to start.
    #[serde(default)]
    pub gang: bool,
    #[serde(default)]
    pub stop_when_isolated_ms: Option<u64>,
    #[serde(default)]
    pub network_mode: NetworkMode,
    /// The service's virtual address, if the stable addresses of its replicas follow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_address: Option<std::net::Ipv4Addr>,
    #[serde(default)]
    pub drain_ms: u64,
    /// The role of the task's workload identity, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<Role>,
    /// The number of tasks in a run of the service.
    #[serde(default)]
    pub count: u32,
    /// The time after which a running attempt fails, in ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// The guarantee that each task must obtain from the lock group before it starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<Guard>,
}

/// One task to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    pub slot: String,
    pub attempt: u32,
    /// For a scheduled or requested run, the number of tasks in that run. Otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub of: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// A machine's final response to an award. It is sent after the claims are durable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AwardResult {
    pub auction: u64,
    pub bid: BidId,
    /// The claim for each slot, in the order of the award, or the reason why there are none.
    pub answer: Result<Vec<(String, ClaimId)>, NackReason>,
}

/// The reason why a machine rejected an award.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NackReason {
    /// The reservation had expired, or the machine was restarted.
    Expired,
    /// The award asked for more than was reserved.
    TooMany,
    /// No host port was free.
    NoPort,
    /// No address of the machine's subnet was free.
    NoAddress,
    Draining,
    /// A volume that the task uses is on another machine.
    Elsewhere,
    /// The tasks to be preempted have changed, and the capacity is no longer available.
    NoRoom,
    /// Another task of the slot still has its volumes.
    VolumeInUse,
}

impl std::fmt::Display for NackReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            NackReason::Expired => "the bid expired",
            NackReason::TooMany => "the award exceeds the bid",
            NackReason::NoPort => "full: ports",
            NackReason::NoAddress => "full: addresses",
            NackReason::Draining => "draining",
            NackReason::Elsewhere => "a volume is on another machine",
            NackReason::VolumeInUse => "the previous task still uses its volume",
            NackReason::NoRoom => "the capacity is no longer available",
        })
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::AwardResult as Verdict;
#[doc(hidden)]
pub use crate::placement::preemption::Cost;
