//! The requests and responses of `/v1/upgrade`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `POST /v1/upgrade/packages`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct StoredPackage {
    /// The SHA-512 of the file, in hexadecimal.
    pub digest: String,
}

impl StoredPackage {
    pub fn new(digest: String) -> Self {
        Self { digest }
    }
}

/// An uploaded package and its signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignedPackage {
    /// The file's name. That of a Debian package must end in `_ARCH.deb`.
    pub name: String,
    /// The digest that the upload returned.
    pub digest: String,
    /// The output of `ssh-keygen -Y sign -n rialto-package`.
    pub signature: String,
}

impl SignedPackage {
    pub fn new(name: String, digest: String, signature: String) -> Self {
        Self { name, digest, signature }
    }
}

/// The body of `POST /v1/upgrade`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct UpgradeBody {
    pub packages: Vec<SignedPackage>,
    /// The machines to upgrade, by name or ID. The default is all.
    #[serde(default)]
    pub machines: Vec<String>,
    /// The machines to leave out.
    #[serde(default)]
    pub skip: Vec<String>,
    /// How long the new version must stay healthy on each machine. The default is ten seconds.
    #[serde(default)]
    pub check_ms: Option<u64>,
}

/// The response of `GET /v1/upgrade`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct UpgradeStatus {
    /// `none`, `running`, `stopped` or `complete`.
    pub state: String,
    pub id: Option<String>,
    /// What the upgrade waits for, or why it has stopped.
    pub detail: Option<String>,
    /// The user who started it.
    pub user: Option<String>,
    /// The time of that, in RFC 3339.
    pub started_at: Option<String>,
    /// The names of the packages.
    pub packages: Vec<String>,
    /// The machines, in the order of their restarts.
    pub machines: Vec<UpgradeMachineRow>,
}

impl UpgradeStatus {
    /// The status of a cluster without an upgrade.
    pub fn none() -> Self {
        Self { state: "none".into(), ..Self::default() }
    }
}

/// One machine of an upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct UpgradeMachineRow {
    pub name: String,
    /// The peer ID in hexadecimal.
    pub id: String,
    /// `preparing`, `ready`, `restarting`, `checking`, `done`, `failed` or `skipped`.
    pub stage: String,
    pub up: bool,
    /// The version that the machine ran when it last reported.
    pub version: Option<String>,
    /// Why the machine has failed, or is not ready yet.
    pub reason: Option<String>,
}
