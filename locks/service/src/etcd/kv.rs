//! etcd's KV service: converts requests to store operations, and results to responses.

use std::sync::Arc;

use rialto_locks::kv::{self, Applied, By, Op, OpResult, Order, Range, Relation, Span, Target};
use tonic::Status;

use super::messages::*;
use super::{header, rejected, to_status, validate};
use crate::Group;

pub async fn range(group: Group, params: RangeRequest) -> Result<RangeResponse, Status> {
    let serializable = params.serializable;
    let range = range_of(params)?;
    let applied = match serializable {
        // A serializable read accepts this replica's state, which may be stale.
        true => group.look_at_store(move |store| store.range(&range)).await.flatten(),
        false => group.read(range).await,
    };
    let Applied { revision, answer } = applied.map_err(to_status)?;
    match answer {
        OpResult::Range(found) => Ok(RangeResponse { header: header(&group, revision), ..found_of(found) }),
        _ => Err(other()),
    }
}

pub async fn put(group: Group, params: PutRequest) -> Result<PutResponse, Status> {
    let Applied { revision, answer } = write(&group, Op::Put(put_of(params))).await?;
    match answer {
        OpResult::Put { previous } => {
            Ok(PutResponse { header: header(&group, revision), prev_kv: previous.as_deref().map(key_of) })
        }
        _ => Err(other()),
    }
}

pub async fn delete(group: Group, params: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
    let Applied { revision, answer } = write(&group, Op::Delete(delete_of(params))).await?;
    match answer {
        OpResult::Delete { deleted, previous } => {
            let prev_kvs = previous.iter().map(|key| key_of(key)).collect();
            Ok(DeleteRangeResponse { header: header(&group, revision), deleted, prev_kvs })
        }
        _ => Err(other()),
    }
}

pub async fn txn(group: Group, params: TxnRequest) -> Result<TxnResponse, Status> {
    let txn = txn_of(params, 0)?;
    validate::transaction(&txn).map_err(to_status)?;
    let upgraded = match txn.is_large() {
        true => {
            // A rejected transaction must not keep older peers from joining.
            group.permit_write(&Op::Txn(txn.clone())).await.map_err(rejected)?;
            Some(group.carry.require_upgraded_peers("a transaction of this size or depth").await)
        }
        false => None,
    };
    // While older peers remain, a large transaction can still succeed if the branches that it takes are small.
    let op = if upgraded == Some(Ok(())) { Op::LargeTxn(txn) } else { Op::Txn(txn) };
    group.permit_write(&op).await.map_err(rejected)?;
    let Applied { revision, answer } = group.write(op).await.map_err(|error| match (error, upgraded) {
        (error @ kv::RequestError::TooManyOps, Some(Err(why))) => Status::invalid_argument(format!("{error}: {why}")),
        (error, _) => to_status(error),
    })?;
    match answer {
        OpResult::Txn { succeeded, answers } => {
            let mut reached = revision - i64::from(answers.iter().any(changes_keys));
            let responses = answers.into_iter().map(|answer| response_of(answer, &mut reached, revision)).collect();
            Ok(TxnResponse { header: header(&group, revision), succeeded, responses })
        }
        _ => Err(other()),
    }
}

pub async fn compact(group: Group, params: CompactionRequest) -> Result<OnlyHeader, Status> {
    let Applied { revision, .. } = write(&group, Op::Compact { revision: params.revision }).await?;
    Ok(OnlyHeader { header: header(&group, revision) })
}

/// Commits a client's operation through the log, unless it affects a reserved key or lease.
pub(super) async fn write(group: &Group, op: Op) -> Result<Applied, Status> {
    group.permit_write(&op).await.map_err(rejected)?;
    group.write(op).await.map_err(to_status)
}

pub(super) fn other() -> Status {
    Status::internal("the lock group returned a result of an unexpected type")
}

pub(super) fn key_of(key: &kv::KeyValue) -> KeyValue {
    KeyValue {
        key: key.key.clone(),
        value: key.value.clone(),
        create_revision: key.create_revision,
        mod_revision: key.mod_revision,
        version: key.version,
        lease: key.lease,
    }
}

fn found_of(found: kv::Found) -> RangeResponse {
    let kvs = found.keys.iter().map(|key: &Arc<kv::KeyValue>| key_of(key)).collect();
    RangeResponse { header: None, kvs, more: found.more, count: found.count }
}

fn range_of(params: RangeRequest) -> Result<Range, Status> {
    let order = match SortOrder::try_from(params.sort_order) {
        Ok(SortOrder::None) => Order::None,
        Ok(SortOrder::Ascend) => Order::Ascending,
        Ok(SortOrder::Descend) => Order::Descending,
        Err(_) => return Err(Status::invalid_argument("etcdserver: invalid sort option")),
    };
    let by = match SortTarget::try_from(params.sort_target) {
        Ok(SortTarget::Key) => By::Key,
        Ok(SortTarget::Version) => By::Version,
        Ok(SortTarget::Create) => By::Created,
        Ok(SortTarget::Mod) => By::Modified,
        Ok(SortTarget::Value) => By::Value,
        Err(_) => return Err(Status::invalid_argument("etcdserver: invalid sort option")),
    };
    Ok(Range {
        span: Span { key: params.key, end: params.range_end },
        revision: params.revision,
        limit: params.limit,
        order,
        by,
        keys_only: params.keys_only,
        count_only: params.count_only,
        modified_min: params.min_mod_revision,
        modified_max: params.max_mod_revision,
        created_min: params.min_create_revision,
        created_max: params.max_create_revision,
    })
}

fn put_of(params: PutRequest) -> kv::Put {
    kv::Put {
        key: params.key,
        value: params.value,
        lease: params.lease,
        want_previous: params.prev_kv,
        keep_value: params.ignore_value,
        keep_lease: params.ignore_lease,
    }
}

fn delete_of(params: DeleteRangeRequest) -> kv::Delete {
    kv::Delete { span: Span { key: params.key, end: params.range_end }, want_previous: params.prev_kv }
}

fn txn_of(params: TxnRequest, depth: usize) -> Result<kv::Txn, Status> {
    if depth >= kv::LARGE_TXN_DEPTH_MAX {
        return Err(to_status(kv::RequestError::TooManyOps));
    }
    let ops = |ops: Vec<RequestOp>| ops.into_iter().map(|op| op_of(op, depth)).collect::<Result<Vec<Op>, Status>>();
    Ok(kv::Txn {
        compare: params.compare.into_iter().map(compare_of).collect::<Result<_, _>>()?,
        success: ops(params.success)?,
        failure: ops(params.failure)?,
    })
}

fn op_of(op: RequestOp, depth: usize) -> Result<Op, Status> {
    match op.request {
        Some(AnyRequest::Range(range)) => range_of(range).map(Op::Range),
        Some(AnyRequest::Put(put)) => Ok(Op::Put(put_of(put))),
        Some(AnyRequest::DeleteRange(delete)) => Ok(Op::Delete(delete_of(delete))),
        Some(AnyRequest::Txn(txn)) => txn_of(txn, depth + 1).map(Op::Txn),
        None => Err(Status::invalid_argument("etcdserver: key not found")),
    }
}

fn compare_of(compare: Compare) -> Result<kv::Compare, Status> {
    let invalid = || {
        Status::invalid_argument(format!("invalid comparison: result {}, target {}", compare.result, compare.target))
    };
    let relation = match compare.result {
        0 => Relation::Equal,
        1 => Relation::Greater,
        2 => Relation::Less,
        3 => Relation::NotEqual,
        _ => return Err(invalid()),
    };
    // As in etcd, an operand that is omitted or belongs to another target counts as zero.
    let target = match (compare.target, compare.with.clone()) {
        (0, Some(CompareWith::Version(version))) => Target::Version(version),
        (0, _) => Target::Version(0),
        (1, Some(CompareWith::CreateRevision(revision))) => Target::Created(revision),
        (1, _) => Target::Created(0),
        (2, Some(CompareWith::ModRevision(revision))) => Target::Modified(revision),
        (2, _) => Target::Modified(0),
        (3, Some(CompareWith::Value(value))) => Target::Value(value),
        (3, _) => Target::Value(Vec::new()),
        (4, Some(CompareWith::Lease(lease))) => Target::Lease(lease),
        (4, _) => Target::Lease(0),
        _ => return Err(invalid()),
    };
    Ok(kv::Compare { span: Span { key: compare.key, end: compare.range_end }, relation, target })
}

fn changes_keys(answer: &OpResult) -> bool {
    match answer {
        OpResult::Put { .. } => true,
        OpResult::Delete { deleted, .. } => *deleted > 0,
        OpResult::Txn { answers, .. } => answers.iter().any(changes_keys),
        _ => false,
    }
}

/// Converts a result inside a transaction. Its header has only the revision that the transaction has `reached`, which
/// becomes the final `revision` with the first change.
fn response_of(answer: OpResult, reached: &mut i64, revision: i64) -> ResponseOp {
    if !matches!(answer, OpResult::Txn { .. }) && changes_keys(&answer) {
        *reached = revision;
    }
    let header = Some(ResponseHeader { revision: *reached, ..ResponseHeader::default() });
    let response = match answer {
        OpResult::Range(found) => AnyResponse::Range(RangeResponse { header, ..found_of(found) }),
        OpResult::Put { previous } => {
            AnyResponse::Put(PutResponse { header, prev_kv: previous.as_deref().map(key_of) })
        }
        OpResult::Delete { deleted, previous } => {
            let prev_kvs = previous.iter().map(|key| key_of(key)).collect();
            AnyResponse::DeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
        }
        OpResult::Txn { succeeded, answers } => {
            let responses = answers.into_iter().map(|answer| response_of(answer, reached, revision)).collect();
            AnyResponse::Txn(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
        }
        OpResult::Granted { .. } | OpResult::Revoked | OpResult::Compacted | OpResult::Lease(_) => {
            return ResponseOp { response: None };
        }
    };
    ResponseOp { response: Some(response) }
}
