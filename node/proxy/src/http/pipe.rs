//! The bytes to and from a task, with or without TLS.

use std::cell::RefCell;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use rialto_verifiers::AnyCertificate;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::backend::Task;
use super::link::Link;

/// A handle to the stream.
#[derive(Clone)]
pub(super) enum Pipe {
    Plain(Link),
    Tls(Rc<RefCell<TlsStream<Link>>>),
}

impl Pipe {
    /// Performs the handshake if the task speaks TLS. All its errors are of the kind `InvalidData`.
    pub async fn open(link: Link, task: &Task, is_h2: bool) -> io::Result<Self> {
        static HTTP1: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> = LazyLock::new(|| config(b"http/1.1"));
        static HTTP2: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> = LazyLock::new(|| config(b"h2"));
        let Some(host) = &task.tls_host else { return Ok(Self::Plain(link)) };
        let config = if is_h2 { &HTTP2 } else { &HTTP1 };
        let connector = TlsConnector::from(Result::clone(config).map_err(io::Error::other)?);
        // A wildcard is no name. With an address, the handshake names no server.
        let name = ServerName::try_from(host.clone()).unwrap_or_else(|_| task.address.ip().into());
        match Box::pin(connector.connect(name, link)).await {
            Ok(stream) => Ok(Self::Tls(Rc::new(RefCell::new(stream)))),
            Err(error) => Err(io::Error::new(ErrorKind::InvalidData, format!("the TLS handshake failed: {error}"))),
        }
    }

    fn write<T>(&mut self, write: impl FnOnce(Pin<&mut dyn AsyncWrite>) -> T) -> T {
        match self {
            Self::Plain(link) => write(Pin::<&mut Link>::new(link)),
            Self::Tls(stream) => write(Pin::<&mut TlsStream<Link>>::new(&mut stream.borrow_mut())),
        }
    }
}

impl AsyncRead for Pipe {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut stream = match self.get_mut() {
            Self::Plain(link) => return Pin::new(link).poll_read(cx, buffer),
            Self::Tls(stream) => stream.borrow_mut(),
        };
        let room = buffer.remaining();
        let result = ready!(Pin::new(&mut *stream).poll_read(cx, buffer));
        if result.is_ok() && room > 0 && buffer.remaining() == room {
            stream.get_ref().0.closed(true);
        }
        // Many servers close without the alert that TLS asks for.
        Poll::Ready(result.or_else(|error| if error.kind() == ErrorKind::UnexpectedEof { Ok(()) } else { Err(error) }))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(|stream| stream.poll_shutdown(cx))
    }
}

fn config(protocol: &[u8]) -> Result<Arc<ClientConfig>, rustls::Error> {
    let builder =
        ClientConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions()?;
    // The address identifies a task, and most tasks sign their own certificate.
    let verifier = Arc::new(AnyCertificate);
    let mut config = builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    // Sessions are stored by name, and the tasks of a route have the same one.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}
