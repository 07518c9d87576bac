//! Loop devices with 4 KiB sectors and direct I/O. The kernel clears one when its last user closes it.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;

use super::{SECTOR, context, open};

/// How often to ask for a free device when other processes take them first.
const TRIES_MAX: u32 = 100;
const PAUSE: Duration = Duration::from_millis(10);

/// From `linux/loop.h`.
const LO_FLAGS_READ_ONLY: u32 = 1;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
nix::ioctl_none_bad!(loop_set_capacity, 0x4C07);
nix::ioctl_write_ptr_bad!(loop_configure, 0x4C0A, LoopConfig);
nix::ioctl_none_bad!(loop_ctl_get_free, 0x4C82);

/// `struct loop_config`, with the fields of its `struct loop_info64`.
#[repr(C)]
pub struct LoopConfig {
    file: u32,
    block_size: u32,
    before_flags: [u32; 13],
    flags: u32,
    after_flags: [u64; 30],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

/// An open loop device. Closing it waits for its file, so it exists only on an isolated thread.
pub(super) struct LoopDevice {
    number: u32,
    _open: File,
}

impl LoopDevice {
    pub fn attach(file: &Path, read_only: bool) -> io::Result<Self> {
        let file = File::options().read(true).write(!read_only).custom_flags(libc::O_DIRECT).open(file)?;
        // Older kernels read the file's size only from their cache.
        file.metadata()?;
        let config = LoopConfig {
            file: file.as_raw_fd() as u32,
            block_size: SECTOR as u32,
            before_flags: [0; 13],
            flags: LO_FLAGS_AUTOCLEAR | LO_FLAGS_DIRECT_IO | if read_only { LO_FLAGS_READ_ONLY } else { 0 },
            after_flags: [0; 30],
        };
        for _ in 0..TRIES_MAX {
            let (number, device) = open_free()?;
            // SAFETY: the structure has the kernel's layout.
            match unsafe { loop_configure(device.as_raw_fd(), &config) } {
                Ok(_) => return Ok(Self { number, _open: device }),
                Err(Errno::EBUSY) => std::thread::sleep(PAUSE),
                Err(errno) => return Err(context("cannot set up a loop device")(errno)),
            }
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "other programs keep taking the free loop devices"))
    }

    pub fn number(&self) -> u32 {
        self.number
    }

    pub fn path(&self) -> PathBuf {
        path_of(self.number)
    }
}

fn path_of(number: u32) -> PathBuf {
    format!("/dev/loop{number}").into()
}

/// Opens a device that was free a moment ago.
pub(super) fn open_free() -> io::Result<(u32, File)> {
    let control = open(File::options().read(true).write(true), "/dev/loop-control")?;
    let mut tries = 1;
    loop {
        // SAFETY: the request has no argument.
        let number = unsafe { loop_ctl_get_free(control.as_raw_fd()) }.map_err(context("no loop device is free"))?;
        let path = path_of(number as u32);
        match File::options().read(true).write(true).open(&path) {
            // Another process has taken the device and is clearing it.
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) && tries < TRIES_MAX => tries += 1,
            opened => return Ok((number as u32, opened.map_err(context(format!("cannot open {}", path.display())))?)),
        }
        std::thread::sleep(PAUSE);
    }
}

/// Makes a device as large as its file.
pub(super) fn update_size(number: u32) -> io::Result<()> {
    let device = open(File::options().read(true), path_of(number))?;
    // SAFETY: the request has no argument.
    unsafe { loop_set_capacity(device.as_raw_fd()) }.map(drop).map_err(context("cannot grow the loop device"))
}
