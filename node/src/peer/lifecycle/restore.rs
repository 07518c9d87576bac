//! `rialtod --restore`: fills an empty data directory with a new cluster that has the contents of a backup.
//!
//! The restore ends before the peer starts, and the peer then resumes that cluster like any other. A marker file makes
//! the restore atomic. It is written first and names the backup. Saving `cluster.cbor` commits the restore, and the
//! marker is renamed after that. Until the commit, the next start discards the other files.
//!
//! `source` opens the backup, and `images` stores the images of a scheduled one. The running peer recovers the volumes.

mod images;
mod source;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rialto_locks::node_id;
use rialto_node_api::backup::{Backup, BackupError, Envelope, PlainSecret, ShippedFiles, passphrase};
use rialto_node_base::identity::{ClusterMembership, Identity, random};
use rialto_node_base::sealing::SecretKey;
use rialto_node_driver::clock;
use rialto_node_driver::store::{Done, Job, Store};
use rialto_node_images::Images;
use rialto_protocol::api::BACKUP_PASSPHRASE_VARIABLE;
use rialto_protocol::backup::Founding;
use rialto_protocol::base::ids::KeyId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::ledger::record::Draft;
use rialto_protocol::model::secret::{Seal, Secret};
use tokio::sync::mpsc;

use self::source::{Source, Stored};
use super::bootstrap::LEDGER_FILE;
use super::data_dir::DataDir;

/// Exists while a restore is in progress. Contains the backup's ID.
const RESTORING_FILE: &str = "restoring";
/// The same file after the restore.
const RESTORED_FILE: &str = "restored";
/// Its presence commits the restore.
const CLUSTER_FILE: &str = "cluster.cbor";
/// How far the clock may be behind the time of the backup, in ms.
const CLOCK_BEHIND_MS_MAX: u64 = 60_000;
/// The maximum number of files that an error names.
const NAMED_MAX: usize = 5;
/// How long the service manager waits for a download that makes no progress.
const STEP_TIME: Duration = Duration::from_secs(300);

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// The reason why a restore failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    #[error("--restore {0}: {1}")]
    Backup(PathBuf, String),
    #[error("--restore: no passphrase; set {BACKUP_PASSPHRASE_VARIABLE}, or run rialtod on a terminal")]
    NoPassphrase,
    #[error(
        "--restore: data directory {0} is not empty (it has {1}); restore into an empty directory, or omit --restore \
         to start with this one"
    )]
    NotEmpty(PathBuf, String),
    #[error(
        "--restore: data directory {0} was restored from another backup; omit --restore to resume its cluster, or \
         restore into an empty directory"
    )]
    OtherBackup(PathBuf),
    #[error("a restore into data directory {0} was interrupted; start rialtod with --restore again")]
    Interrupted(PathBuf),
    #[error(
        "--restore: this machine's clock shows {now}, but the backup was taken at {taken}; set the clock first, \
         because fencing tokens and exactly_once schedules depend on it"
    )]
    ClockBehind { now: String, taken: String },
    #[error("cannot restore into data directory {0}: {1}")]
    Write(PathBuf, String),
    #[error("--restore {0}: {1}")]
    Download(PathBuf, String),
}

impl RestoreError {
    /// Whether starting again with the same settings and files fails in the same way.
    pub fn is_permanent(&self) -> bool {
        !matches!(self, RestoreError::ClockBehind { .. } | RestoreError::Write(..) | RestoreError::Download(..))
    }
}

/// Restores `file`, which may also be the target of scheduled backups, into the data directory, unless that has happened before. Without a file, it only checks that no
/// restore was interrupted. `variable` is the value of the passphrase's environment variable.
pub fn restore(file: Option<&Path>, data_dir: &DataDir, variable: Option<OsString>) -> Result<(), RestoreError> {
    restore_at(file, data_dir, variable, || clock::now().wall)
}

fn restore_at(
    file: Option<&Path>,
    data_dir: &DataDir,
    variable: Option<OsString>,
    wall: impl Fn() -> u64,
) -> Result<(), RestoreError> {
    let path = || data_dir.path().to_owned();
    let write_failed = |error: AnyError| RestoreError::Write(path(), error.to_string());
    let exists = |name| data_dir.file(name).try_exists().map_err(|error| write_failed(error.into()));
    let is_member = exists(CLUSTER_FILE)?;
    if is_member && exists(RESTORING_FILE)? {
        finish(data_dir).map_err(write_failed)?;
    }
    let was_interrupted = exists(RESTORING_FILE)?;
    let Some(file) = file else { return if was_interrupted { Err(RestoreError::Interrupted(path())) } else { Ok(()) } };
    if is_member && exists(RESTORED_FILE)? {
        return resume(file, data_dir);
    }
    if !was_interrupted {
        require_empty(data_dir, file)?;
    }
    let unusable = |error: BackupError| RestoreError::Backup(file.into(), error.to_string());
    let obtain = || {
        let obtained = passphrase::obtain(variable.clone()).map_err(|error| unusable(error.into()))?;
        obtained.ok_or(RestoreError::NoPassphrase)
    };
    let stored = Stored::parse(file)?;
    let (source, passphrase) = match &stored {
        Some(stored) => obtain().and_then(|passphrase| Ok((stored.open(&passphrase)?, Some(passphrase))))?,
        None => (Source::of_file(file).map_err(unusable)?, None),
    };
    let envelope = Envelope::parse(&source.file).map_err(unusable)?;
    let (backup, skipped) = Backup::open(&envelope, &passphrase.map_or_else(obtain, Ok)?).map_err(unusable)?;
    backup.ledger.check_supported().map_err(|error| RestoreError::Backup(file.into(), error.to_string()))?;
    let (now, taken_at) = (wall(), backup.origin.taken_at);
    if now.saturating_add(CLOCK_BEHIND_MS_MAX) < taken_at {
        return Err(RestoreError::ClockBehind { now: rfc3339(now), taken: rfc3339(taken_at) });
    }
    if was_interrupted {
        images::discard(data_dir.path());
    }
    source.blobs.iter().try_for_each(|blobs| images::check_space(data_dir.path(), blobs.index.bytes))?;
    let marker = data_dir.file(RESTORING_FILE);
    rialto_storage::state_file::write(&marker, envelope.id().as_bytes()).map_err(|error| write_failed(error.into()))?;
    if let Some(Err(error)) = source.blobs.map(|blobs| images::store(data_dir.path(), file, blobs)) {
        images::discard(data_dir.path());
        if !was_interrupted {
            // If it stays, the next start asks for `--restore`.
            let _ = fs::remove_file(marker);
        }
        return Err(error);
    }
    // The download may have taken long, and the restore's time must follow every run of the old cluster.
    found_cluster(data_dir, &backup, stored.as_ref(), wall().max(now)).map_err(write_failed)?;
    for section in skipped {
        tracing::warn!("skipped the optional section {section} of the backup, which a newer version wrote");
    }
    let (from, apps, volumes) = (backup.origin.cluster, backup.ledger.apps(), backup.ledger.volumes());
    tracing::info!(%from, taken_at = rfc3339(taken_at), apps, secrets = backup.secrets.len(), "restored the backup");
    if volumes > 0 {
        tracing::warn!(volumes, "services wait for the data of their volumes; see `rialto backups status`");
    }
    Ok(())
}

/// Accepts `--restore` on a directory that is already restored, unless the file is now a different backup. The flag may
/// stay in a service definition long after the file was deleted.
fn resume(file: &Path, data_dir: &DataDir) -> Result<(), RestoreError> {
    let restored = rialto_storage::state_file::read(&data_dir.file(RESTORED_FILE));
    let restored = restored.map_err(|error| RestoreError::Write(data_dir.path().into(), error.to_string()))?;
    let given = Source::of_file(file).and_then(|source| Ok(Envelope::parse(&source.file)?.id()));
    if given.is_ok_and(|given| given.as_bytes() != restored.trim_ascii()) {
        return Err(RestoreError::OtherBackup(data_dir.path().into()));
    }
    tracing::warn!("the data directory is already restored; resuming its cluster and ignoring --restore");
    Ok(())
}

/// Fails if the directory holds anything but its lock, the backup and empty mount points.
fn require_empty(data_dir: &DataDir, file: &Path) -> Result<(), RestoreError> {
    let names_in = |dir: &Path| -> io::Result<Vec<OsString>> {
        let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
        names.filter(|name| !matches!(name, Ok(name) if name == "lost+found")).collect()
    };
    let mut names = names_in(data_dir.path());
    let names = names.as_mut().map_err(|error| RestoreError::Write(data_dir.path().into(), error.to_string()))?;
    let backup = file.canonicalize().ok();
    names.retain(|name| {
        let path = data_dir.path().join(name);
        let is_backup = backup.is_some() && path.canonicalize().ok() == backup;
        // A crash can leave the marker under its temporary name.
        let is_own = name == "lock" || Path::new(name).file_stem().is_some_and(|stem| stem == RESTORING_FILE);
        !is_own && !is_backup && !names_in(&path).is_ok_and(|inside| inside.is_empty())
    });
    names.sort();
    let mut shown: Vec<String> = names.iter().take(NAMED_MAX).map(|name| format!("{name:?}")).collect();
    shown.extend((names.len() > NAMED_MAX).then(|| "and more".into()));
    if shown.is_empty() { Ok(()) } else { Err(RestoreError::NotEmpty(data_dir.path().into(), shown.join(", "))) }
}

/// Writes the files of a new cluster. `wall` is the current time, in ms since the Unix epoch.
fn found_cluster(data_dir: &DataDir, backup: &Backup, stored: Option<&Stored<'_>>, wall: u64) -> Result<(), AnyError> {
    // An interrupted restore has sent nothing to anyone, so its identity can stay. Its ledger must go.
    match fs::remove_file(data_dir.file(LEDGER_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    let identity = Identity::load_or_create(data_dir.path())?;
    let membership = ClusterMembership::found(&identity.peer())?;
    let nonce = membership.founding.ok_or("a founder has a nonce")?;
    // The old cluster's clocks may have been slightly ahead of this one.
    let mut founding = Founding::new(identity.peer(), nonce, wall.max(backup.origin.taken_at));
    add_secrets(&mut founding, &identity, &backup.secrets, wall)?;
    if let Some(stored) = stored {
        founding.set_target(&stored.target);
    }
    // A user who names a backup wants its time, because the later data may be ruined.
    let is_named = stored.is_some_and(|stored| stored.id.is_some());
    founding.set_parent(backup.origin.cluster, is_named.then_some(backup.origin.taken_at));
    founding.add_backup(&backup.ledger)?;
    write_ledger(data_dir, identity.clone(), founding.into_drafts())?;
    let locks = rialto_locks::Store::from_backup(&backup.locks, wall);
    rialto_locks_service::bootstrap_with(data_dir.path(), node_id(&identity.peer().0), &locks)?;
    write_files(data_dir, &backup.files)?;
    super::task_range::store_restored(data_dir.path(), backup.ledger.task_range())?;
    membership.save(data_dir.path())?;
    finish(data_dir)
}

/// Puts the shipped content into the image stores. The peer announces it when it starts.
fn write_files(data_dir: &DataDir, files: &ShippedFiles) -> Result<(), AnyError> {
    if files.names.is_empty() {
        return Ok(());
    }
    let images = Images::open(data_dir.path())?;
    for (namespace, name) in &files.names {
        images
            .in_namespace(namespace)?
            .restore_shipped(name, |digest| files.blobs.get(digest).map(|blob| &blob[..]))?;
    }
    Ok(())
}

/// Encrypts the secrets with a new key that only the founder can open.
fn add_secrets(founding: &mut Founding, founder: &Identity, all: &[PlainSecret], wall: u64) -> Result<(), AnyError> {
    if all.is_empty() {
        return Ok(());
    }
    let (id, key) = (KeyId(random()?), SecretKey::draw()?);
    let mut secrets = Vec::new();
    for PlainSecret { name, set_at, value } in all {
        secrets.push(Secret { name: name.clone(), at: *set_at, key: id, sealed: Some(key.seal(name, value)?) });
    }
    let seal = Seal { key: id, at: wall, sealed: [(founder.peer(), key.seal_to(&founder.peer())?)].into() };
    Ok(founding.add_secrets(&seal, &secrets)?)
}

fn write_ledger(data_dir: &DataDir, identity: Identity, drafts: Vec<Draft>) -> Result<(), AnyError> {
    let (store, _) = Store::open(&data_dir.file(LEDGER_FILE))?;
    let (done, mut reports) = mpsc::unbounded_channel();
    let mut writer = store.start(Arc::new(move |hash| identity.sign(hash)), done);
    writer.write(Job::Commit { commit: 1, drafts, local: Vec::new() });
    // This waits for the write, but not for space on a full disk.
    drop(writer);
    match reports.try_recv() {
        Ok(Done::Committed { .. }) => Ok(()),
        Ok(Done::Failed(error)) => Err(error.into()),
        _ => Err("the ledger's writer stopped".into()),
    }
}

fn finish(data_dir: &DataDir) -> Result<(), AnyError> {
    fs::rename(data_dir.file(RESTORING_FILE), data_dir.file(RESTORED_FILE))?;
    Ok(File::open(data_dir.path())?.sync_all()?)
}
