//! Creates the device and the UDP socket, which needs the daemon's privileges.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::errno::Errno;
use nix::libc;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};

use super::MTU;
use crate::table::Mac;

/// The size of each buffer of the UDP socket. It holds 30 ms of traffic at 1 Gbit/s.
const BUFFER_BYTES: usize = 4 << 20;

/// Creates the persistent TAP device with its MAC address and MTU, and sets it up, unless it exists. The process does not
/// need this call. It lets routes lead to the device while the process cannot start. Delete the device like any link.
pub fn create_device(name: &str, mac: Mac) -> io::Result<()> {
    if if_nametoindex(name).is_ok() { Ok(()) } else { open_device(name, mac).map(drop) }
}

/// The error is a sentence about the device.
pub(super) fn open_device(name: &str, mac: Mac) -> io::Result<OwnedFd> {
    let tun = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let advice = "load the kernel module tun, or pass that device to the peer's container";
    let tun = tun.map_err(|error| io::Error::other(format!("cannot open /dev/net/tun: {error}; {advice}")))?;
    attach(&tun, name, mac).map_err(|error| io::Error::other(format!("cannot use the device {name}: {error}")))?;
    Ok(tun.into())
}

fn attach(tun: &File, name: &str, mac: Mac) -> io::Result<()> {
    if !(1..libc::IFNAMSIZ).contains(&name.len()) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: zeroes are valid for this C struct.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name.iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte as _);
    let is_new = if_nametoindex(name).is_err();
    let (tun, socket) = (tun.as_raw_fd(), Socket::new(Domain::IPV4, Type::DGRAM, None)?);
    // SAFETY: each call gets an integer or an `ifreq`, as it expects. The flags are read after the kernel has set them.
    unsafe {
        request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as _;
        Errno::result(libc::ioctl(tun, libc::TUNSETIFF, &raw mut request))?;
        // Setting the MAC address of an existing device would delete its neighbours.
        if is_new {
            let sa_data = std::array::from_fn(|at| mac.get(at).map_or(0, |byte| *byte as _));
            request.ifr_ifru.ifru_hwaddr = libc::sockaddr { sa_family: libc::ARPHRD_ETHER, sa_data };
            Errno::result(libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFHWADDR as _, &raw mut request))?;
            request.ifr_ifru.ifru_mtu = MTU as _;
            Errno::result(libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFMTU as _, &raw mut request))?;
            Errno::result(libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS as _, &raw mut request))?;
            request.ifr_ifru.ifru_flags |= libc::IFF_UP as libc::c_short;
            Errno::result(libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &raw mut request))?;
        }
        // This comes last, so that a failure leaves no unfinished device.
        Errno::result(libc::ioctl(tun, libc::TUNSETPERSIST, libc::c_ulong::from(true)))?;
    }
    Ok(())
}

/// Sets whether the kernel leaves checksums and the splitting of TCP packets to the device's reader.
pub(super) fn set_offload(device: &OwnedFd, has_offload: bool) -> io::Result<()> {
    let features = if has_offload { libc::TUN_F_CSUM | libc::TUN_F_TSO4 } else { 0 };
    // SAFETY: the call takes an integer.
    Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(features)) })?;
    Ok(())
}

/// The error is a sentence about the port.
pub(super) fn open_socket(listen: SocketAddr) -> io::Result<OwnedFd> {
    let port = listen.port();
    let bound = match listen.ip().is_unspecified() {
        // The kernel may lack IPv6.
        true => bind((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|_| bind((Ipv4Addr::UNSPECIFIED, port).into())),
        false => bind(listen),
    };
    let advice = "free that UDP port, or choose another one with --listen";
    Ok(bound.map_err(|error| io::Error::other(format!("cannot listen on UDP {listen}: {error}; {advice}")))?.into())
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // In a user namespace, `net.core.rmem_max` and `wmem_max` limit the sizes.
    setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES).or_else(|_| socket.set_recv_buffer_size(BUFFER_BYTES))?;
    setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES).or_else(|_| socket.set_send_buffer_size(BUFFER_BYTES))?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}
