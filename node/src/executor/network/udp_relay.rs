//! Datagrams to a published port that the kernel does not translate, passed on by the peer: each asker has a socket of
//! its own towards one task, by which the answers come back.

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

/// Askers that one port knows at once. What others send is lost until one is forgotten.
const ASKERS_MAX: usize = 1_024;
/// An asker is forgotten when its task has said nothing to it for so long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const DATAGRAM_MAX: usize = 65_535;

/// Who sends, and the address of this machine that it sends to: it hears nothing from any other.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Asker {
    from: SockaddrStorage,
    /// Not known where the machine has no IPv6.
    at: Option<Ipv6Addr>,
}

/// The way of one asker's datagrams.
struct Way {
    task: (Ipv4Addr, u16),
    to: Arc<UdpSocket>,
    /// Ends with the way, or when the task is silent.
    answers: JoinHandle<()>,
}

impl Drop for Way {
    fn drop(&mut self) {
        self.answers.abort();
    }
}

/// Passes on what comes to `door`: all of one asker's to the same task, for as long as that is among `tasks`.
pub async fn pass_on(door: UdpSocket, tasks: watch::Receiver<Tasks>) {
    // Where it cannot be known which address was asked, the kernel chooses the one that answers.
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
                tracing::debug!(%error, "a datagram to a published port was not taken");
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
                Err(error) => tracing::debug!(%error, "a datagram to a published port was not passed on"),
            }
        }
        let sent = ways.get(&asker).map(|way| way.to.try_send(&buffer[..length]));
        // A full queue of the kernel loses it, as any network may; a task that does not listen is left.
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
        // Until the runtime has heard of it, nothing is sent by a socket that does not wait.
        to.writable().await?;
        let to = Arc::new(to);
        let answers = tokio::spawn(answer(door.clone(), to.clone(), asker));
        Ok(Self { task, to, answers })
    }
}

/// Passes back what a task says, until it is silent or nobody listens there.
async fn answer(door: Arc<UdpSocket>, task: Arc<UdpSocket>, asker: Asker) {
    while let Ok(Ok(())) = timeout(SILENCE_MAX, task.readable()).await {
        // Of this size only while there is something to say: most of the time most tasks are silent.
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

    /// A task that says its name to whoever sends anything.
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
    async fn an_asker_stays_with_a_task_until_it_is_gone_and_hears_the_address_that_it_asked() {
        let (one, two) = (task("one").await, task("two").await);
        let (tell, told) = watch::channel(vec![one, two]);
        let door = UdpSocket::bind("[::]:0").await.unwrap();
        let port = door.local_addr().unwrap().port();
        tokio::spawn(pass_on(door, told));
        // The second address of `lo` is one that the kernel would not answer from by itself.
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
            assert_eq!(ask(&asker, port).await, None, "nobody is left to answer");
        }
    }
}
