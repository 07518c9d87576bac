//! Records the packets of a network namespace.

use std::io::{self, PipeWriter};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::thread::JoinHandle;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket, sockopt};

use super::{LabError, NetworkHandle, Result};

/// A running capture. It holds all packets in memory, and a forwarded packet appears twice.
#[derive(Debug)]
pub struct Capture {
    stop: PipeWriter,
    reader: JoinHandle<Vec<Vec<u8>>>,
}

impl Capture {
    pub(super) fn start(netns: &NetworkHandle) -> Result<Self> {
        let tap = netns.within(open)?.map_err(LabError::io("opening a packet socket"))?;
        let (stopped, stop) = io::pipe().map_err(LabError::io("creating a pipe"))?;
        let reader = std::thread::spawn(move || {
            let (mut packets, mut buffer) = (Vec::new(), vec![0; 1 << 17]);
            loop {
                let mut files = [stopped.as_fd(), tap.as_fd()].map(|file| PollFd::new(file, PollFlags::POLLIN));
                let is_over = poll(&mut files, PollTimeout::NONE).is_ok() && files[0].any() == Some(true);
                while let Ok(length) = recv(tap.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                    packets.push(buffer[..length].to_vec());
                }
                if is_over {
                    return packets;
                }
            }
        });
        Ok(Self { stop, reader })
    }

    /// Ends the capture. Returns the packets without their Ethernet headers.
    pub fn finish(self) -> Vec<Vec<u8>> {
        drop(self.stop);
        self.reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn open() -> io::Result<OwnedFd> {
    let tap = socket(AddressFamily::Packet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)?;
    setsockopt(&tap, sockopt::RcvBufForce, &(64 << 20))?;
    Ok(tap)
}
