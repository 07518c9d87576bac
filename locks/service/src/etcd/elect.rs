//! etcd's Lock and Election services, in which the server manages the queue for the client.

use std::pin::pin;
use std::time::Duration;

use rialto_locks::kv::{Applied, Compare, Delete, Op, OpResult, Put, Relation, Span, Target, Txn};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::messages::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, LockRequest, LockResponse, OnlyHeader,
    ProclaimRequest, ResignRequest, UnlockRequest,
};
use super::{ResponseStream, header, kv, rejected, stopped, to_status};
use crate::queue::QueuePosition;
use crate::{Group, Slot};

/// The TTL of the lease that is granted to a client that names none. It equals etcd's default.
const TTL_SECONDS: i64 = 60;
const RENEW_EVERY: Duration = Duration::from_secs(20);

pub async fn lock(group: Group, params: LockRequest) -> Result<LockResponse, Status> {
    let (place, _, revision) = wait(&group, &params.name, params.lease, Vec::new()).await?;
    Ok(LockResponse { header: header(&group, revision), key: place.key })
}

pub async fn unlock(group: Group, params: UnlockRequest) -> Result<OnlyHeader, Status> {
    let delete = Delete { span: Span::one(params.key), want_previous: false };
    let Applied { revision, .. } = kv::write(&group, Op::Delete(delete)).await?;
    Ok(OnlyHeader { header: header(&group, revision) })
}

pub async fn campaign(group: Group, params: CampaignRequest) -> Result<CampaignResponse, Status> {
    let (place, lease, revision) = wait(&group, &params.name, params.lease, params.value).await?;
    let leader = LeaderKey { name: params.name, key: place.key, rev: place.token, lease };
    Ok(CampaignResponse { header: header(&group, revision), leader: Some(leader) })
}

/// Joins the queue and waits to reach its head. Returns the position, its lease and the revision at which it reached
/// the head. As in etcd, a client that names no lease gets one, which is renewed only while the client waits.
async fn wait(group: &Group, name: &[u8], lease: i64, value: Vec<u8>) -> Result<(QueuePosition, i64, i64), Status> {
    group.permit_enqueue(name, lease).await.map_err(rejected)?;
    let _permit = group.reserve(Slot::Waiter).map_err(to_status)?;
    if lease != 0 {
        let place = group.enqueue(name, lease, value).await.map_err(to_status)?;
        let revision = group.wait_at(&place, |_| ()).await.map_err(to_status)?;
        return Ok((place, lease, revision));
    }
    let (lease, _) = group.grant(TTL_SECONDS).await.map_err(to_status)?;
    let place = group.enqueue(name, lease, value).await.map_err(to_status)?;
    let mut waiting = pin!(group.wait_at(&place, |_| ()));
    loop {
        tokio::select! {
            had = &mut waiting => return had.map(|revision| (place.clone(), lease, revision)).map_err(to_status),
            // If the lease has expired, the wait itself fails.
            () = sleep(RENEW_EVERY) => drop(group.renew(lease).await),
        }
    }
}

pub async fn proclaim(group: Group, params: ProclaimRequest) -> Result<OnlyHeader, Status> {
    let leader = params.leader.ok_or_else(no_leader)?;
    let put = Put { key: leader.key.clone(), value: params.value, lease: leader.lease, ..Put::default() };
    while_leading(&group, &leader, Op::Put(put)).await
}

pub async fn resign(group: Group, params: ResignRequest) -> Result<OnlyHeader, Status> {
    let leader = params.leader.ok_or_else(no_leader)?;
    let delete = Delete { span: Span::one(leader.key.clone()), want_previous: false };
    match while_leading(&group, &leader, Op::Delete(delete)).await {
        // The leadership had already ended.
        Err(status) if status.code() == tonic::Code::FailedPrecondition => {
            Ok(OnlyHeader { header: header(&group, group.told().revision) })
        }
        resigned => resigned,
    }
}

pub async fn leader(group: Group, params: LeaderRequest) -> Result<LeaderResponse, Status> {
    let (revision, leading) = group.oldest(&params.name).await.map_err(to_status)?;
    let kv = leading.ok_or_else(no_leader)?;
    Ok(LeaderResponse { header: header(&group, revision), kv: Some(kv::key_of(&kv)) })
}

/// Streams the current leader of an election and every later one.
pub fn observe(group: Group, params: LeaderRequest) -> ResponseStream<LeaderResponse> {
    let permit = match group.reserve(Slot::Waiter) {
        Ok(permit) => permit,
        Err(error) => return ResponseStream::of(tokio_stream::once(Err(to_status(error)))),
    };
    let (answers, answered) = mpsc::channel(16);
    tokio::spawn(async move {
        let _permit = permit;
        let mut revisions = group.revisions();
        let mut last = None;
        loop {
            revisions.borrow_and_update();
            let answer = match group.oldest(&params.name).await {
                Ok((revision, Some(leading))) if last.as_ref() != Some(&leading) => {
                    let kv = Some(kv::key_of(&leading));
                    last = Some(leading);
                    Ok(LeaderResponse { header: header(&group, revision), kv })
                }
                Ok(_) => {
                    tokio::select! {
                        changed = revisions.changed() => if changed.is_err() {
                            let _ = answers.send(Err(stopped())).await;
                            return;
                        },
                        () = answers.closed() => return,
                    }
                    continue;
                }
                Err(error) => Err(to_status(error)),
            };
            let ends = answer.is_err();
            if answers.send(answer).await.is_err() || ends {
                return;
            }
        }
    });
    ResponseStream::of(ReceiverStream::new(answered))
}

async fn while_leading(group: &Group, leader: &LeaderKey, op: Op) -> Result<OnlyHeader, Status> {
    let is_leader =
        Compare { span: Span::one(leader.key.clone()), relation: Relation::Equal, target: Target::Created(leader.rev) };
    let txn = Txn { compare: vec![is_leader], success: vec![op], failure: Vec::new() };
    let Applied { revision, answer } = kv::write(group, Op::Txn(txn)).await?;
    match answer {
        OpResult::Txn { succeeded: true, .. } => Ok(OnlyHeader { header: header(group, revision) }),
        _ => Err(Status::failed_precondition("election: not leader")),
    }
}

fn no_leader() -> Status {
    Status::not_found("election: no leader")
}
