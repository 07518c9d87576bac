//! Holds this machine's published ports.
//!
//! The kernel forwards external IPv4 traffic directly to a task. The peer also binds each port, to reserve it and to
//! proxy the traffic that the kernel does not translate: IPv6 and the host's `localhost`. `tcp_proxy` and `udp_relay`
//! carry that traffic. A port that another program has at some addresses is a [`SplitPort`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use rialto_data::model::port_report::{MISSING_MAX, PortReport, PortState};
use rialto_data::model::ports::HostPorts;
use rialto_node_base::background;
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use super::departures::Departures;
use super::ingress::{IDLE_PORTS, PortMap, Tasks, chain_of};
use super::ping::RoundTrip;
use super::ruleset::Ruleset;
use super::split_port::{RESOLVER_PORT, SplitPort};
use super::{DNS_PORT, tcp_proxy, udp_relay};

/// The most concurrent proxied connections or UDP clients per port or range.
const CLIENTS_MAX: usize = 1_024;
/// The most ports that the peer holds. Each takes a socket.
const HELD_MAX: u64 = 32_768;
/// The most ports of one range that are split.
const SPLIT_MAX: usize = 64;
/// No program chooses this address, so a port is taken there only if it is taken at all IPv4 addresses.
const UNUSED_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 82, 73, 254);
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
    /// The proxy of each port that has a single socket. It owns the socket.
    proxies: BTreeMap<u16, JoinHandle<()>>,
    /// A port stays split, because the other program may only be restarting.
    split: BTreeMap<u16, SplitPort>,
    /// The first port that could not be bound, and why.
    failure: Option<(u16, String)>,
    /// Whether the ports are published at another machine's address.
    is_absent: bool,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.take_proxies().iter().for_each(JoinHandle::abort);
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
            let proxies = entry.take_proxies();
            proxies.iter().for_each(JoinHandle::abort);
            // Wait until the sockets are closed, because another entry may want their ports.
            for proxy in proxies {
                let _ = proxy.await;
            }
        }
        for (ports, tasks) in wanted {
            let entry = self.open.entry(ports.clone()).or_insert_with(|| Entry {
                tasks: watch::Sender::new(Tasks::new()),
                clients: Arc::new(Semaphore::new(CLIENTS_MAX)),
                proxies: BTreeMap::new(),
                split: BTreeMap::new(),
                failure: None,
                is_absent: false,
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
            entry.is_absent = false;
            let is_floating = matches!(ports.ip, Some(IpAddr::V4(ip)) if self.floating.contains(&ip));
            for number in ports.numbers() {
                if entry.proxies.contains_key(&number) {
                    continue;
                }
                let bound = budget
                    .check(ports, number)
                    .and_then(|()| entry.bind(ports, number, own, is_floating, &self.round_trip, &self.departures));
                match bound {
                    Ok(()) => budget.count(ports, number),
                    Err(error) if ports.ip.is_some() && lacks_address(&error) => {
                        entry.is_absent = true;
                        break;
                    }
                    Err(error) => failed = failed.or(Some((number, error))),
                }
            }
            entry.failure = failed.map(|(number, error)| (number, describe(&error, number)));
        }
    }

    /// Keeps the rules of the published ports away from the addresses that stay with other programs.
    pub fn add_rules(&self, rules: &mut Ruleset) {
        for (ports, entry) in &self.open {
            for (number, split) in &entry.split {
                for ip in split.ceded.keys().filter(|ip| ip.is_ipv4()) {
                    let matched = format!("ip daddr {ip} {} dport {number}", ports.protocol);
                    if let Some(chain) = rules.chains.get_mut(&chain_of(ports)) {
                        chain.insert(0, format!("{matched} accept"));
                    } else if let Some(chain) = rules.chains.get_mut(IDLE_PORTS) {
                        chain.insert(0, format!("{matched} return"));
                    }
                }
            }
        }
    }

    /// Gives up a TCP port at which the proxy listens. That can happen while the port has no task, because its socket is
    /// then only bound. Binding it again fails, which is reported.
    pub fn release(&mut self, listener: SocketAddrV4) {
        let is_at = |ip: IpAddr| ip.is_unspecified() || listener.ip().is_unspecified() || ip == *listener.ip();
        for (_, entry) in self.open.iter_mut().filter(|(ports, _)| !is_udp(ports) && ports.ip.is_none_or(is_at)) {
            entry.proxies.remove(&listener.port()).iter().for_each(JoinHandle::abort);
            if let Some(split) = entry.split.remove(&listener.port()) {
                split.proxies.values().for_each(JoinHandle::abort);
            }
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
            let numbers: Vec<u16> = ports.numbers().filter(|number| entry.holds(*number)).collect();
            for run in numbers.chunk_by(|one, next| one + 1 == *next) {
                let mut part = ports.clone();
                (part.first, part.following) = (run[0], (run.len() - 1) as u16);
                held.insert(part);
            }
        }
        held
    }

    /// Returns a warning for each port or range that could not be bound, or not at all addresses.
    pub fn troubles(&self) -> Vec<String> {
        let mut troubles = Vec::new();
        for (ports, entry) in &self.open {
            if let Some(reason) = entry.report(ports).reason {
                troubles.push(format!("cannot listen on published port {ports} on this machine: {reason}"));
            }
        }
        troubles
    }

    /// Returns the state of each port or range.
    pub fn reports(&self) -> BTreeMap<HostPorts, PortReport> {
        self.open.iter().map(|(ports, entry)| (ports.clone(), entry.report(ports))).collect()
    }
}

impl Entry {
    /// Whether nothing is left to try. A split port follows the machine's addresses, so it is never complete.
    fn is_complete(&self, ports: &HostPorts) -> bool {
        self.proxies.len() == ports.numbers().len()
    }

    fn holds(&self, number: u16) -> bool {
        self.proxies.contains_key(&number) || self.split.get(&number).is_some_and(|split| !split.proxies.is_empty())
    }

    fn take_proxies(&mut self) -> Vec<JoinHandle<()>> {
        let split = std::mem::take(&mut self.split).into_values().flat_map(|split| split.proxies.into_values());
        std::mem::take(&mut self.proxies).into_values().chain(split).collect()
    }

    /// Binds one of `ports` and starts its proxy.
    fn bind(
        &mut self,
        ports: &HostPorts,
        number: u16,
        own: &[IpAddr],
        is_floating: bool,
        round_trip: &RoundTrip,
        departures: &Departures,
    ) -> io::Result<()> {
        let kind = if is_udp(ports) { SockType::Datagram } else { SockType::Stream };
        let backends = Backends {
            tasks: self.tasks.subscribe(),
            offset: number - ports.first,
            clients: self.clients.clone(),
            round_trip: round_trip.clone(),
        };
        let start = |socket: OwnedFd| serve(kind, socket, backends.clone(), departures);
        let bind_at = |ip: IpAddr| bind(kind, (ip, number).into(), Sharing::None, true);

        if !self.split.contains_key(&number) {
            let socket = match (ports.ip, number) {
                (Some(ip), _) if is_floating => bind(kind, (ip, number).into(), Sharing::Floating, true),
                (Some(ip), _) => bind_at(ip),
                (None, DNS_PORT) => bind_shared_with_dns(kind, DNS_PORT, own),
                // The host's resolver may be down at this moment, so its port is always split.
                (None, RESOLVER_PORT) => Err(io::ErrorKind::AddrInUse.into()),
                (None, _) => bind_all(kind, number, Sharing::None),
            };
            let error = match socket {
                Ok(socket) => {
                    self.proxies.insert(number, start(socket)?);
                    return Ok(());
                }
                Err(error) => error,
            };

            let can_split = match ports.ip {
                Some(ip) => number == RESOLVER_PORT && ip.is_loopback(),
                None => number != DNS_PORT && !own.is_empty() && !is_taken(&bind_at(UNUSED_ADDRESS.into())),
            };
            if error.kind() != io::ErrorKind::AddrInUse || !can_split || self.split.len() >= SPLIT_MAX {
                return Err(error);
            }
        }

        let addresses = if ports.ip.is_some() { ports.ip.as_slice() } else { own };
        let split = self.split.entry(number).or_default();
        split.update(number, addresses, Instant::now(), bind_at, start);
        if split.proxies.is_empty() { Err(io::ErrorKind::AddrInUse.into()) } else { Ok(()) }
    }

    fn report(&self, ports: &HostPorts) -> PortReport {
        if self.is_absent {
            return PortReport { state: PortState::Absent, ..PortReport::default() };
        }

        if let Some((number, error)) = &self.failure {
            let mut missing: Vec<u16> = ports.numbers().filter(|number| !self.holds(*number)).collect();
            let reason = match ports.following {
                0 => error.clone(),
                _ => format!("{} of the ports are missing; port {number}: {error}", missing.len()),
            };
            missing.truncate(MISSING_MAX);
            return PortReport { state: PortState::Blocked, reason: Some(reason), missing, ceded: Vec::new() };
        }

        let mut report = PortReport { state: PortState::Bound, ..PortReport::default() };
        if let Some((number, split)) = self.split.iter().find(|(_, split)| !split.ceded.is_empty()) {
            report.ceded = split.ceded.keys().copied().collect();
            let places: Vec<String> = report.ceded.iter().map(|ip| SocketAddr::new(*ip, *number).to_string()).collect();
            report.reason = Some(format!("another program keeps {}", places.join(", ")));
        }
        report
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

fn is_taken(bound: &io::Result<OwnedFd>) -> bool {
    bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

fn describe(error: &io::Error, number: u16) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => format!("it is in use by the program that `ss -anptu sport = {number}` shows"),
        _ => error.to_string(),
    }
}

/// Starts the proxy of a bound socket.
fn serve(kind: SockType, socket: OwnedFd, backends: Backends, departures: &Departures) -> io::Result<JoinHandle<()>> {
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
    if own.iter().any(|ip| is_taken(&bind(kind, (*ip, number).into(), Sharing::None, true))) {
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
    async fn a_program_at_one_address_keeps_only_that_address() {
        let [theirs, ours] = [[127, 0, 0, 2], [127, 0, 0, 3]].map(IpAddr::from);
        let program = TcpListener::bind((theirs, 0)).await.unwrap();
        let number = program.local_addr().unwrap().port();
        let ports = HostPorts::one(number, "tcp");
        let mut published_ports = PublishedPorts::new(Departures::default(), RoundTrip::default());
        published_ports.open(&BTreeMap::from([(ports.clone(), Tasks::new())]), &[theirs, ours]).await;
        assert_eq!(published_ports.held(), BTreeSet::from([ports.clone()]));
        assert_eq!(published_ports.reports()[&ports].ceded, [theirs]);

        let mut rules = Ruleset::default();
        rules.chains.insert(chain_of(&ports), vec!["dnat".into()]);
        published_ports.add_rules(&mut rules);
        assert_eq!(rules.chains[&chain_of(&ports)][0], format!("ip daddr 127.0.0.2 tcp dport {number} accept"));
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
