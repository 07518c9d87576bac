//! Reads one log.

use std::io;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::Request;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::stream::{BoxStream, StreamExt};
use rialto_protocol::api::{ErrorCode, LogLine};
use rialto_protocol::ids::ClaimId;
use rialto_protocol::view::ClaimAt;
use tokio::time::sleep;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::cursor::{Line, Place, is_passing};
use super::store::{LogStream, Part};
use crate::api::Api;
use crate::api::http::error::Problem;
use crate::api::http::forward::refusal;
use crate::api::http::ndjson::Lines;
use crate::api::tasks::progress::has_ended;
use crate::api::tasks::watch::Watching;

/// The longest line that another peer may send.
const LINE_BYTES_MAX: usize = 1 << 20;
/// How long a log that has ended may keep its reader waiting for the next piece.
const REST_WITHIN: Duration = Duration::from_secs(10);
/// A log that was lost on its way is asked for again so often,
const LOST_AGAIN: Duration = Duration::from_secs(1);
/// and after so long it is said that it is lost.
const LOST_MAX: Duration = Duration::from_secs(60);

/// Where a claim's output comes from.
pub enum Source {
    Here(LogStream),
    /// Lines as they are to be sent on.
    There(BoxStream<'static, io::Result<String>>),
}

/// Opens a claim's log. That it cannot be read is told here, and not by silence.
pub async fn open(api: &Api, claim: &ClaimAt, part: Part, following: bool) -> Result<Source, Problem> {
    if claim.owner == api.me {
        if following {
            return Ok(Source::Here(api.logs.follow(claim.claim, part)));
        }
        let mut stream = api.logs.read(claim.claim, part);
        return match stream.next().await {
            None => Ok(Source::Here(futures::stream::empty().boxed())),
            Some(Ok(first)) => Ok(Source::Here(futures::stream::iter([Ok(first)]).chain(stream).boxed())),
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound && claim.row.started_at.is_none() => {
                Ok(Source::Here(futures::stream::empty().boxed()))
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
        return Err(refusal(response).await);
    }
    let bytes = response.into_body().into_data_stream().map(|chunk| chunk.map_err(io::Error::other));
    let lines = FramedRead::new(StreamReader::new(bytes), LinesCodec::new_with_max_length(LINE_BYTES_MAX));
    Ok(Source::There(lines.map(|line| line.map_err(io::Error::other)).boxed()))
}

pub fn check_reachable(api: &Api, claim: &ClaimAt) -> Result<(), Problem> {
    if claim.owner == api.me || claim.reachable {
        return Ok(());
    }
    let (task, machine) = (&claim.row.task, &claim.owner_name);
    Err(Problem::unreachable(machine, format!("the log of {task} is on {machine}, which cannot be reached")))
}

fn unreadable(claim: &ClaimAt, error: &io::Error) -> Problem {
    let (task, machine) = (&claim.row.task, &claim.owner_name);
    let problem = match error.kind() {
        io::ErrorKind::NotFound => Problem::not_found(format!("{machine} keeps the log of {task} no longer: it was")),
        _ => Problem::unreachable(machine, format!("the log of {task} on {machine} cannot be read: {error}")),
    };
    problem.at(machine)
}

/// A log that is read on when its machine is back.
pub struct Away {
    pub claim: ClaimId,
    pub place: Place,
    /// The look that showed its machine as down.
    pub seen_at: u64,
}

/// Sends everything that a claim prints, and follows it where it is `watching`: also past a new start of its machine's
/// peer. A machine that is down is not waited for here.
pub async fn print(
    api: &Api,
    claim: &ClaimAt,
    mut place: Place,
    mut watching: Option<Watching>,
    lines: &Lines,
) -> Option<Away> {
    // Since when nothing new has come.
    let mut lost: Option<Instant> = None;
    loop {
        let part = place.ask();
        let before = place;
        let poured = match open(api, claim, part, watching.is_some()).await {
            Ok(source) => pour(api, claim, source, &mut place, &mut watching, lines).await,
            Err(problem) => Poured::Lost(problem),
        };
        let problem = match poured {
            Poured::All => return None,
            // The claim is known before its log is made: whatever happens to it next may bring the log.
            Poured::NotYet => match changed(&mut watching).await {
                true => continue,
                false => return None,
            },
            Poured::Lost(problem) => problem,
        };
        let now = watching.as_ref().and_then(|watching| Some((watching.seen.at, claim_of(watching, claim)?)));
        let Some((seen_at, now)) = now.filter(|_| is_passing(problem.body().code)) else {
            lines.fail(problem).await;
            return None;
        };
        if !now.reachable {
            lines.fail(problem).await;
            return Some(Away { claim: claim.claim, place, seen_at });
        }
        let has_ended = has_ended(&now.row);
        if place.is_beyond(&before) {
            lost = None;
        }
        let is_long = lost.get_or_insert_with(Instant::now).elapsed() > LOST_MAX;
        if is_long || has_ended && place.is_untouched() {
            lines.fail(problem).await;
            if has_ended {
                return None;
            }
            lost = None;
        }
        tokio::select! {
            () = sleep(LOST_AGAIN) => {}
            () = last_news(&mut watching) => return None,
            () = lines.closed() => return None,
        }
    }
}

pub enum Poured {
    /// Everything that will ever come, or that anybody wants.
    All,
    /// Nothing: there is no log yet.
    NotYet,
    /// There is more, and it does not come.
    Lost(Problem),
}

/// Sends what comes from a source. While it is followed, its end and its machine's are looked out for.
pub async fn pour(
    api: &Api,
    claim: &ClaimAt,
    mut source: Source,
    place: &mut Place,
    watching: &mut Option<Watching>,
    lines: &Lines,
) -> Poured {
    loop {
        let now = watching.as_ref().and_then(|watching| claim_of(watching, claim)).cloned();
        let has_ended = now.as_ref().is_none_or(|now| has_ended(&now.row));
        if let Some(problem) = now.as_ref().and_then(|now| check_reachable(api, now).err()) {
            return Poured::Lost(problem);
        }
        let line = tokio::select! {
            line = source.next(claim) => line,
            // Without its peer's brain nothing is known of the claim any more: the stream goes on by itself.
            changed = changed(watching) => {
                if !changed {
                    *watching = None;
                }
                continue;
            }
            // A log that goes on may be silent for years; one that has ended may not.
            () = sleep(REST_WITHIN), if has_ended => {
                let message = format!("the rest of what {} printed did not arrive in time", claim.row.task);
                lines.fail(Problem::new(ErrorCode::TimedOut, message).at(&claim.owner_name)).await;
                return Poured::All;
            }
            () = lines.closed() => return Poured::All,
        };
        let is_far = matches!(source, Source::There(_));
        match line {
            None => return Poured::All,
            Some(Ok(line)) => {
                let passed = if is_far { place.pass(&line) } else { Line::New };
                match passed {
                    Line::New if lines.send_raw(line).await => {}
                    Line::New => return Poured::All,
                    Line::Known => {}
                    Line::Lost(problem) => return Poured::Lost(problem),
                }
            }
            Some(Err(error)) if is_far => return Poured::Lost(unreadable(claim, &error)),
            Some(Err(error)) => {
                let no_log = error.kind() == io::ErrorKind::NotFound;
                match now {
                    Some(_) if no_log && !has_ended => return Poured::NotYet,
                    // It never began, and so never printed anything.
                    Some(now) if no_log && now.row.started_at.is_none() => {}
                    _ => {
                        lines.fail(unreadable(claim, &error)).await;
                    }
                }
                return Poured::All;
            }
        }
    }
}

/// Waits for news of what is watched; for ever where nothing is.
async fn changed(watching: &mut Option<Watching>) -> bool {
    match watching {
        Some(watching) => watching.changed().await,
        None => std::future::pending().await,
    }
}

/// Keeps up with what is watched, until nothing more will come of it.
async fn last_news(watching: &mut Option<Watching>) {
    while changed(watching).await {}
}

impl Source {
    /// The next line, its end included.
    async fn next(&mut self, claim: &ClaimAt) -> Option<io::Result<Bytes>> {
        match self {
            Source::Here(stream) => {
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
            Source::There(lines) => Some(lines.next().await?.map(|mut line| {
                line.push('\n');
                line.into()
            })),
        }
    }
}

/// What a watching reader needs to know of one claim.
fn claim_of<'a>(watching: &'a Watching, claim: &ClaimAt) -> Option<&'a ClaimAt> {
    watching.seen.claims.iter().find(|other| other.claim == claim.claim)
}
