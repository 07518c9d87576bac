//! Request and response types for volumes and secrets.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::MirrorStatus;

/// The state of a volume whose data has not come back since the cluster was restored from a backup.
pub const VOLUME_AWAITED: &str = "awaited";

/// The state of a volume whose machine is up but cannot find its data.
pub const VOLUME_MISSING: &str = "missing";

/// The released fields of [`VolumeList`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Volumes {
    pub volumes: Vec<VolumeRow>,
}

/// The response of `GET /v1/volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[schemars(rename = "Volumes")]
#[non_exhaustive]
pub struct VolumeList {
    pub volumes: Vec<VolumeDetails>,
    /// The largest number of machines in one site that can store the copy of a volume. Absent with one site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies_per_site: Option<u32>,
}

impl VolumeList {
    /// The volumes without their details.
    pub fn rows(&self) -> Vec<VolumeRow> {
        self.volumes.iter().map(|volume| volume.row.clone()).collect()
    }
}

/// One volume, with what protects its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct VolumeDetails {
    #[serde(flatten)]
    pub row: VolumeRow,
    /// The copies of a block volume. `machine` is then that of its primary copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<MirrorStatus>,
    /// Absent if the volume has no snapshot, and none has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<super::SnapshotSummary>,
    /// The scheduled backup, if the volume has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<super::VolumeBackupStatus>,
    /// Present if the cluster will delete the volume, because a conversion has replaced it with a mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletion: Option<VolumeDeletion>,
}

/// When the cluster deletes a plain volume that a mirror has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct VolumeDeletion {
    /// The earliest time in RFC 3339. Absent until the mirror has been verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// What the deletion waits for apart from that time, as in `the mirror is not healthy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker: Option<String>,
}

/// One volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeRow {
    /// `APP/NAME`, or `NAME` if apps share it.
    pub name: String,
    /// The id in hexadecimal, which is also the name of the volume's directory.
    pub id: String,
    /// The machine that holds it.
    pub machine: String,
    /// `here`, `down` (its machine is down), `given up` (released, or superseded by another volume of this name),
    /// `gone` (its machine was removed), `missing` (its machine cannot find its data) or `awaited` (its data has not
    /// come back after a restore).
    pub state: String,
    /// The time in RFC 3339.
    pub made_at: String,
    /// The services that mount it, as `APP/SERVICE`.
    pub services: Vec<String>,
    /// The size in bytes. Like `files` and `path`, it is present only in the response for a single volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<u64>,
    /// The volume's path on its machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// The response of `GET /v1/secrets`. It never contains values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Secrets {
    pub secrets: Vec<SecretRow>,
}

/// One secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SecretRow {
    /// `APP/NAME`, or `NAME` if apps share it.
    pub name: String,
    /// The time in RFC 3339.
    pub set_at: String,
    /// The services that receive it, as `APP/SERVICE`.
    pub services: Vec<String>,
}

/// The body of `PUT /v1/secrets/{name}`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SecretBody {
    /// Base64 (RFC 4648, with padding).
    pub value: String,
}

impl SecretBody {
    /// Encodes a secret's value.
    pub fn of(value: &[u8]) -> Self {
        use base64::Engine;
        Self { value: base64::engine::general_purpose::STANDARD.encode(value) }
    }
}

/// Omits the value.
impl std::fmt::Debug for SecretBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretBody(…)")
    }
}

/// The response to setting or removing a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SecretSet {
    pub name: String,
    /// Whether the value changed.
    pub changed: bool,
}

/// The response to setting a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SecretChange {
    #[serde(flatten)]
    pub set: SecretSet,
    /// For each service whose tasks have or may have an old value, a message that names them and says how to renew them.
    /// A peer that cannot tell leaves the field out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remarks: Option<Vec<String>>,
}

impl SecretChange {
    #[doc(hidden)]
    pub fn new(set: SecretSet, remarks: Option<Vec<String>>) -> Self {
        Self { set, remarks }
    }
}

/// The response of `GET /v1/apps/{app}/secrets`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct OutdatedSecrets {
    /// By service, the secrets that were set after its tasks were rolled out. The next deploy restarts these services.
    pub outdated: BTreeMap<String, Vec<String>>,
}

/// The body of `POST /v1/volumes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeBody {
    pub name: String,
    /// The machine's name or id. The default is the responding machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
}
