//! Opens what `--restore` names: a backup file, the archive of a scheduled backup, or the target that stores those.

use std::fs::{self, File};
use std::io::{self, Cursor, Read};
use std::path::Path;
use std::sync::Arc;

use rialto_node_api::backup::archive::{self, Reader};
use rialto_node_api::backup::{BackupError, FILE_BYTES_MAX};
use rialto_node_backups::restic::{self, Backup, Cause, Credentials, Download, Inventory, OnHost, Restic, Target};
use rialto_protocol::api::BACKUP_CREDENTIALS_VARIABLE;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::steward::repository::{Listed, rival_of_newest};
use tokio::runtime::Runtime;

use super::RestoreError;
use crate::config::is_remote_target;
use crate::peer::lifecycle::service_manager::extend_timeout;

/// The number of a file's first bytes that tell its kind.
const START_BYTES: u64 = 16;

/// The rest of an archive, from its first blob on.
pub type Blobs = Reader<Box<dyn Read>>;

/// A backup that is still encrypted.
pub struct Source {
    /// The backup file.
    pub file: Vec<u8>,
    pub blobs: Option<Blobs>,
}

impl Source {
    pub fn of_file(path: &Path) -> Result<Self, BackupError> {
        let (mut file, mut bytes) = (File::open(path)?, Vec::new());
        file.by_ref().take(START_BYTES).read_to_end(&mut bytes)?;
        if archive::is_archive(&bytes) {
            return Self::of_archive(Box::new(Cursor::new(bytes).chain(file)));
        }
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(Self { file: bytes, blobs: None })
    }

    fn of_archive(input: Box<dyn Read>) -> Result<Self, BackupError> {
        let (blobs, file) = Reader::open(input)?;
        Ok(Self { file, blobs: Some(blobs) })
    }
}

/// A target, and which of its backups to restore.
pub struct Stored<'a> {
    path: &'a Path,
    pub target: Target,
    /// The start of an ID. The default is the newest backup.
    pub id: Option<&'a str>,
}

impl<'a> Stored<'a> {
    /// Parses `TARGET` or `TARGET#ID`. Returns `None` for a file.
    pub fn parse(path: &'a Path) -> Result<Option<Self>, RestoreError> {
        let Some(text) = path.to_str().filter(|_| path.is_dir() || !path.exists()) else { return Ok(None) };
        let (target, id) = text.rsplit_once('#').map_or((text, None), |(target, id)| (target, Some(id)));
        let target = match fs::canonicalize(target) {
            _ if is_remote_target(Path::new(target)) => target.into(),
            Ok(dir) if dir.is_dir() => dir.to_string_lossy().into_owned(),
            _ => return Ok(None),
        };
        // The text may contain a password, so the message does not repeat it.
        let target = Target::parse(&target).map_err(|message| RestoreError::Backup("TARGET".into(), message))?;
        Ok(Some(Self { path, target, id }))
    }

    /// Starts to download the backup. It writes nothing to the target.
    pub fn open(&self, passphrase: &[u8]) -> Result<Source, RestoreError> {
        let credentials = match std::env::var_os(BACKUP_CREDENTIALS_VARIABLE).filter(|path| !path.is_empty()) {
            Some(file) => fs::read(&file).map_err(|error| {
                self.refusal(format!(
                    "cannot read {}, which {BACKUP_CREDENTIALS_VARIABLE} names: {error}",
                    file.display()
                ))
            })?,
            None => Vec::new(),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| self.failure(error.into()))?;
        extend_timeout(super::STEP_TIME);
        let (download, _restic) =
            runtime.block_on(self.download(&credentials, &String::from_utf8_lossy(passphrase)))?;
        let stream = Stream { download, _restic, runtime, part: Cursor::default(), end: None };
        Source::of_archive(Box::new(stream)).map_err(|error| self.failure(error))
    }

    async fn download(&self, credentials: &[u8], passphrase: &str) -> Result<(Download, Restic), RestoreError> {
        let failed = |error| self.restic_failure(error);
        let credentials = Credentials::parse(credentials).map_err(failed)?.with_password(passphrase);
        let restic = Restic::new(Arc::new(OnHost::default()), &self.target.of_cluster(), &credentials).await;
        let (restic, path) = (restic.map_err(failed)?, format!("/{}", archive::NAME));
        restic.probe().await.map_err(failed)?;
        let Inventory { mut backups, gap, .. } = restic.inventory().await.map_err(failed)?;
        backups.retain(|backup| backup.path == path && self.id.is_none_or(|id| backup.id.starts_with(id)));
        if self.id.is_none()
            && let Some(doubt) = doubt_about_newest(&backups, gap)
        {
            return Err(self.refusal(doubt));
        }
        let backup = match (self.id, &backups[..]) {
            (None, [.., backup]) | (Some(_), [backup]) => backup,
            (None, []) => return Err(self.refusal("the target has no backup of a cluster".into())),
            (Some(id), _) => {
                let (count, repository) = (backups.len(), self.target.of_cluster());
                let message =
                    format!("{count} backups have the ID {id}; `restic -r {repository} snapshots` lists them");
                return Err(self.refusal(message));
            }
        };
        tracing::info!(id = backup.short_id(), taken_at = rfc3339(backup.at), "downloading the backup");
        restic.download(backup, &path).await.map(|download| (download, restic)).map_err(failed)
    }

    fn refusal(&self, message: String) -> RestoreError {
        RestoreError::Backup(self.path.into(), message)
    }

    fn failure(&self, error: BackupError) -> RestoreError {
        unreadable(self.path, error)
    }

    fn restic_failure(&self, error: restic::Error) -> RestoreError {
        match error.cause {
            Cause::WrongPassword => self.refusal(BackupError::Passphrase.to_string()),
            Cause::InvalidSecret => {
                self.refusal(format!("{error}; {BACKUP_CREDENTIALS_VARIABLE} must name a file with the credentials"))
            }
            Cause::Denied | Cause::UnknownHostKey | Cause::NoRepository | Cause::NotInstalled | Cause::Damaged => {
                self.refusal(error.message)
            }
            _ => RestoreError::Download(self.path.into(), error.message),
        }
    }
}

/// Why the user must name a backup.
fn doubt_about_newest(backups: &[Backup], gap: Option<String>) -> Option<String> {
    let describe = |backup: &Backup| format!("{} of {}", backup.short_id(), rfc3339(backup.at));
    let newest = backups.last().map(describe);
    if let Some(gap) = gap {
        let choice = newest.map(|newest| format!("; append #ID to the target to restore another, such as {newest}"));
        return Some(format!("{gap}, and it may be the newest{}", choice.unwrap_or_default()));
    }
    let listed: Vec<Listed<'_>> = backups.iter().map(|backup| Listed::new(backup.at, &backup.tags)).collect();
    let original = describe(&backups[rival_of_newest(&listed)?]);
    Some(format!(
        "two clusters have used this target at the same time; append #ID to it to choose between the original's \
         backup {original} and the restored cluster's backup {}",
        newest?
    ))
}

/// The error for an archive that cannot be read. Another attempt can overcome a broken connection, but not damage.
pub fn unreadable(path: &Path, error: BackupError) -> RestoreError {
    match error {
        BackupError::Io(error) => RestoreError::Download(path.into(), error.to_string()),
        error => RestoreError::Backup(path.into(), error.to_string()),
    }
}

/// Reads a download from a thread outside any runtime.
struct Stream {
    download: Download,
    /// It holds the files with the credentials.
    _restic: Restic,
    runtime: Runtime,
    part: Cursor<Vec<u8>>,
    /// How the download has ended. Every later read repeats it.
    end: Option<Result<(), restic::Error>>,
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match (self.part.read(buffer)?, &self.end) {
                (0, Some(end)) => return end.clone().map(|()| 0).map_err(io::Error::other),
                (0, None) if !buffer.is_empty() => match self.runtime.block_on(self.download.next()) {
                    Ok(Some(part)) => self.part = Cursor::new(part),
                    end => self.end = Some(end.map(drop)),
                },
                (count, _) => return Ok(count),
            }
        }
    }
}
