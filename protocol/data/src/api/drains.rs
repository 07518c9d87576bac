//! The response that describes a machine's drain.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ChangeResult;

/// The response of `GET /v1/machines/{machine}/drain`. Before a drain, it is a forecast. Each list holds sentences.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DrainReport {
    pub machine: String,
    pub draining: bool,
    /// The number of tasks that are going to continue on other machines.
    pub moving: u32,
    /// The tasks that stop without a replacement, or that run to their end on the machine.
    pub warnings: Vec<String>,
    /// The services that pause while their mirror switches over.
    #[serde(default)]
    pub pauses: Vec<String>,
    /// Why the drain cannot end without a user's help.
    pub obstacles: Vec<String>,
    /// What the drain still waits for. It has ended when this is empty.
    pub remaining: Vec<String>,
    /// The result of the machine's latest drain. A machine of protocol 5 records none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<ChangeResult>,
}
