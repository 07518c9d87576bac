//! Request and response types for apps: specs, history, rollouts, explanations and events.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::AppSpec;

/// The form of the `change` of a request, as a regular expression.
pub const CHANGE_PATTERN: &str = "^[0-9a-fA-F]{32}$";

/// The body of `PUT /v1/apps/{app}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DeployBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    pub change: String,
    pub spec: AppSpec,
    /// Resolve image tags again, even if the app already has digests for them.
    #[serde(default)]
    pub resolve: bool,
    /// The client has just resolved the images with `POST /v1/apps/{app}/images`, so the peer contacts no registry.
    #[serde(default)]
    pub asked: bool,
}

/// The body of `POST /v1/apps/{app}/images`, which resolves the image names of an app before a deploy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ImagesBody {
    pub spec: AppSpec,
    /// Also resolve the images that the app already has digests for.
    #[serde(default)]
    pub resolve: bool,
}

/// The response of `POST /v1/apps/{app}/images`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Resolved {
    /// The digests by service. A service that is absent keeps its digest.
    pub digests: BTreeMap<String, String>,
    /// The fully qualified names, by service, of images that were named without a registry and that no machine has.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, String>,
    /// One message for each image that could not be resolved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

/// The body of `POST /v1/runs`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RunBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    pub change: String,
    /// The name of the run's app: a DNS label chosen by the client.
    pub app: String,
    /// One or more services. The peer sets `single_run`.
    pub spec: AppSpec,
}

/// The body of `POST /v1/apps/{app}/scale`. Without `service`, it scales all services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ScaleBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    pub change: String,
    #[serde(default)]
    pub service: Option<String>,
    pub replicas: u32,
}

/// The response to any change of an app's document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Changed {
    pub app: String,
    pub generation: u32,
    /// The number of peers that have stored the change, including the responding one.
    pub copies: u32,
    /// Whether the document changed.
    pub changed: bool,
    /// Messages for the user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

/// The response of `GET /v1/apps/{app}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct App {
    pub app: String,
    pub generation: u32,
    pub spec: AppSpec,
    /// The machine whose peer is the app's steward.
    #[serde(default)]
    pub steward: Option<String>,
    /// One message for each field that was set concurrently to different values.
    #[serde(default)]
    pub conflicts: Vec<String>,
}

/// The warning for an app with this many conflicting fields, or `None` if there are none.
pub fn conflict_remark(app: &str, conflicts: usize) -> Option<String> {
    let fields = match conflicts {
        0 => return None,
        1 => "1 field was".to_string(),
        count => format!("{count} fields were"),
    };
    let way_out =
        format!("`rialto history {app}` shows the discarded values, and the next deploy resolves the conflict");
    Some(format!("{app}: {fields} changed concurrently; {way_out}"))
}

/// The response of `GET /v1/apps/{app}/history`, oldest revision first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub app: String,
    pub generation: u32,
    pub revisions: Vec<RevisionRow>,
    pub conflicts: Vec<String>,
}

/// One change to an app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevisionRow {
    /// The id of the change. A unique prefix also identifies it.
    pub revision: String,
    /// The time in RFC 3339, by the clock of the machine that accepted the change.
    pub at: String,
    /// The user who made the change.
    pub author: String,
    /// The machine that accepted the change.
    pub machine: String,
    /// A description of the change.
    pub summary: String,
    /// The app's generation.
    pub generation: u32,
}

/// The body of `POST /v1/apps/{app}/rollback`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RollbackBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    pub change: String,
    /// A revision from the app's history, or a unique prefix of one.
    pub to: String,
}

/// The body of `POST /v1/apps/{app}/run`, which starts another run of a batch service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DispatchBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    pub change: String,
    pub service: String,
}

/// The body of `POST /v1/apps/{app}/rollout`. Without `service`, it applies to the only active rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RolloutBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    pub change: String,
    #[serde(default)]
    pub service: Option<String>,
    /// `pause`, `resume`, `promote` or `rollback`.
    pub action: String,
}

/// The response of `GET /v1/apps/{app}/rollout`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rollouts {
    pub rollouts: Vec<RolloutRow>,
}

/// The phase of a rollout that cannot begin until a dependency meets its condition.
pub const ROLLOUT_WAITING: &str = "waiting";

/// The status of a service's latest rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RolloutRow {
    pub service: String,
    /// `waiting` for a dependency, `going`, `canary`, `paused`, `failed`, `reverting` or `done`.
    pub phase: String,
    /// The number of tasks at the new revision.
    pub updated: u32,
    /// The desired number of tasks.
    pub total: u32,
    /// The number of tasks that failed while they were monitored.
    pub failed: u32,
    /// Whether this rollout is a rollback.
    pub back: bool,
    /// The old revision in hexadecimal.
    pub from: String,
    /// The new revision in hexadecimal.
    pub to: String,
    /// Why the rollout has stopped, why it cannot replace the next task, or why it fell back to stop-first. In the
    /// phase `going` with `failed` above 0, it is the error of a replacement that could not be prepared. A rollback
    /// keeps its cause here if that was the limit on 5xx responses, or an image that could not be pulled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The response of `GET /v1/apps`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Apps {
    pub apps: Vec<App>,
}

/// The response of `GET /v1/explain/{name}`: why the tasks of an `app`, `app.service` or `app.service.slot` are
/// pending.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Explanation {
    pub app: String,
    pub generation: u32,
    /// The machine whose peer is the app's steward.
    pub steward: Option<String>,
    /// The machine whose peer produced this explanation.
    pub told_by: String,
    /// Whether that peer is the steward. Only the steward knows the auction responses; other peers use the ledger.
    pub by_steward: bool,
    pub services: Vec<ServiceExplained>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

/// The explanation for one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceExplained {
    pub service: String,
    /// The number of desired tasks, of which some are `running`, `finished` or `waiting`.
    pub wanted: u32,
    pub running: u32,
    pub finished: u32,
    pub waiting: u32,
    /// The resources that one task reserves.
    pub need: BTreeMap<String, u64>,
    /// Messages about how volumes restrict the placement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Messages about the steward's placement attempts, pending replacements and unhealthy tasks.
    pub steward: Vec<String>,
    /// The first 100 pending tasks.
    pub tasks: Vec<WaitingTask>,
    /// The reasons why machines do not accept the unplaced tasks, most common first.
    pub machines: Vec<MachineReason>,
}

/// A pending task and the reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WaitingTask {
    pub task: String,
    pub why: String,
}

/// The machines that do not accept a task for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineReason {
    /// `full`, `too-small`, `port`, `reserved`, `constraint`, `forbidden`, `draining`, `down`, `suspect`, `restarting`,
    /// `no-executor`, `no-image`, `start-rate`, `quota`, `queued`, `held`, `hard-limit`, `no-quorum`, `silent`, `bid`,
    /// `fits` or `declined`.
    pub code: String,
    pub text: String,
    pub count: u32,
    /// The names of the first 64 machines.
    pub machines: Vec<String>,
}

/// The response of `GET /v1/apps/{app}/events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AppEvents {
    pub events: Vec<AppEvent>,
}

/// An event of an app. Every peer stores the last 100 events that each peer recorded for the app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AppEvent {
    /// An id that is the same at every peer and sorts by time.
    pub id: String,
    /// The time in RFC 3339, by the majority of clocks among the recording peer's neighbours.
    pub at: String,
    /// The machine that recorded the event.
    pub machine: String,
    /// The kind of the event.
    pub what: String,
    /// What the event concerns.
    pub subject: String,
    /// A description for users.
    pub text: String,
    /// A cursor to pass as `after` to any peer. It also yields older events that arrive late. In a list, only the last
    /// event has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
