//! `GET /v1/apps/{app}/events`: an app's events from all peers.
//!
//! The response is a list, an NDJSON stream or server-sent events (WHATWG HTML, section 9.2). A client can resume at
//! any peer with the id of the last event it received.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use rialto_node_base::background;
use rialto_node_base::pool::Permit;
use rialto_protocol::api::{AppEvent, AppEvents};
use rialto_protocol::view::cursor::Cursor;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::no_such_app;
use super::validate::check_app_name;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment, switch};
use crate::http::ndjson::{LINES_MAX, stream_of};
use crate::tasks::watch::Watcher;

const SSE: &str = "text/event-stream";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Keeps the response open, and sends one event per line.
    #[serde(default, deserialize_with = "switch")]
    follow: bool,
    /// The `next` cursor or the `id` of the last event that the client has.
    after: Option<String>,
}

pub async fn list(
    api: Shared,
    Segment(app): Segment,
    Options(options): Options<ListOptions>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    check_app_name(&app)?;
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let sse = header(header::ACCEPT.as_str()).is_some_and(|kinds| kinds.contains(SSE));
    let mut cursor = Cursor::of(header("last-event-id").or(options.after.as_deref()).unwrap_or_default());
    if !options.follow && !sse {
        let found = move |view: rialto_protocol::view::View<'_>| {
            let held = view.events(&app);
            if held.is_empty() && view.app(&app).is_none() {
                return Err(no_such_app(&app));
            }
            let mut events = cursor.read(held);
            // A list is received whole, so only its last event needs a cursor.
            events.iter_mut().rev().skip(1).for_each(|event| event.next = None);
            Ok(AppEvents { events })
        };
        return Ok(api.answer(found).await?.into_response());
    }
    let permit = api.follower()?;
    let watcher = api.watch(&app).await?;
    let (sender, lines) = mpsc::channel(LINES_MAX);
    background::spawn(follow(api.clone(), app, cursor, watcher, sse, sender, permit));
    if !sse {
        return Ok(stream_of(lines));
    }
    let body = Body::from_stream(ReceiverStream::new(lines).map(Ok::<_, Infallible>));
    Ok(([(header::CONTENT_TYPE, SSE), (header::CACHE_CONTROL, "no-store")], body).into_response())
}

/// Sends every event after the cursor exactly once, including events that arrive later.
async fn follow(
    api: Shared,
    app: String,
    mut cursor: Cursor,
    mut watcher: Watcher,
    sse: bool,
    lines: mpsc::Sender<Bytes>,
    _permit: Permit,
) {
    loop {
        let name = app.clone();
        let Ok(held) = api.read(move |view| view.events(&name)).await else { return };
        for event in cursor.read(held) {
            let Some(line) = line(event, sse) else { continue };
            if lines.send(line).await.is_err() {
                return;
            }
        }
        tokio::select! {
            changed = watcher.changed() => if !changed { return },
            () = lines.closed() => return,
            () = api.closing.cancelled() => return,
        }
    }
}

/// Formats one event. A server-sent event uses the cursor as its id, which a browser sends back on reconnect.
fn line(mut event: AppEvent, sse: bool) -> Option<Bytes> {
    let next = event.next.take_if(|_| sse).unwrap_or_default();
    let json = serde_json::to_string(&event).ok()?;
    Some(match sse {
        true => format!("id: {next}\nevent: {}\ndata: {json}\n\n", event.what).into(),
        false => format!("{json}\n").into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_formatted_as_ndjson_or_sse() {
        let event = AppEvent {
            id: "1-a-2".into(),
            at: "2026-01-01T00:00:00.000Z".into(),
            machine: "m1".into(),
            what: "rollout".into(),
            subject: "shop.web".into(),
            text: "two\nlines".into(),
            next: Some("~1-a-2".into()),
        };
        let text = |sse| String::from_utf8(line(event.clone(), sse).unwrap().to_vec()).unwrap();
        assert!(text(true).starts_with("id: ~1-a-2\nevent: rollout\ndata: {"));
        assert_eq!((text(true).lines().count(), text(false).lines().count()), (4, 1));
    }
}
