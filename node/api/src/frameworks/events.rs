//! `GET /v1/frameworks/{framework}/events`: the changes of a framework's tasks, one JSON value per line.
//!
//! The events stay in the framework's table. A stream holds only its cursor and a few pages, however slow its reader is.

use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::body::Bytes;
use axum::response::Response;
use rialto_node_base::background;
use rialto_node_base::pool::Permit;
use rialto_node_driver::updates::Updates;
use rialto_protocol::api::{FrameworkEvent, FrameworkEvents, LogLine};
use rialto_protocol::framework::Refusal;
use rialto_protocol::model::namespace::qualify;
use serde::Deserialize;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::check_name;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment, switch};
use crate::http::ndjson::stream_of;
use crate::http::tcp_socket::TcpSocket;

/// The maximum number of events that are read from the brain and sent at once.
const PAGE_EVENTS: usize = 512;
/// The maximum number of pages queued for a slow client.
const PAGES_QUEUED_MAX: usize = 2;
/// The interval between the empty lines of an idle stream.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which a stream keeps its framework alive. It is below the shortest `failover_seconds`.
const TOUCH_INTERVAL: Duration = Duration::from_millis(500);
/// How long this peer waits for a cursor or an epoch that the client has received from another peer.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// A TCP client that accepts no data for this long is disconnected, so that it stops keeping its framework alive.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EventOptions {
    /// The cursor after which to start. The default is that of the last acknowledged event.
    after: Option<String>,
    /// Keeps the stream open for new events.
    #[serde(default, deserialize_with = "switch")]
    follow: bool,
    /// Ends the stream with an error once a newer epoch exists.
    epoch: Option<u64>,
}

pub async fn read(
    api: Shared,
    Segment(name): Segment,
    Options(EventOptions { after, follow, epoch }): Options<EventOptions>,
    socket: Option<Extension<TcpSocket>>,
) -> Result<Response, Problem> {
    check_name(&name)?;
    let permit = api.follower()?;
    if let Some(Extension(socket)) = socket {
        socket.close_when_stalled(STALL_TIMEOUT);
    }
    let changes = api.handle.changes();
    let key = qualify(api.namespace(), &name);
    let mut reader = Reader { api, name, key, cursor: after, epoch, changes, seen: 0 };
    let first = reader.next_page().await?;
    reader.api.keep_alive(&reader.name).await;
    let (pages, body) = mpsc::channel(PAGES_QUEUED_MAX);
    background::spawn(stream(reader, first, follow, pages, permit));
    Ok(stream_of(body))
}

/// Sends events and keeps the framework alive, until the stream ends or the client disconnects.
async fn stream(mut reader: Reader, first: FrameworkEvents, follow: bool, pages: mpsc::Sender<Bytes>, _permit: Permit) {
    let (api, name) = (reader.api.clone(), reader.name.clone());
    let ended = tokio::select! {
        ended = reader.send(first, follow, &pages) => ended,
        never = keep_alive(&api, &name) => match never {},
        () = pages.closed() => Ok(()),
        () = api.closing.cancelled() => Err(Problem::going_down()),
    };
    if let Err(problem) = ended
        && let Ok(line) = serde_json::to_string(&LogLine::Failed(problem.into_body()))
    {
        let _ = pages.send(Bytes::from(line + "\n")).await;
    }
}

async fn keep_alive(api: &Shared, name: &str) -> Infallible {
    loop {
        sleep(TOUCH_INTERVAL).await;
        api.keep_alive(name).await;
    }
}

/// A position in the events of one framework.
struct Reader {
    api: Shared,
    name: String,
    /// The framework's name in change notifications.
    key: String,
    cursor: Option<String>,
    epoch: Option<u64>,
    changes: watch::Receiver<Updates>,
    /// The number of the last notification before the latest read.
    seen: u64,
}

impl Reader {
    /// Sends `page` and the pages after it.
    async fn send(
        &mut self,
        mut page: FrameworkEvents,
        follow: bool,
        pages: &mpsc::Sender<Bytes>,
    ) -> Result<(), Problem> {
        let mut heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        loop {
            if !page.events.is_empty() || Instant::now() >= heartbeat_at {
                if pages.send(encode(&page.events)).await.is_err() {
                    return Ok(());
                }
                heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
            }
            let is_caught_up = page.events.len() < PAGE_EVENTS;
            if page.is_over || (is_caught_up && !follow) {
                return Ok(());
            }
            if is_caught_up {
                timeout_at(heartbeat_at, self.changed()).await.unwrap_or(Ok(()))?;
            }
            page = self.next_page().await?;
        }
    }

    /// Reads the next events. If the client knows more than this peer, it waits for the peer to catch up.
    async fn next_page(&mut self) -> Result<FrameworkEvents, Problem> {
        let deadline = Instant::now() + self.api.handle.exchange_time(CATCH_UP_TIMEOUT);
        loop {
            let read = self.read().await?;
            let is_behind = match &read {
                // The client may have opened the framework again at another peer.
                Ok(page) => page.is_over && self.epoch.is_some_and(|epoch| epoch > page.epoch),
                Err(Refusal::NotFound(_)) => self.cursor.is_some() || self.epoch.is_some(),
                Err(refusal) => *refusal == Refusal::CursorUnknown,
            };
            let left = deadline.saturating_duration_since(Instant::now());
            if is_behind && !left.is_zero() {
                timeout(left, self.changed()).await.unwrap_or(Ok(()))?;
                continue;
            }
            let page = read?;
            if let Some(given) = self.epoch.filter(|given| *given < page.epoch) {
                return Err(Refusal::StaleEpoch { given, current: page.epoch }.into());
            }
            self.cursor = Some(page.cursor.clone());
            return Ok(page);
        }
    }

    async fn read(&mut self) -> Result<Result<FrameworkEvents, Refusal>, Problem> {
        self.seen = self.changes.borrow_and_update().count();
        let (caller, name, cursor) = (self.api.caller.clone(), self.name.clone(), self.cursor.clone());
        let read = self.api.handle.watch_view(move |view| {
            let view = view.in_namespace(&caller.scope.namespace);
            view.framework_events(&name, cursor.as_deref(), PAGE_EVENTS)
        });
        read.await.ok_or_else(Problem::going_down)
    }

    /// Waits until the framework may have changed since the latest read.
    async fn changed(&mut self) -> Result<(), Problem> {
        loop {
            self.changes.changed().await.map_err(|_| Problem::going_down())?;
            let updates = self.changes.borrow_and_update();
            if updates.since(self.seen).holds(&self.key) {
                return Ok(());
            }
            self.seen = updates.count();
        }
    }
}

/// Encodes one line per event. Without events, the result is an empty line.
fn encode(events: &[FrameworkEvent]) -> Bytes {
    let mut lines = Vec::new();
    for event in events {
        // The event has only string keys, so writing it to memory cannot fail.
        let _ = serde_json::to_writer(&mut lines, event);
        lines.push(b'\n');
    }
    if lines.is_empty() {
        lines.push(b'\n');
    }
    lines.into()
}
