//! Request and response types for the local paths that an app mounts.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::AppSpec;

/// The body and the response of `POST /v1/files/missing`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BlobList {
    /// Digests as `sha256:HEX`.
    pub blobs: Vec<String>,
}

/// The response of `POST /v1/files/{name}/copies`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct FileCopies {
    /// The number of machines that store the content.
    pub copies: u32,
    /// One message for each machine that failed to store a copy.
    pub failures: Vec<String>,
}

/// The body of `POST /v1/apps/{app}/volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct VolumePlacementBody {
    pub spec: AppSpec,
    /// The volumes that the client will fill before the deploy, as `APP/NAME`.
    #[serde(default)]
    pub seeded: Vec<String>,
}

/// The response of `POST /v1/apps/{app}/volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct VolumePlacement {
    /// The volumes to create before the deploy, each with the name of its machine.
    pub machines: BTreeMap<String, String>,
}
