//! Relays connections from a port on a task's loopback interface to the machine's HTTP proxy.
//!
//! The daemon makes the onward connection. The task therefore reaches a proxy at a loopback, machine or IPv6 address,
//! while its network rules stay as they are.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use rialto_node_network::namespace::Namespace;
use tokio::io::{AsyncWriteExt, copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

const CONNECTIONS_MAX: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Git shows the status, and also the text if the repository has an `http` URL.
const UNREACHABLE: &str = "HTTP/1.1 502 Bad Gateway\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
                           the machine cannot connect to its HTTP proxy\n";

/// Dropping this closes the port and its connections.
pub(super) struct Relay {
    /// The address inside the task.
    pub address: SocketAddr,
    _serving: AbortOnDropHandle<()>,
}

impl Relay {
    /// `proxy` is `HOST:PORT`.
    pub fn start(network: Namespace, proxy: String, runtime: &Handle) -> io::Result<Self> {
        // A socket stays in the namespace in which it was created. The thread cannot be used again afterwards.
        let namespace = network.into_descriptor();
        let binding = std::thread::Builder::new().spawn(move || -> io::Result<std::net::TcpListener> {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        })?;
        let listener = binding.join().map_err(|_| io::Error::other("cannot open a port for the HTTP proxy"))??;
        listener.set_nonblocking(true)?;

        let address = listener.local_addr()?;
        let listener = TcpListener::from_std(listener)?;
        Ok(Self { address, _serving: AbortOnDropHandle::new(runtime.spawn(serve(listener, proxy))) })
    }
}

async fn serve(listener: TcpListener, proxy: String) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(forward(client, proxy.clone()));
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
    }
}

/// An error needs no report here, because the client sees its connection end.
async fn forward(mut client: TcpStream, proxy: String) {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(proxy.as_str())).await;
    match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(mut upstream) => {
            let _ = copy_bidirectional(&mut client, &mut upstream).await;
        }
        Err(error) => {
            tracing::warn!(%proxy, %error, "cannot connect to the HTTP proxy for git");
            let _ = client.write_all(UNREACHABLE.as_bytes()).await;

            // Closing with an unread request would reset the connection, and could discard the answer.
            let _ = client.shutdown().await;
            let _ = copy(&mut client, &mut sink()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    async fn ask(proxy: SocketAddr) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let _serving = AbortOnDropHandle::new(tokio::spawn(serve(listener, proxy.to_string())));
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();

        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn a_client_gets_the_answer_of_the_proxy_or_learns_that_it_is_down() {
        // Until the socket listens, it holds the port and refuses connections.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        assert_eq!(ask(address).await, UNREACHABLE);

        let proxy = socket.listen(1).unwrap();
        tokio::spawn(async move {
            let (stream, _) = proxy.accept().await.unwrap();
            let (mut input, mut output) = stream.into_split();
            copy(&mut input, &mut output).await.unwrap();
        });
        assert_eq!(ask(address).await, "question");
    }
}
