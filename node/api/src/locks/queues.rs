//! Lock and election queues: join a queue and wait, inspect queues, and evict a holder.

use std::pin::pin;

use axum::Json;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use rialto_locks::kv::KEY_BYTES_MAX;
use rialto_locks_service::queue::{self, QueueEntry, QueuePosition};
use rialto_locks_service::{Group, values};
use rialto_node_base::background;
use rialto_protocol::api::{Envelope, ErrorCode, LockEntry, LockEntryBody, LockLine, LockQueue, LockQueues};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::sessions::{group, lease_id, lock_problem, rejected};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, switch};
use crate::http::ndjson::{Lines, stream_of};

/// Maximum length of a lock name. The rest of the key holds the lease id.
pub(super) const NAME_BYTES_MAX: usize = KEY_BYTES_MAX - 17;
/// Maximum number of concurrent lease lookups.
const CONCURRENT_LOOKUPS_MAX: usize = 32;
/// Longer waits are capped to this, which is effectively unlimited.
const WAIT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OneOptions {
    /// Keeps the response open, and sends one line per change.
    #[serde(default, deserialize_with = "switch")]
    follow: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EndOptions {
    /// The fencing token of the holder to evict. It guards against evicting a successor.
    token: Option<i64>,
}

pub async fn list(api: Shared) -> Result<Json<Envelope<LockQueues>>, Problem> {
    let group = group(&api).await?;
    group.fresh().await.map_err(lock_problem)?;
    let look = group.look_at_store(|store| {
        queue::names(store).into_iter().map(|name| (queue::queue(store, &name), name)).collect::<Vec<_>>()
    });
    let found = look.await.map_err(lock_problem)?;
    let queues = stream::iter(found)
        .map(|(taken, name)| timed(group.clone(), name, taken))
        .buffered(CONCURRENT_LOOKUPS_MAX)
        .collect();
    api.answer_with(LockQueues { queues: queues.await }).await
}

pub async fn one(
    api: Shared,
    Segment(name): Segment,
    Options(options): Options<OneOptions>,
) -> Result<Response, Problem> {
    let group = group(&api).await?;
    let name = named(name)?;
    group.fresh().await.map_err(lock_problem)?;
    if !options.follow {
        let asked = name.clone();
        let taken = group.look_at_store(move |store| queue::queue(store, &asked)).await.map_err(lock_problem)?;
        return Ok(api.answer_with(timed(group, name, taken).await).await?.into_response());
    }
    let permit = api.follower()?;
    let (lines, body) = Lines::open();
    let closing = api.closing.clone();
    background::spawn(async move {
        tokio::select! {
            () = follow(group, name, &lines) => {}
            () = lines.closed() => {}
            () = closing.cancelled() => {}
        }
        drop(permit);
    });
    Ok(stream_of(body))
}

/// Joins a queue and streams the progress. A client that disconnects leaves the queue.
pub async fn wait(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<LockEntryBody>,
) -> Result<Response, Problem> {
    let group = group(&api).await?;
    let (name, lease) = (named(name)?, lease_id(&body.session)?);
    group.permit_enqueue(&name, lease).await.map_err(rejected)?;
    let permit = api.follower()?;
    let place = group.enqueue(&name, lease, body.value.clone().into_bytes()).await.map_err(lock_problem)?;
    let (lines, sent) = Lines::open();
    let closing = api.closing.clone();
    background::spawn(async move {
        tokio::select! {
            line = held(&group, &place, &body, &lines, closing) => drop(lines.send(&line).await),
            () = lines.closed() => {}
        }
        drop(permit);
    });
    Ok(stream_of(sent))
}

/// Revokes the session of the holder or leader, which also releases everything else that the session holds. This is
/// how a user breaks a lock, so it accepts reserved names too.
pub async fn end(
    api: Shared,
    Segment(name): Segment,
    Options(options): Options<EndOptions>,
) -> Result<Json<Envelope<LockEntry>>, Problem> {
    let group = group(&api).await?;
    let name = named(name)?;
    let (_, oldest) = group.oldest(&name).await.map_err(lock_problem)?;
    // A value under this name holds no lock, and breaking it would delete the value.
    let oldest = oldest.filter(|oldest| !oldest.key.starts_with(values::PREFIX.as_bytes()));
    let holder = oldest.ok_or_else(|| Problem::not_found(format!("holder of {}", String::from_utf8_lossy(&name))))?;
    let taken = QueueEntry { lease: holder.lease, token: holder.create_revision, value: holder.value, ttl_seconds: 0 };
    let is_ended = match holder.lease {
        _ if options.token.is_some_and(|meant| meant != taken.token) => false,
        0 => group.take_away(&holder.key, taken.token).await.map_err(lock_problem)?,
        lease => group.revoke(lease).await.map(|()| true).map_err(lock_problem)?,
    };
    if !is_ended {
        let message = format!("{} now has a different holder", lossy_text(&name));
        return Err(Problem::new(ErrorCode::Conflict, message).hint("check the current holder and try again"));
    }
    api.answer_with(place_of(taken, None)).await
}

fn named(name: String) -> Result<Vec<u8>, Problem> {
    match name.len() {
        1..=NAME_BYTES_MAX => Ok(name.into_bytes()),
        _ => Err(Problem::invalid(format!("a lock name must be 1 to {NAME_BYTES_MAX} bytes long")).at("name")),
    }
}

/// Waits in the queue until the lock is held or the wait fails. Returns the last line of the response.
async fn held(
    group: &Group,
    place: &QueuePosition,
    body: &LockEntryBody,
    lines: &Lines,
    closing: CancellationToken,
) -> LockLine {
    let until = body.wait_ms.map(|ms| Instant::now() + Duration::from_millis(ms).min(WAIT_MAX));
    let (position_tx, mut before) = watch::channel(0);
    let mut waiting = pin!(group.wait_at(place, move |count| {
        position_tx.send_replace(count as u64);
    }));
    let error = loop {
        tokio::select! {
            biased;
            ended = &mut waiting => match ended {
                Ok(_) => {
                    let value = body.value.clone();
                    let (session, token) = (body.session.clone(), place.token);
                    return LockLine::Held(LockEntry { session, token, value, ttl_seconds: 0, left_ms: None });
                }
                Err(error) => break lock_problem(error),
            },
            Ok(()) = before.changed() => {
                let count = *before.borrow_and_update();
                if body.wait_ms == Some(0) {
                    break taken_by(group, place).await;
                }
                if !lines.send(&LockLine::Waiting(count)).await {
                    break Problem::going_down();
                }
            }
            () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some_and(|_| body.wait_ms != Some(0)) => {
                break Problem::new(ErrorCode::TimedOut, format!("timed out waiting for {}", lossy_text(&place.name)));
            }
            () = closing.cancelled() => break Problem::going_down(),
        }
    };
    LockLine::Failed(error.into_body())
}

/// Builds the error for a non-blocking attempt on a held lock.
async fn taken_by(group: &Group, place: &QueuePosition) -> Problem {
    let name = place.name.clone();
    let holder = match group.look_at_store(move |store| queue::queue(store, &name)).await {
        Ok(taken) => taken.into_iter().next().map(|taken| place_of(taken, None)),
        Err(error) => return lock_problem(error),
    };
    let by = match holder {
        Some(LockEntry { session, value, .. }) if value.is_empty() => format!(" by session {session}"),
        Some(LockEntry { value, .. }) => format!(" by {value}"),
        None => String::new(),
    };
    Problem::new(ErrorCode::Conflict, format!("{} is held{by}", lossy_text(&place.name)))
}

fn lossy_text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Sends the queue after every change, for as long as this peer is a voter.
async fn follow(group: Group, name: Vec<u8>, lines: &Lines) {
    let (mut revisions, mut status) = (group.revisions(), group.changes());
    let mut last = None;
    loop {
        revisions.borrow_and_update();
        let asked = name.clone();
        let Ok(taken) = group.look_at_store(move |store| queue::queue(store, &asked)).await else { return };
        if last.as_ref() != Some(&taken) {
            let places = taken.iter().cloned().map(|taken| place_of(taken, None)).collect();
            if !lines.send(&queue_of(&name, places)).await {
                return;
            }
            last = Some(taken);
        }
        tokio::select! {
            changed = revisions.changed() => if changed.is_err() { return },
            votes_no_more = status.wait_for(|status| !status.votes()) => {
                drop(votes_no_more);
                return;
            }
        }
    }
}

/// Returns a queue with the remaining time of each lease.
async fn timed(group: Group, name: Vec<u8>, taken: Vec<QueueEntry>) -> LockQueue {
    let places = stream::iter(taken).map(|taken| {
        let group = group.clone();
        async move {
            let state = group.look_at_lease(taken.lease).await.ok();
            place_of(taken, state.and_then(|state| u64::try_from(state.left_ms).ok()))
        }
    });
    let places: Vec<LockEntry> = places.buffered(CONCURRENT_LOOKUPS_MAX).collect().await;
    queue_of(&name, places)
}

fn queue_of(name: &[u8], places: Vec<LockEntry>) -> LockQueue {
    let mut places = places.into_iter();
    LockQueue { name: lossy_text(name), holder: places.next(), waiting: places.collect() }
}

fn place_of(taken: QueueEntry, left_ms: Option<u64>) -> LockEntry {
    let QueueEntry { lease, token, value, ttl_seconds } = taken;
    LockEntry { session: format!("{lease:x}"), token, value: lossy_text(&value), ttl_seconds, left_ms }
}
