//! Published ports of this machine. The kernel sends what comes from outside straight to a task; to hold the port
//! against other programs, and for what the kernel does not translate (IPv6, and the machine's own `localhost`), the
//! peer listens there too, and passes connections on; datagrams are the `relay`'s.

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

/// There tasks ask their machine for names, at its own address among them.
const NAMES: u16 = 53;
/// Connections that one port passes on at once.
const CONNECTIONS_MAX: usize = 1_024;
/// A task that does not answer for so long is passed over.
const CONNECTING_MAX: Duration = Duration::from_secs(3);
/// After an accept that failed, most likely for want of descriptors.
pub const PAUSE: Duration = Duration::from_millis(100);

/// A port, and its protocol.
type Port = (u16, String);
/// Those behind a port, each with its own.
pub type Tasks = Vec<(Ipv4Addr, u16)>;

/// The ports that are open here.
#[derive(Default)]
pub struct Doors {
    open: BTreeMap<Port, Door>,
    troubles: BTreeMap<Port, String>,
}

struct Door {
    tasks: watch::Sender<Tasks>,
    /// Ends with the door.
    holder: JoinHandle<()>,
}

impl Drop for Door {
    fn drop(&mut self) {
        self.holder.abort();
    }
}

impl Doors {
    /// Opens the ports that are wanted, and closes all others. `own` are the machine's addresses but for that among its
    /// tasks.
    pub fn open(&mut self, wanted: &rules::Doors, own: &[IpAddr]) {
        self.open.retain(|port, _| wanted.contains_key(port));
        self.troubles.clear();
        for (port, tasks) in wanted {
            if let Some(door) = self.open.get(port) {
                door.tasks.send_if_modified(|held| {
                    let differs = held != tasks;
                    held.clone_from(tasks);
                    differs
                });
                continue;
            }
            match Door::at(port, tasks.clone(), own) {
                Ok(door) => drop(self.open.insert(port.clone(), door)),
                Err(error) => {
                    let (number, protocol) = port;
                    let sentence = format!("port {number}/{protocol} is published and does not answer here: {error}");
                    self.troubles.insert(port.clone(), sentence);
                }
            }
        }
    }

    /// Those that are this peer's to give away.
    pub fn held(&self) -> BTreeSet<Port> {
        self.open.keys().cloned().collect()
    }

    /// What could not be opened, and why.
    pub fn troubles(&self) -> Vec<String> {
        self.troubles.values().cloned().collect()
    }
}

impl Door {
    fn at((number, protocol): &Port, tasks: Tasks, own: &[IpAddr]) -> io::Result<Self> {
        let (tell, told) = watch::channel(tasks);
        let kind = if protocol == "udp" { SockType::Datagram } else { SockType::Stream };
        let socket = match *number {
            NAMES => beside_names(kind, NAMES, own),
            number => everywhere(kind, number, false),
        }?;
        let holder = if kind == SockType::Datagram {
            tokio::spawn(udp_relay::pass_on(UdpSocket::from_std(socket.into())?, told))
        } else {
            socket::listen(&socket, Backlog::MAXCONN)?;
            tokio::spawn(pass_on(TcpListener::from_std(socket.into())?, told, CONNECTIONS_MAX))
        };
        Ok(Self { tasks: tell, holder })
    }
}

/// A port at all addresses but the one where the machine answers its tasks' questions for names. That server shares the
/// port, and so would others, each with a part of what is asked: who has it at one of the `own` addresses keeps it.
fn beside_names(kind: SockType, number: u16, own: &[IpAddr]) -> io::Result<OwnedFd> {
    let is_taken = |ip: &IpAddr| {
        let alone = bind(kind, (*ip, number).into(), false);
        alone.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    if own.iter().any(is_taken) {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    everywhere(kind, number, true)
}

fn everywhere(kind: SockType, number: u16, is_shared: bool) -> io::Result<OwnedFd> {
    match bind(kind, (Ipv6Addr::UNSPECIFIED, number).into(), is_shared) {
        Err(error) if no_ipv6(&error) => bind(kind, (Ipv4Addr::UNSPECIFIED, number).into(), is_shared),
        socket => socket,
    }
}

fn bind(kind: SockType, at: SocketAddr, is_shared: bool) -> io::Result<OwnedFd> {
    let family = if at.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
    // Connections of an earlier door may still be closing. For datagrams it would let in whoever comes.
    socket::setsockopt(&socket, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    socket::setsockopt(&socket, sockopt::ReusePort, &is_shared)?;
    socket::bind(socket.as_raw_fd(), &SockaddrStorage::from(at))?;
    Ok(socket)
}

fn no_ipv6(error: &io::Error) -> bool {
    use nix::libc::{EADDRNOTAVAIL, EAFNOSUPPORT};
    matches!(error.raw_os_error(), Some(EAFNOSUPPORT | EADDRNOTAVAIL))
}

/// Passes each connection on to a task, the next one each time, and past those that do not answer; so many at once.
async fn pass_on(listener: TcpListener, tasks: watch::Receiver<Tasks>, connections_max: usize) {
    let room = Arc::new(Semaphore::new(connections_max));
    let turn = Arc::new(AtomicUsize::new(0));
    loop {
        let mut from = match listener.accept().await {
            Ok((from, _)) => from,
            Err(error) => {
                tracing::debug!(%error, "a connection to a published port was not taken");
                sleep(PAUSE).await;
                continue;
            }
        };
        // Who is turned away can go elsewhere; in the kernel's queue it would hang.
        let Ok(permit) = room.clone().try_acquire_owned() else { continue };
        let (tasks, turn) = (tasks.borrow().clone(), turn.clone());
        tokio::spawn(async move {
            let _permit = permit;
            for _ in 0..tasks.len() {
                let (address, port) = tasks[turn.fetch_add(1, Ordering::Relaxed) % tasks.len()];
                if let Ok(Ok(mut to)) = timeout(CONNECTING_MAX, TcpStream::connect((address, port))).await {
                    // One that is gone without a word would keep its place for ever.
                    for end in [&from, &to] {
                        let _ = socket::setsockopt(end, sockopt::KeepAlive, &true);
                    }
                    // However it ends, both ends know.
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
    async fn a_port_is_held_and_passed_on_and_a_taken_one_told_of() {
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
        let mut doors = Doors::default();
        doors.open(&wanted, &[]);
        assert_eq!(doors.held(), BTreeSet::from([port(free)]));
        assert!(doors.troubles()[0].contains(&taken_port.to_string()), "{:?}", doors.troubles());
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, free)).await.unwrap();
        let mut said = String::new();
        stream.read_to_string(&mut said).await.unwrap();
        assert_eq!(said, "here");
        drop(taken);
        doors.open(&wanted, &[]);
        assert!(doors.troubles().is_empty());
        doors.open(&rules::Doors::new(), &[]);
        assert!(doors.held().is_empty());
    }

    #[tokio::test]
    async fn who_finds_no_room_is_turned_away() {
        let task = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let door = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = door.local_addr().unwrap();
        let (_tell, told) = watch::channel(vec![(Ipv4Addr::LOCALHOST, task.local_addr().unwrap().port())]);
        tokio::spawn(pass_on(door, told, 1));
        let _first = TcpStream::connect(address).await.unwrap();
        let _served = task.accept().await.unwrap();
        let mut second = TcpStream::connect(address).await.unwrap();
        let turned_away = timeout(Duration::from_secs(5), second.read(&mut [0; 1])).await;
        assert!(matches!(turned_away, Ok(Ok(0) | Err(_))), "{turned_away:?}");
    }

    #[test]
    fn the_port_of_names_is_shared_with_the_server_for_tasks_alone() {
        let door = std::net::UdpSocket::from(everywhere(SockType::Datagram, 0, true).unwrap());
        let port = door.local_addr().unwrap().port();
        let at = IpAddr::from([127, 0, 0, 2]);
        let _server = bind(SockType::Datagram, (at, port).into(), true).unwrap();
        drop(door);
        beside_names(SockType::Datagram, port, &[Ipv4Addr::LOCALHOST.into()]).unwrap();
        let refused = beside_names(SockType::Datagram, port, &[at]).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
    }
}
