//! Stores the registers of pools in the lock group. Only a pool's controller interprets the value.

use axum::body::Body;
use axum::http::{Request, header};
use rialto_locks::kv::{Compare, Op, OpResult, Put, Relation, RequestError, Span, Target, Txn};
use rialto_locks::{KeySpace, Store, wire};
use rialto_locks_service::Group;
use rialto_protocol::api::ErrorCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Context;
use crate::http::error::Problem;
use crate::http::forward::{parse, succeeded};

/// The prefix of all keys.
const PREFIX: &str = "_rialto/pools/";
/// How often a swap is tried while other voters change the same register. One that loses once needs no write.
const ATTEMPTS_MAX: usize = 4;

/// An operation on a pool's register. The values are in base64.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PoolRegisterBody {
    /// The value that a swap expects. It is absent for a register that was never written.
    pub expected: Option<String>,
    /// The value that a swap writes. It is absent for a read.
    pub next: Option<String>,
}

/// A pool's register after an operation.
#[derive(Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PoolRegister {
    pub value: Option<String>,
}

/// Performs the operation of a controller that does not vote.
pub async fn serve(context: &Context, pool: &str, operation: &PoolRegisterBody) -> Result<PoolRegister, Problem> {
    let no_voter = || Problem::new(ErrorCode::Busy, "this peer is not a voter of the lock group").at(&context.machine);
    Ok(PoolRegister { value: here(own_vote(context).ok_or_else(no_voter)?, pool, operation).await? })
}

/// Performs an operation at any voter. Repeating a swap is harmless, because the register never returns to a value.
pub(super) async fn perform(
    context: &Context,
    pool: &str,
    operation: &PoolRegisterBody,
) -> Result<Option<String>, Problem> {
    if let Some(group) = own_vote(context) {
        return here(group, pool, operation).await;
    }
    let mut why = "no voter is known".to_owned();
    for voter in context.voters.find().await {
        let request =
            Request::post(format!("/v1/pools/{pool}/register")).header(header::CONTENT_TYPE, "application/json");
        let request = request.body(Body::from(serde_json::json!(operation).to_string()));
        let request = request.map_err(|error| Problem::invalid(error.to_string()))?;
        let reply = async { parse::<PoolRegister>(succeeded(context.peers.call(voter, request).await?).await?).await };
        match reply.await {
            Ok(register) => return Ok(register.value),
            Err(error) => why = error.to_string(),
        }
    }
    Err(Problem::new(ErrorCode::Unreachable, why))
}

fn own_vote(context: &Context) -> Option<&Group> {
    context.locks.as_ref().filter(|group| group.told().votes())
}

async fn here(group: &Group, pool: &str, operation: &PoolRegisterBody) -> Result<Option<String>, Problem> {
    let execute = async {
        // No client may read or change the keys.
        let group = group.in_key_space(KeySpace::internal()).await?;
        for _ in 0..ATTEMPTS_MAX {
            group.fresh().await?;
            let (key, operation) = (format!("{PREFIX}{pool}"), operation.clone());
            let (value, txn) = group.look_at_store(move |store| prepare(store, key, operation)).await?;
            let Some(txn) = txn else { return Ok(value) };
            let written = group.ask(wire::Request::Write(Op::Txn(txn))).await?;
            if matches!(written.answer, OpResult::Txn { succeeded: true, .. }) {
                return Ok(value);
            }
        }
        Err(RequestError::Busy)
    };
    execute.await.map_err(|error: RequestError| Problem::new(ErrorCode::Unreachable, error.to_string()))
}

/// Computes the value after an operation, and the transaction that must succeed before it is reported.
fn prepare(store: &Store, key: String, operation: PoolRegisterBody) -> (Option<String>, Option<Txn>) {
    let stored = store.latest(&key);
    let before = stored.as_ref().map(|stored| String::from_utf8_lossy(&stored.value).into_owned());
    let Some(next) = operation.next.filter(|_| operation.expected == before) else { return (before, None) };
    let write = Op::Put(Put { key: key.clone().into_bytes(), value: next.clone().into_bytes(), ..Put::default() });
    let target = Target::Modified(stored.map_or(0, |stored| stored.mod_revision));
    let compare = vec![Compare { span: Span::one(key), relation: Relation::Equal, target }];
    (Some(next), Some(Txn { compare, success: vec![write], failure: Vec::new() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_two_concurrent_swaps_wins() {
        assert!(PREFIX.starts_with(rialto_locks_service::reserved::PREFIX));
        let swap = |store: &Store, expected: Option<&str>, next: Option<&str>| {
            let operation = PoolRegisterBody { expected: expected.map(Into::into), next: next.map(Into::into) };
            prepare(store, "pool".into(), operation)
        };
        let commit = |store: &mut Store, txn: Option<Txn>| {
            matches!(store.apply(&Op::Txn(txn.unwrap())).unwrap().answer, OpResult::Txn { succeeded: true, .. })
        };
        let mut store = Store::default();
        let (winner, loser) = (swap(&store, None, Some("a")).1, swap(&store, None, Some("b")).1);
        assert!(commit(&mut store, winner) && !commit(&mut store, loser));
        let unchanged = (Some("a".to_string()), None);
        assert_eq!((swap(&store, None, Some("b")), swap(&store, None, None)), (unchanged.clone(), unchanged));
        let (value, txn) = swap(&store, Some("a"), Some("b"));
        assert!(value.as_deref() == Some("b") && commit(&mut store, txn));
    }
}
