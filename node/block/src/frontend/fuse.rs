//! Serves a [`Device`] as a FUSE file system whose root is one file. It is never attached to a directory.

use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, mpsc};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, FopenFlags, INodeNo, InitFlags, KernelConfig, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, WriteFlags,
};
use nix::libc;
use rialto_node_base::sys::descriptor::path_of;

use super::{Device, IN_FLIGHT_MAX, REQUEST_BYTES_MAX, SECTOR, context, open};

/// The threads that receive requests.
const THREADS: usize = 2;

/// From `linux/mount.h`.
const FSOPEN_CLOEXEC: libc::c_uint = 1;
const FSMOUNT_CLOEXEC: libc::c_uint = 1;
const FSCONFIG_SET_STRING: libc::c_uint = 1;
const FSCONFIG_CMD_CREATE: libc::c_uint = 6;

/// The answer to a read.
pub struct ReadDone(Option<ReplyData>);

impl ReadDone {
    /// `data` must have the requested length.
    pub fn ok(mut self, data: &[u8]) {
        if let Some(reply) = self.0.take() {
            reply.data(data);
        }
    }

    /// Fails the read with `EIO`.
    pub fn fail(self) {}
}

impl Drop for ReadDone {
    fn drop(&mut self) {
        if let Some(reply) = self.0.take() {
            reply.error(Errno::EIO);
        }
    }
}

/// The answer to a write, a discard or a flush.
pub struct Done {
    reply: Option<Reply>,
    answers: Arc<Answers>,
}

/// What the device has answered.
#[derive(Default)]
struct Answers {
    has_failed: AtomicBool,
    /// The number of writes and discards, and how many of them a flush has covered.
    changes: AtomicU64,
    flushed: AtomicU64,
}

enum Reply {
    Written(ReplyWrite, u32),
    Discarded(ReplyEmpty),
    /// It covers this number of changes.
    Flushed(ReplyEmpty, u64),
}

impl Done {
    pub fn ok(mut self) {
        // A change must be counted before the kernel can send a flush for it.
        match self.reply.take() {
            Some(Reply::Written(reply, length)) => {
                self.answers.changes.fetch_add(1, Ordering::SeqCst);
                reply.written(length);
            }
            Some(Reply::Discarded(reply)) => {
                self.answers.changes.fetch_add(1, Ordering::SeqCst);
                reply.ok();
            }
            Some(Reply::Flushed(reply, changes)) => {
                self.answers.flushed.fetch_max(changes, Ordering::SeqCst);
                reply.ok();
            }
            None => {}
        }
    }

    /// Fails the request with `EIO`. No other error is safe: after one `ENOSYS`, the kernel would skip every flush.
    pub fn fail(self) {}
}

impl Drop for Done {
    fn drop(&mut self) {
        let Some(reply) = self.reply.take() else { return };
        self.answers.has_failed.store(true, Ordering::Relaxed);
        match reply {
            Reply::Written(reply, _) => reply.error(Errno::EIO),
            Reply::Discarded(reply) | Reply::Flushed(reply, _) => reply.error(Errno::EIO),
        }
    }
}

/// Passes requests to the device until it is closed.
pub(super) struct Gate {
    device: RwLock<Option<Arc<dyn Device>>>,
    size: AtomicU64,
    answers: Arc<Answers>,
}

impl Gate {
    /// Fails all later requests. A mount that some process keeps alive can then no longer change the device.
    pub fn close(&self) {
        self.device.write().unwrap_or_else(PoisonError::into_inner).take();
    }

    pub fn has_failed(&self) -> bool {
        self.answers.has_failed.load(Ordering::Relaxed)
    }

    pub fn grow(&self, size: u64) {
        self.size.fetch_max(size, Ordering::SeqCst);
    }

    /// The device, if the gate is open and the range consists of its sectors.
    fn device_for(&self, offset: u64, length: u64) -> Option<Arc<dyn Device>> {
        let is_inside = offset.checked_add(length).is_some_and(|end| end <= self.size.load(Ordering::SeqCst));
        let is_valid = is_inside && (offset | length).is_multiple_of(SECTOR);
        self.device.read().unwrap_or_else(PoisonError::into_inner).clone().filter(|_| is_valid)
    }

    fn done(&self, reply: Reply) -> Done {
        Done { reply: Some(reply), answers: self.answers.clone() }
    }
}

/// The file, and the threads that serve it. They end when the kernel has released the file.
pub(super) struct FuseFile {
    mount: OwnedFd,
    gate: Arc<Gate>,
    ended: Mutex<mpsc::Receiver<()>>,
}

impl FuseFile {
    pub fn serve(device: Arc<dyn Device>, size: u64) -> io::Result<Self> {
        let channel = open_channel()?;
        let mount = create_mount(&channel).map_err(context("cannot create a FUSE file"))?;
        let gate = Arc::new(Gate { device: RwLock::new(Some(device)), size: size.into(), answers: Arc::default() });
        let mut config = fuser::Config::default();
        config.n_threads = Some(THREADS);
        // The kernel admits only this process's user.
        let session = fuser::Session::from_fd(Server(gate.clone()), channel.into(), fuser::SessionACL::All, config)?;
        let (running, ended) = mpsc::channel();
        std::thread::Builder::new().name("volume-fuse".into()).spawn(move || {
            if let Err(error) = session.run() {
                tracing::warn!(%error, "the FUSE session failed");
            }
            drop(running);
        })?;
        Ok(Self { mount, gate, ended: ended.into() })
    }

    /// Only an isolated thread may open it.
    pub fn path(&self) -> PathBuf {
        path_of(&self.mount)
    }

    pub fn gate(&self) -> Arc<Gate> {
        self.gate.clone()
    }

    /// Leaves the file to its loop device. The result disconnects when that is gone too.
    pub fn release(self) -> mpsc::Receiver<()> {
        self.ended.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn open_channel() -> io::Result<File> {
    open(File::options().read(true).write(true), "/dev/fuse")
}

/// Tells the kernel that the file has grown. It would ignore new attributes while writes are in progress.
pub(super) fn announce_size(file: &Path, size: u64) -> io::Result<()> {
    let offset = i64::try_from(size.saturating_sub(SECTOR)).map_err(io::Error::other)?;
    let file = File::options().write(true).open(file)?;
    Ok(nix::fcntl::fallocate(file, nix::fcntl::FallocateFlags::empty(), offset, SECTOR as i64)?)
}

/// Begins to configure a file system. The kernel loads its module if necessary.
pub(super) fn open_context(kind: &CStr) -> io::Result<OwnedFd> {
    // SAFETY: the name is a C string, and the call returns a new descriptor.
    unsafe { own(libc::syscall(libc::SYS_fsopen, kind.as_ptr(), FSOPEN_CLOEXEC)) }
}

/// # Safety
///
/// `result` must come from a system call that returns a new descriptor.
pub(super) unsafe fn own(result: libc::c_long) -> io::Result<OwnedFd> {
    let descriptor = nix::errno::Errno::result(result)?;
    // SAFETY: the descriptor has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor as i32) })
}

pub(super) fn create_mount(channel: &File) -> io::Result<OwnedFd> {
    let settings = [
        (c"source", "rialto".to_owned()),
        (c"fd", channel.as_raw_fd().to_string()),
        (c"rootmode", format!("{:o}", libc::S_IFREG)),
        (c"user_id", nix::unistd::geteuid().to_string()),
        (c"group_id", nix::unistd::getegid().to_string()),
        (c"max_read", REQUEST_BYTES_MAX.to_string()),
    ];
    mount_detached(c"fuse", &settings)
}

/// Mounts a file system at no path. It is unmounted when the last descriptor in it is closed.
pub(super) fn mount_detached(kind: &CStr, settings: &[(&CStr, String)]) -> io::Result<OwnedFd> {
    let context = open_context(kind)?;
    let configure = |command: libc::c_uint, key: *const libc::c_char, value: *const libc::c_char| {
        // SAFETY: the key and the value are C strings or null.
        let result = unsafe { libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), command, key, value, 0) };
        nix::errno::Errno::result(result)
    };
    for (key, value) in settings {
        let value = CString::new(value.as_str())?;
        configure(FSCONFIG_SET_STRING, key.as_ptr(), value.as_ptr())?;
    }
    configure(FSCONFIG_CMD_CREATE, std::ptr::null(), std::ptr::null())?;
    // SAFETY: the call takes no pointers and returns a new descriptor.
    unsafe { own(libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), FSMOUNT_CLOEXEC, 0)) }
}

struct Server(Arc<Gate>);

impl fuser::Filesystem for Server {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Each is only faster, so a kernel may refuse it.
        let _ = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO);
        let _ = config.set_max_background(IN_FLIGHT_MAX);
        let _ = config.set_max_write(REQUEST_BYTES_MAX as u32);
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.0.size.load(Ordering::SeqCst),
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: SECTOR as u32,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(u32::MAX.into()), &attributes);
    }

    /// The loop device takes the granularity of discards from here.
    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        reply.statfs(0, 0, 0, 0, 0, SECTOR as u32, 255, SECTOR as u32);
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES);
    }

    /// The kernel sends this for `close`, not for `fsync`.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let done = ReadDone(Some(reply));
        if let Some(device) = self.0.device_for(offset, length.into()) {
            device.read(offset, length as usize, done);
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let done = self.0.done(Reply::Written(reply, data.len() as u32));
        if let Some(device) = self.0.device_for(offset, data.len() as u64) {
            device.write(offset, data, done);
        }
    }

    /// ext4 sends a flush for every `syncfs`. One without changes stays here, so an idle volume never waits for its copies.
    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let changes = self.0.answers.changes.load(Ordering::SeqCst);
        let is_flushed = self.0.answers.flushed.load(Ordering::SeqCst) >= changes && !self.0.has_failed();
        let done = self.0.done(Reply::Flushed(reply, changes));
        match self.0.device_for(0, 0) {
            Some(_) if is_flushed => done.ok(),
            Some(device) => device.flush(done),
            None => done.fail(),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let done = self.0.done(Reply::Discarded(reply));
        let zeroing = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_ZERO_RANGE;
        match self.0.device_for(offset, length) {
            Some(device) if mode & zeroing.bits() != 0 => device.discard(offset, length, done),
            // From `announce_size`.
            Some(_) => done.ok(),
            None => done.fail(),
        }
    }
}
