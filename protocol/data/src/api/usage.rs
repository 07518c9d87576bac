//! The response of `GET /v1/usage`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::Resources;

/// The allocation and the measured use of the caller's namespaces. Amounts are in the dimensions of quotas.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct ClusterUsage {
    /// The total capacity of the machines that are up and accept tasks.
    pub capacity: Resources,
    pub namespaces: Vec<UsageRow>,
    /// The machines that have tasks or volumes of these namespaces and gave no measurement. `used` lacks those.
    #[serde(default)]
    pub unanswered: Vec<String>,
}

/// One namespace's part of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct UsageRow {
    pub namespace: String,
    /// The reservations of its tasks. Disk space includes the sizes of its volumes and, under a disk limit, its images.
    pub allocated: Resources,
    /// The part of `allocated` that spare tasks reserve. It counts against the limit, but not against the guarantee.
    #[serde(default, skip_serializing_if = "crate::base::codec::is_default")]
    pub spare: Resources,
    /// The CPU and the memory that its tasks were measured to use, and the disk space of its volumes, writable layers
    /// and images.
    pub used: Resources,
    pub guaranteed: Resources,
    /// The maximum amounts. A dimension that is absent is unlimited.
    pub limit: Resources,
    /// Whether the limit also holds during a partition.
    pub hard: bool,
    pub weight: u32,
    /// Its dominant share: the largest part that it holds of any one resource, from 0 to 1.
    pub share: f64,
    /// That resource. `None` if nothing is allocated.
    pub dominant_resource: Option<String>,
    /// The number of tasks that wait for capacity or quota.
    pub pending_tasks: u64,
}
