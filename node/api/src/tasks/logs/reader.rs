//! Streams the log of one claim from this machine or from its owner, and resumes after interruptions.

use std::io;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::Request;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::stream::{BoxStream, StreamExt};
use rialto_protocol::api::{ErrorCode, LogLine};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::view::ClaimAt;
use tokio::time::sleep;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::cursor::{Line, LogCursor, is_transient};
use super::store::{LogRange, LogStream};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::forward::error_response;
use crate::http::ndjson::Lines;
use crate::tasks::progress::has_ended;
use crate::tasks::watch::Watcher;

/// Maximum length of a line from another peer.
const LINE_BYTES_MAX: usize = 1 << 20;
/// Timeout for the next chunk of the log of an ended claim.
const ENDED_LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts to resume an interrupted log.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// An interruption that lasts this long is reported to the client.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The source of a claim's output.
pub enum Source {
    Local(LogStream),
    /// Encoded lines from another peer, ready to pass on.
    Remote(BoxStream<'static, io::Result<String>>),
}

/// Opens a claim's log. An unreadable log is an error, not an empty stream.
pub async fn open(api: &Shared, claim: &ClaimAt, part: LogRange, following: bool) -> Result<Source, Problem> {
    if claim.owner == api.me {
        if following {
            return Ok(Source::Local(api.logs.follow(claim.claim, part)));
        }
        let mut stream = api.logs.read(claim.claim, part);
        return match stream.next().await {
            None => Ok(Source::Local(futures::stream::empty().boxed())),
            Some(Ok(first)) => Ok(Source::Local(futures::stream::iter([Ok(first)]).chain(stream).boxed())),
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound && claim.row.started_at.is_none() => {
                Ok(Source::Local(futures::stream::empty().boxed()))
            }
            Some(Err(error)) => Err(unreadable(claim, &error)),
        };
    }
    check_reachable(api, claim)?;
    let mut path = format!("/v1/logs/{}?follow={following}", claim.claim.hex());
    for (key, value) in [("tail", part.tail.map(|tail| tail as u64)), ("since", part.since), ("until", part.until)] {
        path += &value.map(|value| format!("&{key}={value}")).unwrap_or_default();
    }
    let request = Request::get(path).body(Body::empty()).map_err(|error| Problem::invalid(error.to_string()))?;
    let response = api.peers.call(claim.owner, request).await.map_err(|error| {
        Problem::unreachable(&claim.owner_name, format!("{} cannot be reached: {error}", claim.owner_name))
    })?;
    if !response.status().is_success() {
        return Err(error_response(response).await);
    }
    let bytes = response.into_body().into_data_stream().map(|chunk| chunk.map_err(io::Error::other));
    let lines = FramedRead::new(StreamReader::new(bytes), LinesCodec::new_with_max_length(LINE_BYTES_MAX));
    Ok(Source::Remote(lines.map(|line| line.map_err(io::Error::other)).boxed()))
}

pub fn check_reachable(api: &Shared, claim: &ClaimAt) -> Result<(), Problem> {
    if claim.owner == api.me || claim.reachable {
        return Ok(());
    }
    let (task, machine) = (&claim.row.task, &claim.owner_name);
    Err(Problem::unreachable(machine, format!("the log of {task} is on {machine}, which cannot be reached")))
}

fn unreadable(claim: &ClaimAt, error: &io::Error) -> Problem {
    let (task, machine) = (&claim.row.task, &claim.owner_name);
    let problem = match error.kind() {
        io::ErrorKind::NotFound => Problem::not_found(format!("log of {task} (no longer kept on {machine})")),
        _ => Problem::unreachable(machine, format!("cannot read the log of {task} on {machine}: {error}")),
    };
    problem.at(machine)
}

/// A log that is resumed when its machine is reachable again.
pub struct SuspendedLog {
    pub claim: ClaimId,
    pub cursor: LogCursor,
    /// The number of the snapshot that showed the machine as down.
    pub seen_at: u64,
}

/// Sends a claim's output. With a watcher it follows the log, even across a restart of the remote peer. If the machine
/// is down, it returns the position to resume from.
pub async fn print(
    api: &Shared,
    claim: &ClaimAt,
    mut cursor: LogCursor,
    mut watcher: Option<Watcher>,
    lines: &Lines,
) -> Option<SuspendedLog> {
    // The start of the current interruption.
    let mut lost: Option<Instant> = None;
    loop {
        let part = cursor.next_range();
        let before = cursor;
        let relayed = match open(api, claim, part, watcher.is_some()).await {
            Ok(source) => relay(api, claim, source, &mut cursor, &mut watcher, lines).await,
            Err(problem) => RelayEnd::Lost(problem),
        };
        let problem = match relayed {
            RelayEnd::All => return None,
            // A claim is known before its log exists. Retry after the claim's next change.
            RelayEnd::NotYet => match changed(&mut watcher).await {
                true => continue,
                false => return None,
            },
            RelayEnd::Lost(problem) => problem,
        };
        let now = watcher.as_ref().and_then(|watcher| Some((watcher.seen.at, claim_of(watcher, claim)?)));
        let Some((seen_at, now)) = now.filter(|_| is_transient(problem.body().code)) else {
            lines.fail(problem).await;
            return None;
        };
        if !now.reachable {
            lines.fail(problem).await;
            return Some(SuspendedLog { claim: claim.claim, cursor, seen_at });
        }
        let has_ended = has_ended(&now.row);
        if cursor.is_beyond(&before) {
            lost = None;
        }
        let is_long = lost.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX;
        if is_long || has_ended && cursor.is_untouched() {
            lines.fail(problem).await;
            if has_ended {
                return None;
            }
            lost = None;
        }
        tokio::select! {
            () = sleep(RETRY_INTERVAL) => {}
            () = watch_until_closed(&mut watcher) => return None,
            () = lines.closed() => return None,
        }
    }
}

pub enum RelayEnd {
    /// The log is complete, or the client has disconnected.
    All,
    /// The log does not exist yet.
    NotYet,
    /// The log was interrupted.
    Lost(Problem),
}

/// Copies lines from a source to the client. When following, it also watches for the end of the claim and the loss of
/// its machine.
pub async fn relay(
    api: &Shared,
    claim: &ClaimAt,
    mut source: Source,
    cursor: &mut LogCursor,
    watcher: &mut Option<Watcher>,
    lines: &Lines,
) -> RelayEnd {
    loop {
        let now = watcher.as_ref().and_then(|watcher| claim_of(watcher, claim)).cloned();
        let has_ended = now.as_ref().is_none_or(|now| has_ended(&now.row));
        if let Some(problem) = now.as_ref().and_then(|now| check_reachable(api, now).err()) {
            return RelayEnd::Lost(problem);
        }
        let line = tokio::select! {
            line = source.next(claim) => line,
            // Once the brain has stopped, the claim's state is unknown. Keep streaming without it.
            changed = changed(watcher) => {
                if !changed {
                    *watcher = None;
                }
                continue;
            }
            // A running task may be silent indefinitely, but the log of an ended task must arrive promptly.
            () = sleep(ENDED_LOG_TIMEOUT), if has_ended => {
                let message = format!("timed out waiting for the remaining output of {}", claim.row.task);
                lines.fail(Problem::new(ErrorCode::TimedOut, message).at(&claim.owner_name)).await;
                return RelayEnd::All;
            }
            () = lines.closed() => return RelayEnd::All,
        };
        let is_remote = matches!(source, Source::Remote(_));
        match line {
            None => return RelayEnd::All,
            Some(Ok(line)) => {
                let passed = if is_remote { cursor.pass(&line) } else { Line::New };
                match passed {
                    Line::New if lines.send_raw(line).await => {}
                    Line::New => return RelayEnd::All,
                    Line::Known => {}
                    Line::Lost(problem) => return RelayEnd::Lost(problem),
                }
            }
            Some(Err(error)) if is_remote => return RelayEnd::Lost(unreadable(claim, &error)),
            Some(Err(error)) => {
                let no_log = error.kind() == io::ErrorKind::NotFound;
                match now {
                    Some(_) if no_log && !has_ended => return RelayEnd::NotYet,
                    // The task never started, so it has no output.
                    Some(now) if no_log && now.row.started_at.is_none() => {}
                    _ => {
                        lines.fail(unreadable(claim, &error)).await;
                    }
                }
                return RelayEnd::All;
            }
        }
    }
}

/// Waits for the watcher's next snapshot. Without a watcher it never returns.
async fn changed(watcher: &mut Option<Watcher>) -> bool {
    match watcher {
        Some(watcher) => watcher.changed().await,
        None => std::future::pending().await,
    }
}

/// Keeps the watcher current until the peer shuts down.
async fn watch_until_closed(watcher: &mut Option<Watcher>) {
    while changed(watcher).await {}
}

impl Source {
    /// Returns the next line, including its newline.
    async fn next(&mut self, claim: &ClaimAt) -> Option<io::Result<Bytes>> {
        match self {
            Source::Local(stream) => {
                let chunk = match stream.next().await? {
                    Ok(chunk) => chunk,
                    Err(error) => return Some(Err(error)),
                };
                let (task, data) = (claim.row.task.clone(), STANDARD.encode(&chunk.data));
                let line = LogLine::Output { task, stream: chunk.stream.into(), at: chunk.at, data };
                Some(serde_json::to_vec(&line).map_err(io::Error::other).map(|mut line| {
                    line.push(b'\n');
                    line.into()
                }))
            }
            Source::Remote(lines) => Some(lines.next().await?.map(|mut line| {
                line.push('\n');
                line.into()
            })),
        }
    }
}

/// Finds a claim in the watcher's current snapshot.
fn claim_of<'a>(watcher: &'a Watcher, claim: &ClaimAt) -> Option<&'a ClaimAt> {
    watcher.seen.claims.iter().find(|other| other.claim == claim.claim)
}
