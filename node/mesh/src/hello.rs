//! The `hello` protocol: a joining machine presents its invitation and receives proof of membership.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{AsyncRead, AsyncWrite, SinkExt, StreamExt};
use rialto_data::base::ids::{ClusterId, InvitationId, PeerId};
use rialto_data::ledger::record::Stored;
use rialto_data::model::place::{ENCRYPT_ALWAYS, is_private};
use rialto_data::wire;
use rialto_node_base::invitation::{Invitation, Secret};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::access::{StreamKind, StreamPermit};
use super::context::Shared;
use super::frames::framed;
use super::inquiry::{self, Inquiry};
use super::{MeshNotice, OpenError};

/// Timeout for the whole exchange. The inviter responds once the admission is durable.
const HELLO_MAX: Duration = Duration::from_secs(15);
/// The inviter's timeout on a LAN for reading the request and for delivering the response.
const READ_MAX: Duration = Duration::from_secs(5);

const BUSY: &str = "the peer is too busy to respond; try again in a moment";

/// The inviter's response to an accepted invitation.
#[derive(Clone, Debug, PartialEq)]
pub struct HelloResponse {
    /// The chain of admissions from the founder's to the joining machine's.
    pub chain: Vec<Arc<Stored>>,
}

/// The reason why a join attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    #[error("the inviter cannot be reached: {0}")]
    Unreachable(String),
    #[error("the inviter does not support {0}; use the same version on both machines")]
    Version(&'static str),
    #[error("the inviter rejected the request: {0}")]
    Refused(String),
    #[error("the inviter disconnected before responding")]
    Lost,
    #[error("cannot parse the inviter's response: {0}")]
    Malformed(String),
    #[error("the inviter did not respond within {} s", HELLO_MAX.as_secs())]
    TimedOut,
}

/// The join request. The stream is encrypted, and the inviter has been authenticated.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    cluster: ClusterId,
    invitation: InvitationId,
    secret: Secret,
    /// The protocol versions that the joining machine supports.
    versions: Vec<u32>,
    #[serde(default)]
    joiner: Joiner,
}

/// What decides whether a joining machine can work with members that have no tunnel.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Joiner {
    pub encrypts_always: bool,
    /// It advertises only private addresses.
    pub is_private: bool,
}

impl Hello {
    pub(super) fn of(shared: &Shared, invitation: &Invitation) -> Self {
        Self {
            cluster: invitation.cluster,
            invitation: invitation.invitation,
            secret: invitation.secret.clone(),
            versions: (wire::PROTOCOL_MIN..=wire::PROTOCOL).collect(),
            joiner: shared.joiner.get().copied().unwrap_or_default(),
        }
    }
}

/// The inviter's response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Answer {
    Admitted {
        chain: Vec<Arc<Stored>>,
    },
    Refused {
        reason: String,
    },
    /// The response to an [`Inquiry`] about a reusable invitation.
    Member {
        #[serde(with = "serde_bytes")]
        proof: [u8; 32],
    },
    /// The response to an [`Inquiry`] about a counted invitation: the inviter's addresses.
    Referred {
        addresses: Vec<String>,
    },
    /// An admission that a relay carries.
    Forwarded {
        chain: Vec<Arc<Stored>>,
        relay_chain: Vec<Arc<Stored>>,
    },
}

/// Runs the joining machine's side of the exchange.
pub(super) async fn greet(shared: &Shared, invitation: &Invitation) -> Result<HelloResponse, HelloError> {
    match exchange(shared, invitation.inviter, &invitation.addresses, &Hello::of(shared, invitation)).await? {
        Answer::Admitted { chain } => Ok(HelloResponse { chain }),
        Answer::Refused { reason } => Err(HelloError::Refused(reason)),
        _ => Err(HelloError::Malformed("it is not a decision".into())),
    }
}

/// Sends one request on a new stream and reads the response.
pub(super) async fn exchange(
    shared: &Shared,
    peer: PeerId,
    addresses: &[String],
    request: &impl Serialize,
) -> Result<Answer, HelloError> {
    let exchanged = async {
        let (stream, _) = shared.open(peer, StreamKind::Hello, addresses).await.map_err(|error| match error {
            OpenError::Unsupported(protocol) => HelloError::Version(protocol),
            other => HelloError::Unreachable(other.to_string()),
        })?;
        ask(stream, request).await
    };
    timeout(HELLO_MAX, exchanged).await.unwrap_or(Err(HelloError::TimedOut))
}

/// Sends one request and reads the response.
pub(super) async fn ask(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &impl Serialize,
) -> Result<Answer, HelloError> {
    let mut frames = framed(stream);
    frames.send(Bytes::from(wire::encode(request))).await.map_err(|_| HelloError::Lost)?;
    let bytes = frames.next().await.and_then(Result::ok).ok_or(HelloError::Lost)?;
    wire::decode::<Answer>(&bytes).map_err(|error| HelloError::Malformed(error.to_string()))
}

/// Runs the member's side: passes the request to the driver and sends back its decision. `relay` has forwarded it.
pub(super) async fn introduce(
    shared: Arc<Shared>,
    from: PeerId,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    permit: Option<StreamPermit>,
    relay: Option<PeerId>,
) {
    let mut frames = framed(stream);
    // The distance beyond a relay is unknown.
    let read_max = if relay.is_some() { HELLO_MAX } else { shared.wires.patience(&from, READ_MAX).min(HELLO_MAX) };
    let answer = match &permit {
        None => Err("too many machines are joining; try again in a moment".to_string()),
        Some(_) => match timeout(read_max, frames.next()).await {
            Ok(Some(Ok(bytes))) => respond(&shared, from, &bytes, relay).await,
            _ => Err("no join request was received".to_string()),
        },
    };
    let answer = answer.unwrap_or_else(|reason| {
        shared.counters.hello_refused.add(1);
        if shared.log_limits.hello.allows() {
            tracing::warn!(peer = %from, reason, "rejected a join request");
        }
        Answer::Refused { reason }
    });
    // The joining machine closes the stream after reading the response. Dropping it earlier could reset it.
    let _ = timeout(read_max, async {
        frames.send(Bytes::from(wire::encode(&answer))).await.ok()?;
        SinkExt::<Bytes>::close(&mut frames).await.ok()?;
        frames.next().await
    })
    .await;
}

async fn respond(shared: &Shared, from: PeerId, request: &[u8], relay: Option<PeerId>) -> Result<Answer, String> {
    if let Ok(inquiry) = wire::decode::<Inquiry>(request) {
        return timeout(READ_MAX, inquiry::respond(shared, from, inquiry)).await.unwrap_or_else(|_| Err(BUSY.into()));
    }
    let hello = wire::decode::<Hello>(request).map_err(|error| format!("cannot parse the join request: {error}"))?;
    let relay_chain = match relay {
        Some(relay) => Some(shared.forwarding.get().ok_or(BUSY)?.relay_chain(relay).await?),
        None => None,
    };
    let chain = decide(shared, from, hello, relay.is_some()).await?;
    shared.counters.hello_admitted.add(1);
    tracing::info!(peer = %from, "admitted a machine by invitation");
    Ok(match relay_chain {
        Some(relay_chain) => Answer::Forwarded { chain, relay_chain },
        None => Answer::Admitted { chain },
    })
}

/// Fails unless this peer belongs to the cluster.
pub(super) fn check_cluster(shared: &Shared, theirs: ClusterId) -> Result<(), String> {
    let cluster = *shared.cluster.read().expect("the lock is not poisoned");
    match cluster {
        None => Err("this peer is still joining and belongs to no cluster yet".into()),
        Some(ours) if ours != theirs => {
            Err(format!("the invitation is for cluster {theirs}, but this is cluster {ours}"))
        }
        Some(_) => Ok(()),
    }
}

async fn decide(shared: &Shared, from: PeerId, hello: Hello, is_relayed: bool) -> Result<Vec<Arc<Stored>>, String> {
    let protocol = hello.versions.iter().copied().max().unwrap_or(0);
    let spoken = wire::PROTOCOL_MIN..=wire::PROTOCOL;
    if !hello.versions.iter().any(|version| spoken.contains(version)) {
        return Err(format!("this peer supports protocol versions {spoken:?}, not {:?}", hello.versions));
    }
    check_cluster(shared, hello.cluster)?;
    let (reply, answer) = oneshot::channel();
    let (cluster, invitation, secret_hash) = (hello.cluster, hello.invitation, hello.secret.hash());
    let is_behind_nat =
        is_relayed || hello.joiner.is_private && shared.wires.of(&from).iter().any(|one| !is_private(one.remote.ip()));
    let tunnel_feature =
        hello.joiner.encrypts_always.then_some(ENCRYPT_ALWAYS).or(is_behind_nat.then_some("joining through NAT"));
    shared.emit(MeshNotice::Join { from, cluster, invitation, secret_hash, protocol, tunnel_feature, reply }).await;
    match timeout(HELLO_MAX - Duration::from_secs(1), answer).await {
        Ok(Ok(decided)) => decided,
        _ => Err(BUSY.into()),
    }
}
