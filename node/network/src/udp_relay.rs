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
use rialto_node_base::background;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::published_ports::{Backends, PAUSE};

/// A flow expires when its task has sent nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const DATAGRAM_MAX: usize = 65_535;

/// A client's address and the local address that it sent to. The client accepts replies only from that address.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Client {
    from: SockaddrStorage,
    /// Unknown on a machine without IPv6.
    at: Option<Ipv6Addr>,
}

/// The flow between one client and its task.
struct Flow {
    task: (Ipv4Addr, u16),
    to: Arc<UdpSocket>,
    /// Relays the replies. It ends with the flow or when the task is idle.
    answers: JoinHandle<()>,
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.answers.abort();
    }
}

/// Relays the datagrams that arrive on `listener`. A client stays with one task as long as that task is a backend.
/// Datagrams from clients beyond the limit are dropped until a flow expires.
pub async fn proxy(listener: UdpSocket, backends: Backends) {
    // Without this option, the kernel chooses the source address of replies.
    let _ = setsockopt(&listener, sockopt::Ipv6RecvPacketInfo, &true);
    let listener = Arc::new(listener);
    let mut flows: HashMap<Client, Flow> = HashMap::new();
    let mut next_task = 0;
    let mut sweep = interval(IDLE_TIMEOUT);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let received = tokio::select! {
            received = listener.async_io(Interest::READABLE, || receive(&listener)) => received,
            _ = sweep.tick(), if !flows.is_empty() => {
                flows.retain(|_, flow| !flow.answers.is_finished());
                continue;
            }
        };
        let (datagram, client) = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "cannot receive a datagram on a published port");
                sleep(PAUSE).await;
                continue;
            }
        };
        let mut tasks = backends.tasks.borrow().clone();
        tasks.iter_mut().for_each(|(_, port)| *port = port.saturating_add(backends.offset));
        if !flows.get(&client).is_some_and(|flow| !flow.answers.is_finished() && tasks.contains(&flow.task)) {
            flows.remove(&client);
            flows.retain(|_, flow| !flow.answers.is_finished());
            let Some(permit) = backends.clients.clone().try_acquire_owned().ok().filter(|_| !tasks.is_empty()) else {
                continue;
            };
            next_task = (next_task + 1) % tasks.len();
            match Flow::to(tasks[next_task], &listener, client, permit).await {
                Ok(flow) => drop(flows.insert(client, flow)),
                Err(error) => tracing::debug!(%error, "cannot forward a datagram from a published port"),
            }
        }
        let sent = flows.get(&client).map(|flow| flow.to.try_send(&datagram));
        // A full send queue drops the datagram, as any network may. Any other error ends the flow.
        if let Some(Err(error)) = sent
            && error.kind() != io::ErrorKind::WouldBlock
        {
            flows.remove(&client);
        }
    }
}

impl Flow {
    async fn to(
        task: (Ipv4Addr, u16),
        listener: &Arc<UdpSocket>,
        client: Client,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Self> {
        let to = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        to.connect(task).await?;
        // `try_send` fails until the runtime has seen the socket become writable.
        to.writable().await?;
        let to = Arc::new(to);
        let answers = background::spawn(answer(listener.clone(), to.clone(), client, permit));
        Ok(Self { task, to, answers })
    }
}

/// Relays a task's replies until it is idle or its port is closed.
async fn answer(listener: Arc<UdpSocket>, task: Arc<UdpSocket>, client: Client, _permit: OwnedSemaphorePermit) {
    while let Ok(Ok(())) = timeout(IDLE_TIMEOUT, task.readable()).await {
        // Allocate only when a reply is ready, because most flows are idle most of the time.
        let mut datagram = Vec::with_capacity(DATAGRAM_MAX);
        match task.try_recv_buf(&mut datagram) {
            Ok(_) => {
                let _ = listener.async_io(Interest::WRITABLE, || reply(&listener, &datagram, &client)).await;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

fn receive(listener: &UdpSocket) -> io::Result<(Vec<u8>, Client)> {
    // A port keeps no buffer, because a range has thousands of idle ports.
    let mut buffer = vec![0; DATAGRAM_MAX];
    let mut control = cmsg_space!(in6_pktinfo);
    let mut slices = [IoSliceMut::new(&mut buffer)];
    let received =
        recvmsg::<SockaddrStorage>(listener.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::empty())?;
    let at = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(Ipv6Addr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    });
    let from = received.address.ok_or(io::ErrorKind::InvalidData)?;
    let length = received.bytes;
    buffer.truncate(length);
    Ok((buffer, Client { from, at }))
}

fn reply(listener: &UdpSocket, datagram: &[u8], client: &Client) -> io::Result<usize> {
    let info =
        client.at.map(|at| in6_pktinfo { ipi6_addr: nix::libc::in6_addr { s6_addr: at.octets() }, ipi6_ifindex: 0 });
    let control: Vec<ControlMessage> = info.iter().map(ControlMessage::Ipv6PacketInfo).collect();
    Ok(sendmsg(listener.as_raw_fd(), &[IoSlice::new(datagram)], &control, MsgFlags::empty(), Some(&client.from))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use tokio::sync::watch;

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

    async fn ask(client: &UdpSocket, port: u16) -> Option<String> {
        client.send(b"?").await.ok()?;
        let mut datagram = [0; 16];
        let length = timeout(Duration::from_millis(500), client.recv(&mut datagram)).await.ok()?.ok()?;
        assert_eq!(client.peer_addr().unwrap().port(), port);
        Some(String::from_utf8_lossy(&datagram[..length]).into_owned())
    }

    #[tokio::test]
    async fn a_client_stays_with_its_task_and_gets_replies_from_the_address_it_used() {
        let (one, two) = (task("one").await, task("two").await);
        let (sender, receiver) = watch::channel(vec![one, two]);
        let listener = UdpSocket::bind("[::]:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(proxy(listener, Backends::of(receiver, 16)));
        // By default the kernel would not reply from the second address of `lo`.
        for (own, at) in [("[::1]:0", "::1"), ("127.0.0.1:0", "127.0.0.1"), ("127.0.0.1:0", "127.0.0.2")] {
            let client = UdpSocket::bind(own).await.unwrap();
            client.connect(SocketAddr::new(at.parse().unwrap(), port)).await.unwrap();
            sender.send_replace(vec![one, two]);
            let first = ask(&client, port).await.expect(at);
            for _ in 0..4 {
                assert_eq!(ask(&client, port).await.as_ref(), Some(&first), "{at}");
            }
            let (left, name) = if first == "one" { (two, "two") } else { (one, "one") };
            sender.send_replace(vec![left]);
            assert_eq!(ask(&client, port).await.as_deref(), Some(name), "{at}");
            sender.send_replace(vec![]);
            assert_eq!(ask(&client, port).await, None, "no task is left");
        }
    }
}
