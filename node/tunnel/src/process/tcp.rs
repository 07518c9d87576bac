//! The TCP connections that carry datagrams where UDP is blocked. A full queue drops, as a router does.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, IoSlice, Read};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use nix::libc;
use rialto_paths::Micros;
use socket2::{Domain, Socket, TcpKeepalive, Type};

use super::SECOND;
use super::events::{Poller, Source};
use super::tally::Reason;
use super::udp::set_option;
use crate::client::{MTU, PREAMBLE};
use crate::wire::Deframer;

const CONNECTIONS_MAX: usize = 4_000;
/// The most accepted connections on which no member has authenticated itself, and the time that they have for it.
const STRANGERS_MAX: usize = 64;
const AUTHENTICATION_TIMEOUT: Micros = 10 * SECOND;
/// The most bytes that wait for one connection here, and in the kernel. More would only delay the probes.
const QUEUE_MAX: usize = 256 << 10;
const UNSENT_MAX: i32 = 64 << 10;
/// The bytes of the headers of IPv6 and TCP.
const HEADERS: u32 = 60;
/// The kernel ends a connection whose other end is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

struct Connection {
    socket: Socket,
    remote: IpAddr,
    /// Absent if this machine has dialled.
    accepted_at: Option<Micros>,
    deframer: Deframer,
    queue: VecDeque<u8>,
    /// Whether the kernel has refused the rest of the queue.
    is_blocked: bool,
}

pub(super) struct Connections {
    all: BTreeMap<u64, Connection>,
    poller: Rc<Poller>,
    mtu: Option<u32>,
}

impl Connections {
    pub fn new(poller: Rc<Poller>, mtu: Option<u32>) -> Self {
        Self { all: BTreeMap::new(), poller, mtu }
    }

    pub fn dial(&mut self, number: u64, address: SocketAddr) -> io::Result<()> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        // An accepted connection has this limit from the mesh's listener.
        socket.set_tcp_mss(self.mtu.unwrap_or(MTU).saturating_sub(HEADERS))?;
        match socket.connect(&address.into()) {
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
            _ => self.add(number, socket, address.ip(), None),
        }
    }

    pub fn accept(&mut self, number: u64, socket: Socket, now: Micros) -> io::Result<()> {
        let remote = socket.peer_addr()?.as_socket().ok_or(ErrorKind::InvalidInput)?;
        if self.all.len() >= CONNECTIONS_MAX {
            return Err(ErrorKind::QuotaExceeded.into());
        }
        socket.set_nonblocking(true)?;
        self.add(number, socket, remote.ip().to_canonical(), Some(now))
    }

    fn add(&mut self, number: u64, socket: Socket, remote: IpAddr, accepted_at: Option<Micros>) -> io::Result<()> {
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE_MAX / 2).with_interval(SILENCE_MAX / 6))?;
        socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
        set_option(&socket, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, UNSENT_MAX);
        self.poller.add(&socket, Source::Tcp(number))?;
        let queue = if accepted_at.is_none() { PREAMBLE.into() } else { VecDeque::new() };
        let deframer = Deframer::new(accepted_at.is_some());
        self.all.insert(number, Connection { socket, remote, accepted_at, deframer, queue, is_blocked: false });
        Ok(())
    }

    pub fn close(&mut self, number: u64) {
        if let Some(connection) = self.all.remove(&number) {
            self.poller.remove(&connection.socket);
        }
    }

    /// Returns the accepted connections without a member that must go: the late ones, or else one beyond the limit. That is
    /// the oldest from the address with the most, so that one host cannot displace the others.
    pub fn unwelcome(&self, has_member: impl Fn(u64) -> bool, now: Micros) -> Vec<u64> {
        let accepted = self.all.iter().filter_map(|(number, each)| Some((*number, each.remote, each.accepted_at?)));
        let strangers: Vec<_> = accepted.filter(|(number, ..)| !has_member(*number)).collect();
        let mut unwelcome: Vec<_> = strangers.iter().filter(|(.., at)| now >= at + AUTHENTICATION_TIMEOUT).collect();
        if unwelcome.is_empty() && strangers.len() > STRANGERS_MAX {
            let crowd = |remote: &IpAddr| strangers.iter().filter(|(_, other, _)| other == remote).count();
            unwelcome.extend(strangers.iter().max_by_key(|(number, remote, _)| (crowd(remote), Reverse(*number))));
        }
        unwelcome.into_iter().map(|(number, ..)| *number).collect()
    }

    /// Frees the memory of the queues that are empty.
    pub fn shrink(&mut self) {
        self.all.values_mut().filter(|each| each.queue.is_empty()).for_each(|each| each.queue.shrink_to_fit());
    }

    /// Queues as many datagrams as fit, and returns their number. `None` means that the connection has ended.
    pub fn send<'a>(&mut self, number: u64, datagrams: impl Iterator<Item = &'a [u8]>) -> Option<usize> {
        let (connection, mut queued) = (self.all.get_mut(&number)?, 0);
        for datagram in datagrams {
            if connection.queue.len() + 2 + datagram.len() <= QUEUE_MAX {
                connection.queue.extend((datagram.len() as u16).to_be_bytes());
                connection.queue.extend(datagram);
                queued += 1;
            }
        }
        self.write(number);
        Some(queued)
    }

    /// Continues to write. A failure shows at the next read.
    pub fn write(&mut self, number: u64) {
        let Some(each) = self.all.get_mut(&number).filter(|each| !each.queue.is_empty()) else { return };
        let parts = <[&[u8]; 2]>::from(each.queue.as_slices()).map(IoSlice::new);
        let written = each.socket.send_vectored_with_flags(&parts, libc::MSG_NOSIGNAL).unwrap_or(0);
        each.queue.drain(..written);
        if each.is_blocked == each.queue.is_empty() {
            each.is_blocked = !each.is_blocked;
            self.poller.set_writing(&each.socket, Source::Tcp(number), each.is_blocked);
        }
    }

    /// Returns the remote address and the datagrams that have arrived. An error means that the connection must be closed.
    pub fn read<'a>(
        &mut self,
        number: u64,
        buffer: &'a mut [u8],
    ) -> Result<(IpAddr, impl Iterator<Item = &'a [u8]> + use<'a>), Option<Reason>> {
        let connection = self.all.get_mut(&number).ok_or(None)?;
        let kept = connection.deframer.resume(buffer);
        let count = match connection.socket.read(&mut buffer[kept..]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            Ok(0) | Err(_) => return Err(None),
            Ok(count) => count,
        };
        Ok((connection.remote, connection.deframer.split(&buffer[..kept + count]).ok_or(Some(Reason::Malformed))?))
    }
}
