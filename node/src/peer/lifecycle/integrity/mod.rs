//! Verifies the data directory of a member before anything uses it, and repairs what can be repaired.
//!
//! - `identity`: the key and the proof of membership, which verify each other.
//! - `ledger`: the ledger, which other peers can supply.
//!
//! This module checks the lock store and the directory's format. Task directories, the API token and the address cache
//! are verified by the modules that read them.

mod identity;
mod ledger;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use rialto_locks::node_id;
use rialto_locks_service::LogError;
use rialto_node_driver::store::Store;
use rialto_protocol::Restored;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::record::Kind;
use rialto_storage::state_file;
use serde::{Deserialize, Serialize};

use super::bootstrap::StartMode;
use super::data_dir::DataDir;
use crate::config::Config;
use crate::peer::PeerError;
use crate::peer::warnings::{Warnings, warn};

/// Holds the version of the directory's format. It is written once the databases exist, so it also shows that a missing
/// database was lost.
pub const FORMAT_FILE: &str = "format";
/// Exists if the last start ended at a damaged file. Contains the message.
pub const DAMAGED_FILE: &str = "damaged";
/// The current format. Format 1, of release 0a461c7, has no [`FORMAT_FILE`], commit marks or checksums. It is converted
/// as its files are written. A later format must not be written while [`rialto_node_upgrade::is_on_trial`].
const FORMAT: u32 = 2;

#[derive(Serialize, Deserialize)]
struct Format {
    format: u32,
}

/// A state file that cannot be used and was not repaired.
#[derive(Debug, thiserror::Error)]
#[error("{} {cause}; {remedy}", path.display())]
#[non_exhaustive]
pub struct IntegrityError {
    path: PathBuf,
    cause: String,
    remedy: String,
    is_temporary: bool,
}

impl IntegrityError {
    /// Whether another start cannot succeed without an operator's action.
    pub fn needs_operator(&self) -> bool {
        !self.is_temporary
    }

    /// Creates the error for a damaged file, and marks the directory so that `rialtod --stop-tasks` stops its tasks.
    fn damage(data_dir: &DataDir, file: &str, cause: String, remedy: String) -> Self {
        let error = Self { path: data_dir.file(file), cause, remedy, is_temporary: false };
        // The message is also printed, so the failure of this write loses nothing.
        let _ = std::fs::write(data_dir.file(DAMAGED_FILE), format!("{error}\n"));
        error
    }
}

/// The remedy for a machine whose state no other machine holds.
fn restore_remedy(data_dir: &DataDir) -> String {
    let data = data_dir.path().display();
    format!("move {data} away and run `rialtod --restore FILE` with a file from `rialto backups export`")
}

/// The remedy for a machine that cannot keep its identity.
fn rejoin_remedy(data_dir: &DataDir) -> String {
    format!("move {} away and join as a new machine with --join", data_dir.path().display())
}

/// Checks the format and the identity. It must run before the start mode is chosen.
pub fn check_identity(data_dir: &DataDir, warnings: &Warnings) -> Result<(), PeerError> {
    if let Some(found) = read_format(data_dir).filter(|found| *found > FORMAT) {
        let cause = format!("names data format {found}, but this version supports formats up to {FORMAT}");
        let (path, remedy) = (data_dir.file(FORMAT_FILE), "run the newer version that wrote it".into());
        return Err(IntegrityError { path, cause, remedy, is_temporary: false }.into());
    }
    identity::check(data_dir, warnings)
}

/// Checks the databases of a member, and returns its open ledger. Returns `None` for a machine that is not a member yet.
pub async fn open_databases(
    config: &Config,
    data_dir: &DataDir,
    mode: &StartMode,
    warnings: &Warnings,
) -> Result<Option<(Store, Restored)>, PeerError> {
    let StartMode::Member { identity, membership, invitation } = mode else { return Ok(None) };
    let member = ledger::Member { config, data_dir, identity, membership, invitation: invitation.as_ref() };
    let (store, restored) = member.open(warnings).await?;
    check_locks(data_dir, identity.peer(), &restored, warnings)?;
    Ok(Some((store, restored)))
}

/// Records that the peer has started with all its files.
pub fn record_start(data_dir: &DataDir) {
    let _ = std::fs::remove_file(data_dir.file(DAMAGED_FILE));
    // The old version may have to open the directory again. The start after the trial converts it.
    if !rialto_node_upgrade::is_on_trial() && read_format(data_dir) != Some(FORMAT) {
        let content = serde_json::to_vec(&Format { format: FORMAT }).map_err(io::Error::from);
        if let Err(error) = content.and_then(|content| state_file::write(&data_dir.file(FORMAT_FILE), &content)) {
            tracing::warn!(%error, "cannot record the format of the data directory; the next start tries again");
        }
    }
}

/// Returns `None` if the file is missing or damaged. The next successful start then rewrites it.
fn read_format(data_dir: &DataDir) -> Option<u32> {
    let content = state_file::read(&data_dir.file(FORMAT_FILE)).ok()?;
    serde_json::from_slice::<Format>(&content).ok().map(|found| found.format)
}

/// Whether a database is known to have existed and is gone.
fn is_lost(data_dir: &DataDir, file: &str) -> bool {
    data_dir.file(FORMAT_FILE).exists() && matches!(data_dir.file(file).try_exists(), Ok(false))
}

/// Sets a damaged lock store aside if other machines can hold a copy. The replica then starts with an empty log, and
/// does not vote until the leader has refilled it.
fn check_locks(data_dir: &DataDir, me: PeerId, ledger: &Restored, warnings: &Warnings) -> Result<(), PeerError> {
    let (file, is_alone) = (rialto_locks_service::FILE, is_alone(me, ledger));
    let path = data_dir.file(file);
    let outlook = match is_alone {
        true => format!("locks are unavailable; to get them back, {}", restore_remedy(data_dir)),
        false => "the other machines supply its content again; if `rialto locks status` shows no quorum, run \
                  `rialto locks force-new-group` on one of them"
            .into(),
    };
    if is_lost(data_dir, file) {
        warn(warnings, format!("{} was missing; {outlook}", path.display()));
        return Ok(());
    }
    // The start of the replica reports any other error, and the peer then runs without it.
    let Err(LogError::Damaged(cause)) = rialto_locks_service::verify(data_dir.path(), node_id(&me.0)) else {
        return Ok(());
    };
    if is_alone {
        let cause = format!("is damaged: {cause}, and no other machine holds a copy");
        let remedy = format!("{}, or delete the file to run without locks", restore_remedy(data_dir));
        return Err(IntegrityError::damage(data_dir, file, cause, remedy).into());
    }
    let kept = rialto_locks_service::set_aside(data_dir.path())?;
    warn(warnings, format!("{} was damaged ({cause}) and is kept as {}; {outlook}", path.display(), kept.display()));
    Ok(())
}

/// Whether every other machine that the ledger admits was removed.
fn is_alone(me: PeerId, ledger: &Restored) -> bool {
    let subjects = |kind: Kind| -> BTreeSet<PeerId> {
        let keys = ledger.records.iter().map(|stored| &stored.record.key).filter(|key| key.kind == kind);
        keys.filter_map(|key| PeerId::from_hex(&key.id)).collect()
    };
    subjects(Kind::ADMISSION).difference(&subjects(Kind::DEPARTURE)).all(|peer| *peer == me)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_recorded_and_a_later_one_is_refused() {
        let data = tempfile::tempdir().unwrap();
        let (data_dir, warnings) = (DataDir::take(data.path()).unwrap(), Warnings::default());
        assert!(!is_lost(&data_dir, "ledger.redb"), "format 1 does not show whether a ledger existed");
        record_start(&data_dir);
        assert_eq!(state_file::read(&data_dir.file(FORMAT_FILE)).unwrap(), br#"{"format":2}"#);
        assert!(is_lost(&data_dir, "ledger.redb"));
        check_identity(&data_dir, &warnings).unwrap();
        state_file::write(&data_dir.file(FORMAT_FILE), br#"{"format":3}"#).unwrap();
        let error = check_identity(&data_dir, &warnings).unwrap_err().to_string();
        assert!(error.contains("format 3") && error.contains("newer version"), "{error}");
    }
}
