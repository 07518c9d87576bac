//! The first step of joining through a bootstrap address, at which the joining machine knows no peer's key.
//!
//! Anyone may listen at that address, so the machine keeps the invitation's secret until the peer has proved that it
//! belongs to the cluster. The proof is a MAC whose key is the secret's hash, which only the cluster's ledger holds. It
//! covers the keys of both ends of the connection, so it cannot be relayed.
//!
//! A counted invitation needs no proof. The member returns the inviter's current addresses, and the token has its key.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use rialto_data::base::ids::{ClusterId, InvitationId, PeerId};
use rialto_data::model::machine::InvitationRoute;
use rialto_node_base::invitation::{ADDRESSES_MAX, Invitation};
use serde::{Deserialize, Serialize};

use super::context::Shared;
use super::hello::{self, Answer, HelloError};

/// Looks up an invitation in the ledger.
pub(crate) type InvitationLookup =
    Arc<dyn Fn(InvitationId) -> BoxFuture<'static, Option<InvitationRoute>> + Send + Sync>;

const NOT_OPEN: &str = "this peer knows no such open invitation: it has expired, was revoked or used up, or the peer \
                        was removed; create a new one with `rialto invite create`";

/// Asks a peer where an invitation can be presented. It is sent on a `hello` stream.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Inquiry {
    cluster: ClusterId,
    inquires: InvitationId,
}

/// Returns the invitation with the key and the addresses of a peer that may see its secret.
pub(super) async fn locate(
    shared: &Shared,
    invitation: &Invitation,
    address: SocketAddr,
) -> Result<Invitation, HelloError> {
    let peer = shared.identify(address).await.map_err(|error| HelloError::Unreachable(error.to_string()))?;
    let there = Invitation { inviter: peer, addresses: vec![address.to_string()], ..invitation.clone() };
    if peer == invitation.inviter {
        return Ok(there);
    }
    let inquiry = Inquiry { cluster: invitation.cluster, inquires: invitation.invitation };
    match hello::exchange(shared, peer, &there.addresses, &inquiry).await? {
        // The comparison of `blake3::Hash` takes constant time.
        Answer::Member { proof } if prove(&invitation.secret.hash(), &inquiry, peer, shared.me) == proof => Ok(there),
        Answer::Referred { mut addresses } => {
            addresses.retain(|address| address.parse::<SocketAddr>().is_ok());
            addresses.truncate(ADDRESSES_MAX);
            Ok(Invitation { addresses, ..invitation.clone() })
        }
        // Release 0a461c7 cannot parse an inquiry, and rejects it like this too.
        Answer::Refused { reason } => Err(HelloError::Refused(reason)),
        Answer::Member { .. } | Answer::Admitted { .. } | Answer::Forwarded { .. } => {
            Err(HelloError::Malformed("it does not prove that the peer belongs to the token's cluster".into()))
        }
    }
}

/// Runs the member's side. The error is the reason for a rejection.
pub(super) async fn respond(shared: &Shared, from: PeerId, inquiry: Inquiry) -> Result<Answer, String> {
    hello::check_cluster(shared, inquiry.cluster)?;
    let lookup = shared.invitations.get().ok_or("the peer is starting; try again in a moment")?;
    match lookup(inquiry.inquires).await {
        Some(InvitationRoute::Here { secret_hash }) => {
            Ok(Answer::Member { proof: prove(&secret_hash, &inquiry, shared.me, from).into() })
        }
        Some(InvitationRoute::Inviter { addresses }) => Ok(Answer::Referred { addresses }),
        _ => Err(NOT_OPEN.into()),
    }
}

fn prove(secret_hash: &[u8; 32], inquiry: &Inquiry, member: PeerId, joining: PeerId) -> blake3::Hash {
    let key = blake3::derive_key("rialto membership proof 1", secret_hash);
    blake3::keyed_hash(&key, &[&inquiry.cluster.0[..], &inquiry.inquires.0[..], &member.0[..], &joining.0[..]].concat())
}
