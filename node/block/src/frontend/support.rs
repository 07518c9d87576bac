//! Checks and tries whether this machine can mount block volumes.
//!
//! The trial's device is in memory, and its mount has no path. The kernel therefore removes all of it with the process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use rialto_data::model::options::BLOCK_SIZES;

use super::fuse::FuseFile;
use super::isolation::isolated;
use super::loop_device::LoopDevice;
use super::{Device, Done, ReadDone, SECTOR, ext4, fuse, loop_device};
use crate::lock;

/// A part that block volumes need: what to say if it fails, and the cure.
type Part = (&'static str, &'static str);

const FUSE: Part = ("it has no FUSE", "run `modprobe fuse`, and let the peer use /dev/fuse");
const LOOP: Part =
    ("it has no loop devices", "run `modprobe loop`, and let the peer use /dev/loop-control and /dev/loopN");
const TOOLS: Part = ("its tools for ext4 do not work", "install e2fsprogs");
const EXT4: Part = ("it cannot mount ext4", "use a kernel with ext4, and let the peer mount it");

/// Why a trial has failed.
#[derive(Debug)]
pub(crate) struct Lack {
    /// Names the missing part and its cure.
    pub message: String,
    /// Whether the machine was only short of something, so that the trial proves nothing.
    pub is_passing: bool,
}

impl Lack {
    pub fn new((problem, cure): Part, error: &io::Error) -> Self {
        let is_short = matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::OutOfMemory | ErrorKind::WouldBlock);
        let lacks_descriptors =
            matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EMFILE | Errno::ENFILE));
        Self { message: format!("{problem} ({error}); {cure}"), is_passing: is_short || lacks_descriptors }
    }
}

fn lacks(part: Part) -> impl FnOnce(io::Error) -> Lack {
    move |error| Lack::new(part, &error)
}

/// Tests that the parts exist. Takes a few system calls and changes nothing. The error is a message for users.
pub fn probe() -> Result<(), String> {
    if !nix::unistd::geteuid().is_root() {
        return Err("its peer does not run as root".into());
    }
    find_parts().map_err(|lack| lack.message)
}

fn find_parts() -> Result<(), Lack> {
    fuse::open_channel().and_then(|channel| fuse::create_mount(&channel)).map_err(lacks(FUSE))?;
    loop_device::open_free().map_err(lacks(LOOP))?;
    fuse::open_context(c"ext4").map_err(lacks(EXT4))?;
    match ext4::PROGRAMS.iter().find(|name| ext4::program(name).is_err()) {
        Some(name) => Err(Lack::new(TOOLS, &io::Error::other(format!("{name} is missing")))),
        None => Ok(()),
    }
}

/// Formats and mounts a volume of the smallest size, and flushes a file to it.
pub(crate) fn try_mount() -> Result<(), Lack> {
    find_parts()?;

    let file = FuseFile::serve(Arc::new(Memory::default()), *BLOCK_SIZES.start()).map_err(lacks(FUSE))?;
    let source = file.path();
    isolated(|| Ok(use_device(&source))).map_err(lacks(EXT4))?
}

/// Runs on an isolated thread, which is the only one to hold the mount.
fn use_device(source: &Path) -> Result<(), Lack> {
    let device = LoopDevice::attach(source, false).map_err(lacks(LOOP))?;
    ext4::format(&device.path()).and_then(|()| ext4::try_tools()).map_err(lacks(TOOLS))?;

    let write = || -> io::Result<()> {
        let root = fuse::mount_detached(c"ext4", &[(c"source", device.path().display().to_string())])?;
        let flags = OFlag::O_CREAT | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        let mut file = File::from(openat(&root, "trial", flags, Mode::S_IRUSR)?);
        file.write_all(b"trial")?;
        file.sync_all()
    };
    write().map_err(lacks(EXT4))
}

/// The written sectors, by offset.
#[derive(Default)]
struct Memory(Mutex<BTreeMap<u64, Vec<u8>>>);

impl Device for Memory {
    fn read(&self, offset: u64, length: usize, done: ReadDone) {
        let mut data = vec![0; length];
        for (at, sector) in lock(&self.0).range(offset..offset + length as u64) {
            data[(at - offset) as usize..][..sector.len()].copy_from_slice(sector);
        }
        done.ok(&data);
    }

    fn write(&self, offset: u64, data: &[u8], done: Done) {
        let sectors = data.chunks(SECTOR as usize).map(<[u8]>::to_vec);
        lock(&self.0).extend((offset..).step_by(SECTOR as usize).zip(sectors));
        done.ok();
    }

    fn discard(&self, offset: u64, length: u64, done: Done) {
        lock(&self.0).retain(|at, _| !(offset..offset + length).contains(at));
        done.ok();
    }

    fn flush(&self, done: Done) {
        done.ok();
    }
}
