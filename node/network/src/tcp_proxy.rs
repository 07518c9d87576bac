//! Proxies the TCP connections to a published port that the kernel does not translate.
//!
//! A client sees what a direct connection would show. The port refuses connections while it has no task, and a
//! connection that fails at one end is reset at the other. If this process ends, both ends are reset.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::libc::linger;
use nix::sys::socket::{Backlog, Shutdown, listen, setsockopt, shutdown, sockopt};
use rialto_node_base::background;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::departures::Departures;
use super::ingress::Tasks;
use super::published_ports::{Backends, PAUSE};

/// The least connect timeout, after which the proxy tries the next task.
const CONNECTING_MAX: Duration = Duration::from_secs(3);
const BUFFER_BYTES: usize = 16 << 10;

/// Listens on a bound socket whenever the port has tasks.
pub async fn proxy(mut socket: std::net::TcpListener, backends: Backends, departures: Departures) {
    let mut tasks = backends.tasks.clone();
    loop {
        // With this option, another program could listen on the port while this socket does not.
        let _ = setsockopt(&socket, sockopt::ReuseAddr, &false);
        if tasks.wait_for(|tasks| !tasks.is_empty()).await.is_err() {
            return;
        }
        let _ = setsockopt(&socket, sockopt::ReuseAddr, &true);
        if let Err(error) = listen(&socket, Backlog::MAXCONN) {
            tracing::debug!(%error, "cannot listen on a published port");
            sleep(10 * PAUSE).await;
            continue;
        }
        let served = async {
            let listener = TcpListener::from_std(socket)?;
            tokio::select! {
                () = accept(&listener, &backends, &departures) => {}
                () = async { drop(tasks.wait_for(Vec::is_empty).await) } => {}
            }
            listener.into_std()
        };
        socket = match served.await {
            Ok(socket) => socket,
            Err(error) => return tracing::warn!(%error, "cannot proxy a published port"),
        };
        // Linux stops listening and keeps the socket bound.
        let _ = shutdown(socket.as_raw_fd(), Shutdown::Read);
    }
}

/// Gives connections to the tasks in round-robin order.
async fn accept(listener: &TcpListener, backends: &Backends, departures: &Departures) {
    let mut turn = 0_usize;
    loop {
        let mut client = match listener.accept().await {
            Ok((client, _)) => client,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection on a published port");
                sleep(PAUSE).await;
                continue;
            }
        };
        // A reset keeps an end from taking a cut stream for a complete one. It is the default, because this process may
        // end at any time.
        let _ = client.set_zero_linger();
        // Reset excess connections, so that the client can try elsewhere instead of hanging in the backlog.
        let Ok(permit) = backends.clients.clone().try_acquire_owned() else { continue };
        let mut tasks = backends.tasks.borrow().clone();
        turn = (turn + 1) % tasks.len().max(1);
        tasks.rotate_left(turn);
        let (offset, departures) = (backends.offset, departures.clone());
        let patience = backends.round_trip.wait(CONNECTING_MAX, 6);
        background::spawn(async move {
            let _permit = permit;
            let Some((address, mut task)) = connect(tasks, offset, patience).await else { return };
            let _ = task.set_zero_linger();
            if relay(&mut client, &mut task, departures.of(address)).await.is_ok() {
                // Both streams are complete, so the kernel must deliver the rest of them.
                for end in [&client, &task] {
                    let _ = setsockopt(end, sockopt::Linger, &linger { l_onoff: 0, l_linger: 0 });
                }
            }
        });
    }
}

/// Connects to the first task that accepts the connection.
async fn connect(tasks: Tasks, offset: u16, patience: Duration) -> Option<(Ipv4Addr, TcpStream)> {
    for (address, port) in tasks {
        if let Ok(Ok(task)) = timeout(patience, TcpStream::connect((address, port.saturating_add(offset)))).await {
            return Some((address, task));
        }
    }
    None
}

/// Copies both directions until they end. Fails if the task is `gone` without having closed the connection.
async fn relay(client: &mut TcpStream, task: &mut TcpStream, gone: CancellationToken) -> io::Result<()> {
    for end in [&*client, &*task] {
        // Without keepalive, an end that vanishes would hold its permit forever.
        let _ = setsockopt(end, sockopt::KeepAlive, &true);
        let _ = end.set_nodelay(true);
    }
    let ((mut from_client, mut to_client), (mut from_task, mut to_task)) = (client.split(), task.split());
    let requests = async {
        let copied = async {
            copy(&mut from_client, &mut to_task).await?;
            to_task.shutdown().await
        };
        gone.run_until_cancelled(copied).await.unwrap_or(Ok(()))
    };
    let responses = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            // A slow client still gets everything that the task sent before it ended.
            let length = tokio::select! {
                biased;
                read = from_task.read(&mut buffer) => read?,
                () = async { gone.cancelled().await; sleep(PAUSE).await } => {
                    return Err(io::Error::from(io::ErrorKind::ConnectionReset));
                }
            };
            if length == 0 {
                return to_client.shutdown().await;
            }
            to_client.write_all(&buffer[..length]).await?;
        }
    };
    tokio::try_join!(requests, responses).map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn connections_over_the_limit_are_reset() {
        let task = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_sender, receiver) = watch::channel(vec![(Ipv4Addr::LOCALHOST, task.local_addr().unwrap().port())]);
        tokio::spawn(proxy(listener.into_std().unwrap(), Backends::of(receiver, 1), Departures::default()));
        let _first = TcpStream::connect(address).await.unwrap();
        let _served = task.accept().await.unwrap();
        let second = async { TcpStream::connect(address).await?.read(&mut [0; 1]).await };
        assert_eq!(second.await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[test]
    fn a_connection_is_reset_when_the_proxy_ends() {
        use std::io::{Read, Write};

        let task = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (_sender, receiver) = watch::channel(vec![(Ipv4Addr::LOCALHOST, task.local_addr().unwrap().port())]);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.spawn(async move { proxy(listener, Backends::of(receiver, 1), Departures::default()).await });

        let (mut served, _) = task.accept().unwrap();
        served.write_all(b"row").unwrap();
        client.read_exact(&mut [0; 3]).unwrap();
        drop(runtime);
        assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn the_response_of_a_task_that_has_ended_is_delivered() {
        for has_closed in [true, false] {
            let ((mut client, mut accepted), (mut upstream, mut task)) = (pair().await, pair().await);
            task.write_all(b"response").await.unwrap();
            if has_closed {
                task.shutdown().await.unwrap();
            }
            let gone = CancellationToken::new();
            gone.cancel();
            assert_eq!(relay(&mut accepted, &mut upstream, gone).await.is_ok(), has_closed);
            let mut received = [0; 8];
            client.read_exact(&mut received).await.unwrap();
            assert_eq!(&received, b"response");
        }
    }
}
