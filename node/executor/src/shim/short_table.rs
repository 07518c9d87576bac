//! Keeps the host's unrelated mounts out of a start.
//!
//! A start copies its mount table twice, and the library parses it several times. On a host with many mounts, the fork
//! server therefore prepares a mount namespace with only the system's directories and the data directory. A shim starts
//! from there if every path of its task is the same in both namespaces.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill, raise};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork, pivot_root};
use rialto_node_task::dir::{Image, Plan, TaskDir};
use rialto_node_task::host_image::PROGRAMS;

/// With fewer unrelated mounts, a second namespace saves nothing.
const UNRELATED_MIN: usize = 64;
/// The directories that keep all their mounts, in addition to those of the programs.
const SYSTEM: [&str; 4] = ["proc", "sys", "dev", "etc"];

/// The host's mounts, and the namespace without the unrelated ones.
pub(super) struct ShortTable {
    /// The canonical data directory, and an empty directory in it.
    data: PathBuf,
    staging: PathBuf,
    /// `/proc/self/mountinfo`. It signals each change.
    source: File,
    mounts: Mounts,
    prepared: Option<Namespace>,
}

/// A mount table, divided by what the short one needs.
#[derive(Debug, Default, PartialEq)]
struct Mounts {
    /// Their lines, which change when a mount is replaced or remounted.
    needed: Vec<Vec<u8>>,
    /// The mount points above and inside the data directory, parents first.
    of_data: BTreeSet<PathBuf>,
    unrelated: Vec<PathBuf>,
}

struct Namespace {
    handle: File,
    root: File,
    /// The number of the host's unrelated mounts at its creation. Later ones can propagate into it.
    left_out: usize,
}

impl ShortTable {
    /// `task` is a path directly below `DATA/executor/tasks`.
    pub fn beside(task: &Path) -> Option<Self> {
        let executor = task.ancestors().nth(2)?.canonicalize().ok()?;
        let (data, staging) = (executor.parent()?.into(), executor.join("bench"));
        let source = File::open("/proc/self/mountinfo").ok()?;
        let mut table = Self { data, staging, source, mounts: Mounts::default(), prepared: None };
        table.read().ok().map(|()| table)
    }

    /// Follows the changes of the host's mounts. The process must have one thread.
    pub fn refresh(&mut self) {
        let has_changed = poll(&mut [PollFd::new(self.source.as_fd(), PollFlags::POLLPRI)], 0_u16) != Ok(0);
        if has_changed && self.read().is_err() {
            self.prepared = None;
        }
    }

    fn read(&mut self) -> io::Result<()> {
        let mut text = Vec::new();
        self.source.rewind().and_then(|()| self.source.read_to_end(&mut text))?;
        let before = std::mem::replace(&mut self.mounts, Mounts::parse(&text, &self.data));
        let count = self.mounts.unrelated.len();
        self.prepared.take_if(|old| before.needed != self.mounts.needed || count >= old.left_out + UNRELATED_MIN);
        if self.prepared.is_none() && count >= UNRELATED_MIN {
            // If the kernel refuses, tasks start from the host's table.
            self.prepared = self.prepare().ok();
        }
        Ok(())
    }

    /// Builds the namespace in a child process, because a process cannot always return to its former root.
    fn prepare(&self) -> io::Result<Namespace> {
        // SAFETY: the process has one thread.
        let ForkResult::Parent { child } = (unsafe { fork() })? else {
            if self.replace_root().is_ok() {
                let _ = raise(Signal::SIGSTOP);
            }
            // SAFETY: the call takes only an integer.
            unsafe { nix::libc::_exit(1) }
        };
        if !matches!(waitpid(child, Some(WaitPidFlag::WUNTRACED))?, WaitStatus::Stopped(..)) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let [handle, root] = ["ns/mnt", "root"].map(|name| File::open(format!("/proc/{child}/{name}")));
        kill(child, Signal::SIGKILL).and_then(|()| waitpid(child, None))?;
        Ok(Namespace { handle: handle?, root: root?, left_out: self.mounts.unrelated.len() })
    }

    fn replace_root(&self) -> io::Result<()> {
        let flag = |flags| mount(None::<&str>, "/", None::<&str>, flags, None::<&str>);
        let copy = |from: &Path, flags| {
            let to = self.staging.join(from.strip_prefix("/").unwrap_or(from));
            mount(Some(from), &to, None::<&str>, MsFlags::MS_BIND | flags, None::<&str>)
        };
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        // The copies receive the host's unmounts, so they keep no file system busy.
        flag(MsFlags::MS_REC | MsFlags::MS_SLAVE)?;
        copy(Path::new("/"), MsFlags::empty())?;
        for dir in whole_directories().filter(|dir| fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir())) {
            copy(&dir, MsFlags::MS_REC)?;
        }
        self.mounts.of_data.iter().try_for_each(|point| copy(point, MsFlags::empty()))?;
        std::env::set_current_dir(&self.staging)?;
        pivot_root(".", ".")?;
        umount2(".", MntFlags::MNT_DETACH)?;
        std::env::set_current_dir("/")
    }

    /// Moves a new shim into the short namespace, if that makes no difference to its task.
    pub fn enter(self, dir: &TaskDir, plan: &Plan) {
        let Some(Namespace { handle, root, .. }) = &self.prepared else { return };
        // The drivers of devices bring paths and hooks of their own.
        if !plan.cdi.is_empty() || !plan.units.is_empty() || !plan.container.devices.is_empty() {
            return;
        }
        let stores = plan.step_images.iter().chain([&plan.image]).filter_map(|image| match image {
            Image::Layers(layers) => Some(layers.store.as_path()),
            Image::Host => None,
        });
        let own = [&plan.bench, &plan.etc].into_iter().chain(&plan.names).chain(&plan.seccomp_cache);
        let sources = own.chain(plan.mounts.iter().map(|mounted| &mounted.from)).map(PathBuf::as_path);
        let is_complete = |path: &Path| {
            let real = path.canonicalize().unwrap_or_else(|_| path.into());
            is_same(root, path) && !self.mounts.unrelated.iter().any(|point| point.starts_with(&real))
        };
        if sources.chain(stores).chain([dir.path()]).all(is_complete)
            && plan.hide.iter().all(|path| is_same(root, path))
        {
            let _ = setns(handle, CloneFlags::CLONE_NEWNS);
        }
    }
}

/// Whether a path leads to the same file, or to none, from the process's root and from `root`.
fn is_same(root: &File, path: &Path) -> bool {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let there = openat2(root, path, how).map_err(io::Error::from).and_then(|found| File::from(found).metadata());
    let identity = |found: io::Result<fs::Metadata>| found.map(|found| (found.dev(), found.ino())).ok();
    path.is_absolute() && identity(there) == identity(fs::metadata(path))
}

fn whole_directories() -> impl Iterator<Item = PathBuf> {
    SYSTEM.iter().chain(&PROGRAMS).map(|name| Path::new("/").join(name))
}

impl Mounts {
    fn parse(mountinfo: &[u8], data: &Path) -> Self {
        let (mut mounts, whole) = (Self::default(), whole_directories().collect::<Vec<_>>());
        for line in mountinfo.split(|byte| *byte == b'\n') {
            let mut fields = line.split(|byte| *byte == b' ');
            let Some(point) = fields.nth(4).map(unescape) else { continue };
            // A block volume must be able to leave at any time, so no idle namespace may hold it.
            let is_volume = fields.any(|field| field.starts_with(b"/dev/loop"));
            if point.parent().is_none() || whole.iter().any(|dir| point.starts_with(dir)) {
                mounts.needed.push(line.into());
            } else if data.starts_with(&point) || (point.starts_with(data) && !is_volume) {
                mounts.needed.push(line.into());
                mounts.of_data.insert(point);
            } else {
                mounts.unrelated.push(point);
            }
        }
        mounts
    }
}

/// Decodes the octal escapes with which the kernel writes blanks and backslashes.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| (byte << 3) | (digit & 7)));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_system_and_the_data_directory_are_needed() {
        let table = "1 0 8:1 / / rw - ext4 /dev/sda1 rw
2 1 0:2 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw
3 1 7:0 / /my\\040data rw - ext4 /dev/loop0 rw
4 3 8:2 / /my\\040data/rialto/images rw - xfs /dev/sdb rw
5 3 7:1 / /my\\040data/rialto/volumes/a rw - ext4 /dev/loop1 rw
6 1 7:2 / /snap/core/1 ro - squashfs /dev/loop2 ro
7 1 0:3 / /system rw - tmpfs tmpfs rw
";
        let mounts = Mounts::parse(table.as_bytes(), Path::new("/my data/rialto"));
        assert_eq!(mounts.needed.len(), 4);
        assert_eq!(mounts.of_data, ["/my data", "/my data/rialto/images"].map(PathBuf::from).into());
        assert_eq!(mounts.unrelated, ["/my data/rialto/volumes/a", "/snap/core/1", "/system"].map(PathBuf::from));
    }
}
