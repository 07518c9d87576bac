//! `rialto backups export`: writes an encrypted backup of the cluster to a file.

use std::env::{self, VarError};
use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::linkat;
use rialto_client::{Client, Error};
use rialto_protocol::api::{BACKUP_PASSPHRASE_VARIABLE, BackupBody, BackupSummary, ErrorCode};

use crate::args::Backup;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::{human, terminal};

/// The permissions of a backup file.
const MODE: u32 = 0o600;

pub async fn backup(client: &Client, out: Output, backup: Backup) -> Result<(), Failure> {
    let to_stdout = backup.file == Path::new("-");
    if to_stdout && io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write a backup to a terminal; specify a file or redirect stdout"));
    }
    let shown = if to_stdout { "stdout".into() } else { backup.file.display().to_string() };
    // A closed pipe is a failure too, because the backup is then incomplete.
    let unwritable =
        |error: io::Error| Failure::new(Exit::Failed, format!("cannot write the backup to {shown}: {error}"));
    let body = BackupBody::new(passphrase()?, backup.allow_stale);
    let mut download = client.backup(&body).await.map_err(refusal)?;
    let mut target = if to_stdout { Target::stdout() } else { Target::open(&backup.file) }.map_err(unwritable)?;
    while let Some(part) = download.next().await? {
        target.file.write_all(&part).map_err(unwritable)?;
    }
    target.commit().map_err(unwritable)?;
    let summary = download.summary();
    report(format!("backed up {} to {shown}", contents(summary)));
    summary.warnings.iter().for_each(|warning| report(format!("warning: {}", one_line(warning))));
    if summary.volumes > 0 {
        let volumes = human::count(summary.volumes, "volume");
        report(format!("note: the data of {volumes} is not included; save it with `rialto volume export`"));
    }
    if to_stdout { Ok(()) } else { out.data(summary, String::new) }
}

fn contents(summary: &BackupSummary) -> String {
    let counts = [(summary.apps, "app"), (summary.secrets, "secret"), (summary.logins, "registry login")];
    let counts = counts.map(|(count, noun)| human::count(count, noun));
    format!("{} and {}", counts.join(", "), human::count(summary.lock_keys, "lock store key"))
}

fn refusal(error: Error) -> Failure {
    match error.code() {
        Some(ErrorCode::NotFound) => Failure::new(Exit::Refused, "this peer's version cannot write backups")
            .hint("upgrade its rialtod, or use an upgraded peer"),
        _ => error.into(),
    }
}

/// Reads the passphrase from the environment, or else prompts for it twice.
pub(super) fn passphrase() -> Result<String, Failure> {
    match env::var(BACKUP_PASSPHRASE_VARIABLE) {
        Ok(passphrase) if !passphrase.is_empty() => return Ok(passphrase),
        Err(VarError::NotUnicode(_)) => {
            return Err(Failure::usage(format!("{BACKUP_PASSPHRASE_VARIABLE} is not UTF-8")));
        }
        _ => {}
    }
    if !io::stdin().is_terminal() {
        let failure = Failure::usage("cannot prompt for the backup's passphrase: stdin is not a terminal");
        return Err(failure.hint(format!("set {BACKUP_PASSPHRASE_VARIABLE}")));
    }
    let ask = |question| terminal::read_password(question).map(|line| line.trim_end_matches(['\r', '\n']).to_string());
    let passphrase = ask("Passphrase for the backup: ")?;
    if passphrase.is_empty() {
        return Err(Failure::new(Exit::Refused, "the passphrase is empty; nothing was written"));
    }
    if ask("Repeat the passphrase: ")? != passphrase {
        return Err(Failure::new(Exit::Refused, "the passphrases differ; nothing was written"));
    }
    Ok(passphrase)
}

/// The destination of a download, which only its owner can read. Dropping it before [`Target::commit`] leaves an
/// existing file as it was.
pub(super) struct Target {
    pub file: File,
    /// The temporary and the final path, unless the destination is a pipe or a device.
    paths: Option<(PathBuf, PathBuf)>,
    /// The path in `/proc` of a file that has no name yet. Such a file disappears even if this process is killed.
    unnamed: Option<PathBuf>,
}

impl Target {
    pub fn stdout() -> io::Result<Self> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if file.metadata().is_ok_and(|found| found.is_file() && found.len() == 0) {
            // The shell has created it with the user's umask. Another user's file keeps its mode.
            let _ = file.set_permissions(fs::Permissions::from_mode(MODE));
        }
        Ok(Self { file, paths: None, unnamed: None })
    }

    pub fn open(path: &Path) -> io::Result<Self> {
        if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
            return Ok(Self { file: File::options().write(true).open(path)?, paths: None, unnamed: None });
        }
        // Write through a symlink instead of replacing it.
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let mut partial = path.clone().into_os_string();
        partial.push(format!(".{}.partial", rialto_client::new_change().hex()));
        let (file, unnamed) = match path.parent().and_then(unnamed_file) {
            Some((file, link)) => (file, Some(link)),
            None => (File::options().write(true).create_new(true).mode(MODE).open(&partial)?, None),
        };
        Ok(Self { file, paths: Some((partial.into(), path)), unnamed })
    }

    pub fn commit(self) -> io::Result<()> {
        let Some((partial, path)) = &self.paths else { return Ok(()) };
        self.file.sync_all()?;
        if let Some(link) = &self.unnamed {
            linkat(AT_FDCWD, link, AT_FDCWD, partial, AtFlags::AT_SYMLINK_FOLLOW)?;
        }
        fs::rename(partial, path)?;
        // Some file systems cannot sync a directory. The backup is complete there too.
        let _ = path.parent().map(|dir| File::open(dir).and_then(|dir| dir.sync_all()));
        Ok(())
    }
}

/// Creates a file without a name in a directory, and returns it with its path in `/proc`. Not all file systems can.
#[cfg(target_os = "linux")]
fn unnamed_file(dir: &Path) -> Option<(File, PathBuf)> {
    let file = File::options().write(true).custom_flags(nix::libc::O_TMPFILE).mode(MODE).open(dir).ok()?;
    let link = PathBuf::from(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file)));
    link.exists().then_some((file, link))
}

#[cfg(not(target_os = "linux"))]
fn unnamed_file(_: &Path) -> Option<(File, PathBuf)> {
    None
}

impl Drop for Target {
    fn drop(&mut self) {
        if let Some((partial, _)) = &self.paths {
            // After a commit the file is already gone.
            let _ = fs::remove_file(partial);
        }
    }
}
