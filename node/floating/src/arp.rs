//! Sends ARP probes and announcements, in the formats of RFC 5227.

use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};
use std::{fmt, io};

use nix::ifaddrs::getifaddrs;
use nix::libc;
use nix::sys::socket::{self, AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::Interface;

/// The start of every ARP packet for IPv4 on Ethernet: the two address types and their lengths.
const HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const PACKET_BYTES: usize = 28;
/// The most queued packets that are read before a probe. A socket's default buffer holds fewer.
const QUEUED_MAX: usize = 4_096;
/// Queued packets count if the previous probe ended within this time.
const QUEUED_AGE_MAX: Duration = Duration::from_secs(1);

/// An Ethernet address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mac(pub(crate) [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// An ARP socket for one address on one interface.
pub struct Arp {
    socket: AsyncFd<OwnedFd>,
    broadcast: LinkAddr,
    interface: Interface,
    address: Ipv4Addr,
    /// When the last probe ended, if it had no answer.
    silent_at: Option<Instant>,
}

impl Arp {
    /// Call it within a Tokio runtime.
    pub fn open(interface: &Interface, address: Ipv4Addr) -> io::Result<Self> {
        let raw = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
            sll_ifindex: interface.index as i32,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 6,
            sll_addr: [0xff; 8],
        };
        // SAFETY: the pointer refers to a whole `sockaddr_ll`.
        let broadcast = unsafe { LinkAddr::from_raw((&raw const raw).cast(), None) };
        let broadcast = broadcast.ok_or(io::ErrorKind::InvalidInput)?;
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket::socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;
        socket::bind(socket.as_raw_fd(), &broadcast)?;
        // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(Self { socket, broadcast, interface: interface.clone(), address, silent_at: None })
    }

    /// The interface of the socket.
    pub fn interface(&self) -> &Interface {
        &self.interface
    }

    /// Asks who has the address, without changing any host's cache. Returns another host that claims it within `wait`.
    pub async fn probe(&mut self, wait: Duration) -> io::Result<Option<Mac>> {
        let (fd, mut packet) = (self.socket.as_raw_fd(), [0; PACKET_BYTES]);
        // A late answer or an announcement between two unanswered probes counts. Older packets do not.
        let counts_queue = self.silent_at.take().is_some_and(|at| at.elapsed() < QUEUED_AGE_MAX);
        for _ in 0..QUEUED_MAX {
            let Ok(length) = socket::recv(fd, &mut packet, MsgFlags::empty()) else { break };
            if counts_queue && let Some(mac) = self.rival(&packet[..length]) {
                return Ok(Some(mac));
            }
        }
        self.send(Ipv4Addr::UNSPECIFIED)?;
        let answer = async {
            loop {
                let receive = |_: &OwnedFd| Ok(socket::recv(fd, &mut packet, MsgFlags::empty())?);
                let length = self.socket.async_io(Interest::READABLE, receive).await?;
                if let Some(mac) = self.rival(&packet[..length]) {
                    return io::Result::Ok(mac);
                }
            }
        };
        let answer = tokio::time::timeout(wait, answer).await.ok().transpose()?;
        self.silent_at = answer.is_none().then(Instant::now);
        Ok(answer)
    }

    /// Tells all hosts of the network that this interface has the address.
    pub fn announce(&self) -> io::Result<()> {
        self.send(self.address)
    }

    fn send(&self, sender: Ipv4Addr) -> io::Result<()> {
        let packet = request(self.interface.mac, sender, self.address);
        Ok(socket::sendto(self.socket.as_raw_fd(), &packet, &self.broadcast, MsgFlags::empty()).map(drop)?)
    }

    fn rival(&self, packet: &[u8]) -> Option<Mac> {
        claimant(packet, self.address).filter(|mac| !self.is_own(*mac))
    }

    /// Whether this machine has sent a packet. Linux answers on every interface, so its other ones count too.
    fn is_own(&self, mac: Mac) -> bool {
        // Listing the interfaces is slow, and only a machine that has the address can have answered.
        let has_address = || std::net::UdpSocket::bind((self.address, 0)).is_ok();
        let all = || getifaddrs().into_iter().flatten().filter_map(|one| one.address?.as_link_addr()?.addr());
        mac == self.interface.mac || has_address() && all().any(|own| own == mac.0)
    }
}

fn request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    [&HEADER[..], &REQUEST, &mac.0, &sender.octets(), &[0; 6], &target.octets()].concat()
}

/// Returns the sender of a request or reply that comes from `address`. Another host's probe is no claim, because
/// machines probe an address all the time.
fn claimant(packet: &[u8], address: Ipv4Addr) -> Option<Mac> {
    let is_claim = packet.len() >= PACKET_BYTES && packet.starts_with(&HEADER) && packet[14..18] == address.octets();
    packet.get(8..14).filter(|_| is_claim)?.try_into().ok().map(Mac)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_packet_from_the_address_claims_it() {
        let (mac, address) = (Mac([2, 0, 0, 0, 0xab, 1]), Ipv4Addr::new(192, 0, 2, 10));
        let announcement = request(mac, address, address);
        assert_eq!(
            announcement,
            b"\0\x01\x08\0\x06\x04\0\x01\x02\0\0\0\xab\x01\xc0\0\x02\x0a\0\0\0\0\0\0\xc0\0\x02\x0a"
        );
        assert_eq!(claimant(&announcement, address).unwrap().to_string(), "02:00:00:00:ab:01");
        assert_eq!(claimant(&request(mac, Ipv4Addr::UNSPECIFIED, address), address), None);
        assert!((0..PACKET_BYTES).all(|length| claimant(&announcement[..length], address).is_none()));
    }
}
