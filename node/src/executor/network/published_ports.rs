//! Listens on this machine's published ports.
//!
//! The kernel forwards external IPv4 traffic directly to a task. The peer also binds each port, to reserve it and to
//! proxy the traffic that the kernel does not translate: IPv6 and the host's `localhost`. `udp_relay` handles
//! datagrams.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, sockopt};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{rules, udp_relay};

/// The port at which the machine serves DNS to its tasks, on its gateway address.
const DNS_PORT: u16 = 53;
/// The most concurrent proxied connections per port.
const CONNECTIONS_MAX: usize = 1_024;
/// The connect timeout, after which the proxy tries the next task.
const CONNECTING_MAX: Duration = Duration::from_secs(3);
/// The delay after a failed accept, which usually means that descriptors ran out.
pub const PAUSE: Duration = Duration::from_millis(100);

/// A port number and its protocol.
type Port = (u16, String);
/// The backends of a published port: the address and port of each task.
pub type Tasks = Vec<(Ipv4Addr, u16)>;

/// The listeners for this machine's published ports.
#[derive(Default)]
pub struct PublishedPorts {
    open: BTreeMap<Port, PortListener>,
    troubles: BTreeMap<Port, String>,
}

struct PortListener {
    tasks: watch::Sender<Tasks>,
    /// The proxy, which is aborted when the listener is dropped.
    holder: JoinHandle<()>,
}

impl Drop for PortListener {
    fn drop(&mut self) {
        self.holder.abort();
    }
}

impl PublishedPorts {
    /// Opens the ports in `wanted` and closes all others. `own` lists the machine's addresses, except its gateway
    /// address.
    pub fn open(&mut self, wanted: &rules::PortMap, own: &[IpAddr]) {
        self.open.retain(|port, _| wanted.contains_key(port));
        self.troubles.clear();
        for (port, tasks) in wanted {
            if let Some(listener) = self.open.get(port) {
                listener.tasks.send_if_modified(|held| {
                    let differs = held != tasks;
                    held.clone_from(tasks);
                    differs
                });
                continue;
            }
            match PortListener::at(port, tasks.clone(), own) {
                Ok(listener) => drop(self.open.insert(port.clone(), listener)),
                Err(error) => {
                    let (number, protocol) = port;
                    let sentence =
                        format!("cannot listen on published port {number}/{protocol} on this machine: {error}");
                    self.troubles.insert(port.clone(), sentence);
                }
            }
        }
    }

    /// Returns the ports that this peer has bound.
    pub fn held(&self) -> BTreeSet<Port> {
        self.open.keys().cloned().collect()
    }

    /// Returns a warning for each port that could not be bound.
    pub fn troubles(&self) -> Vec<String> {
        self.troubles.values().cloned().collect()
    }
}

impl PortListener {
    fn at((number, protocol): &Port, tasks: Tasks, own: &[IpAddr]) -> io::Result<Self> {
        let (sender, receiver) = watch::channel(tasks);
        let kind = if protocol == "udp" { SockType::Datagram } else { SockType::Stream };
        let socket = match *number {
            DNS_PORT => bind_shared_with_dns(kind, DNS_PORT, own),
            number => bind_all(kind, number, false),
        }?;
        let holder = if kind == SockType::Datagram {
            tokio::spawn(udp_relay::proxy(UdpSocket::from_std(socket.into())?, receiver))
        } else {
            socket::listen(&socket, Backlog::MAXCONN)?;
            tokio::spawn(proxy(TcpListener::from_std(socket.into())?, receiver, CONNECTIONS_MAX))
        };
        Ok(Self { tasks: sender, holder })
    }
}

/// Binds a port on all addresses while sharing it with the DNS server for tasks.
///
/// Sharing would also split the traffic with any other program on that port. It therefore fails if the port is taken at
/// one of the `own` addresses.
fn bind_shared_with_dns(kind: SockType, number: u16, own: &[IpAddr]) -> io::Result<OwnedFd> {
    let is_taken = |ip: &IpAddr| {
        let alone = bind(kind, (*ip, number).into(), false);
        alone.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    if own.iter().any(is_taken) {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    bind_all(kind, number, true)
}

fn bind_all(kind: SockType, number: u16, is_shared: bool) -> io::Result<OwnedFd> {
    match bind(kind, (Ipv6Addr::UNSPECIFIED, number).into(), is_shared) {
        Err(error) if no_ipv6(&error) => bind(kind, (Ipv4Addr::UNSPECIFIED, number).into(), is_shared),
        socket => socket,
    }
}

fn bind(kind: SockType, at: SocketAddr, is_shared: bool) -> io::Result<OwnedFd> {
    let family = if at.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
    // Connections of an earlier listener may still be closing. For UDP, the option would let any program share the
    // port.
    socket::setsockopt(&socket, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    socket::setsockopt(&socket, sockopt::ReusePort, &is_shared)?;
    socket::bind(socket.as_raw_fd(), &SockaddrStorage::from(at))?;
    Ok(socket)
}

fn no_ipv6(error: &io::Error) -> bool {
    use nix::libc::{EADDRNOTAVAIL, EAFNOSUPPORT};
    matches!(error.raw_os_error(), Some(EAFNOSUPPORT | EADDRNOTAVAIL))
}

/// Proxies connections to the tasks in round-robin order, skipping tasks that do not accept them.
async fn proxy(listener: TcpListener, tasks: watch::Receiver<Tasks>, connections_max: usize) {
    let slots = Arc::new(Semaphore::new(connections_max));
    let next_task = Arc::new(AtomicUsize::new(0));
    loop {
        let mut from = match listener.accept().await {
            Ok((from, _)) => from,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection on a published port");
                sleep(PAUSE).await;
                continue;
            }
        };
        // Close excess connections, so that the client can try elsewhere instead of hanging in the backlog.
        let Ok(permit) = slots.clone().try_acquire_owned() else { continue };
        let (tasks, next_task) = (tasks.borrow().clone(), next_task.clone());
        tokio::spawn(async move {
            let _permit = permit;
            for _ in 0..tasks.len() {
                let (address, port) = tasks[next_task.fetch_add(1, Ordering::Relaxed) % tasks.len()];
                if let Ok(Ok(mut to)) = timeout(CONNECTING_MAX, TcpStream::connect((address, port))).await {
                    // Without keepalive, an end that vanishes would hold its slot forever.
                    for end in [&from, &to] {
                        let _ = socket::setsockopt(end, sockopt::KeepAlive, &true);
                    }
                    // Both ends see the connection close, whatever the cause.
                    let _ = copy_bidirectional(&mut from, &mut to).await;
                    return;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_free_port_is_proxied_and_a_taken_port_is_reported() {
        let echo = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let behind = echo.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (mut stream, _) = echo.accept().await.unwrap();
            stream.write_all(b"here").await.unwrap();
        });
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let taken = TcpListener::bind("0.0.0.0:0").await.unwrap();
        let taken_port = taken.local_addr().unwrap().port();
        let port = |number: u16| (number, "tcp".to_string());
        let tasks = vec![(Ipv4Addr::LOCALHOST, behind)];
        let wanted = BTreeMap::from([(port(free), tasks.clone()), (port(taken_port), tasks)]);
        let mut published_ports = PublishedPorts::default();
        published_ports.open(&wanted, &[]);
        assert_eq!(published_ports.held(), BTreeSet::from([port(free)]));
        assert!(published_ports.troubles()[0].contains(&taken_port.to_string()), "{:?}", published_ports.troubles());
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, free)).await.unwrap();
        let mut received = String::new();
        stream.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "here");
        drop(taken);
        published_ports.open(&wanted, &[]);
        assert!(published_ports.troubles().is_empty());
        published_ports.open(&rules::PortMap::new(), &[]);
        assert!(published_ports.held().is_empty());
    }

    #[tokio::test]
    async fn connections_over_the_limit_are_closed() {
        let task = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_tell, receiver) = watch::channel(vec![(Ipv4Addr::LOCALHOST, task.local_addr().unwrap().port())]);
        tokio::spawn(proxy(listener, receiver, 1));
        let _first = TcpStream::connect(address).await.unwrap();
        let _served = task.accept().await.unwrap();
        let mut second = TcpStream::connect(address).await.unwrap();
        let turned_away = timeout(Duration::from_secs(5), second.read(&mut [0; 1])).await;
        assert!(matches!(turned_away, Ok(Ok(0) | Err(_))), "{turned_away:?}");
    }

    #[test]
    fn the_dns_port_is_shared_only_with_the_server_for_tasks() {
        let listener = std::net::UdpSocket::from(bind_all(SockType::Datagram, 0, true).unwrap());
        let port = listener.local_addr().unwrap().port();
        let at = IpAddr::from([127, 0, 0, 2]);
        let _server = bind(SockType::Datagram, (at, port).into(), true).unwrap();
        drop(listener);
        bind_shared_with_dns(SockType::Datagram, port, &[Ipv4Addr::LOCALHOST.into()]).unwrap();
        let refused = bind_shared_with_dns(SockType::Datagram, port, &[at]).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
    }
}
