//! The UDP socket, with segmentation offload in both directions. Only this module uses `quinn-udp`.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::libc;
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};

/// One read fills up to this many buffers, each with the datagrams of one sender.
pub(super) const BUFFERS: usize = 16;
pub(super) const BUFFER: usize = 64 << 10;
/// The most remote addresses whose local address is remembered.
const SOURCES_MAX: usize = 16_384;

pub(super) struct Udp {
    pub socket: UdpSocket,
    state: UdpSocketState,
    /// The most datagrams in one call. `state` would lower it for all paths after one has refused.
    pub segments_max: usize,
    /// The local address that each member's endpoint addresses, and whether the kernel would reply from another one.
    sources: BTreeMap<SocketAddr, (IpAddr, bool)>,
}

impl Udp {
    pub fn new(socket: UdpSocket, pinned: &[(SocketAddr, IpAddr)], has_offload: bool) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        // The library forbids fragments, but a relay must forward the full packets of older peers. Its timestamps could
        // displace the local address from the ancillary data.
        set_option(&socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DONT);
        set_option(&socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_WANT);
        set_option(&socket, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, 0);
        set_option(&socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, 0);
        if !has_offload {
            set_option(&socket, libc::SOL_UDP, libc::UDP_GRO, 0);
        }
        let segments_max = if has_offload { state.max_gso_segments() } else { 1 };
        let sources = pinned.iter().map(|(remote, local)| (*remote, (*local, true))).collect();
        Ok(Self { socket, segments_max, state, sources })
    }

    /// Returns the remote address, the local address and the datagrams of each buffer that it has filled.
    pub fn receive<'a>(
        &self,
        space: &'a mut [u8],
    ) -> impl Iterator<Item = (SocketAddr, Option<IpAddr>, std::slice::Chunks<'a, u8>)> + use<'a> {
        let (mut chunks, mut metas) = (space.chunks_mut(BUFFER), [RecvMeta::default(); BUFFERS]);
        let mut buffers: [_; BUFFERS] = std::array::from_fn(|_| IoSliceMut::new(chunks.next().unwrap_or_default()));
        let count = self.state.recv((&self.socket).into(), &mut buffers, &mut metas).unwrap_or(0);
        metas.into_iter().take(count).zip(space.chunks(BUFFER)).map(|(meta, buffer)| {
            let mut remote = meta.addr;
            remote.set_ip(remote.ip().to_canonical());
            (remote, meta.dst_ip.map(|ip| ip.to_canonical()), buffer[..meta.len].chunks(meta.stride.max(1)))
        })
    }

    /// Notes the local address of an authenticated packet. A NAT admits replies only from that address.
    pub fn learn(&mut self, remote: SocketAddr, local: IpAddr) {
        if self.sources.get(&remote).is_none_or(|(known, _)| *known != local) {
            if self.sources.len() >= SOURCES_MAX {
                self.sources.clear();
            }
            // Otherwise the kernel keeps choosing, so that a laptop can move from one of its links to another.
            self.sources.insert(remote, (local, default_source(remote).ok() != Some(local)));
        }
    }

    pub fn pinned(&self) -> Vec<(SocketAddr, IpAddr)> {
        self.sources.iter().filter_map(|(remote, (local, is_pinned))| is_pinned.then_some((*remote, *local))).collect()
    }

    /// Sends datagrams of `size` bytes, of which the last may be shorter.
    pub fn send(&mut self, to: SocketAddr, datagrams: &[u8], size: usize) -> io::Result<()> {
        let source = self.sources.get(&to).and_then(|(local, is_pinned)| is_pinned.then_some(*local));
        match self.send_from(source, to, datagrams, size) {
            // The machine may have lost that address.
            Err(error) if source.is_some() && error.kind() != ErrorKind::WouldBlock => {
                self.sources.remove(&to);
                self.send_from(None, to, datagrams, size)
            }
            sent => sent,
        }
    }

    pub fn send_from(&self, src_ip: Option<IpAddr>, to: SocketAddr, datagrams: &[u8], size: usize) -> io::Result<()> {
        let send = |contents, segment_size| {
            let transmit = Transmit { destination: to, ecn: None, contents, segment_size, src_ip };
            self.state.try_send((&self.socket).into(), &transmit)
        };
        match send(datagrams, Some(size)) {
            // The kernel segments neither datagrams that need fragments, nor for every kind of interface.
            Err(error) if datagrams.len() > size && error.kind() != ErrorKind::WouldBlock => {
                datagrams.chunks(size).try_for_each(|datagram| send(datagram, None))
            }
            sent => sent,
        }
    }
}

/// Asks the kernel from which address it would send. No packet leaves.
fn default_source(remote: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(remote)?;
    Ok(socket.local_addr()?.ip())
}

/// Sets an option if the socket has it.
pub(super) fn set_option(socket: &impl AsRawFd, level: i32, name: i32, value: i32) {
    // SAFETY: the call reads one integer.
    unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), size_of::<i32>() as _) };
}
