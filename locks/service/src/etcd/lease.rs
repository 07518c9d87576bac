//! etcd's Lease service: grant, revoke, keep alive, inspect and list.

use std::time::Duration;

use futures::{Stream, StreamExt};
use rialto_locks::kv::{Applied, LeaseState, Op, OpResult, RequestError};
use rialto_locks::wire::Request;
use tonic::Status;

use super::messages::*;
use super::{ResponseStream, header, kv, rejected, to_status};
use crate::Group;

/// How long a response about a missing lease waits for this replica to apply earlier writes.
const CATCH_UP: Duration = Duration::from_millis(500);

/// A shorter TTL is raised to this, as in etcd with its default election timeout.
const TTL_SECONDS_MIN: i64 = 2;

pub async fn grant(group: Group, params: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
    // A client that names no ID gets a random 63-bit one.
    let id = if params.id == 0 { group.random() } else { params.id };
    let Applied { revision, answer } =
        kv::write(&group, Op::Grant { id, ttl_seconds: params.ttl.max(TTL_SECONDS_MIN) }).await?;
    match answer {
        OpResult::Granted { id, ttl_seconds } => {
            Ok(LeaseGrantResponse { header: header(&group, revision), id, ttl: ttl_seconds, error: String::new() })
        }
        _ => Err(kv::other()),
    }
}

pub async fn revoke(group: Group, params: LeaseId) -> Result<OnlyHeader, Status> {
    let Applied { revision, .. } = kv::write(&group, Op::Revoke { id: params.id, expired: false }).await?;
    Ok(OnlyHeader { header: header(&group, revision) })
}

/// The revision for a response about a missing lease. The leader's refusal carries none, and this replica may lag.
async fn latest_revision(group: &Group) -> i64 {
    // The client must learn of the loss even if this replica cannot catch up.
    let _ = tokio::time::timeout(CATCH_UP, group.fresh()).await;
    group.told().revision
}

/// Renews each requested lease. The response for an expired or unknown lease has a TTL of 0.
pub fn keep_alive<S>(group: Group, params: S) -> ResponseStream<LeaseKeepAliveResponse>
where
    S: Stream<Item = Result<LeaseId, Status>> + Send + 'static,
{
    let answers = params.then(move |params| {
        let group = group.clone();
        async move {
            let id = params?.id;
            group.permit_leases(vec![id]).await.map_err(rejected)?;
            match group.ask(Request::Renew(id)).await {
                Ok(Applied { revision, answer: OpResult::Lease(LeaseState { granted_seconds, .. }) }) => {
                    Ok(LeaseKeepAliveResponse { header: header(&group, revision), id, ttl: granted_seconds })
                }
                Err(RequestError::LeaseNotFound) => {
                    Ok(LeaseKeepAliveResponse { header: header(&group, latest_revision(&group).await), id, ttl: 0 })
                }
                Err(error) => Err(to_status(error)),
                Ok(_) => Err(kv::other()),
            }
        }
    });
    ResponseStream::of(answers)
}

pub async fn time_to_live(group: Group, params: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse, Status> {
    let id = params.id;
    match group.ask(Request::Look(id)).await {
        Ok(Applied { revision, answer: OpResult::Lease(state) }) => {
            let keys = if params.keys { state.keys.into_iter().map(|key| key.0).collect() } else { Vec::new() };
            // Round up, so that a live lease reports at least one second.
            let ttl = state.left_ms.saturating_add(999) / 1000;
            let header = header(&group, revision);
            Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: state.granted_seconds, keys })
        }
        Err(RequestError::LeaseNotFound) => {
            let header = header(&group, latest_revision(&group).await);
            Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, granted_ttl: 0, keys: Vec::new() })
        }
        Err(error) => Err(to_status(error)),
        Ok(_) => Err(kv::other()),
    }
}

pub async fn leases(group: Group) -> Result<LeaseLeasesResponse, Status> {
    group.fresh().await.map_err(to_status)?;
    let look = group.look_at_store(|store| {
        let leases = store.leases().map(|(id, _)| LeaseId { id }).collect();
        (store.revision(), leases)
    });
    let (revision, leases) = look.await.map_err(to_status)?;
    Ok(LeaseLeasesResponse { header: header(&group, revision), leases })
}
