//! The backup file: a cluster's state, compressed and encrypted with a passphrase.
//!
//! - `sections`: the plaintext, a list of named sections.
//! - `envelope`: the encryption around it.
//! - `archive`: such a file with the images, as a scheduled backup stores them.
//! - `passphrase`: how the daemon obtains the passphrase for a restore.
//!
//! To add state to backups, add a field to [`Backup`] and a section for it in `sections`.

pub mod archive;
mod envelope;
pub mod passphrase;
mod sections;

use std::collections::BTreeMap;

use rialto_locks::store::StoreBackup;
use rialto_protocol::backup::LedgerBackup;
use rialto_protocol::base::ids::ClusterId;
use serde::{Deserialize, Serialize};

pub use envelope::{Envelope, FILE_BYTES_MAX, Key};

/// The reason why a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("this is not a Rialto backup; use a file that `rialto backups export` wrote")]
    NotABackup,
    #[error("the backup has format {0}, which this version cannot read; restore it with a newer rialtod")]
    Format(u16),
    #[error("the backup is truncated: it has {found} of {expected} bytes; use another copy")]
    Truncated { found: u64, expected: u64 },
    #[error("the backup is damaged: {0}; use another copy")]
    Damaged(String),
    #[error("the passphrase is wrong")]
    Passphrase,
    #[error("the backup needs the section {0}, which this version cannot read; restore it with a newer rialtod")]
    UnknownSection(String),
    #[error("the backup would exceed the limit of {} MiB", FILE_BYTES_MAX >> 20)]
    TooLarge,
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// The contents of a backup.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Backup {
    pub origin: Origin,
    pub ledger: LedgerBackup,
    /// Secrets, external configs and registry logins.
    pub secrets: Vec<PlainSecret>,
    pub locks: StoreBackup,
    pub files: ShippedFiles,
}

/// The content that ships with apps.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShippedFiles {
    /// The namespace and the image name of each version.
    pub names: Vec<(String, String)>,
    /// Their manifests, configurations and layers, by digest.
    pub blobs: BTreeMap<String, serde_bytes::ByteBuf>,
}

/// Where and when a backup was taken.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub cluster: ClusterId,
    /// The time on which the cluster's machines agreed, in ms since the Unix epoch.
    pub taken_at: u64,
    /// The version of the daemon that wrote the backup.
    pub version: String,
}

/// A decrypted secret. It has no `Debug`, which keeps it out of logs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlainSecret {
    pub name: String,
    /// When a user set it, in ms since the Unix epoch.
    pub set_at: u64,
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
}

impl Backup {
    /// Returns the contents of the backup file.
    pub fn seal(&self, key: Key) -> Result<Vec<u8>, BackupError> {
        key.seal(&sections::encode(&sections::of(self)?)?)
    }

    /// Decrypts and decodes a backup. Also returns the names of the optional sections that this version skipped.
    pub fn open(envelope: &Envelope<'_>, passphrase: &[u8]) -> Result<(Self, Vec<String>), BackupError> {
        sections::read(sections::decode(&envelope.open(passphrase)?)?)
    }
}
