//! Shows a [`Device`] as a mounted file system: ext4 on a loop device over one FUSE file.
//!
//! No other module knows FUSE or loop devices. The FUSE file has no path, and the loop device clears itself, so a killed
//! process leaves only the ext4 mount behind. [`clear`] removes that.
//!
//! **The process that serves a device must touch its mount only through [`Mounted`]**; see `isolation`. Functions that
//! wait for the device must not run on a thread that the device needs.
//!
//! | Module | Purpose |
//! |---|---|
//! | `fuse`, `loop_device` | The FUSE file, and the block device over it |
//! | `ext4` | Formats, checks, grows, freezes and trims the file system |
//! | `mount_point` | Removes stale mounts, and shows a mount in another mount namespace |
//! | `isolation` | Keeps the process killable while it waits for its own device |
//! | `write_back` | Bounds the age of unflushed writes |
//! | `sqlite` | Finds the write-ahead logs of SQLite |
//! | `support` | Checks and tries whether this machine can mount block volumes |

mod ext4;
mod fuse;
mod isolation;
mod loop_device;
mod mount_point;
mod sqlite;
mod support;
#[cfg(test)]
mod tests;
mod write_back;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use fuse::{Done, ReadDone};
use fuse::{FuseFile, Gate};
use isolation::{Pin, isolated};
use loop_device::LoopDevice;
pub use mount_point::{clear, show};
use rialto_data::model::copies::Room;
pub use support::probe;
pub(crate) use support::{Lack, try_mount};
use write_back::WriteBack;

/// The sector size. The offset and the length of every request are multiples of it.
pub const SECTOR: u64 = 4096;
/// The maximum length of a read or a write.
pub const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The maximum number of reads and writes that wait for their answers.
pub const IN_FLIGHT_MAX: u16 = 64;
/// The directory of the file system that tasks see.
const DATA: &str = "data";
/// How long an unmount waits for other mount namespaces to release the file system.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// A block device. Several threads call it at once, and any thread may answer, during the call or later.
///
/// Every request lies within the device. Dropping an answer fails its request with `EIO`.
pub trait Device: Send + Sync + 'static {
    fn read(&self, offset: u64, length: usize, done: ReadDone);
    /// `data` is a private copy that is valid only during the call. It is not aligned in memory.
    fn write(&self, offset: u64, data: &[u8], done: Done);
    /// **The range must read as zeros afterwards**, because ext4 also clears blocks this way. It may span 4 GiB.
    fn discard(&self, offset: u64, length: u64, done: Done);
    /// Makes all answered writes and discards durable.
    fn flush(&self, done: Done);
}

/// How to mount a device.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The size of the device, in bytes. The file system grows to it.
    pub size: u64,
    /// Creates the file system and its directory `data` first. Both are flushed when the mount returns.
    pub format: bool,
    /// Makes every write durable.
    pub sync: bool,
    /// Never writes to the device. The image must come from [`Mounted::while_frozen`], since no journal is replayed.
    pub read_only: bool,
    /// Flushes the file system every second.
    pub write_back: bool,
    /// Lets e2fsck make every repair first, also those that drop files.
    pub repair: bool,
}

/// The space of a file system, in bytes. Its own structures count in neither field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    pub used: u64,
    pub available: u64,
    pub used_inodes: u64,
    pub available_inodes: u64,
}

impl Usage {
    /// The same in the form of a copy's report.
    pub(crate) fn room(self) -> Room {
        let percent = |used: u64, available: u64| (used * 100).checked_div(used + available).unwrap_or(0) as u8;
        let mut room = Room::default();
        room.bytes = self.used + self.available;
        room.bytes_percent = percent(self.used, self.available);
        room.inodes_percent = percent(self.used_inodes, self.available_inodes);
        room
    }
}

/// A mounted device. Dropping it fails all further I/O and removes the mount without flushing it; the drop waits until
/// the device has answered or dropped the requests that it has.
pub struct Mounted {
    at: PathBuf,
    /// `None` once it is unmounted.
    parts: Option<(FuseFile, Pin)>,
    gate: Arc<Gate>,
    loop_number: u32,
    errors_at_mount: u64,
    needs_repair: bool,
    is_undersized: bool,
    write_back: Option<WriteBack>,
}

/// Mounts `device` at the directory `at`, which it creates. It first removes a stale mount there, and repairs a file
/// system that is marked as damaged. Waits for the device.
pub fn mount(device: Arc<dyn Device>, at: &Path, options: Options) -> io::Result<Mounted> {
    clear(at)?;
    let file = FuseFile::serve(device, options.size / SECTOR * SECTOR)?;
    let (gate, source) = (file.gate(), file.path());
    let mounted = isolated(|| {
        let device = LoopDevice::attach(&source, options.read_only)?;
        let mut needs_repair = false;
        let mut is_undersized = false;
        if options.format {
            ext4::format(&device.path())?;
        } else if options.repair {
            ext4::repair(&device.path())?;
        } else if !options.read_only {
            needs_repair = ext4::prepare(&device.path(), options.size)?;
            is_undersized = ext4::is_smaller(&device.path(), options.size)?;
        }
        fs::DirBuilder::new().recursive(true).mode(0o711).create(at)?;
        ext4::mount(&device.path(), at, options)?;
        Ok((device.number(), needs_repair, is_undersized))
    });
    let ((loop_number, needs_repair, is_undersized), pin) = match mounted.and_then(|found| Ok((found, Pin::open(at)?)))
    {
        Ok(mounted) => mounted,
        Err(error) => {
            gate.close();
            let _ = clear(at);
            return Err(error);
        }
    };
    let errors_at_mount = ext4::errors(loop_number);
    let parts = Some((file, pin));
    let mut mounted = Mounted {
        at: at.into(),
        parts,
        gate,
        loop_number,
        errors_at_mount,
        needs_repair,
        is_undersized,
        write_back: None,
    };
    if options.format {
        mounted.with_root(|root| {
            fs::set_permissions(root, fs::Permissions::from_mode(0o711))?;
            fs::create_dir(root.join(DATA))?;
            fs::set_permissions(root.join(DATA), fs::Permissions::from_mode(0o755))?;
            ext4::sync(root)
        })?;
    } else if !options.read_only {
        match mounted.with_root(|root| ext4::grow_mounted(root, options.size)) {
            Ok(has_grown) => mounted.is_undersized &= !has_grown,
            Err(error) => tracing::warn!(%error, "cannot grow the file system"),
        }
    }
    if options.write_back {
        mounted.write_back = Some(WriteBack::start(mounted.parts()?.1.path())?);
    }
    Ok(mounted)
}

impl Mounted {
    /// Runs `work` on the root of the file system, on a thread without the process's descriptors. It must neither use nor
    /// return a descriptor of another thread.
    pub fn with_root<T: Send>(&self, work: impl FnOnce(&Path) -> io::Result<T> + Send) -> io::Result<T> {
        let root = self.parts()?.1.path();
        isolated(|| work(&root))
    }

    fn parts(&self) -> io::Result<&(FuseFile, Pin)> {
        self.parts.as_ref().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Flushes and unmounts the file system, and removes the mount point. Waits for the device.
    ///
    /// No request reaches the device afterwards, whatever the result. If a process still uses the file system, that
    /// process gets I/O errors, and the next mount replays the journal. An error means that the flush failed.
    pub fn unmount(mut self) -> io::Result<()> {
        let flushed = self.with_root(ext4::sync);
        self.detach(RELEASE_TIMEOUT);
        flushed
    }

    /// Removes the mount point, and serves the device until no other mount namespace uses the file system.
    pub fn unmount_when_unused(mut self) {
        self.detach(Duration::MAX);
    }

    /// Fails all further I/O. It does not wait, and so ends the waits of other threads once the device has dropped its
    /// requests.
    pub fn fail(&self) {
        self.gate.close();
    }

    fn detach(&mut self, patience: Duration) {
        let Some((file, pin)) = self.parts.take() else { return };
        if let Some(write_back) = self.write_back.take() {
            write_back.stop();
        }
        if let Err(error) = clear(&self.at) {
            tracing::warn!(%error, "cannot remove a mount");
        }
        let ended = file.release();
        pin.release();
        let _ = ended.recv_timeout(patience);
        self.gate.close();
    }

    /// Flushes the file system, and runs `work` while no write can begin. Waits for the device.
    pub fn while_frozen<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        self.with_root(ext4::freeze)?;
        let result = work();
        self.with_root(ext4::thaw).map(|()| result)
    }

    /// Does not wait for the device.
    pub fn usage(&self) -> io::Result<Usage> {
        let found = nix::sys::statvfs::fstatvfs(&self.parts()?.1)?;
        let bytes = |blocks: u64| blocks * found.fragment_size();
        Ok(Usage {
            used: bytes(found.blocks() - found.blocks_free()),
            available: bytes(found.blocks_available()),
            used_inodes: found.files() - found.files_free(),
            available_inodes: found.files_free(),
        })
    }

    /// Whether the check before the mount has left damage, because its repair needs an administrator's decision.
    pub fn needs_repair(&self) -> bool {
        self.needs_repair
    }

    /// Whether the mount has failed to grow the file system to the size of its device.
    pub(crate) fn is_undersized(&self) -> bool {
        self.is_undersized
    }

    /// Whether a write has failed or ext4 has found damage. Only a new mount makes the file system writable again. Does
    /// not wait for the device.
    pub fn has_failed(&self) -> bool {
        self.gate.has_failed() || ext4::errors(self.loop_number) > self.errors_at_mount
    }

    /// Discards the free blocks. Waits for the device.
    pub fn trim(&self) -> io::Result<()> {
        self.with_root(ext4::trim)
    }

    /// Grows the file system after the device has grown to `size`. Returns false if that needs a new mount, because the
    /// process lacks `CAP_SYS_RESOURCE`. Waits for the device.
    pub fn grow(&self, size: u64) -> io::Result<bool> {
        let (size, source) = (size / SECTOR * SECTOR, self.parts()?.0.path());
        self.gate.grow(size);
        self.with_root(|root| {
            fuse::announce_size(&source, size)?;
            loop_device::update_size(self.loop_number)?;
            ext4::grow_mounted(root, size)
        })
    }

    /// Changes [`Options::sync`]. Waits for the device.
    pub fn set_sync(&self, sync: bool) -> io::Result<()> {
        self.with_root(|root| ext4::remount(root, sync))
    }

    /// Whether `data` holds an SQLite database in WAL mode. It searches a limited number of files. Waits for the device.
    pub fn has_sqlite_wal(&self) -> bool {
        self.with_root(|root| Ok(sqlite::has_wal(&root.join(DATA)))).unwrap_or(false)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        self.gate.close();
        self.detach(Duration::ZERO);
    }
}

/// Whether this process can grow a file system while it is mounted.
pub(crate) fn can_grow_in_use() -> bool {
    ext4::may_grow_mounted()
}

/// Opens a file, and names it in the error.
fn open(options: &fs::OpenOptions, path: impl AsRef<Path>) -> io::Result<File> {
    options.open(&path).map_err(context(format!("cannot open {}", path.as_ref().display())))
}

/// Puts the failed step before an error.
fn context<E: Into<io::Error>>(step: impl std::fmt::Display) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{step}: {error}"))
    }
}
