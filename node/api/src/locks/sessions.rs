//! Lock sessions: grants, renews and revokes the leases of lock clients. A lease that is not renewed expires and
//! releases its locks.

use axum::Json;
use rialto_locks::{Op, RequestError};
use rialto_locks_service::Group;
use rialto_locks_service::reserved::Rejection;
use rialto_protocol::api::{Envelope, ErrorCode, LockSession, LockSessionBody};

use super::no_group;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment};
use crate::key_space_of;

/// The field of the error for a full store. It distinguishes that error from a busy voter's.
pub(super) const FULL: &str = "namespace";
/// Maximum lease TTL. It bounds how long a dead holder can block a lock to one day.
const TTL_SECONDS_MAX: u32 = 86_400;

pub async fn grant(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<LockSessionBody>,
) -> Result<Json<Envelope<LockSession>>, Problem> {
    if !(1..=TTL_SECONDS_MAX).contains(&body.ttl_seconds) {
        return Err(Problem::invalid(format!("the lease TTL must be 1 to {TTL_SECONDS_MAX} seconds")).at("ttl_seconds"));
    }
    let (lease, ttl_seconds) = group(&api).await?.grant(body.ttl_seconds.into()).await.map_err(lock_problem)?;
    api.answer_with(session(lease, ttl_seconds)).await
}

pub async fn renew(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<LockSession>>, Problem> {
    let (group, id) = (group(&api).await?, lease_id(&name)?);
    group.permit_leases(vec![id]).await.map_err(rejected)?;
    let state = group.renew(id).await.map_err(lock_problem)?;
    api.answer_with(session(state.id, state.granted_seconds)).await
}

pub async fn end(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Result<Json<Envelope<()>>, Problem> {
    let (group, id) = (group(&api).await?, lease_id(&name)?);
    group.permit_write(&Op::Revoke { id, expired: false }).await.map_err(rejected)?;
    match group.revoke(id).await {
        // Ending a session is idempotent.
        Ok(()) | Err(RequestError::LeaseNotFound) => api.answer_with(()).await,
        Err(error) => Err(lock_problem(error)),
    }
}

/// Returns the lock group as the caller's namespace sees it.
pub async fn group(api: &Shared) -> Result<Group, Problem> {
    let group = api.locks.as_ref().ok_or_else(no_group)?;
    let namespace = &api.caller.scope.namespace;
    let Some(space) = key_space_of(&api.handle, namespace).await else {
        // A client gives up its lock after "not found", so a peer that is stopping must respond with "busy".
        api.read(|_| ()).await?;
        return Err(Problem::not_found(format!("namespace {namespace}")).at("namespace"));
    };
    group.in_key_space(space).await.map(Group::for_client).map_err(lock_problem)
}

/// Parses a session name into its lease id.
pub fn lease_id(session: &str) -> Result<i64, Problem> {
    let read = i64::from_str_radix(session, 16).ok().filter(|lease_id| *lease_id > 0);
    read.ok_or_else(|| Problem::invalid(format!("`{session}` is not a valid session id")).at("session"))
}

fn session(lease: i64, ttl_seconds: i64) -> LockSession {
    LockSession { session: format!("{lease:x}"), ttl_seconds: u32::try_from(ttl_seconds).unwrap_or(u32::MAX) }
}

/// Converts the rejection of a reserved name or session into an API error.
pub fn rejected(rejection: Rejection) -> Problem {
    match rejection {
        Rejection::Failed(error) => lock_problem(error),
        denied => Problem::new(ErrorCode::Denied, denied.to_string()),
    }
}

/// Converts an error of the lock group into an API error.
pub fn lock_problem(error: RequestError) -> Problem {
    match error {
        RequestError::LeaseNotFound => Problem::not_found("lock session").hint("it has expired or was revoked"),
        RequestError::NoLeader | RequestError::NotLeader => {
            Problem::new(ErrorCode::Unreachable, "locks are unavailable: too few voters are reachable")
                .hint("list the voters with `rialto locks status`")
        }
        RequestError::Unknown => Problem::new(
            ErrorCode::Unreachable,
            "the lock group lost its leader; the operation may or may not have been applied",
        ),
        RequestError::Busy => Problem::new(ErrorCode::Busy, format!("lock group: {error}")),
        RequestError::NoSpace => Problem::new(ErrorCode::Busy, format!("lock group: {error}"))
            .at(FULL)
            .hint("the namespace has no room for more keys or sessions; delete keys or end sessions"),
        other => Problem::invalid(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_id_is_a_positive_hex_number() {
        assert_eq!(lease_id("1f").unwrap(), 31);
        for bad in ["", "0", "-1", "x", "ffffffffffffffff", "1f "] {
            assert!(lease_id(bad).is_err(), "{bad}");
        }
    }
}
