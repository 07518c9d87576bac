//! Authenticates a socket, and hands the connection to the swarm.
//!
//! Peers of every version negotiate Noise and yamux as libp2p does. Between sites, a connection begins with a
//! [`Preamble`] instead. It names the intended peer, because another site's private address often belongs to a
//! different member here, which can then hang up at no cost.

use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::{AsyncRead, AsyncWrite};
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::{DialOpts, ListenerId, PortUse, TransportEvent};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, Version};
use libp2p::core::{ConnectedPoint, Endpoint};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, Transport, TransportError, noise, yamux};
use rialto_data::base::ids::PeerId;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

use super::access::STREAMS_MAX;
use super::address::{multiaddr, peer_of};
use super::context::Shared;
use super::socket::{Lane, Socket, Wire, patience};

/// Timeout for a handshake on a LAN.
pub(super) const HANDSHAKE_MAX: Duration = Duration::from_secs(4);
/// The bytes that may wait between yamux and the socket, ahead of another stream's turn.
const UNFLUSHED_BYTES_MAX: usize = 16 << 10;

/// The first bytes of a connection between peers of protocol 4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Preamble {
    pub purpose: Purpose,
    pub is_tunnelled: bool,
    pub to: PeerId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Connection(Lane),
    /// Both sides hang up after the handshake.
    Proof,
    /// A relay passes the connection to an inviter.
    Join,
}

impl Preamble {
    /// Libp2p's negotiation begins with 0x13.
    pub const MAGIC: [u8; 8] = *b"\xf5rialto1";
    pub const BYTES: usize = 42;
    const PURPOSES: [Purpose; 4] =
        [Purpose::Connection(Lane::Main), Purpose::Connection(Lane::Bulk), Purpose::Proof, Purpose::Join];

    pub(super) fn encode(&self) -> Vec<u8> {
        let purpose = Self::PURPOSES.iter().position(|one| *one == self.purpose).expect("all purposes are listed");
        [&Self::MAGIC[..], &[purpose as u8, self.is_tunnelled.into()], &self.to.0].concat()
    }

    pub(super) fn decode(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let ([purpose, is_tunnelled], to) = bytes.strip_prefix(&Self::MAGIC)?.split_first_chunk()?;
        let purpose = *Self::PURPOSES.get(usize::from(*purpose))?;
        Some(Self { purpose, is_tunnelled: *is_tunnelled == 1, to: PeerId(to.try_into().ok()?) })
    }
}

/// An authenticated connection.
pub(super) struct Connection {
    pub peer: PeerId,
    pub wire: Arc<Wire>,
    output: (libp2p::PeerId, StreamMuxerBox),
}

/// Runs the handshake. The dialling side sends the preamble, and the other side has read it.
pub(super) async fn secure(shared: &Shared, socket: Socket, preamble: Option<Preamble>) -> io::Result<Connection> {
    let (wire, mut streams) = (socket.wire.clone(), yamux::Config::default());
    streams.set_max_num_streams(STREAMS_MAX);
    let is_dialled = wire.origin.is_dialled;
    let handshake = async move {
        let Some(preamble) = preamble else {
            let mut transport = Connected(Some(socket.compat()))
                .upgrade(Version::V1Lazy)
                .authenticate(shared.noise.clone())
                .multiplex(streams)
                .boxed();
            let role = if is_dialled { Endpoint::Dialer } else { Endpoint::Listener };
            let upgrade = transport.dial(Multiaddr::empty(), DialOpts { role, port_use: PortUse::New });
            return upgrade.map_err(io::Error::other)?.await;
        };
        let (mut socket, preamble) = (socket, preamble.encode());
        if is_dialled {
            socket.write_all(&preamble).await?;
        }
        let (theirs, inner) = encrypt(shared, socket.compat(), preamble, is_dialled).await?;
        let channel = Flushing { inner, unflushed: 0 };
        let muxer = match is_dialled {
            true => streams.upgrade_outbound(channel, "").await?,
            false => streams.upgrade_inbound(channel, "").await?,
        };
        Ok((theirs, StreamMuxerBox::new(muxer)))
    };
    let output = timeout(patience(HANDSHAKE_MAX, wire.round_trip()), handshake).await??;
    let peer = peer_of(&output.0).ok_or_else(|| io::Error::other("the peer's identity is not an ed25519 key"))?;
    Ok(Connection { peer, wire, output })
}

/// Runs Noise without negotiation. It fails unless both sides have the same `prologue`.
pub(super) async fn encrypt<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    shared: &Shared,
    stream: S,
    prologue: Vec<u8>,
    is_dialled: bool,
) -> io::Result<(libp2p::PeerId, noise::Output<S>)> {
    let noise = shared.noise.clone().with_prologue(prologue);
    let upgrade = if is_dialled { noise.upgrade_outbound(stream, "") } else { noise.upgrade_inbound(stream, "") };
    upgrade.await.map_err(io::Error::other)
}

/// Flushes often. Noise alone buffers 192 KiB, which take many seconds on a lossy link.
struct Flushing<S> {
    inner: S,
    unflushed: usize,
}

impl<S: AsyncRead + Unpin> AsyncRead for Flushing<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Flushing<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.unflushed >= UNFLUSHED_BYTES_MAX {
            ready!(self.as_mut().poll_flush(cx))?;
        }
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, buf))?;
        self.unflushed += written;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.inner).poll_flush(cx))?;
        self.unflushed = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

/// A transport whose only dial yields a connected socket. Libp2p offers its negotiation only for transports.
struct Connected(Option<Compat<Socket>>);

impl Transport for Connected {
    type Output = Compat<Socket>;
    type Error = io::Error;
    type ListenerUpgrade = Self::Dial;
    type Dial = Ready<io::Result<Self::Output>>;

    fn listen_on(&mut self, _: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(address))
    }

    fn remove_listener(&mut self, _: ListenerId) -> bool {
        false
    }

    fn dial(&mut self, address: Multiaddr, _: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        self.0.take().map(|socket| ready(Ok(socket))).ok_or(TransportError::MultiaddrNotSupported(address))
    }

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<TransportEvent<Self::Dial, io::Error>> {
        Poll::Pending
    }
}

/// The swarm's transport. It reports every authenticated connection as inbound, with a label as its local address.
pub(super) struct Established(pub mpsc::UnboundedReceiver<Connection>);

const BULK: u64 = 1;
const DIALLED: u64 = 2;

fn has_flag(label: &Multiaddr, flag: u64) -> bool {
    matches!(label.iter().next(), Some(Protocol::Memory(flags)) if flags & flag != 0)
}

/// Returns the label of a connection of [`Established`].
pub(super) fn label(endpoint: &ConnectedPoint) -> &Multiaddr {
    match endpoint {
        ConnectedPoint::Listener { local_addr: label, .. } | ConnectedPoint::Dialer { address: label, .. } => label,
    }
}

pub(super) fn lane(label: &Multiaddr) -> Lane {
    if has_flag(label, BULK) { Lane::Bulk } else { Lane::Main }
}

pub(super) fn is_dialled(label: &Multiaddr) -> bool {
    has_flag(label, DIALLED)
}

impl Transport for Established {
    type Output = (libp2p::PeerId, StreamMuxerBox);
    type Error = io::Error;
    type ListenerUpgrade = Self::Dial;
    type Dial = Ready<io::Result<Self::Output>>;

    fn listen_on(&mut self, _: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(address))
    }

    fn remove_listener(&mut self, _: ListenerId) -> bool {
        false
    }

    fn dial(&mut self, address: Multiaddr, _: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(address))
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<TransportEvent<Self::Dial, io::Error>> {
        let Some(Connection { wire, output, .. }) = ready!(self.0.poll_recv(cx)) else { return Poll::Pending };
        let flags = BULK * u64::from(wire.origin.lane == Lane::Bulk) + DIALLED * u64::from(wire.origin.is_dialled);
        Poll::Ready(TransportEvent::Incoming {
            listener_id: ListenerId::next(),
            upgrade: ready(Ok(output)),
            local_addr: Protocol::Memory(flags).into(),
            send_back_addr: multiaddr(wire.remote),
        })
    }
}
