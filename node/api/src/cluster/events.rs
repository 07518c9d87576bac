//! `GET /v1/events`: lists or follows this peer's local events of the caller's namespace.
//!
//! Events about machines and the cluster are listed with the default namespace, for cluster administrators only.

use axum::body::Bytes;
use axum::response::{IntoResponse, Response};
use rialto_node_base::background;
use rialto_node_base::pool::Permit;
use rialto_protocol::api::{EventRow, Events as EventRows};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::namespace::unqualify;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, switch};
use crate::http::ndjson::{LINES_MAX, stream_of};

/// The kinds of events that are about a namespace's own objects.
const NAMESPACE_KINDS: &str = "autoscaled,certificate,changed,conflict,deployed,dispatched,exited,failed,framework,\
    healthy,login,lost,missed,ordered,overlap,placed,preempted,removed,resized,restarted,rolled back,rollout,scaled,\
    secret,sleeping,stopped,superseded,unhealthy,volume,woken,cancelled";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Keeps the response open, and sends one event per line.
    #[serde(default, deserialize_with = "switch")]
    follow: bool,
    /// The `id` of the last event that the client has.
    #[serde(default)]
    after: u64,
}

pub async fn list(api: Shared, Options(options): Options<ListOptions>) -> Result<Response, Problem> {
    let audience =
        Audience { source: api.read(|view| view.event_source()).await?, is_admin: api.caller.is_cluster_admin };
    if !options.follow {
        let events = api.events.after(options.after).into_iter().filter_map(|event| audience.select(event)).collect();
        return Ok(api.answer_with(EventRows { events }).await?.into_response());
    }
    let permit = api.follower()?;
    let (sender, lines) = mpsc::channel(LINES_MAX);
    background::spawn(follow(api, audience, options.after, sender, permit));
    Ok(stream_of(lines))
}

/// Selects the events that a caller may see.
struct Audience {
    /// The qualifier in the subjects of the caller's namespace.
    source: String,
    is_admin: bool,
}

impl Audience {
    /// Returns the event with the subject that users know, if the caller may see it.
    fn select(&self, event: EventRow) -> Option<EventRow> {
        let (source, subject) = unqualify(&event.subject);
        let is_own = source != NAMESPACE || NAMESPACE_KINDS.split(',').any(|kind| kind == event.what);
        let subject = (source == self.source && (is_own || self.is_admin)).then(|| subject.to_string())?;
        Some(EventRow { subject, ..event })
    }
}

async fn follow(api: Shared, audience: Audience, mut after: u64, lines: mpsc::Sender<Bytes>, _permit: Permit) {
    let mut changes = api.events.changes();
    loop {
        changes.borrow_and_update();
        for event in api.events.after(after) {
            after = event.id;
            let Some(event) = audience.select(event) else { continue };
            let Ok(mut line) = serde_json::to_vec(&event) else { continue };
            line.push(b'\n');
            if lines.send(line.into()).await.is_err() {
                return;
            }
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = lines.closed() => return,
            () = api.closing.cancelled() => return,
        }
    }
}
