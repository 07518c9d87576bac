//! etcd's Lease service: grant, revoke, keep alive, inspect and list.

use std::sync::Arc;
use std::time::Duration;

use futures::future::Either;
use futures::{Stream, StreamExt};
use rialto_locks::kv::{Applied, LeaseState, Op, OpResult, RequestError};
use rialto_locks::wire::Request;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::messages::*;
use super::{ResponseStream, header, kv, rejected, stopped, to_status};
use crate::{Group, Permit, Slot};

/// How long a response about a missing lease waits for this replica to apply earlier writes.
const CATCH_UP: Duration = Duration::from_millis(500);

/// A shorter TTL is raised to this, as in etcd with its default election timeout.
const TTL_SECONDS_MIN: i64 = 2;

/// The maximum number of unanswered renewals per stream. Further requests stay unread.
const RENEWALS_MAX: usize = 256;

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

/// Renews each requested lease, and responds in the order of the requests.
///
/// The Go and Java clients send all their renewals on one stream, and each renewal waits for a quorum. They run
/// concurrently, because the queue would otherwise outlast the leases on a slow link.
pub fn keep_alive<S>(group: Group, params: S) -> ResponseStream<LeaseKeepAliveResponse>
where
    S: Stream<Item = Result<LeaseId, Status>> + Send + 'static,
{
    let own_slot = Arc::new(Semaphore::new(1));
    let admitted = params.then(move |params| {
        let group = group.clone();
        let own_slot = own_slot.clone();
        async move { (renewal_slot(&group, own_slot).await, group, params) }
    });

    // Nothing polls the stream while its client does not read. A task still finishes, and frees its slot.
    let started = admitted.map(|(slot, group, params)| {
        AbortOnDropHandle::new(tokio::spawn(async move {
            let _slot = slot?;
            renew(&group, params?.id).await
        }))
    });

    ResponseStream::of(started.buffered(RENEWALS_MAX).map(|ended| ended.unwrap_or_else(|_| Err(stopped()))))
}

/// Takes the stream's own slot or one of its namespace. If neither is free, it waits for its own, so that other streams
/// can slow this one down but cannot stop it.
async fn renewal_slot(group: &Group, own_slot: Arc<Semaphore>) -> Result<Either<OwnedSemaphorePermit, Permit>, Status> {
    if own_slot.available_permits() == 0
        && let Ok(permit) = group.reserve(Slot::Renewal)
    {
        return Ok(Either::Right(permit));
    }
    own_slot.acquire_owned().await.map(Either::Left).map_err(|_| stopped())
}

/// Renews one lease. The response for an expired or unknown lease has a TTL of 0.
async fn renew(group: &Group, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    group.permit_leases(vec![id]).await.map_err(rejected)?;
    match group.ask(Request::Renew(id)).await {
        Ok(Applied { revision, answer: OpResult::Lease(LeaseState { granted_seconds, .. }) }) => {
            Ok(LeaseKeepAliveResponse { header: header(group, revision), id, ttl: granted_seconds })
        }
        Err(RequestError::LeaseNotFound) => {
            Ok(LeaseKeepAliveResponse { header: header(group, latest_revision(group).await), id, ttl: 0 })
        }
        Err(error) => Err(to_status(error)),
        Ok(_) => Err(kv::other()),
    }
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::iter::from_fn;

    use futures::{FutureExt, stream};
    use rialto_locks::{Config, Replica, Store};
    use tokio::sync::{mpsc, oneshot, watch};
    use tokio::task::yield_now;

    use super::*;
    use crate::{GroupStatus, INBOX_MAX, Job};

    type Reply = oneshot::Sender<Result<Applied, RequestError>>;

    /// A client's handle, and the jobs that it sends to the replica.
    fn client() -> (Group, mpsc::Receiver<Job>) {
        let (jobs, inbox) = mpsc::channel(INBOX_MAX);
        let group = Group { jobs, ..Group::stopped(watch::channel(GroupStatus::default()).1) };
        (group.for_client(), inbox)
    }

    fn renewals(group: &Group, count: usize) -> ResponseStream<LeaseKeepAliveResponse> {
        keep_alive(group.clone(), stream::iter(1..=count as i64).map(|id| Ok(LeaseId { id })))
    }

    /// Runs a stream whose next response is outstanding until it rests. Returns its new requests, by lease.
    async fn requests(
        answers: &mut ResponseStream<LeaseKeepAliveResponse>,
        inbox: &mut mpsc::Receiver<Job>,
    ) -> BTreeMap<i64, Reply> {
        let config = Config { node: 1, epoch: 0, seed: 1 };
        let replica = Replica::restore(config, &Replica::founding(1, &Store::default())).unwrap();

        // Each turn lets at least one task of the runtime's only thread take a step.
        let mut requests = BTreeMap::new();
        for _ in 0..8 * RENEWALS_MAX {
            assert!(answers.next().now_or_never().is_none(), "a response has overtaken an earlier one");
            yield_now().await;
            for job in from_fn(|| inbox.try_recv().ok()) {
                match job {
                    Job::Look(look) => look(&replica),
                    Job::Ask(Request::Renew(id), reply) => assert!(requests.insert(id, reply).is_none()),
                    _ => panic!("a renewal has sent another kind of job"),
                }
            }
        }
        requests
    }

    fn confirm((id, reply): (i64, Reply)) {
        let state = LeaseState { id, granted_seconds: 8, left_ms: 8_000, keys: Vec::new() };
        reply.send(Ok(Applied { revision: 1, answer: OpResult::Lease(state) })).unwrap();
    }

    fn take_free_slots(group: &Group) -> Vec<Permit> {
        from_fn(|| group.reserve(Slot::Renewal).ok()).collect()
    }

    #[tokio::test]
    async fn a_stream_renews_a_bounded_number_of_leases_at_once_and_responds_in_order() {
        let (group, mut inbox) = client();
        let mut answers = renewals(&group, RENEWALS_MAX + 1);
        let mut waiting = requests(&mut answers, &mut inbox).await;
        assert_eq!(waiting.len(), RENEWALS_MAX);

        let first = waiting.pop_first().unwrap();
        waiting.into_iter().rev().for_each(confirm);
        assert!(requests(&mut answers, &mut inbox).await.is_empty());

        confirm(first);
        for id in 1..=RENEWALS_MAX as i64 {
            let answer = answers.next().await.unwrap().unwrap();
            assert_eq!((answer.id, answer.ttl), (id, 8));
        }
        assert_eq!(requests(&mut answers, &mut inbox).await.len(), 1);
    }

    #[tokio::test]
    async fn a_stream_renews_one_lease_at_a_time_if_its_namespace_has_no_slot() {
        let (group, mut inbox) = client();
        let _taken = take_free_slots(&group);
        let mut answers = renewals(&group, 3);
        for id in 1..=3 {
            let waiting = requests(&mut answers, &mut inbox).await;
            assert_eq!(waiting.len(), 1);
            waiting.into_iter().for_each(confirm);
            assert_eq!(answers.next().await.unwrap().unwrap().id, id);
        }
    }

    #[tokio::test]
    async fn a_client_that_stops_reading_or_disconnects_holds_no_slot() {
        for disconnects in [false, true] {
            let (group, mut inbox) = client();
            let all = take_free_slots(&group).len();
            let mut answers = renewals(&group, RENEWALS_MAX);
            let waiting = requests(&mut answers, &mut inbox).await;
            assert_eq!(take_free_slots(&group).len(), all - (RENEWALS_MAX - 1));

            if disconnects {
                drop(answers);
            } else {
                waiting.into_iter().for_each(confirm);
            }
            for _ in 0..RENEWALS_MAX {
                yield_now().await;
            }
            assert_eq!(take_free_slots(&group).len(), all, "{disconnects}");
        }
    }
}
