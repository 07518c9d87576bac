//! Holds this machine's published ports.
//!
//! The kernel forwards external IPv4 traffic directly to a task. The peer also binds each port, to reserve it and to
//! proxy the traffic that the kernel does not translate: IPv6 and the host's `localhost`. `tcp_proxy` and `udp_relay`
//! carry that traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use rialto_data::model::ports::HostPorts;
use rialto_node_base::background;
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use super::departures::Departures;
use super::ingress::{PortMap, Tasks};
use super::ping::RoundTrip;
use super::{DNS_PORT, tcp_proxy, udp_relay};

/// The most concurrent proxied connections or UDP clients per port or range.
const CLIENTS_MAX: usize = 1_024;
/// The most ports that the peer holds. Each takes a socket.
const HELD_MAX: u64 = 32_768;
/// The delay after a failed accept, which usually means that descriptors ran out.
pub const PAUSE: Duration = Duration::from_millis(100);

/// Where the traffic of one published port goes.
#[derive(Clone)]
pub struct Backends {
    pub tasks: watch::Receiver<Tasks>,
    /// The port's position in its range, which is added to each task's port.
    pub offset: u16,
    /// One permit per client.
    pub clients: Arc<Semaphore>,
    pub round_trip: RoundTrip,
}

/// The sockets of this machine's published ports.
pub struct PublishedPorts {
    open: BTreeMap<HostPorts, Entry>,
    departures: Departures,
    round_trip: RoundTrip,
    /// The most ports that may be bound.
    held_max: usize,
    /// The floating addresses. Every machine binds their ports, so that its rules are ready when it gets one.
    pub floating: Vec<Ipv4Addr>,
}

/// One published port or range.
struct Entry {
    tasks: watch::Sender<Tasks>,
    clients: Arc<Semaphore>,
    /// The proxy of each bound port. It owns the socket.
    proxies: BTreeMap<u16, JoinHandle<()>>,
    trouble: Option<String>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.proxies.values().for_each(JoinHandle::abort);
    }
}

impl PublishedPorts {
    pub fn new(departures: Departures, round_trip: RoundTrip) -> Self {
        let open_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1_024, |(soft, hard)| {
            let raised = hard.min(2 * HELD_MAX).max(soft);
            setrlimit(Resource::RLIMIT_NOFILE, raised, hard).map_or(soft, |()| raised)
        });
        // The other half of the descriptors is for the rest of the peer.
        Self {
            open: BTreeMap::new(),
            departures,
            round_trip,
            held_max: (open_files / 2).min(HELD_MAX) as usize,
            floating: Vec::new(),
        }
    }

    /// Opens the ports in `wanted` and closes all others. `own` lists the machine's addresses, except its gateway
    /// address.
    pub async fn open(&mut self, wanted: &PortMap, own: &[IpAddr]) {
        let unwanted: Vec<HostPorts> = self.open.keys().filter(|ports| !wanted.contains_key(ports)).cloned().collect();
        for mut entry in unwanted.iter().filter_map(|ports| self.open.remove(ports)) {
            entry.proxies.values().for_each(JoinHandle::abort);
            // Wait until the sockets are closed, because another entry may want their ports.
            for proxy in std::mem::take(&mut entry.proxies).into_values() {
                let _ = proxy.await;
            }
        }
        for (ports, tasks) in wanted {
            let entry = self.open.entry(ports.clone()).or_insert_with(|| Entry {
                tasks: watch::Sender::new(Tasks::new()),
                clients: Arc::new(Semaphore::new(CLIENTS_MAX)),
                proxies: BTreeMap::new(),
                trouble: None,
            });
            entry.tasks.send_if_modified(|held| std::mem::replace(held, tasks.clone()) != *tasks);
        }
        if self.open.iter().any(|(ports, entry)| !entry.is_complete(ports)) {
            self.bind_missing(own);
        }
    }

    fn bind_missing(&mut self, own: &[IpAddr]) {
        let mut budget = Budget::new(self.held_max, &self.open);
        for (ports, entry) in self.open.iter_mut().filter(|(ports, entry)| !entry.is_complete(ports)) {
            let mut failed = None;
            let is_floating = matches!(ports.ip, Some(IpAddr::V4(ip)) if self.floating.contains(&ip));
            for number in ports.numbers() {
                if entry.proxies.contains_key(&number) {
                    continue;
                }
                let (tasks, clients) = (entry.tasks.subscribe(), entry.clients.clone());
                let backends =
                    Backends { tasks, offset: number - ports.first, clients, round_trip: self.round_trip.clone() };
                let start = |()| serve(ports, number, own, is_floating, backends, &self.departures);
                match budget.check(ports, number).and_then(start) {
                    Ok(proxy) => {
                        budget.count(ports, number);
                        entry.proxies.insert(number, proxy);
                    }
                    // The address belongs to another machine.
                    Err(error) if ports.ip.is_some() && lacks_address(&error) => break,
                    Err(error) => failed = failed.or(Some((number, error))),
                }
            }
            entry.trouble = failed.map(|(number, error)| match ports.following {
                0 => format!("cannot listen on published port {ports} on this machine: {error}"),
                _ => {
                    let missing = ports.numbers().len() - entry.proxies.len();
                    format!("cannot listen on {missing} of the published ports {ports} on this machine; port {number}: {error}")
                }
            });
        }
    }

    /// Gives up a TCP port at which the proxy listens. That can happen while the port has no task, because its socket is
    /// then only bound. Binding it again fails, which is reported.
    pub fn release(&mut self, listener: SocketAddrV4) {
        let is_at = |ip: IpAddr| ip.is_unspecified() || listener.ip().is_unspecified() || ip == *listener.ip();
        for (_, entry) in self.open.iter_mut().filter(|(ports, _)| !is_udp(ports) && ports.ip.is_none_or(is_at)) {
            entry.proxies.remove(&listener.port()).iter().for_each(JoinHandle::abort);
        }
    }

    /// Returns the ports that this peer has bound. A range appears in parts if some of its ports are missing.
    pub fn held(&self) -> BTreeSet<HostPorts> {
        let mut held = BTreeSet::new();
        for (ports, entry) in &self.open {
            if entry.is_complete(ports) {
                held.insert(ports.clone());
                continue;
            }
            let numbers: Vec<u16> = entry.proxies.keys().copied().collect();
            for run in numbers.chunk_by(|one, next| one + 1 == *next) {
                let mut part = ports.clone();
                (part.first, part.following) = (run[0], (run.len() - 1) as u16);
                held.insert(part);
            }
        }
        held
    }

    /// Returns a warning for each port or range that could not be bound.
    pub fn troubles(&self) -> Vec<String> {
        self.open.values().filter_map(|entry| entry.trouble.clone()).collect()
    }
}

impl Entry {
    fn is_complete(&self, ports: &HostPorts) -> bool {
        self.proxies.len() == ports.numbers().len()
    }
}

/// Keeps ranges from using up the peer's descriptors, or the ports that the machine needs for outgoing connections.
struct Budget {
    held: usize,
    held_max: usize,
    ephemeral: RangeInclusive<u16>,
    /// The number of held ephemeral ports of TCP and of UDP.
    held_ephemeral: [usize; 2],
}

impl Budget {
    fn new(held_max: usize, open: &BTreeMap<HostPorts, Entry>) -> Self {
        let setting = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
        let mut bounds = setting.split_whitespace().filter_map(|bound| bound.parse::<u16>().ok());
        let ephemeral = bounds.next().unwrap_or(32_768)..=bounds.next().unwrap_or(60_999);
        let mut budget = Self { held: 0, held_max, ephemeral, held_ephemeral: [0; 2] };
        for (ports, entry) in open {
            entry.proxies.keys().for_each(|number| budget.count(ports, *number));
        }
        budget
    }

    fn count(&mut self, ports: &HostPorts, number: u16) {
        self.held += 1;
        self.held_ephemeral[usize::from(is_udp(ports))] += usize::from(self.ephemeral.contains(&number));
    }

    fn check(&self, ports: &HostPorts, number: u16) -> io::Result<()> {
        if ports.following == 0 {
            return Ok(());
        }
        if self.held >= self.held_max {
            let limit = self.held_max;
            return Err(io::Error::other(format!("the peer holds {limit} ports, its limit; publish fewer ports")));
        }
        let is_half_held = self.held_ephemeral[usize::from(is_udp(ports))] >= self.ephemeral.len() / 2;
        if is_half_held && self.ephemeral.contains(&number) {
            return Err(io::Error::other(
                "half of net.ipv4.ip_local_port_range is published already; choose ports outside that range",
            ));
        }
        Ok(())
    }
}

fn is_udp(ports: &HostPorts) -> bool {
    ports.protocol == "udp"
}

/// Binds one of `ports` and starts its proxy.
fn serve(
    ports: &HostPorts,
    number: u16,
    own: &[IpAddr],
    is_floating: bool,
    backends: Backends,
    departures: &Departures,
) -> io::Result<JoinHandle<()>> {
    let kind = if is_udp(ports) { SockType::Datagram } else { SockType::Stream };
    let socket = match (ports.ip, number) {
        (Some(ip), _) if is_floating => bind(kind, (ip, number).into(), Sharing::Floating, true),
        (Some(ip), _) => bind(kind, (ip, number).into(), Sharing::None, true),
        (None, DNS_PORT) => bind_shared_with_dns(kind, DNS_PORT, own),
        (None, _) => bind_all(kind, number, Sharing::None),
    }?;
    Ok(match kind {
        SockType::Datagram => background::spawn(udp_relay::proxy(UdpSocket::from_std(socket.into())?, backends)),
        _ => background::spawn(tcp_proxy::proxy(socket.into(), backends, departures.clone())),
    })
}

/// Whether other sockets may bind the same port.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sharing {
    None,
    Port,
    /// Like `None`, at an address that another machine may have.
    Floating,
}

/// Binds a port on all addresses while sharing it with the DNS server for tasks.
///
/// Sharing would also split the traffic with any other program on that port. It therefore fails if the port is taken at
/// one of the `own` addresses.
fn bind_shared_with_dns(kind: SockType, number: u16, own: &[IpAddr]) -> io::Result<OwnedFd> {
    let is_taken = |ip: &IpAddr| {
        let alone = bind(kind, (*ip, number).into(), Sharing::None, true);
        alone.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    if own.iter().any(is_taken) {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    bind_all(kind, number, Sharing::Port)
}

fn bind_all(kind: SockType, number: u16, sharing: Sharing) -> io::Result<OwnedFd> {
    match bind(kind, (Ipv6Addr::UNSPECIFIED, number).into(), sharing, false) {
        Err(error) if lacks_address(&error) => bind(kind, (Ipv4Addr::UNSPECIFIED, number).into(), sharing, false),
        socket => socket,
    }
}

/// With `one_family`, a socket at `::` does not serve IPv4.
fn bind(kind: SockType, at: SocketAddr, sharing: Sharing, one_family: bool) -> io::Result<OwnedFd> {
    let family = if at.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
    if at.is_ipv6() {
        socket::setsockopt(&socket, sockopt::Ipv6V6Only, &one_family)?;
    }
    // Connections of an earlier listener may still be closing. For UDP, the option would let any program share the
    // port.
    socket::setsockopt(&socket, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    socket::setsockopt(&socket, sockopt::ReusePort, &(sharing == Sharing::Port))?;
    socket::setsockopt(&socket, sockopt::IpFreebind, &(sharing == Sharing::Floating))?;
    socket::bind(socket.as_raw_fd(), &SockaddrStorage::from(at))?;
    Ok(socket)
}

/// Whether binding failed because the machine lacks the address or its family.
fn lacks_address(error: &io::Error) -> bool {
    use nix::libc::{EADDRNOTAVAIL, EAFNOSUPPORT};
    matches!(error.raw_os_error(), Some(EAFNOSUPPORT | EADDRNOTAVAIL))
}

#[cfg(test)]
impl Backends {
    /// The backends of a single port.
    pub fn of(tasks: watch::Receiver<Tasks>, clients_max: usize) -> Self {
        Self { tasks, offset: 0, clients: Arc::new(Semaphore::new(clients_max)), round_trip: RoundTrip::default() }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// The socket keeps the kernel from giving its port to another test. It never listens, because a process that another
    /// test forks would keep a closed listener open for a moment.
    fn free_port() -> (std::net::TcpListener, u16) {
        let socket = std::net::TcpListener::from(bind_all(SockType::Stream, 0, Sharing::None).unwrap());
        let port = socket.local_addr().unwrap().port();
        (socket, port)
    }

    #[tokio::test]
    async fn a_free_port_is_held_and_a_taken_port_is_reported() {
        let (_reserved, free) = free_port();
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let taken_port = taken.local_addr().unwrap().port();
        let port = |number: u16| HostPorts::one(number, "tcp");
        let wanted = BTreeMap::from([(port(free), Tasks::new()), (port(taken_port), Tasks::new())]);
        let mut published_ports = PublishedPorts::new(Departures::default(), RoundTrip::default());
        published_ports.open(&wanted, &[]).await;
        assert_eq!(published_ports.held(), BTreeSet::from([port(free)]));
        assert!(published_ports.troubles()[0].contains(&taken_port.to_string()), "{:?}", published_ports.troubles());
        // Unlike closing, this also ends the listener in a forked process.
        socket::shutdown(taken.as_raw_fd(), socket::Shutdown::Both).unwrap();
        published_ports.open(&wanted, &[]).await;
        assert!(published_ports.troubles().is_empty());
        published_ports.open(&PortMap::new(), &[]).await;
        assert!(published_ports.held().is_empty());
    }

    #[tokio::test]
    async fn a_port_without_tasks_gives_way_to_the_proxy() {
        let (_reserved, free) = free_port();
        let wanted = BTreeMap::from([(HostPorts::one(free, "tcp"), Tasks::new())]);
        let mut published_ports = PublishedPorts::new(Departures::default(), RoundTrip::default());
        published_ports.open(&wanted, &[]).await;
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, free);
        let _proxy = TcpListener::bind(address).await.unwrap();
        published_ports.release(address);
        published_ports.open(&wanted, &[]).await;
        assert!(published_ports.held().is_empty());
    }

    #[test]
    fn ranges_leave_descriptors_and_half_of_the_ephemeral_ports() {
        let mut budget = Budget { held: 0, held_max: 8, ephemeral: 100..=109, held_ephemeral: [0; 2] };
        let mut range = HostPorts::one(100, "tcp");
        range.following = 20;
        let mut bound = Vec::new();
        for number in range.numbers() {
            if budget.check(&range, number).is_ok() {
                budget.count(&range, number);
                bound.push(number);
            }
        }
        assert_eq!(bound, [100, 101, 102, 103, 104, 110, 111, 112]);
        assert!(budget.check(&HostPorts::one(105, "tcp"), 105).is_ok(), "a range cannot block a single port");
    }

    #[test]
    fn the_dns_port_is_shared_only_with_the_server_for_tasks() {
        let listener = std::net::UdpSocket::from(bind_all(SockType::Datagram, 0, Sharing::Port).unwrap());
        let port = listener.local_addr().unwrap().port();
        let at = IpAddr::from([127, 0, 0, 2]);
        let _server = bind(SockType::Datagram, (at, port).into(), Sharing::Port, true).unwrap();
        drop(listener);
        bind_shared_with_dns(SockType::Datagram, port, &[Ipv4Addr::LOCALHOST.into()]).unwrap();
        let refused = bind_shared_with_dns(SockType::Datagram, port, &[at]).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
    }
}
