//! Joining through a relay, when the inviter is behind NAT.
//!
//! The relay splices the joining machine's socket to a stream of the inviter. Both ends run Noise and `hello` over
//! that, so the relay sees only ciphertext and cannot pose as the inviter. The response also proves that the relay is a
//! member, which lets the new machine fetch the ledger from it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use libp2p::Stream;
use rialto_data::base::codec::MESSAGE_BYTES_MAX;
use rialto_data::base::ids::{InvitationId, PeerId};
use rialto_data::ledger::record::Stored;
use rialto_node_base::invitation::Invitation;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::compat::{FuturesAsyncReadCompatExt, TokioAsyncReadCompatExt};

use super::access::{StreamKind, StreamPermit};
use super::address::peer_of;
use super::context::Shared;
use super::dial::CONNECT_MAX;
use super::handshake::{Preamble, Purpose, encrypt};
use super::hello::{self, Answer, Hello, HelloError};

/// Timeout for a whole exchange, at each of the three machines.
const FORWARD_MAX: Duration = Duration::from_secs(30);
/// The bytes that a relay passes to the inviter. A handshake and a request need less than a kilobyte.
const REQUEST_BYTES_MAX: u64 = 8 << 10;
/// A refusal keeps its permit this long, which limits the rate of lookups.
const REFUSAL_PAUSE: Duration = Duration::from_millis(50);
const PROLOGUE: &[u8] = b"rialto forwarded join 1";

/// The relay's first byte.
const FORWARDED: u8 = 0;
const NOT_OPEN: u8 = 1;
const BUSY: u8 = 2;
const NO_INVITER: u8 = 3;

/// The ledger's part in a forwarded join.
pub trait Forwarding: Send + Sync + 'static {
    /// At the relay: whether it forwards requests for this invitation to this member.
    fn may_forward(&self, invitation: InvitationId, inviter: PeerId) -> BoxFuture<'_, bool>;

    /// At the inviter: the chain of admissions that ends with the relay's, or the reason for refusing the join.
    fn relay_chain(&self, relay: PeerId) -> BoxFuture<'_, Result<Vec<Arc<Stored>>, String>>;
}

/// The inviter's response through a relay. Both chains of admissions begin with the founder's.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Forwarded {
    pub chain: Vec<Arc<Stored>>,
    pub relay_chain: Vec<Arc<Stored>>,
}

/// Runs the joining machine's side.
pub(super) async fn greet(
    shared: &Shared,
    invitation: &Invitation,
    relay: SocketAddr,
) -> Result<Forwarded, HelloError> {
    let connected = async {
        let mut socket =
            timeout(CONNECT_MAX, TcpStream::connect(relay)).await.unwrap_or(Err(io::ErrorKind::TimedOut.into()))?;
        socket.set_nodelay(true)?;
        let preamble = Preamble { purpose: Purpose::Join, is_tunnelled: false, to: invitation.inviter };
        socket.write_all(&[&preamble.encode()[..], &invitation.invitation.0].concat()).await?;
        let refusal = match socket.read_u8().await {
            Ok(FORWARDED) => match encrypt(shared, socket.compat(), PROLOGUE.into(), true).await? {
                (theirs, channel) if peer_of(&theirs) == Some(invitation.inviter) => return Ok(channel),
                _ => "a different peer responded",
            },
            Ok(NOT_OPEN) => "that member does not relay, or the invitation has expired, was revoked or is used up",
            Ok(BUSY) => "too many machines are joining",
            Ok(NO_INVITER) => "that member has no connection to it",
            _ => "no relay responded",
        };
        Err(io::Error::other(refusal))
    };
    let exchanged = async {
        let channel = connected.await.map_err(|error| HelloError::Unreachable(error.to_string()))?;
        match hello::ask(channel, &Hello::of(shared, invitation)).await? {
            Answer::Forwarded { chain, relay_chain } => Ok(Forwarded { chain, relay_chain }),
            Answer::Refused { reason } => Err(HelloError::Refused(reason)),
            _ => Err(HelloError::Malformed("it is not a decision".into())),
        }
    };
    timeout(FORWARD_MAX, exchanged).await.unwrap_or_else(|_| Err(HelloError::Unreachable("timed out".into())))
}

/// Runs the relay's side, after the preamble. It returns once the splice has begun.
pub(super) async fn relay(shared: &Arc<Shared>, mut socket: TcpStream, inviter: PeerId) -> io::Result<()> {
    let mut invitation = InvitationId([0; 16]);
    socket.read_exact(&mut invitation.0).await?;
    socket.set_nodelay(true)?;
    let Some(ledger) = shared.forwarding.get() else { return socket.write_u8(BUSY).await };
    // The permit also limits the lookups that strangers can cause.
    let Ok(permit) = shared.forwards.clone().try_acquire_owned() else { return socket.write_u8(BUSY).await };
    if !ledger.may_forward(invitation, inviter).await {
        shared.counters.hello_refused.add(1);
        socket.write_u8(NOT_OPEN).await?;
        sleep(REFUSAL_PAUSE).await;
        return Ok(());
    }
    let Ok((stream, _)) = shared.open(inviter, StreamKind::Forward, &[]).await else {
        return socket.write_u8(NO_INVITER).await;
    };
    socket.write_u8(FORWARDED).await?;
    let splice = async move {
        let _permit = permit;
        let ((request, mut to_joiner), (response, mut to_inviter)) =
            (socket.split(), tokio::io::split(stream.compat()));
        let (mut request, mut response) =
            (request.take(REQUEST_BYTES_MAX), response.take(2 * MESSAGE_BYTES_MAX as u64));
        // The joining machine hangs up once it has the response.
        tokio::select! {
            _ = tokio::io::copy(&mut request, &mut to_inviter) => {}
            _ = tokio::io::copy(&mut response, &mut to_joiner) => {}
        }
    };
    shared.spawn_until_stopped(timeout(FORWARD_MAX, splice));
    Ok(())
}

/// Runs the inviter's side.
pub(super) async fn introduce(shared: Arc<Shared>, relay: PeerId, stream: Stream, permit: StreamPermit) {
    let introduced = async {
        let (theirs, channel) = encrypt(&shared, stream, PROLOGUE.into(), false).await.ok()?;
        hello::introduce(shared.clone(), peer_of(&theirs)?, channel, Some(permit), Some(relay)).await;
        Some(())
    };
    let _ = timeout(FORWARD_MAX, introduced).await;
}
