//! Sends each UDP response from the address that the query was sent to. Clients ignore responses from other addresses,
//! and on a wildcard socket the kernel might pick another.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::cmsg_space;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The sender of a query.
#[derive(Clone, Copy, Debug)]
pub struct Client {
    pub from: SocketAddr,
    /// The local address that the query was sent to, if the socket is bound to the wildcard address.
    at: Option<IpAddr>,
}

/// A UDP socket that responds from the queried address.
pub struct Socket {
    inner: UdpSocket,
    /// Whether the socket is bound to the wildcard address and receives packet info.
    is_everywhere: bool,
}

impl Socket {
    pub fn new(inner: UdpSocket) -> Self {
        // Without packet info, the kernel picks the source address.
        let is_everywhere = match inner.local_addr() {
            Ok(address) if !address.ip().is_unspecified() => false,
            Ok(SocketAddr::V4(_)) => setsockopt(&inner, sockopt::Ipv4PacketInfo, &true).is_ok(),
            Ok(SocketAddr::V6(_)) => setsockopt(&inner, sockopt::Ipv6RecvPacketInfo, &true).is_ok(),
            Err(_) => false,
        };
        Self { inner, is_everywhere }
    }

    pub async fn readable(&self) -> io::Result<()> {
        self.inner.readable().await
    }

    pub fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Client)> {
        if self.is_everywhere {
            return self.inner.try_io(Interest::READABLE, || receive(&self.inner, buffer));
        }
        let (length, from) = self.inner.try_recv_from(buffer)?;
        Ok((length, Client { from, at: None }))
    }

    pub fn try_answer(&self, answer: &[u8], client: &Client) -> io::Result<usize> {
        match client.at {
            Some(at) => self.inner.try_io(Interest::WRITABLE, || send(&self.inner, answer, at, client.from)),
            None => self.inner.try_send_to(answer, client.from),
        }
    }
}

fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Client)> {
    // The IPv6 packet info is the larger of the two.
    let mut control = cmsg_space!(in6_pktinfo);
    let mut slices = [IoSliceMut::new(buffer)];
    let received = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::empty())?;
    let at = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(IpAddr::from(Ipv4Addr::from(info.ipi_spec_dst.s_addr.to_ne_bytes())))
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(Ipv6Addr::from(info.ipi6_addr.s6_addr))),
        _ => None,
    });
    let from = received.address.as_ref().and_then(address).ok_or(io::ErrorKind::InvalidData)?;
    Ok((received.bytes, Client { from, at }))
}

fn address(storage: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = storage.as_sockaddr_in().map(|v4| SocketAddr::from(*v4));
    v4.or_else(|| storage.as_sockaddr_in6().map(|v6| SocketAddr::from(*v6)))
}

fn send(socket: &UdpSocket, answer: &[u8], at: IpAddr, to: SocketAddr) -> io::Result<usize> {
    let (v4, v6);
    let origin = match at {
        IpAddr::V4(at) => {
            let at = in_addr { s_addr: u32::from_ne_bytes(at.octets()) };
            v4 = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: at, ipi_addr: in_addr { s_addr: 0 } };
            ControlMessage::Ipv4PacketInfo(&v4)
        }
        IpAddr::V6(at) => {
            v6 = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: at.octets() }, ipi6_ifindex: 0 };
            ControlMessage::Ipv6PacketInfo(&v6)
        }
    };
    let to = SockaddrStorage::from(to);
    Ok(sendmsg(socket.as_raw_fd(), &[IoSlice::new(answer)], &[origin], MsgFlags::empty(), Some(&to))?)
}
