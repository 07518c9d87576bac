//! Request and response types for checking a deploy, and for a deploy that also sets secrets.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CHANGE_PATTERN, ErrorBody, SecretBody};
use crate::model::AppSpec;

/// The body of `POST /v1/apps/{app}/check`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DeployCheckBody {
    /// The spec, with the images that `POST /v1/apps/{app}/images` has resolved.
    pub spec: AppSpec,
    /// The secrets that the deploy will set, each with its size in bytes.
    #[serde(default)]
    pub secrets: BTreeMap<String, u32>,
    /// The volumes that the client will fill before the deploy, as `APP/NAME`.
    #[serde(default)]
    pub seeded: Vec<String>,
    /// The services whose images the client will import before the deploy.
    #[serde(default)]
    pub built: Vec<String>,
    /// The size in bytes of each path that ships with the app, by its digest in the form `sha256:HEX`.
    #[serde(default)]
    pub shipped: BTreeMap<String, u64>,
    /// The services that the deploy updates. The default is all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
}

/// The response of `POST /v1/apps/{app}/check`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DeployCheck {
    /// The error that the deploy would get.
    pub refusal: Option<ErrorBody>,
    /// The error that a wait would get after the deploy, because no known machine could run a service.
    pub unplaceable: Option<ErrorBody>,
    /// Whether a job whose limits change keeps its finished tasks. Every member must support that.
    #[serde(default)]
    pub keeps_revisions: bool,
}

/// The body of `POST /v1/apps/{app}/deploy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SecretDeployBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    pub change: String,
    /// The spec, with the images that `POST /v1/apps/{app}/images` has resolved.
    pub spec: AppSpec,
    /// The secrets to set, by name.
    pub secrets: BTreeMap<String, SecretBody>,
    /// Updates only these services. The others stay as they are deployed, whatever `spec` says about them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
}
