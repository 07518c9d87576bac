//! `GET /v1/overview`: all machines with the caller's tasks, once or as a stream of changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use rialto_node_base::background;
use rialto_protocol::api::{Overview, PathStatus};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::http::error::Problem;
use crate::http::extract::{Options, switch};
use crate::http::ndjson::{accepts_gzip, compressed_stream_of, stream_of};
use crate::{Shared, cluster, usage};

/// The least time between two lines of a stream.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The longest time between two lines. It shows a client that the peer is alive.
const INTERVAL_MAX: Duration = Duration::from_secs(3);
/// The time for which a stream reuses the warnings and the paths.
const WARNINGS_AGE_MAX: Duration = Duration::from_secs(2);
/// A stream keeps a round trip until it has changed by this part of it, and by this many ms.
const ROUND_TRIP_STEP: (f64, f64) = (0.2, 2.0);
/// After an overview, the next one waits this many times as long as the brain's thread has worked.
const REST_FACTOR: u32 = 4;

/// The earliest time of the next overview. All requests share it, so that they cannot keep the brain from its work.
#[derive(Default)]
pub struct Pace(Mutex<Option<Instant>>);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OverviewOptions {
    /// Keeps the response open. The first line is complete, and each later one holds the changes.
    #[serde(default, deserialize_with = "switch")]
    follow: bool,
}

pub async fn read(
    api: Shared,
    headers: HeaderMap,
    Options(options): Options<OverviewOptions>,
) -> Result<Response, Problem> {
    let permit = api.follower()?;
    let mut changes = api.handle.changes();
    changes.mark_unchanged();
    let mut first = snapshot(&api).await?;
    let paths;
    (first.warnings, paths) = warnings_and_paths(&api).await?;
    set_paths(&mut first, &paths, &Overview::default());
    if !options.follow {
        return Ok(api.answer_with(first).await?.into_response());
    }
    // A slow client gets fewer lines, not a longer queue.
    let (sender, lines) = mpsc::channel(1);
    background::spawn(async move {
        tokio::select! {
            _ = follow(&api, first, paths, changes, &sender) => {}
            () = sender.closed() => {}
            () = api.closing.cancelled() => {}
        }
        drop(permit);
    });
    Ok(if accepts_gzip(&headers) { compressed_stream_of(lines) } else { stream_of(lines) })
}

/// Sends lines until the client or the brain has gone.
async fn follow(
    api: &Shared,
    mut sent: Overview,
    mut paths: Paths,
    mut changes: tokio::sync::watch::Receiver<rialto_node_driver::updates::Updates>,
    sender: &mpsc::Sender<Bytes>,
) -> Option<()> {
    send(sender, &sent).await?;
    let (mut sent_at, mut warned_at) = (Instant::now(), Instant::now());
    loop {
        sleep(INTERVAL_MIN).await;
        if let Ok(Err(_)) = timeout(INTERVAL_MAX, changes.changed()).await {
            return None;
        }
        let mut current = snapshot(api).await.ok()?;
        current.warnings.clone_from(&sent.warnings);
        if warned_at.elapsed() >= WARNINGS_AGE_MAX {
            (current.warnings, paths) = warnings_and_paths(api).await.ok()?;
            warned_at = Instant::now();
        }
        set_paths(&mut current, &paths, &sent);
        if current != sent || sent_at.elapsed() >= INTERVAL_MAX {
            send(sender, &current.changes_since(&sent)).await?;
            (sent, sent_at) = (current, Instant::now());
        }
    }
}

async fn send(sender: &mpsc::Sender<Bytes>, overview: &Overview) -> Option<()> {
    let mut line = serde_json::to_vec(overview).ok()?;
    line.push(b'\n');
    sender.send(line.into()).await.ok()
}

async fn snapshot(api: &Shared) -> Result<Overview, Problem> {
    let visible: Option<BTreeSet<String>> = usage::visible(api).await?;
    let mut next = api.overview_pace.0.lock().await;
    if let Some(next) = *next {
        sleep_until(next).await;
    }
    let read = api.read(move |view| {
        let began = std::time::Instant::now();
        let overview = view.overview(|name| visible.as_ref().is_none_or(|visible| visible.contains(name)));
        (overview, began.elapsed())
    });
    let (overview, took) = read.await?;
    *next = Some(Instant::now() + took * REST_FACTOR);
    Ok(overview)
}

/// The paths by the machines' keys in an overview.
type Paths = BTreeMap<String, PathStatus>;

async fn warnings_and_paths(api: &Shared) -> Result<(Vec<String>, Paths), Problem> {
    let typed = cluster::machines::status(api.clone()).await?.0.data;
    Ok((typed.status.warnings, typed.paths.into_iter().map(|row| (row.id, row.path)).collect()))
}

/// Keeps the round trips of `sent` where they have hardly changed. Otherwise every line would repeat every machine.
fn set_paths(overview: &mut Overview, paths: &Paths, sent: &Overview) {
    let (part, least_ms) = ROUND_TRIP_STEP;
    for (id, machine) in &mut overview.machines {
        let Some(mut path) = paths.get(id).cloned() else { continue };
        let before = sent.machines.get(id).and_then(|machine| machine.path.as_ref()?.round_trip_ms);
        if path
            .round_trip_ms
            .zip(before)
            .is_some_and(|(now, before)| (now - before).abs() < least_ms.max(part * before))
        {
            path.round_trip_ms = before;
        }
        path.address = None;
        machine.path = Some(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_real_change_of_a_path_is_sent() {
        let after = |sent: &Overview, round_trip_ms| {
            let (mut overview, mut path) = (Overview::default(), PathStatus::default());
            overview.machines.insert("a".into(), Default::default());
            path.round_trip_ms = round_trip_ms;
            set_paths(&mut overview, &Paths::from([("a".into(), path)]), sent);
            overview
        };
        for (before, now, is_sent) in
            [(0.2, Some(1.9), false), (100.0, Some(115.0), false), (100.0, Some(60.0), true), (0.2, None, true)]
        {
            let sent = after(&Overview::default(), Some(before));
            assert_eq!(after(&sent, now) != sent, is_sent, "{before} {now:?}");
        }
    }
}
