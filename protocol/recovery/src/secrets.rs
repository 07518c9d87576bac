//! The request and response types for the secrets of backups.

use std::collections::BTreeMap;

use rialto_data::api::SecretBody;
use rialto_data::model::AppSpec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The `place` of an error about a change of a secret that would cut backups off. `force` overrides such an error.
pub const PLACE_FORCE: &str = "force";

/// The body of `POST /v1/backup-secrets/check`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SecretCheckBody {
    pub app: String,
    pub spec: AppSpec,
    /// The secrets that the deploy would set, by name.
    pub secrets: BTreeMap<String, SecretBody>,
}

/// The response of `POST /v1/backup-secrets/check`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SecretCheck {
    /// What is wrong with the secrets of backups that the deploy would not set.
    pub warnings: Vec<String>,
}
