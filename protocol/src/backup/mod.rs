//! The part of a cluster backup that comes from the ledger, and its conversion into the ledger of a new cluster.
//!
//! A backup holds desired state and finished work. It holds no machines, claims or signatures: the founder of the new
//! cluster writes every record again under its own identity.
//!
//! - `export`: reads a backup from a peer's view.
//! - `founding`: builds the first records of the new cluster.
//!
//! The daemon adds the secrets and the lock store, and encrypts the whole. The serialized form of these types is part
//! of the backup file format, so a new field needs a default.

mod export;
mod founding;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::ids::AppId;
use crate::ledger::index::awaited::AwaitedVolume;
use crate::ledger::index::namespaces::NamespaceRecord;
use crate::ledger::record::RECORD_BYTES;
use crate::model::backup_record::BackupRecord;
use crate::model::certificate::AcmePolicy;
use crate::model::cluster_backup::ClusterBackupPolicy;
use crate::model::rollout::Progress;
use crate::model::route::RouteSettings;
use crate::model::{Outcome, Range};
use crate::wire::PROTOCOL;
pub use founding::{Founding, RestoreError};

/// The namespaces, apps and volumes of a cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerBackup {
    /// Every generation of every app, including the removed ones that are still remembered.
    apps: Vec<AppBackup>,
    /// The named volumes. Their contents are not part of a backup.
    volumes: Vec<AwaitedVolume>,
    /// The lowest protocol version that understands every feature in use, or 0 if any version does.
    protocol: u32,
    /// The namespaces, including the removed ones, whose incarnation must not be used again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    namespaces: Vec<NamespaceRecord>,
    /// The floating addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    floating: Vec<std::net::Ipv4Addr>,
    /// The definitions of the machine pools.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pools: Vec<crate::model::machine_pool::PoolSpec>,
    /// The settings of the features outside the brain, by key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    settings: BTreeMap<String, crate::model::setting::Entry>,
    /// Where the backups of the volumes are.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    repositories: Vec<BackupRecord>,
    /// The cluster's own scheduled backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    schedule: Option<ClusterBackupPolicy>,
    /// The ACME setting. The account and the certificates are secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    acme: Option<AcmePolicy>,
    #[serde(default, skip_serializing_if = "crate::base::codec::is_default")]
    route_settings: RouteSettings,
    /// The range of the services' addresses, unless it is the default one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    task_range: Option<Range>,
}

impl LedgerBackup {
    /// The number of apps that are not removed.
    pub fn apps(&self) -> usize {
        self.apps.iter().filter(|app| !app.removed).count()
    }

    /// Checks that this version understands every feature that the apps use.
    ///
    /// # Errors
    ///
    /// Fails if the cluster used a feature of a newer protocol.
    pub fn check_supported(&self) -> Result<(), RestoreError> {
        if self.protocol > PROTOCOL { Err(RestoreError::Protocol(self.protocol)) } else { Ok(()) }
    }

    /// The range in which the services have their addresses. An earlier version did not record it.
    pub fn task_range(&self) -> Range {
        self.task_range.unwrap_or_default()
    }

    /// The number of named volumes.
    pub fn volumes(&self) -> usize {
        self.volumes.len()
    }

    /// The approximate size of the change records, in bytes. One peer owns all of them after a restore.
    pub fn bytes(&self) -> u64 {
        let changes = self.apps.iter().flat_map(|app| &app.changes);
        changes.map(|change| (change.value.len() + change.id.len() + RECORD_BYTES) as u64).sum()
    }
}

/// One generation of an app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct AppBackup {
    app: AppId,
    removed: bool,
    /// The change records, which make up the document and the history.
    changes: Vec<ChangeBackup>,
    /// The latest rollout of each service.
    rollouts: BTreeMap<String, Progress>,
    /// By service, the tasks that must not run again and have no outcome in the document.
    outcomes: BTreeMap<String, Vec<Outcome>>,
    /// By service, the scheduled time through which no run may start again, if it is later than the document's cursor.
    cursors: BTreeMap<String, u64>,
    /// The services with an `exactly_once` schedule.
    exactly_once: Vec<String>,
}

/// One change record without its owner and signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ChangeBackup {
    id: String,
    stamp: u64,
    /// The record's value, including the name of the machine that first wrote it.
    #[serde(with = "serde_bytes")]
    value: Vec<u8>,
}
