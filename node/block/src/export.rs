//! `rialtod export-copy`: writes the files of one copy to a tar archive. It needs no peer and no other copy.

mod overlay;

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;

use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};
use rialto_node_mirror::Content;
use rialto_node_mirror::store::Store;

use crate::disk::FileDisk;
use crate::frontend::{self, Options};
use overlay::Overlay;

const HELP: &str = "\
Write the files of a block volume's copy to a tar archive for `rialto volume restore`

Usage: rialtod export-copy [--salvage] DIR FILE

Arguments:
  DIR   The copy's directory, DATA/volumes/copies/ID
  FILE  The archive to create, or - for stdout

Options:
      --salvage  Also read a copy that is inconsistent or damaged. Files may then be missing or corrupt";

/// The name of the archive that stands for the standard output.
pub(crate) const STDOUT: &str = "-";

/// Runs the command. `args` are the arguments after `export-copy`.
///
/// Call it before the process starts a second thread.
pub fn export_main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let is_flag = |arg: &OsString| arg != STDOUT && arg.as_encoded_bytes().starts_with(b"-");
    let (flags, paths): (Vec<OsString>, Vec<OsString>) = args.partition(is_flag);
    if flags.iter().any(|flag| flag == "--help" || flag == "-h") {
        println!("{HELP}");
        return ExitCode::SUCCESS;
    }
    let ([dir, file], true) = (&paths[..], flags.iter().all(|flag| flag == "--salvage")) else {
        eprintln!("{HELP}");
        return ExitCode::from(2);
    };
    let dir = Path::new(dir);
    let file = (file != STDOUT).then(|| Path::new(file));
    match export(dir, file, !flags.is_empty()) {
        Ok(()) => {
            if let Some(file) = file {
                eprintln!("wrote {}; a copy that was behind lacks the volume's later writes", file.display());
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("rialtod: cannot export {}: {error}", dir.display());
            ExitCode::FAILURE
        }
    }
}

fn export(dir: &Path, file: Option<&Path>, salvages: bool) -> io::Result<()> {
    if !dir.join("metadata").try_exists()? {
        return Err(io::Error::other("it holds no copy; name a directory in DATA/volumes/copies"));
    }
    if let Some(file) = file
        && file.try_exists()?
    {
        return Err(io::Error::other(format!("{} exists; name a new file", file.display())));
    }
    let _lock = lock(dir)?;
    // The mount ends with this process, however that ends.
    unshare(CloneFlags::CLONE_NEWNS).map_err(|errno| io::Error::other(format!("{errno}; run the command as root")))?;
    nix::mount::mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    let store = FileDisk::open(dir).and_then(|disk| Store::open(disk, None)).map_err(io::Error::other)?;
    match Content::of(&store).map_err(io::Error::other)? {
        Content::Consistent => {}
        _ if salvages => {}
        Content::Inconsistent => return Err(needs_salvage("it is inconsistent, because its resync was interrupted")),
        _ => return Err(needs_salvage("it has never received the whole volume")),
    }
    let options = Options { size: store.size(), repair: salvages, ..Options::default() };
    let device = Arc::new(Overlay::new(store.handle(), salvages));
    let at = fs::canonicalize(dir)?.join("export");
    let partial = file.map(|file| {
        let mut partial = file.as_os_str().to_owned();
        partial.push(".partial");
        PathBuf::from(partial)
    });
    let result = frontend::mount(device.clone(), &at, options).and_then(|mounted| {
        if mounted.needs_repair() {
            return Err(needs_salvage("its file system is damaged"));
        }
        let written = write_archive(&at.join("data"), partial.as_deref());
        mounted.unmount().and(written)
    });
    let result = if device.has_met_damage() { Err(needs_salvage("it has damaged blocks")) } else { result };
    let Some((partial, file)) = partial.zip(file) else { return result };
    if result.is_err() {
        let _ = fs::remove_file(&partial);
    }
    result.and_then(|()| fs::rename(&partial, file))
}

fn needs_salvage(cause: &str) -> io::Error {
    io::Error::other(format!(
        "{cause}; use another copy or a backup, or add --salvage to get files that may be corrupt"
    ))
}

/// Takes the lock that the copy's process holds while it runs.
pub(crate) fn lock(dir: &Path) -> io::Result<File> {
    let opened = File::options().create(true).append(true).open(dir.join("lock"));
    let file =
        opened.map_err(|error| io::Error::other(format!("{error}; the command needs root and a writable disk")))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(io::Error::other(
            "the copy is running; use `rialto volume export`, or run `rialtod --stop-tasks` first",
        )),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Without a path, it writes to the standard output.
fn write_archive(data: &Path, path: Option<&Path>) -> io::Result<()> {
    let create = |path: &Path| {
        let opened = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
        opened.map_err(|error| io::Error::other(format!("cannot create {}: {error}", path.display())))
    };
    let archive = path.map(create).transpose()?;
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(data).args(["--xattrs", "--numeric-owner", "-c", "-f", "-", "."]).env_remove("TAR_OPTIONS");
    if let Some(archive) = &archive {
        tar.stdout(archive.try_clone()?);
    }
    let status = tar.status().map_err(|error| io::Error::other(format!("cannot run tar: {error}")))?;
    if !status.success() {
        return Err(io::Error::other(format!("tar failed ({status})")));
    }
    archive.map_or(Ok(()), |archive| archive.sync_all())
}
