//! Tells a handler its client's address, and lets it change the timeout of the TCP connection.

use std::any::Any;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// The socket of a request that arrived over TCP or TLS. It is one of the request's extensions.
#[derive(Clone)]
pub struct TcpSocket {
    socket: Arc<OwnedFd>,
    /// The client's address.
    pub address: Option<IpAddr>,
}

impl TcpSocket {
    /// Returns the socket under an accepted connection, or `None` for other transports.
    pub(super) fn of(connection: &dyn Any) -> Option<Self> {
        let under_tls = || connection.downcast_ref::<TlsStream<TcpStream>>().map(|tls| tls.get_ref().0);
        let stream = connection.downcast_ref::<TcpStream>().or_else(under_tls)?;
        let address = stream.peer_addr().ok().map(|client| client.ip().to_canonical());
        Some(Self { socket: Arc::new(stream.as_fd().try_clone_to_owned().ok()?), address })
    }

    /// Makes the kernel close the connection once the client has accepted no data for `timeout`. Keepalive probes do
    /// not find a dead client while data is in flight.
    pub fn close_when_stalled(&self, timeout: Duration) {
        let ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        if let Err(error) = setsockopt(&*self.socket, sockopt::TcpUserTimeout, &ms) {
            tracing::debug!(%error, "cannot set TCP_USER_TIMEOUT; a dead client will be detected late");
        }
    }
}
