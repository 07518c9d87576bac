//! Claims, the task specifications that executors run, and the outcomes of finished tasks.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::access::Role;
use super::app::PullPolicy;
use super::container::Container;
use super::disruption::PermitWait;
use super::health::Health;
pub use super::ports::PortBinding;
use super::resources::Resources;
use super::singleton::Guard;
use crate::base::codec::is_default;
use crate::base::ids::{BidId, ClaimId, PeerId, TaskId, VolumeId};

/// The state of a claim. A claim ends, and releases its resources, only when its container is gone.
///
/// "Lost" is not a state. Other peers infer it when the claim's machine is down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClaimState {
    #[default]
    Accepted,
    Starting,
    Running,
    Stopping,
    Exited,
    Failed,
    Stopped,
    Preempted,
    Superseded,
}

impl ClaimState {
    /// Whether the container is permanently gone.
    pub fn has_ended(self) -> bool {
        self >= ClaimState::Exited
    }

    /// The state as shown to users.
    pub fn word(self) -> &'static str {
        match self {
            ClaimState::Accepted => "accepted",
            ClaimState::Starting => "starting",
            ClaimState::Running => "running",
            ClaimState::Stopping => "stopping",
            ClaimState::Exited => "exited",
            ClaimState::Failed => "failed",
            ClaimState::Stopped => "stopped",
            ClaimState::Preempted => "preempted",
            ClaimState::Superseded => "superseded",
        }
    }
}

/// The value of a `claim` record: a machine's durable commitment to run one task, and the task's status. Only that
/// machine writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub id: ClaimId,
    pub task: TaskId,
    /// One more than the highest attempt that the steward had seen for the task.
    pub attempt: u32,
    /// For a scheduled or requested run, the number of tasks in that run, even if the service has changed since.
    /// Otherwise 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub of: u32,
    /// For a framework's task, the number that tells it from other tasks with the same id. Otherwise 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub submission: u64,
    /// The bid that became this claim. It lets the machine recognize a retransmitted award.
    pub bid: BidId,
    /// The [`crate::model::ServiceSpec::revision`] that the task runs.
    pub revision: u64,
    pub state: ClaimState,
    /// The resources that are allocated until the claim ends.
    pub need: Resources,
    /// The service's priority at the time of the award. Work with a priority at least ten higher may preempt the claim.
    #[serde(default, skip_serializing_if = "is_default")]
    pub priority: i32,
    /// Whether no other namespace can preempt the task, because it must not run twice. It is set only in a cluster that
    /// uses namespaces or quotas.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// Claims on this machine whose resources this one takes over. It starts after they have ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub takes_over: Vec<ClaimId>,
    /// Whether the task belongs to a gang. It then starts only when the steward reports that all members are accepted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gang: bool,
    #[serde(default)]
    pub ports: Vec<PortBinding>,
    /// The task's IP address. `None` if it uses the host network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// The claim on the same machine whose network namespace the task has joined. The task then has no address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_of: Option<ClaimId>,
    /// The image's manifest digest, once it is known.
    #[serde(default)]
    pub image_digest: Option<String>,
    /// The health status of a running task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub health: Health,
    /// Why the task keeps running although its machine has been asked to stop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permit_wait: Option<PermitWait>,
    /// The earliest start time, in ms since the Unix epoch.
    #[serde(default)]
    pub not_before: Option<u64>,
    /// The fencing token that the lock group issued for the task's start. If it is set, the task may have run.
    #[serde(default)]
    pub fence: Option<u64>,
    /// When the owner accepted the claim, in ms since the Unix epoch. It never changes and breaks ties between
    /// duplicates.
    pub accepted_at: u64,
    /// By the owner's clock, in ms since the Unix epoch.
    #[serde(default)]
    pub started_at: Option<u64>,
    /// By the owner's clock, in ms since the Unix epoch.
    #[serde(default)]
    pub ended_at: Option<u64>,
    /// The exit code, or 128 + n if signal n ended the task.
    #[serde(default)]
    pub exit_code: Option<i32>,
    #[serde(default)]
    pub oom_killed: bool,
    /// A message for users that explains why the task failed or was stopped.
    #[serde(default)]
    pub reason: Option<String>,
    /// Whether a single run's task has ended without any output, so that no peer has to fetch its log.
    #[serde(default, skip_serializing_if = "is_default")]
    pub silent: bool,
}

/// The specification from which an executor runs a task. It stays on the machine and is not part of claims or gossip.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    pub task: TaskId,
    pub attempt: u32,
    pub image: String,
    /// The manifest to run, regardless of what the image name resolves to on this machine.
    #[serde(default)]
    pub image_digest: Option<String>,
    /// Machines that have the image, best first. Empty for `host`.
    #[serde(default)]
    pub image_at: Vec<PeerId>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub pull: PullPolicy,
    #[serde(default)]
    pub command: Vec<String>,
    /// The complete environment, including `PORT` and the `RIALTO_…` variables.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    #[serde(default)]
    pub limits: Resources,
    /// The reserved CPU, in thousandths of a core. It sets the task's share of a busy machine. 0 means unknown.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reserved_cpu_millis: u64,
    /// Container options.
    #[serde(default, skip_serializing_if = "Container::is_usual")]
    pub container: Container,
    /// The role of the task's workload identity, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<Role>,
    /// The time between SIGTERM and SIGKILL, in ms.
    pub grace_ms: u64,
    /// Stops the task when its machine has had no contact with any other for this long, in ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_when_isolated_ms: Option<u64>,
    /// The address in the task's own network namespace. `None` if it uses the host network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// The claim whose network namespace the task joins. `address` is then the address of that claim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_of: Option<ClaimId>,
    /// The time between removing the task from load balancing and stopping it, in ms.
    #[serde(default, skip_serializing_if = "is_default")]
    pub drain_ms: u64,
    /// The local IDs of the named volumes that the task mounts, by stored name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, VolumeId>,
    /// The devices that the claim allocates: GPUs by index, and countable resources.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub takes: BTreeMap<String, u64>,
    /// TCP ports for readiness. A task without a health check receives traffic once its machine sees it listening on
    /// them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub listens: Vec<u16>,
    /// The maximum run time, in ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// The guarantee that the task must obtain from the lock group before it starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<Guard>,
}

/// The result of a finished task. It is stored in the document, so that finished work never runs again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub slot: String,
    /// The revision that ran. A new revision of the service runs again.
    pub revision: u64,
    pub attempt: u32,
    /// `None` if the task never ran or its machine was lost.
    pub exit_code: Option<i32>,
    /// Whether the machine was lost while the task may have been running.
    #[serde(default)]
    pub lost: bool,
    #[serde(default)]
    pub reason: Option<String>,
    /// By the machine's clock, in ms since the Unix epoch.
    #[serde(default)]
    pub ended_at: Option<u64>,
    /// The machine that ran the task.
    #[serde(default)]
    pub machine: Option<PeerId>,
}

impl Outcome {
    /// The sort key for outcomes that several stewards recorded for one slot. The greatest wins: the later attempt,
    /// then deterministic tie-breakers.
    pub fn order(&self) -> impl Ord + '_ {
        let is_good = self.exit_code == Some(0);
        (self.attempt, self.revision, !self.lost, is_good, self.ended_at, self.machine, self.exit_code, &self.reason)
    }
}

/// The status of a task's container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskReport {
    /// The image is being pulled, or the container created.
    Starting,
    /// The container is running the image `image_digest`. This is reported again whenever its health changes. For an
    /// unhealthy task, `ailment` is the result of the last check, if known. It may also describe closed ports, at any health.
    Running { image_digest: Option<String>, started_at: u64, health: Health, ailment: Option<String> },
    /// The container has exited. `exit_code` is 128 + n if signal n ended it.
    Exited { exit_code: i32, oom_killed: bool, ended_at: u64 },
    /// The container was stopped because its lease from the lock group ended.
    Expired { exit_code: i32, ended_at: u64 },
    /// The container never ran, and has been cleaned up.
    Failed { reason: String },
}

impl TaskReport {
    /// Whether the container is gone.
    pub fn is_end(&self) -> bool {
        !matches!(self, TaskReport::Starting | TaskReport::Running { .. })
    }
}
