//! The TCP socket of a connection: its timeouts, which follow the kernel's round-trip estimate, and its stalls.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use nix::libc;
use rialto_data::base::ids::PeerId;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep};

/// The TCP user timeout on a LAN. Sent data must be acknowledged within this time, which detects a dead link.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(5);
/// The same on a far connection. It outlasts a change of relay, and several lost keepalives.
const FAR_UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(10);
/// The TCP keepalive idle time, which on a LAN is also the probe interval.
const KEEPALIVE: Duration = Duration::from_secs(5);
const FAR_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A connection is far if its first round trip takes this long, or if it leads through the tunnel.
const FAR: Duration = Duration::from_millis(10);
/// The unsent bytes that the kernel takes on a far connection. Every other stream waits behind them.
const FAR_UNSENT_BYTES: u32 = 64 << 10;
/// Minimum interval between two readings of the kernel's statistics.
const READING_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive retransmission timeouts at which a connection is stalled.
const STALL_TIMEOUTS: u8 = 2;
/// A peer is silent if none of its connections has had an acknowledgement for this long, in ms.
const SILENT_MS: u32 = 400;
/// A wait of this many round trips covers four losses in a row, with the doubling delays between them.
const ROUND_TRIPS: u32 = 24;
/// No round trip extends a wait beyond this.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);
/// Without a configured MTU, packets have at most this size. Every IPv6 path carries it, and so do the common VPNs.
const PACKET_MAX: u32 = 1_280;
/// The bytes of the headers of IPv6 and TCP.
const HEADERS: u32 = 60;

/// Limits the packets of both directions, so that a narrow path needs no ICMP. Call it before connecting to `address`, or
/// listening at it.
pub(super) fn limit_packets(socket: SockRef<'_>, address: SocketAddr, mtu: Option<u32>) -> io::Result<()> {
    if address.ip().is_loopback() {
        return Ok(());
    }
    socket.set_tcp_mss(mtu.unwrap_or(PACKET_MAX).saturating_sub(HEADERS))
}

/// Returns how long to wait for a peer: `least` on a LAN, and longer on a slow link.
pub(super) fn patience(least: Duration, round_trip: Duration) -> Duration {
    (round_trip * ROUND_TRIPS).min(WAIT_MAX).max(least)
}

/// Which of a pair's connections carries a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Lane {
    Main,
    /// Between sites, API streams have a connection of their own, so that no heartbeat waits behind an image.
    Bulk,
}

/// How a connection came about.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub lane: Lane,
    pub is_dialled: bool,
    pub is_tunnelled: bool,
}

/// What the rest of the mesh knows of a socket. It lives as long as the socket.
pub(super) struct Wire {
    pub origin: Origin,
    pub remote: SocketAddr,
    pub since: Instant,
    /// Set after the handshake.
    peer: OnceLock<PeerId>,
    round_trip_us: AtomicU32,
    is_stalled: AtomicBool,
    /// The descriptor of a socket on the LAN, until it is closed.
    descriptor: Mutex<Option<RawFd>>,
}

impl Wire {
    pub(super) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Relaxed).into())
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }

    /// Returns the current statistics, unless the socket is far or closed.
    fn statistics(&self) -> Option<libc::tcp_info> {
        // The lock keeps the descriptor open.
        self.descriptor.lock().expect("the lock is not poisoned").as_ref().map(statistics)
    }
}

/// The sockets of the established connections.
#[derive(Default)]
pub(super) struct Wires(Mutex<HashMap<PeerId, Vec<Weak<Wire>>>>);

impl Wires {
    pub(super) fn add(&self, peer: PeerId, wire: &Arc<Wire>) {
        let _ = wire.peer.set(peer);
        let mut all = self.0.lock().expect("the lock is not poisoned");
        all.retain(|_, wires| {
            wires.retain(|wire| wire.strong_count() > 0);
            !wires.is_empty()
        });
        all.entry(peer).or_default().push(Arc::downgrade(wire));
    }

    pub(super) fn of(&self, peer: &PeerId) -> Vec<Arc<Wire>> {
        let all = self.0.lock().expect("the lock is not poisoned");
        all.get(peer).into_iter().flatten().filter_map(Weak::upgrade).collect()
    }

    /// Returns the longest round trip of the connections to a peer.
    pub(super) fn round_trip(&self, peer: &PeerId) -> Duration {
        self.of(peer).iter().map(|wire| wire.round_trip()).max().unwrap_or_default()
    }

    /// Whether all connections to a peer are silent, and one has had a retransmission timeout. A far connection proves
    /// nothing, because it may depend on the tunnel's process.
    pub(super) fn is_unacknowledged(&self, peer: &PeerId) -> bool {
        let all: Option<Vec<libc::tcp_info>> = self.of(peer).iter().map(|wire| wire.statistics()).collect();
        all.is_some_and(|all| {
            all.iter().all(|one| one.tcpi_last_ack_recv >= SILENT_MS) && all.iter().any(|one| one.tcpi_retransmits > 0)
        })
    }

    pub(super) fn patience(&self, peer: &PeerId, least: Duration) -> Duration {
        patience(least, self.round_trip(peer))
    }
}

/// A connected socket that keeps its [`Wire`] and its timeouts up to date.
pub(super) struct Socket {
    stream: TcpStream,
    pub wire: Arc<Wire>,
    local: IpAddr,
    is_far: bool,
    user_timeout: Duration,
    read_at: Instant,
    /// Runs while a far connection has unacknowledged data.
    next_reading: Option<Pin<Box<Sleep>>>,
    /// Takes the peers whose main connection has stalled in the tunnel.
    stalls: mpsc::Sender<PeerId>,
}

impl Socket {
    /// Sets TCP timeouts that detect a dead connection. Heartbeats alone would take hours to fill the socket's buffer
    /// and block a write.
    pub(super) fn new(stream: TcpStream, origin: Origin, stalls: mpsc::Sender<PeerId>) -> io::Result<Self> {
        let (local, remote, now) = (stream.local_addr()?.ip(), stream.peer_addr()?, Instant::now());
        let round_trip_us = statistics(&stream).tcpi_rtt;
        let is_far = origin.is_tunnelled || Duration::from_micros(round_trip_us.into()) >= FAR;
        let (round_trip_us, descriptor) = (round_trip_us.into(), Mutex::new((!is_far).then(|| stream.as_raw_fd())));
        let (peer, is_stalled) = (OnceLock::new(), AtomicBool::new(false));
        let wire = Arc::new(Wire { origin, remote, since: now, peer, round_trip_us, is_stalled, descriptor });
        let interval = if is_far { FAR_KEEPALIVE_INTERVAL } else { KEEPALIVE };
        let options = SockRef::from(&stream);
        let set = || {
            options.set_tcp_nodelay(true)?;
            // The user timeout decides when unanswered keepalives end the connection.
            options.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(interval))?;
            if is_far { options.set_tcp_notsent_lowat(FAR_UNSENT_BYTES) } else { Ok(()) }
        };
        if let Err(error) = set() {
            tracing::debug!(%error, "cannot set TCP options; using the kernel's defaults");
        }
        let (user_timeout, next_reading) = (Duration::ZERO, None);
        let mut socket = Self { stream, wire, local, is_far, user_timeout, read_at: now, next_reading, stalls };
        socket.follow_round_trip();
        Ok(socket)
    }

    fn follow_round_trip(&mut self) {
        let least = if self.is_far { FAR_UNACKNOWLEDGED_MAX } else { UNACKNOWLEDGED_MAX };
        let wanted = patience(least, self.wire.round_trip());
        if std::mem::replace(&mut self.user_timeout, wanted) != wanted {
            let _ = SockRef::from(&self.stream).set_tcp_user_timeout(Some(wanted));
        }
    }

    /// Reads the kernel's statistics, and returns whether data is outstanding. It fails once the machine has lost the
    /// socket's address, because no acknowledgement can arrive then.
    fn take_reading(&mut self) -> io::Result<bool> {
        let (statistics, Origin { lane, is_tunnelled, .. }) = (statistics(&self.stream), self.wire.origin);
        self.read_at = Instant::now();
        self.wire.round_trip_us.store(statistics.tcpi_rtt, Relaxed);
        self.follow_round_trip();
        if statistics.tcpi_backoff > 0
            && UdpSocket::bind((self.local, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
        {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let is_stalled = statistics.tcpi_backoff >= STALL_TIMEOUTS;
        let was_stalled = self.wire.is_stalled.swap(is_stalled, Relaxed);
        if let Some(peer) = self.wire.peer.get()
            && is_stalled
            && !was_stalled
            && is_tunnelled
            && lane == Lane::Main
        {
            let _ = self.stalls.try_send(*peer);
        }
        Ok(statistics.tcpi_unacked > 0 || statistics.tcpi_backoff > 0)
    }

    fn poll_readings(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.next_reading.as_mut().is_some_and(|due| due.as_mut().poll(cx).is_ready()) {
            self.next_reading = self.take_reading()?.then(|| Box::pin(sleep(READING_INTERVAL)));
        }
        Ok(())
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        *self.wire.descriptor.lock().expect("the lock is not poisoned") = None;
    }
}

/// Returns zeros if the kernel has no statistics.
fn statistics(stream: &impl AsRawFd) -> libc::tcp_info {
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the structure consists of integers, and the kernel writes at most `length` bytes to it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &mut length);
        info
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_readings(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_far {
            self.next_reading.get_or_insert_with(|| Box::pin(sleep(READING_INTERVAL)));
            self.poll_readings(cx)?;
        } else if self.read_at.elapsed() >= READING_INTERVAL {
            // A LAN's connections need no timer, which would wake an idle peer.
            self.take_reading()?;
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_peer_that_reads_nothing_or_has_closed_is_not_unacknowledged() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let origin = Origin { lane: Lane::Main, is_dialled: true, is_tunnelled: false };
        let socket = Socket::new(stream, origin, mpsc::channel(1).0).unwrap();
        let (wires, wire, peer) = (Wires::default(), socket.wire.clone(), PeerId([1; 32]));
        wires.add(peer, &wire);
        socket.stream.writable().await.unwrap();
        socket.stream.try_write(b"heartbeat").unwrap();
        sleep(Duration::from_millis(u64::from(SILENT_MS) + 100)).await;
        assert!(!wires.is_unacknowledged(&peer));
        drop(listener);
        assert!(!wires.is_unacknowledged(&peer));
        drop(socket);
        assert!(wire.statistics().is_none() && !wires.is_unacknowledged(&peer));
    }

    #[test]
    fn waits_grow_only_on_slow_links_and_are_bounded() {
        let wait = |ms| patience(UNACKNOWLEDGED_MAX, Duration::from_millis(ms));
        assert_eq!([wait(0), wait(40), wait(200)], [UNACKNOWLEDGED_MAX; 3]);
        assert!(wait(300) > UNACKNOWLEDGED_MAX && wait(600) == 2 * wait(300));
        assert_eq!(wait(u32::MAX.into()), WAIT_MAX);
    }
}
