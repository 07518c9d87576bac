//! Serves the API on the Unix socket, on TCP, on TLS and on mesh streams.

use std::future::ready;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Extensions, Request};
use axum::serve::{Listener, ListenerExt};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::socket::{setsockopt, sockopt};
use rialto_linger::RequestBody;
use rialto_protocol::base::ids::PeerId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::auth::{OverTls, Transport};
use super::connection::Connection;
use super::principal::user_name;
use super::tcp_socket::TcpSocket;
use super::tls::TlsListener;
use crate::certificates::CurrentCertificates;

/// Maximum number of open connections per listener. The namespaces' pool of connections takes up to three quarters.
const CONNECTIONS_MAX: usize = 2048;
/// Timeout for receiving a request head. It also closes idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// TCP keepalive: idle time before the first probe.
const KEEPALIVE_IDLE_S: u32 = 30;
/// TCP keepalive: interval between probes.
const KEEPALIVE_INTERVAL_S: u32 = 10;
/// TCP keepalive: unanswered probes before the connection is dropped.
const PROBES_MAX: u32 = 3;
/// Time that open requests get to finish during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The API as one listener serves it.
#[derive(Clone)]
pub(super) struct Service {
    pub router: Router,
    /// The listener adds these to every request.
    pub extensions: Extensions,
    pub connections_max: usize,
}

impl From<Router> for Service {
    fn from(router: Router) -> Self {
        Self { router, extensions: Extensions::new(), connections_max: CONNECTIONS_MAX }
    }
}

/// Binds the API's Unix socket with mode 0660. A stale socket is replaced; a socket that is in use is an error.
pub fn bind_socket(path: &Path) -> io::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    match std::fs::symlink_metadata(path) {
        Ok(there) if !there.file_type().is_socket() => {
            let message = format!("{} exists and is not a socket", path.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }
        Ok(_) => {
            if std::os::unix::net::UnixStream::connect(path).is_ok() {
                let message = format!("another peer is listening on {}", path.display());
                return Err(io::Error::new(io::ErrorKind::AddrInUse, message));
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    // Bind under a temporary name and rename after setting the mode, so the socket is never too permissive.
    let mut fresh = path.as_os_str().to_owned();
    fresh.push(".new");
    let fresh = Path::new(&fresh);
    match std::fs::remove_file(fresh) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(fresh)?;
    std::fs::set_permissions(fresh, std::fs::Permissions::from_mode(0o660))?;
    std::fs::rename(fresh, path)?;
    Ok(listener)
}

/// Serves the API on the Unix socket until `closing` is cancelled. Every client is an administrator.
pub async fn serve_socket(router: Router, listener: UnixListener, closing: CancellationToken) {
    let transport = |stream: &UnixStream| {
        // The kernel also uses -1 for an unknown user.
        let uid = stream.peer_cred().map_or(u32::MAX, |user| user.uid());
        async move { Transport::Socket(user_name(uid).await) }
    };
    serve(router.into(), transport, listener, closing).await;
}

/// Serves the API on TCP until `closing` is cancelled. Clients need the API token.
pub async fn serve_tcp(router: Router, listener: TcpListener, closing: CancellationToken) {
    serve(router.into(), |_: &TcpStream| ready(Transport::Tcp), listener.tap_io(tune), closing).await;
}

/// Like [`serve_tcp`], with TLS.
pub async fn serve_tls(
    router: Router,
    listener: TcpListener,
    certificates: CurrentCertificates,
    closing: CancellationToken,
) {
    let mut service = Service::from(router);
    service.extensions.insert(OverTls);
    serve(service, |_| ready(Transport::Tcp), TlsListener::new(listener, certificates), closing).await;
}

/// Sets the options of an accepted connection.
pub(super) fn tune(stream: &mut TcpStream) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY; small responses may be delayed");
    }
    if let Err(error) = enable_keepalive(stream) {
        tracing::debug!(%error, "cannot enable TCP keepalive; a dead client will not be detected");
    }
}

/// Enables TCP keepalive. Otherwise a dead streaming client would hold its slot forever.
fn enable_keepalive(stream: &TcpStream) -> nix::Result<()> {
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_S)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &KEEPALIVE_INTERVAL_S)?;
    setsockopt(stream, sockopt::TcpKeepCount, &PROBES_MAX)
}

/// Serves the API on a stream from an admitted peer, until the stream ends or `closing` is cancelled.
pub async fn serve_stream<S>(router: Router, stream: S, peer: PeerId, closing: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    serve_connection(router.into(), Transport::Mesh(peer), stream, closing).await;
}

pub(super) async fn serve<L, D>(
    service: Service,
    transport: impl Fn(&L::Io) -> D,
    mut listener: L,
    closing: CancellationToken,
) where
    L: Listener,
    L::Io: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    D: Future<Output = Transport> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(service.connections_max));
    let open = TaskTracker::new();
    let is_full = watch::Sender::new(false);
    let set_full = |new: bool| is_full.send_if_modified(|old| std::mem::replace(old, new) != new);
    loop {
        let accepted = async {
            set_full(slots.available_permits() == 0);
            let slot = slots.clone().acquire_owned().await;
            set_full(false);
            (listener.accept().await.0, slot)
        };
        let (stream, slot) = tokio::select! {
            accepted = accepted => accepted,
            () = closing.cancelled() => break,
        };
        let (mut service, transport, closing) = (service.clone(), transport(&stream), closing.clone());
        if let Some(socket) = TcpSocket::of(&stream) {
            service.extensions.insert(socket);
        }
        let (connection, is_full) = (Connection::default(), is_full.subscribe());
        service.extensions.insert(connection.clone());
        open.spawn(async move {
            let transport = transport.await;
            tokio::select! {
                () = serve_connection(service, transport, stream, closing) => {}
                () = connection.displaced(is_full) => {}
            }
            drop(slot);
        });
    }
    drop(listener);
    open.close();
    open.wait().await;
}

async fn serve_connection<S>(service: Service, transport: Transport, stream: S, closing: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let Service { router, extensions, .. } = service;
    let service = hyper::service::service_fn(move |mut request: Request<RequestBody>| {
        request.extensions_mut().insert(transport);
        request.extensions_mut().extend(extensions.clone());
        router.clone().oneshot(request.map(Body::new))
    });
    let (stream, service) = rialto_linger::wrap(stream, service);
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = closing.cancelled() => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(SHUTDOWN_TIMEOUT, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, ?transport, "API connection failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn silent_connections_give_way_when_the_listener_is_full() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let service = Service { connections_max: 1, ..Service::from(Router::new()) };
        tokio::spawn(serve(service, |_: &TcpStream| ready(Transport::Tcp), listener, CancellationToken::new()));
        let _silent = TcpStream::connect(address).await.unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        assert_eq!(tokio::time::timeout(HEADER_TIMEOUT / 2, client.read_u8()).await.unwrap().unwrap(), b'H');
    }

    #[tokio::test]
    async fn stale_socket_is_replaced_and_live_socket_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sub/rialto.sock");
        let first = bind_socket(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
        assert_eq!(bind_socket(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(first);
        drop(bind_socket(&path).unwrap());
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "precious").unwrap();
        assert_eq!(bind_socket(&path).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    }
}
