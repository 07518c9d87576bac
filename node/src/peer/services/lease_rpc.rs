//! Executes the lease requests of tasks on a voter of the lock group, locally or over the mesh.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_locks::kv::RequestError;
use rialto_locks_service::Group;
use rialto_locks_service::once::Claimed;
use rialto_locks_service::queue::{QueuePosition, queue};
use rialto_node_mesh::PeerStream;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::lease::{LockRequest, LockResponse};
use rialto_protocol::permits::{PermitRequest, Permits};
use rialto_protocol::rights::{RightsRequest, RightsResponse};
use rialto_protocol::wire;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::locks::{LEASE, Locks, REQUEST_TIMEOUT};

/// Maximum size of a request or response.
const BYTES_MAX: u64 = 64 << 10;
/// Maximum duration of one wait for a lock. The client repeats the request to wait longer.
const WAIT_MS_MAX: u64 = 10_000;
/// Key prefixes of singleton locks and of claimed exactly-once runs.
const SINGLETONS: &str = "_rialto/singleton/";
const ONCE: &str = "_rialto/once/";

type LeaseResult = Result<LockResponse, String>;

impl Locks {
    /// Sends a request to the lock group, with a timeout.
    pub async fn lease_request(&self, ask: LockRequest) -> LeaseResult {
        let least = match ask {
            // A renewal that was lost must leave time for another.
            LockRequest::Renew { .. } | LockRequest::RenewHeld { .. } => self.handle.wait_time(REQUEST_TIMEOUT, 12),
            _ => self.handle.exchange_time(REQUEST_TIMEOUT),
        };
        let late = |_| Err("the request timed out".to_string());
        timeout(least + wait_of(&ask), self.lease_request_any(&ask)).await.unwrap_or_else(late)
    }

    /// Sends a request about the rights under a hard limit.
    pub async fn rights_request(&self, request: RightsRequest) -> Result<RightsResponse, String> {
        match self.lease_request(LockRequest::Rights(request)).await? {
            LockResponse::Rights(result) => result,
            _ => Err("a voter sent an unexpected response".into()),
        }
    }

    /// Sends a request about the permits under a disruption budget.
    pub async fn permit_request(&self, request: PermitRequest) -> Result<Permits, String> {
        match self.lease_request(LockRequest::Permits(request)).await? {
            LockResponse::Permits(result) => result,
            _ => Err("a voter sent an unexpected response".into()),
        }
    }

    async fn lease_request_any(&self, ask: &LockRequest) -> LeaseResult {
        if self.group.told().votes() {
            return answer(&self.group, ask).await;
        }
        let known = self.cached_voter_peers();
        let voters = if known.is_empty() { self.voting().await } else { known };
        match self.lease_request_among(voters, ask).await {
            Ok(answer) => Ok(answer),
            Err(_) => self.lease_request_among(self.voting().await, ask).await,
        }
    }

    /// Asks the voters in turn. The next one is asked when the last has failed or is late. A late one may still
    /// respond first, because on a slow link it is more likely to be held up than dead.
    async fn lease_request_among(&self, voters: Vec<PeerId>, ask: &LockRequest) -> LeaseResult {
        let (mut unasked, mut open) = (voters.into_iter(), FuturesUnordered::new());
        let mut why = "no voter can be reached".to_string();
        loop {
            open.extend(unasked.next().map(|voter| async move { (voter, self.lease_request_at(voter, ask).await) }));
            let round_trips = if unasked.len() == 0 { 12 } else { 5 };
            let turn = self.handle.wait_time(REQUEST_TIMEOUT / 2, round_trips) + wait_of(ask);
            match timeout(turn, open.next()).await {
                Ok(Some((voter, Ok(Ok(answer))))) => {
                    self.prefer_voter(voter);
                    return Ok(answer);
                }
                // Another voter would report the same group state, but this one may no longer be a voter.
                Ok(Some((_, Ok(Err(reason))))) => why = reason,
                Ok(Some((_, Err(error)))) => why = format!("no voter can be reached: {error}"),
                Ok(None) => return Err(why),
                // The list may name only machines that are gone.
                Err(_) if unasked.len() == 0 => return Err(why),
                Err(_) => {}
            }
        }
    }

    async fn lease_request_at(&self, voter: PeerId, ask: &LockRequest) -> io::Result<LeaseResult> {
        match (ask, self.send_lease_request(voter, ask).await) {
            // A voter of protocol 2 closes the stream on this request. It can only renew without checking the key.
            (LockRequest::RenewHeld { lease, .. }, Err(error)) if error.kind() != io::ErrorKind::TimedOut => {
                self.send_lease_request(voter, &LockRequest::Renew { lease: *lease }).await
            }
            (_, result) => result,
        }
    }

    async fn send_lease_request(&self, voter: PeerId, ask: &LockRequest) -> io::Result<LeaseResult> {
        let mut stream = self.open(voter).await?;
        let request = wire::encode(ask);
        stream.write_all(&[&[LEASE][..], &(request.len() as u32).to_be_bytes(), &request].concat()).await?;
        stream.flush().await?;
        let mut answer = Vec::new();
        stream.take(BYTES_MAX).read_to_end(&mut answer).await?;
        wire::decode(&answer).map_err(io::Error::other)
    }

    /// Serves a lease request from a non-voting peer.
    pub async fn serve_lease_request(&self, mut stream: PeerStream) -> io::Result<()> {
        let length = u64::from(stream.read_u32().await?);
        if length > BYTES_MAX {
            return Err(io::Error::other(format!("lease request of {length} bytes is too large")));
        }
        let mut request = vec![0; length as usize];
        stream.read_exact(&mut request).await?;
        let ask: LockRequest = wire::decode(&request).map_err(io::Error::other)?;
        let result: LeaseResult = match self.group.told().votes() {
            true => answer(&self.group, &ask).await,
            false => Err("this peer is not a voter".into()),
        };
        stream.write_all(&wire::encode(&result)).await?;
        stream.shutdown().await
    }
}

/// How long a voter may hold a request before it responds.
fn wait_of(ask: &LockRequest) -> Duration {
    if let LockRequest::Await { wait_ms, .. } = ask { Duration::from_millis(*wait_ms) } else { Duration::ZERO }
}

/// Executes a request on this peer's replica.
async fn answer(group: &Group, ask: &LockRequest) -> LeaseResult {
    match execute(group, ask).await {
        Ok(answer) => Ok(answer),
        Err(RequestError::LeaseNotFound) => Ok(LockResponse::Gone),
        Err(RequestError::LeaseExists) => Ok(LockResponse::Exists),
        Err(RequestError::NoLeader | RequestError::NotLeader) => Err("too few voters are reachable".into()),
        Err(RequestError::Unknown) => Err("the leader was lost".into()),
        Err(other) => Err(other.to_string()),
    }
}

async fn execute(group: &Group, ask: &LockRequest) -> Result<LockResponse, RequestError> {
    match ask {
        LockRequest::Grant { lease, ttl_seconds } => {
            group.grant_as(*lease, *ttl_seconds).await.map(|_| LockResponse::Lives)
        }
        LockRequest::Renew { lease } => group.renew(*lease).await.map(|_| LockResponse::Lives),
        LockRequest::RenewHeld { name, lease } => {
            let key = QueuePosition::of(&named(name), *lease, 0).key;
            let holds = group.renew(*lease).await?.keys.iter().any(|attached| attached.0 == key);
            Ok(if holds { LockResponse::Lives } else { LockResponse::Gone })
        }
        LockRequest::Enqueue { name, lease, holder } => {
            let place = group.enqueue(&named(name), *lease, holder.clone().into_bytes()).await?;
            Ok(LockResponse::Placed { token: place.token })
        }
        LockRequest::Await { name, lease, token, wait_ms } => {
            let place = QueuePosition::of(&named(name), *lease, *token);
            let wait = Duration::from_millis((*wait_ms).min(WAIT_MS_MAX));
            match timeout(wait, group.until_first(&place, |_| {})).await {
                Ok(first) => first.map(|_| LockResponse::First),
                Err(_) => current_holder(group, place).await,
            }
        }
        LockRequest::Rights(request) => {
            Ok(LockResponse::Rights(super::rights::execute(group, request).await?.map_err(|error| error.to_string())))
        }
        LockRequest::Permits(request) => {
            Ok(LockResponse::Permits(super::permits::execute(group, request).await?.map_err(|error| error.to_string())))
        }
        LockRequest::Revoke { lease } => group.revoke(*lease).await.map(|()| LockResponse::Gone),
        LockRequest::Claim { name, run, floor, holder } => {
            let claimed = group.claim_once(&[ONCE, name].concat(), run, floor.as_deref(), holder).await?;
            Ok(match claimed {
                Claimed::Mine(token) => LockResponse::Mine { token },
                Claimed::Taken(by) => LockResponse::Taken { by },
            })
        }
    }
}

/// Returns the current holder after a wait has timed out.
async fn current_holder(group: &Group, place: QueuePosition) -> Result<LockResponse, RequestError> {
    let token = place.token;
    let taken = group.look_at_store(move |store| queue(store, &place.name)).await?;
    match taken.into_iter().next() {
        Some(first) if first.token != token => {
            Ok(LockResponse::Behind { holder: String::from_utf8_lossy(&first.value).into_owned() })
        }
        // The client is first in the queue, but no leader can confirm it.
        _ => Err(RequestError::NoLeader),
    }
}

fn named(name: &str) -> Vec<u8> {
    [SINGLETONS, name].concat().into_bytes()
}

#[cfg(test)]
mod tests {
    use rialto_locks_service::reserved;

    use super::*;

    #[test]
    fn the_keys_and_leases_of_tasks_are_reserved() {
        assert!(SINGLETONS.starts_with(reserved::PREFIX) && ONCE.starts_with(reserved::PREFIX));
        assert_eq!(rialto_protocol::lease::RESERVED_LEASES, reserved::LEASES);
    }
}
