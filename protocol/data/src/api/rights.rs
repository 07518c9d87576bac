//! The responses about the rights under hard limits.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::Resources;

/// The response of `GET /v1/namespaces/{name}/rights`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct NamespaceRights {
    /// The hard limit that is in force.
    pub limit: Resources,
    /// The rights of all machines, used or spare.
    pub held: Resources,
    /// The machines with the most rights.
    pub machines: Vec<MachineRights>,
    /// The number of further machines with rights.
    pub unlisted: u32,
}

/// One machine's rights in a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct MachineRights {
    pub machine: String,
    pub id: String,
    /// The machine's state, as in [`super::MachineRow`].
    pub state: String,
    pub held: Resources,
    /// The part that its tasks use, according to the ledger.
    pub used: Resources,
}

/// The response of `POST /v1/machines/{machine}/declare-off`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DeclaredOff {
    pub machine: String,
    /// The namespaces with a hard limit. The machine now has no rights in any of them.
    pub namespaces: Vec<String>,
}

impl DeclaredOff {
    pub fn new(machine: String, namespaces: Vec<String>) -> Self {
        Self { machine, namespaces }
    }
}
