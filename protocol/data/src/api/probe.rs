//! The results of the network test of `rialto doctor`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Check;

/// The response of `POST /v1/doctor/probe`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ProbeReport {
    pub checks: Vec<ProbeCheck>,
}

/// The result of one check of the network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ProbeCheck {
    pub name: String,
    /// `ok`, `warning` or `failed`.
    pub result: String,
    pub text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cure: Option<FirewallCure>,
}

/// The commands that open a machine's firewall.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct FirewallCure {
    pub machine: String,
    /// The machine's bridge. A client that has this interface runs on the machine.
    pub bridge: String,
    /// The commands to run there as root, each as a program and its arguments.
    pub commands: Vec<Vec<String>>,
    /// A side effect, or a further step that makes the change permanent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl ProbeCheck {
    pub fn ok(name: &str, text: impl Into<String>) -> Self {
        Self { name: name.into(), result: "ok".into(), text: text.into(), cure: None }
    }

    pub fn warning(name: &str, text: impl Into<String>) -> Self {
        Self { result: "warning".into(), ..Self::ok(name, text) }
    }

    pub fn failed(name: &str, text: impl Into<String>) -> Self {
        Self { result: "failed".into(), ..Self::ok(name, text) }
    }
}

impl From<Check> for ProbeCheck {
    fn from(Check { name, result, text }: Check) -> Self {
        Self { name, result, text, cure: None }
    }
}

impl FirewallCure {
    pub fn new(machine: String, bridge: String, commands: Vec<Vec<String>>, note: Option<String>) -> Self {
        Self { machine, bridge, commands, note }
    }
}
