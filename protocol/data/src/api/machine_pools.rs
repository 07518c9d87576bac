//! The API types of machine pools.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::machine_pool::PoolSpec;

/// The response of `GET /v1/pools`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Pools {
    pub pools: Vec<PoolRow>,
}

/// A pool and its machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct PoolRow {
    pub spec: PoolSpec,
    /// `active`, `paused` or `removing`.
    pub state: String,
    /// The machine that makes the pool's decisions and calls its provider.
    pub controller: Option<String>,
    /// The machines that have joined.
    pub machines: Vec<PoolMachineRow>,
    /// The number of machines that were requested and have not joined.
    pub starting: u32,
    /// The number of machines that the provider has yet to delete, or that a failed call may have created.
    pub deleting: u32,
    /// What keeps the pool from growing or shrinking, one sentence each.
    pub problems: Vec<String>,
}

/// The size of a pool, as `GET /v1/status` reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PoolSummary {
    pub name: String,
    /// `active`, `paused` or `removing`.
    pub state: String,
    /// The number of machines that have joined.
    pub machines: u32,
    /// The number of machines that were requested and have not joined.
    pub starting: u32,
    pub min: u32,
    pub max: u32,
}

impl PoolRow {
    #[doc(hidden)]
    pub fn summary(self) -> PoolSummary {
        let PoolRow { spec, state, machines, starting, .. } = self;
        PoolSummary { name: spec.name, state, machines: machines.len() as u32, starting, min: spec.min, max: spec.max }
    }
}

/// A member of the cluster that a pool has created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct PoolMachineRow {
    /// The name under which the provider knows the machine.
    pub name: String,
    /// The peer id in hexadecimal.
    pub id: String,
    /// `alive`, `draining` or `down`.
    pub state: String,
    /// Why the pool does not drain the machine even if its tasks fit elsewhere.
    pub kept_because: Option<String>,
}
