//! The files in `DATA/upgrade` through which the old and the new version communicate. Their formats only gain fields.
//!
//! # Invariants
//!
//! - A version on trial (`is_on_trial`) writes only what its predecessor can read. Both read the plan, the reports and
//!   the files of this module, so those only gain optional fields.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rialto_operations::upgrade::{Health, Reading};
use rialto_storage::atomic_file::{self, Durability};
use rialto_storage::state_file;
use serde::{Deserialize, Serialize};

/// It is set for a peer that runs on trial.
pub const VARIABLE: &str = "RIALTO_UPGRADE_TRIAL";
const RECORD: &str = "trial.json";
/// The latest reading of the new version. The supervisor deletes it.
const READING: &str = "reading.json";
/// Exists if someone other than the supervisor has told the new version to stop.
pub const STOPPING: &str = "stopping";
/// The package that apt installs after the trial, if dpkg manages the program.
pub const DEBIAN_PACKAGE: &str = "rialto.deb";

pub fn directory(data: &Path) -> PathBuf {
    data.join("upgrade")
}

/// The record of this machine's turn in an upgrade. It stays until another upgrade starts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Trial {
    /// The ID of the plan.
    pub upgrade: String,
    /// It exceeds 1 after an interruption.
    pub attempt: u32,
    pub check_ms: u64,
    /// The machine's health under the old version.
    pub before: Health,
    /// The supervisor adds it.
    pub outcome: Option<Outcome>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Outcome {
    Installed,
    Rejected(String),
}

impl Trial {
    pub fn new(upgrade: String, attempt: u32, check_ms: u64, before: Health) -> Self {
        Self { upgrade, attempt, check_ms, before, outcome: None }
    }

    pub(crate) fn load(dir: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&state_file::read(&dir.join(RECORD))?)?)
    }

    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        state_file::write(&dir.join(RECORD), &serde_json::to_vec(self)?)
    }

    pub(crate) fn delete(dir: &Path) {
        let _ = fs::remove_file(dir.join(RECORD));
    }
}

pub fn put_reading(dir: &Path, reading: &Reading) -> io::Result<()> {
    let bytes = serde_json::to_vec(reading)?;
    atomic_file::replace(&dir.join(READING), &dir.join("reading.new"), &bytes, Durability::Unsynced)
}

/// Returns the latest reading, once.
pub fn take_reading(dir: &Path) -> Option<Reading> {
    let taken = dir.join("reading.taken");
    fs::rename(dir.join(READING), &taken).ok()?;
    let bytes = fs::read(&taken);
    let _ = fs::remove_file(taken);
    serde_json::from_slice(&bytes.ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_formats_are_fixed() {
        let dir = tempfile::tempdir().unwrap();
        let record = br#"{"upgrade":"a","attempt":2,"check_ms":5,"before":{"has_quorum":true,"running":["c"]},
            "outcome":{"rejected":"why"},"later":1}"#;
        state_file::write(&dir.path().join("trial.json"), record).unwrap();
        let Trial { upgrade, attempt, check_ms, before, outcome } = Trial::load(dir.path()).unwrap();
        assert_eq!((upgrade.as_str(), attempt, check_ms, before.has_quorum), ("a", 2, 5, true));
        assert_eq!(outcome, Some(Outcome::Rejected("why".into())));
        for (reading, text) in
            [(Reading::Healthy, r#""healthy""#), (Reading::Unhealthy("x".into()), r#"{"unhealthy":"x"}"#)]
        {
            put_reading(dir.path(), &reading).unwrap();
            assert_eq!(fs::read_to_string(dir.path().join("reading.json")).unwrap(), text);
            assert_eq!([take_reading(dir.path()), take_reading(dir.path())], [Some(reading), None]);
        }
    }
}
