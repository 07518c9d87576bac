//! Request and response types for images and registry logins.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ErrorBody;
use crate::model::health::HealthCheck;

/// The response of `GET /v1/images`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Images {
    pub images: Vec<ImageRow>,
}

/// An image that at least one machine has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImageRow {
    pub name: String,
    pub digest: String,
    pub bytes: u64,
    /// The machines that have the image.
    pub machines: Vec<String>,
}

/// The response of `GET /v1/images/{name}`: an image and its configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImageDetail {
    #[serde(flatten)]
    pub image: ImageRow,
    /// The image's configuration.
    pub says: ImageConfig,
}

/// The configuration of an image. It supplies the defaults for a service's containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ImageConfig {
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// Variables as `NAME=VALUE`.
    pub environment: Vec<String>,
    pub working_dir: String,
    pub user: String,
    pub stop_signal: Option<String>,
    /// The ports that the image declares, such as `80/tcp`. They are informational.
    pub exposed_ports: Vec<String>,
    /// The paths that the image declares as volumes.
    pub volumes: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub health: Option<HealthCheck>,
    /// The digests of the uncompressed layers, base layer first.
    pub layers: Vec<String>,
}

/// One line of the response of `POST /v1/images/{name}/pull` (`application/x-ndjson`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PullLine {
    /// The progress of one layer. The first lines list all layers, base layer first.
    Layer(LayerRow),
    /// The last line of a successful pull.
    Pulled(ImageRow),
    /// The last line of a failed pull.
    Failed(ErrorBody),
}

/// The progress of one layer of a pull.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LayerRow {
    /// The digest of the compressed layer, as `sha256:…`.
    pub digest: String,
    /// The bytes downloaded so far.
    pub bytes: u64,
    pub bytes_total: u64,
    /// `waiting`, `fetching`, `unpacking` or `ready`.
    pub state: String,
}

/// The response of `POST /v1/blobs/{digest}/turn?failed=`: the peer that is elected to download a blob from the
/// registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlobDownloader {
    /// The id of the elected peer, which may be the requesting one.
    pub peer: String,
}

/// The response of `GET /v1/pulls`: the pulls in progress on this machine, or on the machines that are starting tasks
/// of `app`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Pulls {
    pub pulls: Vec<PullRow>,
}

/// A pull in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PullRow {
    pub machine: String,
    /// The image name as services specify it.
    pub image: String,
    /// The compressed bytes downloaded so far.
    pub bytes: u64,
    /// The total compressed size, or 0 until the manifest is known.
    pub bytes_total: u64,
}

/// The response of `DELETE /v1/images/{name}` and `POST /v1/blobs/gc`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Freed {
    pub machines: Vec<FreedRow>,
}

/// The images and disk space that one machine freed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FreedRow {
    pub machine: String,
    /// The removed images.
    pub images: Vec<String>,
    /// The freed disk space in bytes.
    pub bytes: u64,
    /// The error, if the machine freed nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The response of `GET /v1/logins`: the registries with stored credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Logins {
    pub logins: Vec<LoginRow>,
}

/// A registry whose credentials are available to the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LoginRow {
    /// `HOST[:PORT]`.
    pub registry: String,
    /// The time of the login, in RFC 3339.
    pub set_at: String,
}

/// The body of `PUT /v1/logins/{registry}`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LoginBody {
    pub user: String,
    pub password: String,
}

/// Omits the password.
impl std::fmt::Debug for LoginBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LoginBody({}, …)", self.user)
    }
}
