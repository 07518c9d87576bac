//! Delays and drops the packets that are routed to a TUN device. Many kernels lack `netem`.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use nix::libc;
use nix::poll::{PollFd, PollFlags, ppoll};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};

use super::{LabError, NetworkHandle, Result};

pub(super) const DEVICE: &str = "slow";
/// Further packets are dropped, as by a router with a full queue.
const WAITING_MAX: usize = 50_000;

/// Dropping it ends the thread and removes the device.
#[derive(Debug)]
pub(super) struct DelayLine {
    _stop: PipeWriter,
}

impl DelayLine {
    /// Creates the device in a namespace.
    pub fn start(netns: &NetworkHandle, delay: Duration, loss: f64) -> Result<Self> {
        let device = netns.within(open)?.map_err(LabError::io("creating a TUN device"))?;
        let (stopped, _stop) = io::pipe().map_err(LabError::io("creating a pipe"))?;
        std::thread::spawn(move || forward(&device, &stopped, delay, loss));
        Ok(Self { _stop })
    }
}

fn open() -> io::Result<File> {
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // A `struct ifreq`: the name, and then the flags.
    let mut request = [0u8; size_of::<libc::ifreq>()];
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&((libc::IFF_TUN | libc::IFF_NO_PI) as u16).to_ne_bytes());
    // SAFETY: the buffer has the size that the kernel reads and writes.
    nix::errno::Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    Ok(device)
}

/// Returns each packet to the kernel after `delay`, until the pipe closes.
fn forward(mut device: &File, stopped: &PipeReader, delay: Duration, loss: f64) {
    let mut waiting: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let (mut random, mut buffer) = (ChaCha8Rng::from_os_rng(), vec![0; 1 << 16]);
    loop {
        let limit = waiting.front().map(|(due, _)| due.saturating_duration_since(Instant::now()).into());
        let mut files = [stopped.as_fd(), device.as_fd()].map(|file| PollFd::new(file, PollFlags::POLLIN));
        if ppoll(&mut files, limit, None).is_ok() && files[0].any() == Some(true) {
            return;
        }
        for _ in 0..64 {
            let Ok(length) = device.read(&mut buffer) else { break };
            let is_lost = f64::from(random.next_u32()) < loss * f64::from(u32::MAX);
            if !is_lost && waiting.len() < WAITING_MAX {
                waiting.push_back((Instant::now() + delay, buffer[..length].to_vec()));
            }
        }
        while waiting.front().is_some_and(|(due, _)| *due <= Instant::now()) {
            // A packet that the kernel refuses is lost.
            waiting.pop_front().and_then(|(_, packet)| device.write(&packet).ok());
        }
    }
}
