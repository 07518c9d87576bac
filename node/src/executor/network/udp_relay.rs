//! Proxies the UDP traffic to a published port that the kernel does not translate. Each client gets its own socket to
//! one task, which also carries the replies.

use std::collections::HashMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use nix::cmsg_space;
use nix::libc::in6_pktinfo;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{interval, sleep, timeout};

use super::published_ports::{PAUSE, Tasks};

/// The most concurrent clients per port. Datagrams from further clients are dropped until a flow expires.
const ASKERS_MAX: usize = 1_024;
/// A flow expires when its task has sent nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const DATAGRAM_MAX: usize = 65_535;

/// A client's address and the local address that it sent to. The client accepts replies only from that address.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Asker {
    from: SockaddrStorage,
    /// Unknown on a machine without IPv6.
    at: Option<Ipv6Addr>,
}

/// The flow between one client and its task.
struct Way {
    task: (Ipv4Addr, u16),
    to: Arc<UdpSocket>,
    /// Relays the replies. It ends with the flow or when the task is idle.
    answers: JoinHandle<()>,
}

impl Drop for Way {
    fn drop(&mut self) {
        self.answers.abort();
    }
}

/// Relays the datagrams that arrive on `door`. A client stays with one task as long as that task is in `tasks`.
pub async fn pass_on(door: UdpSocket, tasks: watch::Receiver<Tasks>) {
    // Without this option, the kernel chooses the source address of replies.
    let _ = setsockopt(&door, sockopt::Ipv6RecvPacketInfo, &true);
    let door = Arc::new(door);
    let mut ways: HashMap<Asker, Way> = HashMap::new();
    let (mut buffer, mut turn) = (vec![0; DATAGRAM_MAX], 0);
    let mut sweep = interval(SILENCE_MAX);
    loop {
        let received = tokio::select! {
            received = door.async_io(Interest::READABLE, || receive(&door, &mut buffer)) => received,
            _ = sweep.tick() => {
                ways.retain(|_, way| !way.answers.is_finished());
                continue;
            }
        };
        let (length, asker) = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "cannot receive a datagram on a published port");
                sleep(PAUSE).await;
                continue;
            }
        };
        let tasks = tasks.borrow().clone();
        if !ways.get(&asker).is_some_and(|way| !way.answers.is_finished() && tasks.contains(&way.task)) {
            ways.remove(&asker);
            if ways.len() >= ASKERS_MAX {
                ways.retain(|_, way| !way.answers.is_finished());
            }
            if tasks.is_empty() || ways.len() >= ASKERS_MAX {
                continue;
            }
            turn = (turn + 1) % tasks.len();
            match Way::to(tasks[turn], &door, asker).await {
                Ok(way) => drop(ways.insert(asker, way)),
                Err(error) => tracing::debug!(%error, "cannot forward a datagram from a published port"),
            }
        }
        let sent = ways.get(&asker).map(|way| way.to.try_send(&buffer[..length]));
        // A full send queue drops the datagram, as any network may. Any other error ends the flow.
        if let Some(Err(error)) = sent
            && error.kind() != io::ErrorKind::WouldBlock
        {
            ways.remove(&asker);
        }
    }
}

impl Way {
    async fn to(task: (Ipv4Addr, u16), door: &Arc<UdpSocket>, asker: Asker) -> io::Result<Self> {
        let to = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        to.connect(task).await?;
        // `try_send` fails until the runtime has seen the socket become writable.
        to.writable().await?;
        let to = Arc::new(to);
        let answers = tokio::spawn(answer(door.clone(), to.clone(), asker));
        Ok(Self { task, to, answers })
    }
}

/// Relays a task's replies until it is idle or its port is closed.
async fn answer(door: Arc<UdpSocket>, task: Arc<UdpSocket>, asker: Asker) {
    while let Ok(Ok(())) = timeout(SILENCE_MAX, task.readable()).await {
        // Allocate only when a reply is ready, because most flows are idle most of the time.
        let mut said = Vec::with_capacity(DATAGRAM_MAX);
        match task.try_recv_buf(&mut said) {
            Ok(_) => {
                let _ = door.async_io(Interest::WRITABLE, || reply(&door, &said, &asker)).await;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

fn receive(door: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Asker)> {
    let mut control = cmsg_space!(in6_pktinfo);
    let mut slices = [IoSliceMut::new(buffer)];
    let received = recvmsg::<SockaddrStorage>(door.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::empty())?;
    let at = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(Ipv6Addr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    });
    let from = received.address.ok_or(io::ErrorKind::InvalidData)?;
    Ok((received.bytes, Asker { from, at }))
}

fn reply(door: &UdpSocket, said: &[u8], asker: &Asker) -> io::Result<usize> {
    let info =
        asker.at.map(|at| in6_pktinfo { ipi6_addr: nix::libc::in6_addr { s6_addr: at.octets() }, ipi6_ifindex: 0 });
    let control: Vec<ControlMessage> = info.iter().map(ControlMessage::Ipv6PacketInfo).collect();
    Ok(sendmsg(door.as_raw_fd(), &[IoSlice::new(said)], &control, MsgFlags::empty(), Some(&asker.from))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;

    /// Starts a task that replies to every datagram with its name.
    async fn task(name: &'static str) -> (Ipv4Addr, u16) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let port = socket.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((_, from)) = socket.recv_from(&mut [0; 16]).await {
                socket.send_to(name.as_bytes(), from).await.unwrap();
            }
        });
        (Ipv4Addr::LOCALHOST, port)
    }

    async fn ask(asker: &UdpSocket, port: u16) -> Option<String> {
        asker.send(b"?").await.ok()?;
        let mut said = [0; 16];
        let length = timeout(Duration::from_millis(500), asker.recv(&mut said)).await.ok()?.ok()?;
        assert_eq!(asker.peer_addr().unwrap().port(), port);
        Some(String::from_utf8_lossy(&said[..length]).into_owned())
    }

    #[tokio::test]
    async fn a_client_stays_with_its_task_and_gets_replies_from_the_address_it_used() {
        let (one, two) = (task("one").await, task("two").await);
        let (tell, told) = watch::channel(vec![one, two]);
        let door = UdpSocket::bind("[::]:0").await.unwrap();
        let port = door.local_addr().unwrap().port();
        tokio::spawn(pass_on(door, told));
        // By default the kernel would not reply from the second address of `lo`.
        for (own, at) in [("[::1]:0", "::1"), ("127.0.0.1:0", "127.0.0.1"), ("127.0.0.1:0", "127.0.0.2")] {
            let asker = UdpSocket::bind(own).await.unwrap();
            asker.connect(SocketAddr::new(at.parse().unwrap(), port)).await.unwrap();
            tell.send_replace(vec![one, two]);
            let first = ask(&asker, port).await.expect(at);
            for _ in 0..4 {
                assert_eq!(ask(&asker, port).await.as_ref(), Some(&first), "{at}");
            }
            let (left, name) = if first == "one" { (two, "two") } else { (one, "one") };
            tell.send_replace(vec![left]);
            assert_eq!(ask(&asker, port).await.as_deref(), Some(name), "{at}");
            tell.send_replace(vec![]);
            assert_eq!(ask(&asker, port).await, None, "no task is left");
        }
    }
}
