//! Request and response types for machines, cluster status, rebalancing, invitations and diagnostics.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The `where` of the error that `GET /v1/healthz` returns while the peer's disk is full or stalled.
pub const DISK_FAULT: &str = "disk";

/// The response of `GET /v1/machines`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Machines {
    pub machines: Vec<MachineRow>,
}

/// The body of `PATCH /v1/machines/{machine}/labels`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MachineLabels {
    /// The labels to change. `null` removes a label, and the machine's other labels stay.
    pub labels: BTreeMap<String, Option<String>>,
}

/// One row of `rialto machine ls`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MachineRow {
    pub name: String,
    /// The peer id in hexadecimal.
    pub id: String,
    /// `alive`, `suspect`, `down`, `draining`, `left` or `no-executor`.
    pub state: String,
    pub address: Option<String>,
    /// The CPU capacity, in thousandths of a core.
    pub cpu_millis: u64,
    /// The memory capacity.
    pub memory_bytes: u64,
    /// The unreserved CPU capacity.
    pub cpu_millis_free: u64,
    /// The unreserved memory.
    pub memory_bytes_free: u64,
    /// The size of the disk that tasks write to, or 0 if the machine does not report it.
    #[serde(default)]
    pub disk_bytes: u64,
    /// The disk space that is neither reserved nor in use: the unreserved space, or the disk's free space if that is less.
    #[serde(default)]
    pub disk_bytes_free: u64,
    /// GPUs and other countable resources.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<ResourceRow>,
    pub labels: BTreeMap<String, String>,
    pub version: String,
    /// The seconds since the peer's current incarnation began.
    pub age_seconds: u64,
    /// The offset of the machine's wall clock from the majority, in ms. For a machine that exchanges no heartbeats with
    /// the responding peer, it is self-reported and present only from one second upwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// The reason why the machine cannot run tasks, or some kinds of tasks.
    #[serde(default)]
    pub reason: Option<String>,
    /// Whether this is the responding peer.
    #[serde(default)]
    pub this: bool,
    /// The number of this machine's records that the responding peer holds. `machine rm --last` takes this number.
    #[serde(default)]
    pub written: u64,
}

/// A countable resource of a machine. A GPU counts as free only if no part of it is reserved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ResourceRow {
    pub name: String,
    pub total: u64,
    pub free: u64,
}

/// The response of `GET /v1/status`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    pub cluster_id: String,
    /// The responding machine.
    pub machine: String,
    pub version: String,
    pub machines_alive: u32,
    pub machines_known: u32,
    pub tasks_running: u32,
    pub tasks_pending: u32,
    /// The number of replacements that the mass-failure guard is holding.
    pub holding_back: u32,
    /// The time in ms until the held replacements proceed, if a hold has an end.
    #[serde(default)]
    pub holding_back_ms: Option<u64>,
    /// Messages about problems, such as a DNS port in use or a missing capability.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The counts of rejected input since the peer started, by kind.
    #[serde(default)]
    pub refused: BTreeMap<String, u64>,
    /// The subnet of this machine's tasks. It is absent if they use the host network.
    #[serde(default)]
    pub subnet: Option<String>,
    /// The routes from this machine to the tasks of other machines.
    #[serde(default)]
    pub links: Vec<LinkRow>,
}

/// The route from one machine to the tasks of another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LinkRow {
    /// The other machine's name.
    pub machine: String,
    /// The subnet of its tasks.
    pub subnet: String,
    /// `direct` on a shared network segment that carries the packets of tasks, `vxlan` on another plain route, and
    /// `tunnel` or `relayed` on an encrypted one.
    pub path: String,
    /// The other machine's address.
    pub via: String,
    /// Whether task traffic on this route is encrypted.
    pub encrypted: bool,
}

/// The response of `GET /v1/rebalance`, which plans moves, and of `POST /v1/rebalance`, which starts them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rebalance {
    pub before: EvennessRow,
    pub after: EvennessRow,
    pub moves: Vec<MoveRow>,
    /// Whether the moves were sent to the stewards.
    pub begun: bool,
}

/// A measure of how evenly machines are loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EvennessRow {
    /// The utilisation of the fullest machine's scarcest resource, in thousandths.
    pub fullest_permille: u64,
    /// The same for the emptiest machine.
    pub emptiest_permille: u64,
    /// The free GPU capacity that typical tasks cannot use, in thousandths of a GPU.
    pub stranded_gpu_milli: u64,
}

/// A planned move of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MoveRow {
    /// `app.service.slot`, or `volume NAME` for the primary of a mirror.
    pub task: String,
    pub from: String,
    pub to: String,
    /// The benefit of the move minus its cost, in thousandths of a machine's scarcest resource or of a GPU.
    pub pays: i64,
}

/// The body of `POST /v1/invitations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteBody {
    pub ttl_seconds: u64,
    pub uses: u32,
}

/// The response of `POST /v1/invitations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invited {
    /// The join token (`rialto1.…`). Any machine that has it can join.
    pub token: String,
    pub expires_at: String,
    pub uses: u32,
}

/// The response of `GET /v1/events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Events {
    pub events: Vec<EventRow>,
}

/// An event that this peer observed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventRow {
    /// Increases with each event of this peer.
    pub id: u64,
    /// The time in RFC 3339.
    pub at: String,
    /// The kind of the event.
    pub what: String,
    /// What the event concerns.
    pub subject: String,
    /// A description for users.
    pub text: String,
}

/// The response of `GET /v1/doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Doctor {
    pub checks: Vec<Check>,
}

/// The result of one diagnostic check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    pub name: String,
    /// `ok`, `warning` or `failed`.
    pub result: String,
    pub text: String,
}
