//! Formats, checks, mounts, grows, freezes and trims ext4. Only [`errors`] and [`program`] may run outside an isolated
//! thread.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::libc;
use nix::mount::MsFlags;
use rialto_node_base::sys::process::mask;

use super::{Options, SECTOR, context};

/// The programs of e2fsprogs that this module runs.
pub(super) const PROGRAMS: [&str; 3] = ["mke2fs", "e2fsck", "resize2fs"];
/// The list is explicit, because every machine of the cluster must be able to mount and check the volume.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
                        large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
/// A new image reads as zeros, so nothing needs to clear its inode tables.
const MOUNT_OPTIONS: &str = "errors=remount-ro,noinit_itable";
/// ext4 leaves the end of a device unused if it is too small for a block group. That end is shorter than this.
const UNUSED_END_MAX: u64 = 8 << 20;
const CAP_SYS_RESOURCE: u32 = 24;

nix::ioctl_readwrite!(fifreeze, b'X', 119, libc::c_int);
nix::ioctl_readwrite!(fithaw, b'X', 120, libc::c_int);
nix::ioctl_readwrite!(fitrim, b'X', 121, [u64; 3]);
nix::ioctl_write_ptr!(resize_fs, b'f', 16, u64);

/// Finds a program of e2fsprogs. A service's `PATH` may lack the system directories.
pub(super) fn program(name: &str) -> io::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    let found = directories.map(|directory| directory.join(name)).find(|file| file.is_absolute() && file.is_file());
    found.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("{name} is missing; install e2fsprogs")))
}

/// Runs a program on a device. Exit codes up to `code_max` are a success.
fn run(name: &str, arguments: &[&str], device: &Path, code_max: i32) -> io::Result<()> {
    let output = Command::new(program(name)?).args(arguments).arg(device).env_clear().stdin(Stdio::null()).output()?;
    if output.status.code().is_some_and(|code| code <= code_max) {
        return Ok(());
    }
    let said = String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    let words: Vec<&str> = said.split_whitespace().take(60).collect();
    Err(io::Error::other(format!("{name} failed ({}): {}", output.status, words.join(" "))))
}

pub(super) fn format(device: &Path) -> io::Result<()> {
    let layout = ["-q", "-F", "-t", "ext4", "-b", "4096", "-I", "256", "-i", "16384", "-m", "0", "-O", FEATURES];
    let lazily = ["-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1"];
    run("mke2fs", &[&layout[..], &lazily].concat(), device, 0)
}

/// Starts the programs that only a damaged or a growing volume needs. Each prints its usage or version.
pub(super) fn try_tools() -> io::Result<()> {
    run("e2fsck", &[], Path::new("-V"), 0)?;
    run("resize2fs", &[], Path::new("-h"), 1)
}

/// The fields of the superblock that decide what must happen before a mount.
struct Superblock {
    bytes: u64,
    is_marked_damaged: bool,
    /// The number of errors that the kernel has found.
    errors: u32,
}

impl Superblock {
    fn read(device: &Path) -> io::Result<Self> {
        let mut block = [0; 1024];
        File::open(device)?.read_exact_at(&mut block, 1024).map_err(context("cannot read the superblock"))?;
        let word = |at: usize| u32::from_le_bytes([block[at], block[at + 1], block[at + 2], block[at + 3]]);
        let (magic, state) = (word(0x38) & 0xffff, word(0x38) >> 16);
        if magic != 0xef53 {
            return Err(io::Error::other("the volume has no ext4 file system; restore it from a snapshot or a backup"));
        }
        let blocks = u64::from(word(0x150)) << 32 | u64::from(word(0x4));
        Ok(Self { bytes: blocks.saturating_mul(SECTOR), is_marked_damaged: state & 2 != 0, errors: word(0x194) })
    }
}

/// Repairs a file system that is marked as damaged. Grows it to `size` if that is impossible once it is mounted.
///
/// If either fails, the mount still follows, so that users can read their files. Returns whether damage remains.
pub(super) fn prepare(device: &Path, size: u64) -> io::Result<bool> {
    let found = Superblock::read(device)?;
    let must_grow = is_smaller(device, size)? && !may_grow_mounted();
    if !found.is_marked_damaged && !must_grow {
        return Ok(false);
    }
    // resize2fs sets the mark while it works. The repair of an interrupted growth touches no file, but e2fsck does not
    // count it among the automatic ones.
    let was_growing = found.is_marked_damaged && found.errors == 0;
    let checked = run("e2fsck", &["-f", if was_growing { "-y" } else { "-p" }], device, 3);
    if let Err(error) = checked.and_then(|()| if must_grow { run("resize2fs", &["-f"], device, 0) } else { Ok(()) }) {
        tracing::warn!(%error, "cannot check or grow the file system");
    }
    Ok(Superblock::read(device)?.is_marked_damaged)
}

/// Whether the unmounted file system is smaller than a device of this size.
pub(super) fn is_smaller(device: &Path, size: u64) -> io::Result<bool> {
    Ok(Superblock::read(device)?.bytes + UNUSED_END_MAX <= size)
}

/// Makes every repair that e2fsck proposes.
pub(super) fn repair(device: &Path) -> io::Result<()> {
    run("e2fsck", &["-f", "-y"], device, 3)
}

pub(super) fn may_grow_mounted() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    mask(&status, "CapEff").is_some_and(|capabilities| capabilities & (1 << CAP_SYS_RESOURCE) != 0)
}

/// Grows a mounted file system to `size`. Returns false if the process may not.
pub(super) fn grow_mounted(root: &Path, size: u64) -> io::Result<bool> {
    let root = File::open(root)?;
    // SAFETY: the argument is the new number of blocks.
    match unsafe { resize_fs(root.as_raw_fd(), &(size / SECTOR)) } {
        Ok(_) => Ok(true),
        Err(Errno::EPERM) => Ok(false),
        Err(errno) => Err(context("cannot grow the file system")(errno)),
    }
}

/// SQLite's default mode does not sync the deletion of its journal, so every mount has `dirsync`.
fn flags(sync: bool) -> MsFlags {
    MsFlags::MS_NODEV | MsFlags::MS_DIRSYNC | if sync { MsFlags::MS_SYNCHRONOUS } else { MsFlags::empty() }
}

pub(super) fn mount(device: &Path, at: &Path, options: Options) -> io::Result<()> {
    let flags = flags(options.sync) | if options.read_only { MsFlags::MS_RDONLY } else { MsFlags::empty() };
    nix::mount::mount(Some(device), at, Some("ext4"), flags, Some(MOUNT_OPTIONS))
        .map_err(context("cannot mount the file system"))
}

pub(super) fn remount(root: &Path, sync: bool) -> io::Result<()> {
    nix::mount::mount(None::<&str>, root, None::<&str>, flags(sync) | MsFlags::MS_REMOUNT, Some(MOUNT_OPTIONS))
        .map_err(context("cannot change the mount"))
}

pub(super) fn sync(root: &Path) -> io::Result<()> {
    nix::unistd::syncfs(File::open(root)?).map_err(context("cannot flush the file system"))
}

pub(super) fn freeze(root: &Path) -> io::Result<()> {
    let root = File::open(root)?;
    // SAFETY: the kernel ignores the argument.
    unsafe { fifreeze(root.as_raw_fd(), &mut 0) }.map(drop).map_err(context("cannot freeze the file system"))
}

pub(super) fn thaw(root: &Path) -> io::Result<()> {
    let root = File::open(root)?;
    // SAFETY: the kernel ignores the argument.
    unsafe { fithaw(root.as_raw_fd(), &mut 0) }.map(drop).map_err(context("cannot thaw the file system"))
}

pub(super) fn trim(root: &Path) -> io::Result<()> {
    // Deleted blocks become free when the journal is written.
    sync(root)?;
    let root = File::open(root)?;
    // SAFETY: the argument is a `struct fstrim_range`: the start, the length and the shortest extent.
    unsafe { fitrim(root.as_raw_fd(), &mut [0, u64::MAX, 0]) }.map(drop).map_err(context("cannot trim the file system"))
}

/// The number of errors that the kernel has found in the file system on a loop device.
pub(super) fn errors(loop_number: u32) -> u64 {
    let text = fs::read_to_string(format!("/sys/fs/ext4/loop{loop_number}/errors_count")).unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}
