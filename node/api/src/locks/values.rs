//! The values that programs keep in the lock store: reads, and changes under a fencing token or a comparison.
//!
//! # Invariants
//!
//! - A change that may have taken effect never fails with `busy` or `unreachable`, after which clients send it again.
//! - No error of these handlers quotes a value.

use axum::Json;
use rialto_locks::RequestError;
use rialto_locks_service::values::{Conditions, Entry, Fence, Outcome};
use rialto_protocol::api::{
    Envelope, ErrorCode, LockValue, LockValueBody, LockValueDeleted, LockValueDeletion, LockValueWritten, LockValues,
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::queues::NAME_BYTES_MAX;
use super::sessions::{group, lock_problem};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment};

/// The start of the paths of these routes.
pub(super) const PATH: &str = "/v1/locks/values";
const KEY_BYTES_MAX: usize = 1 << 10;
/// A value and the one that it replaces fit in a request's body, even if JSON escapes every byte.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// A page ends at this number of values or at this size.
const PAGE_VALUES_MAX: i64 = 1_000;
const PAGE_BYTES_MAX: usize = 1 << 20;

/// The query of `GET /v1/locks/values`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Lists only the keys that start with this text.
    prefix: Option<String>,
    /// Lists only the keys that sort after this one.
    after: Option<String>,
}

pub async fn list(api: Shared, Options(options): Options<ListOptions>) -> Result<Json<Envelope<LockValues>>, Problem> {
    let prefix = options.prefix.unwrap_or_default();
    let after = options.after.as_deref();
    check_size("prefix", &prefix, KEY_BYTES_MAX)?;
    check_size("after", after.unwrap_or_default(), KEY_BYTES_MAX)?;

    let group = group(&api).await?;
    let page = group.values(&prefix, after, PAGE_VALUES_MAX, PAGE_BYTES_MAX).await.map_err(lock_problem)?;
    api.answer_with(LockValues::new(page.entries.into_iter().map(value_of).collect(), page.more)).await
}

pub async fn read(
    api: Shared,
    Segment(key): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<LockValue>>, Problem> {
    check_size("key", &key, KEY_BYTES_MAX)?;

    // `not_found` also stands for a missing namespace or an older peer, which must not pass for an absent value.
    let entry = group(&api).await?.value(&key).await.map_err(lock_problem)?;
    api.answer_with(entry.map_or_else(|| LockValue::new(key, None, 0), value_of)).await
}

pub async fn write(
    api: Shared,
    Segment(key): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<LockValueBody>,
) -> Result<Json<Envelope<LockValueWritten>>, Problem> {
    check_size("value", &body.value, VALUE_BYTES_MAX)?;
    let conditions = conditions_of(body.lock, body.token, body.if_revision, body.if_value)?;

    let Envelope { as_of, members_seen, data } = change(&api, &key, Some(body.value), conditions).await?;
    let Outcome::Written(revision) = data else { return Err(refusal(&key, data)) };
    Ok(Json(Envelope { as_of, members_seen, data: LockValueWritten::new(revision) }))
}

pub async fn delete(
    api: Shared,
    Segment(key): Segment,
    Options(options): Options<LockValueDeletion>,
) -> Result<Json<Envelope<LockValueDeleted>>, Problem> {
    let conditions = conditions_of(options.lock, options.token, options.if_revision, None)?;

    let Envelope { as_of, members_seen, data } = change(&api, &key, None, conditions).await?;
    let Outcome::Deleted(existed) = data else { return Err(refusal(&key, data)) };
    Ok(Json(Envelope { as_of, members_seen, data: LockValueDeleted::new(existed) }))
}

async fn change(
    api: &Shared,
    key: &str,
    value: Option<String>,
    conditions: Conditions,
) -> Result<Envelope<Outcome>, Problem> {
    check_size("key", key, KEY_BYTES_MAX)?;
    let group = group(api).await?;

    // The envelope fails with `busy` while the peer shuts down, so it must precede the change.
    let Json(Envelope { as_of, members_seen, .. }) = api.answer_with(()).await?;
    let outcome = group.change_value(key, value, conditions).await.map_err(change_problem)?;
    Ok(Envelope { as_of, members_seen, data: outcome })
}

fn value_of(entry: Entry) -> LockValue {
    LockValue::new(entry.key, Some(entry.value), entry.revision)
}

fn check_size(field: &str, text: &str, bytes_max: usize) -> Result<(), Problem> {
    if text.len() > bytes_max {
        let message = format!("`{field}` has {} bytes, and the limit is {bytes_max}", text.len());
        return Err(Problem::invalid(message).at(field));
    }
    Ok(())
}

fn conditions_of(
    lock: Option<String>,
    token: Option<i64>,
    revision: Option<i64>,
    value: Option<String>,
) -> Result<Conditions, Problem> {
    check_size("if_value", value.as_deref().unwrap_or_default(), VALUE_BYTES_MAX)?;
    if revision.is_some_and(i64::is_negative) {
        return Err(Problem::invalid("`if_revision` cannot be negative").at("if_revision"));
    }

    // Half of a fence must not become a change without one.
    let fence = match (lock, token) {
        (None, None) => None,
        (Some(lock), Some(token)) if !lock.is_empty() => {
            check_size("lock", &lock, NAME_BYTES_MAX)?;
            Some(Fence { lock: lock.into_bytes(), token })
        }
        (_, Some(_)) => return Err(Problem::invalid("`token` needs `lock`, the name of its lock").at("lock")),
        (Some(_), None) => return Err(Problem::invalid("`lock` needs `token`, its fencing token").at("token")),
    };
    Ok(Conditions { fence, revision, value })
}

/// The error for a change whose condition does not hold.
fn refusal(key: &str, outcome: Outcome) -> Problem {
    if outcome == Outcome::Fenced {
        let message = format!("{key} was not changed, because the token does not hold the lock");
        return Problem::new(ErrorCode::Conflict, message).at("token").hint("acquire the lock again");
    }
    let message = format!("{key} was not changed, because it does not have the expected revision or value");
    Problem::new(ErrorCode::Conflict, message).at("key").hint("read it again")
}

fn change_problem(error: RequestError) -> Problem {
    match error {
        RequestError::Unknown => unknown_outcome("the lock group did not confirm the change"),
        other => lock_problem(other),
    }
}

/// The error for a change that may have taken effect.
pub(super) fn unknown_outcome(cause: &str) -> Problem {
    Problem::new(ErrorCode::TimedOut, format!("the outcome is unknown, because {cause}"))
        .hint("the change may have taken effect, or may still; read the value, and write it with `if_revision`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_or_oversized_condition_is_refused() {
        let name = |bytes: usize| Some("x".repeat(bytes));
        for (conditions, place) in [
            (conditions_of(name(1), None, None, None), "token"),
            (conditions_of(None, Some(7), None, None), "lock"),
            (conditions_of(name(0), Some(7), None, None), "lock"),
            (conditions_of(name(NAME_BYTES_MAX + 1), Some(7), None, None), "lock"),
            (conditions_of(None, None, Some(-1), None), "if_revision"),
            (conditions_of(None, None, None, name(VALUE_BYTES_MAX + 1)), "if_value"),
        ] {
            let body = conditions.unwrap_err().into_body();
            assert_eq!((body.code, body.place.as_deref()), (ErrorCode::Invalid, Some(place)));
        }
    }

    #[test]
    fn an_unknown_outcome_has_a_code_that_no_client_retries() {
        assert_eq!(change_problem(RequestError::Unknown).body().code, ErrorCode::TimedOut);
        assert_eq!(change_problem(RequestError::NoLeader).body().code, ErrorCode::Unreachable);
    }
}
