//! Sends ICMP echo requests to other machines and receives the replies.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt};
use rialto_data::base::time::wait_ms;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use super::packets;

/// The number of requests that are sent at once, and the pause after them. The replies of a larger burst would
/// overflow the socket's buffer.
const BURST: usize = 64;
const BURST_PAUSE: Duration = Duration::from_millis(5);

/// The longest round trip to another machine. Clones share the value.
#[derive(Clone, Default)]
pub struct RoundTrip(Arc<AtomicU64>);

impl RoundTrip {
    pub fn set_ms(&self, ms: u64) {
        self.0.store(ms, Ordering::Relaxed);
    }

    /// Returns the time of this many round trips, and at least `least`.
    pub fn wait(&self, least: Duration, round_trips: u64) -> Duration {
        least.max(Duration::from_millis(wait_ms(0, round_trips, self.0.load(Ordering::Relaxed))))
    }
}

/// One round of requests. Its ID is new, so it gets new conntrack entries, to which the current rules apply.
pub struct Ping {
    socket: UdpSocket,
    id: u16,
    /// The time of the last request to each target.
    sent: Mutex<HashMap<Ipv4Addr, Instant>>,
}

impl Ping {
    pub fn open() -> io::Result<Self> {
        static NEXT_ID: AtomicU16 = AtomicU16::new(1);
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let raw = socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp)?;
        // A raw socket sends and receives with the same calls as a UDP socket.
        let socket = UdpSocket::from_std(raw.into())?;
        Ok(Self { socket, id: NEXT_ID.fetch_add(1, Ordering::Relaxed), sent: Mutex::default() })
    }

    /// Makes the requests leave in one piece, even if they exceed the MTU of their route.
    pub fn forbid_fragments(&self) -> io::Result<()> {
        let (socket, mode) = (self.socket.as_raw_fd(), libc::IP_PMTUDISC_PROBE);
        let length = size_of_val(&mode) as libc::socklen_t;
        // SAFETY: the call reads one integer.
        let set = unsafe {
            libc::setsockopt(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, (&raw const mode).cast(), length)
        };
        Errno::result(set)?;
        // Large replies need more room. Without it, some count as lost.
        let _ = setsockopt(&self.socket, sockopt::RcvBufForce, &(BURST << 14));
        Ok(())
    }

    /// Returns the time since the last request to `target`, if there was one.
    pub fn since_request(&self, target: Ipv4Addr) -> Option<Duration> {
        self.sent.lock().unwrap_or_else(PoisonError::into_inner).get(&target).map(Instant::elapsed)
    }

    /// Sends a request with this packet mark to each target, and reports the replies that arrive meanwhile.
    pub async fn send(&self, targets: &[Ipv4Addr], mark: u32, replied: &mut impl FnMut(Ipv4Addr)) -> io::Result<()> {
        self.send_sized(&Vec::from_iter(targets.iter().map(|target| (*target, 0))), mark, replied).await
    }

    /// Like [`Ping::send`], with the size of each target's packet.
    pub async fn send_sized(
        &self,
        targets: &[(Ipv4Addr, u32)],
        mark: u32,
        replied: &mut impl FnMut(Ipv4Addr),
    ) -> io::Result<()> {
        setsockopt(&self.socket, sockopt::Mark, &mark)?;
        for burst in targets.chunks(BURST) {
            for (target, size) in burst {
                self.sent.lock().unwrap_or_else(PoisonError::into_inner).insert(*target, Instant::now());
                // A missing route counts as a missing reply.
                let _ = self.socket.send_to(&packets::echo_request(self.id, *size), (*target, 0)).await;
            }
            if targets.len() > BURST {
                self.receive(Instant::now() + BURST_PAUSE, replied).await?;
            }
        }
        Ok(())
    }

    /// Reports the source of each reply until `end`.
    pub async fn receive(&self, end: Instant, replied: &mut impl FnMut(Ipv4Addr)) -> io::Result<()> {
        let mut packet = [0; 128];
        while let Ok(received) = timeout_at(end, self.socket.recv_from(&mut packet)).await {
            let (length, from) = match received {
                // A router has reported that a request was too large.
                Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => continue,
                received => received?,
            };
            if let IpAddr::V4(from) = from.ip()
                && packets::echo_reply_id(&packet[..length]) == Some(self.id)
            {
                replied(from);
            }
        }
        Ok(())
    }
}
