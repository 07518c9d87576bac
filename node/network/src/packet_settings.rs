//! The machine's settings for the packets that it sends to other machines.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc;

use super::Network;

/// The command that sets whether a device computes checksums, from `linux/ethtool.h`.
const SET_CHECKSUM_OFFLOAD: u32 = 0x17;

/// The flags `--mtu` and `--offload`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PacketSettings {
    /// The size of the largest packet on the wire.
    pub mtu: Option<u32>,
    pub no_offload: bool,
}

impl Network {
    /// Call it before the first update. Only the first call counts.
    #[doc(hidden)]
    pub fn set_packet_settings(&self, settings: PacketSettings) {
        let _ = self.0.packet_settings.set(settings);
    }

    #[doc(hidden)]
    pub fn packet_settings(&self) -> PacketSettings {
        self.0.packet_settings.get().copied().unwrap_or_default()
    }
}

/// Makes the kernel compute the checksums of a device's packets. It then also segments them before the device.
pub fn disable_offload(device: &str) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let mut command = [SET_CHECKSUM_OFFLOAD, 0];
    // SAFETY: zeroes are valid for this C struct.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name.iter_mut().zip(device.bytes().take(libc::IFNAMSIZ - 1)).for_each(|(to, byte)| *to = byte as _);
    request.ifr_ifru.ifru_data = command.as_mut_ptr().cast();
    // SAFETY: the request points to an `ethtool_value`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) })?;
    Ok(())
}
