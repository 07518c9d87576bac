//! Stores the permits of disruption budgets in the lock group. It runs on a voter.
//!
//! [`Permits`] decides. This module reads a service's register, and writes the change if the key is still unchanged.

use rialto_locks::kv::{Compare, Delete, Op, OpResult, Put, Relation, RequestError, Span, Target, Txn};
use rialto_locks::wire::Request;
use rialto_locks::{KeySpace, Store};
use rialto_locks_service::Group;
use rialto_protocol::permits::{PermitRequest, Permits, PermitsError};

/// The prefix of all keys.
const PREFIX: &str = "_rialto/permits/";
/// How often a request is tried while other voters change the same register. A swap that loses once needs no write.
const ATTEMPTS_MAX: usize = 4;

/// Performs a request. The inner error is for a register that this version cannot read.
pub(super) async fn execute(
    group: &Group,
    request: &PermitRequest,
) -> Result<Result<Permits, PermitsError>, RequestError> {
    // The keys name the apps of all namespaces, so no client may read them.
    let group = group.in_key_space(KeySpace::internal()).await?;
    for _ in 0..ATTEMPTS_MAX {
        group.fresh().await?;
        let request = request.clone();
        let (permits, txn) = match group.look_at_store(move |store| prepare(store, &request)).await? {
            Ok((permits, Some(txn))) => (permits, txn),
            unchanged => return Ok(unchanged.map(|(permits, _)| permits)),
        };
        if matches!(group.ask(Request::Write(Op::Txn(txn))).await?.answer, OpResult::Txn { succeeded: true, .. }) {
            return Ok(Ok(permits));
        }
    }
    Err(RequestError::Busy)
}

/// Computes the response to a request, and the transaction that must succeed before it is sent.
fn prepare(store: &Store, request: &PermitRequest) -> Result<(Permits, Option<Txn>), PermitsError> {
    let key = format!("{PREFIX}{}", request.name);
    let stored = store.latest(&key);
    let before = stored.as_ref().map(|stored| Permits::decode(&stored.value)).transpose()?.unwrap_or_default();
    let mut after = before.clone();
    after.apply(request);
    if after == before {
        return Ok((after, None));
    }
    let write = match after == Permits::default() {
        true => Op::Delete(Delete { span: Span::one(key.clone()), want_previous: false }),
        false => Op::Put(Put { key: key.clone().into_bytes(), value: after.encode(), ..Put::default() }),
    };
    let target = Target::Modified(stored.map_or(0, |stored| stored.mod_revision));
    let compare = vec![Compare { span: Span::one(key), relation: Relation::Equal, target }];
    Ok((after, Some(Txn { compare, success: vec![write], failure: Vec::new() })))
}
