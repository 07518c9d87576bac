//! Accepts TLS connections for the API, with a bound on the duration and the number of handshakes.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use rustls::server::Acceptor;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::listeners::tune;
use crate::certificates::{Certificates, CurrentCertificates};

/// The time that a client has for its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of handshakes in progress. A further one ends the oldest, so idle connections keep no client out.
const HANDSHAKES_MAX: usize = 256;
/// How long a handshake waits for a root that the client has learned before this peer.
const ROOT_TIMEOUT: Duration = Duration::from_secs(2);

/// A listener that yields connections whose handshake is complete.
pub struct TlsListener {
    tcp: TcpListener,
    certificates: CurrentCertificates,
    handshakes: JoinSet<Option<(TlsStream<TcpStream>, SocketAddr)>>,
    /// The handshakes in progress, oldest first.
    pending: VecDeque<AbortHandle>,
}

impl TlsListener {
    pub fn new(tcp: TcpListener, certificates: CurrentCertificates) -> Self {
        Self { tcp, certificates, handshakes: JoinSet::new(), pending: VecDeque::new() }
    }

    fn begin(&mut self, mut stream: TcpStream, from: SocketAddr) {
        tune(&mut stream);
        self.pending.retain(|handshake| !handshake.is_finished());
        if self.pending.len() >= HANDSHAKES_MAX
            && let Some(oldest) = self.pending.pop_front()
        {
            oldest.abort();
        }
        let secured = timeout(HANDSHAKE_TIMEOUT, handshake(stream, self.certificates.clone()));
        self.pending.push_back(self.handshakes.spawn(async move {
            let secured = secured.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            let secured = secured.inspect_err(|error| tracing::debug!(%error, %from, "TLS handshake failed"));
            secured.ok().map(|stream| (stream, from))
        }));
    }
}

impl Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            tokio::select! {
                // Finished handshakes go first, so that they do not accumulate.
                biased;
                Some(finished) = self.handshakes.join_next() => {
                    if let Ok(Some(connection)) = finished {
                        return connection;
                    }
                }
                (stream, from) = Listener::accept(&mut self.tcp) => self.begin(stream, from),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

async fn handshake(stream: TcpStream, mut current: CurrentCertificates) -> io::Result<TlsStream<TcpStream>> {
    let started = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let name = started.client_hello().server_name().map(str::to_owned);
    current.wait_for(Option::is_some).await.map(drop).map_err(io::Error::other)?;
    let has_root = |all: &Option<Arc<Certificates>>| all.as_ref().is_some_and(|all| !all.lacks(name.as_deref()));
    // Without the root, the client gets the default certificate and reports that it does not trust it.
    let _ = timeout(ROOT_TIMEOUT, async { current.wait_for(has_root).await.is_ok() }).await;
    let config = current.borrow().as_ref().map(|all| all.select(name.as_deref()));
    started.into_stream(config.ok_or(io::ErrorKind::NotConnected)?).await
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn the_oldest_handshake_makes_way_for_a_new_one() {
        let (_sender, certificates) = tokio::sync::watch::channel(None);
        let mut listener = TlsListener::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), certificates);
        let address = listener.local_addr().unwrap();
        let mut idle = Vec::new();
        for _ in 0..=HANDSHAKES_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
            let (stream, from) = listener.tcp.accept().await.unwrap();
            listener.begin(stream, from);
        }
        assert_eq!(listener.pending.len(), HANDSHAKES_MAX);
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0);
        assert_eq!(idle[1].try_read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
