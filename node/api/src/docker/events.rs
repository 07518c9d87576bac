//! The event stream. Events are the differences between consecutive inventories, so there is no history, and a state
//! that lasts very briefly may produce none.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use rialto_node_base::background;
use serde_json::json;
use tokio::time::sleep;

use super::cache::AGE_MAX;
use super::inventory::{Inventory, Labels, Service, Task};
use super::query::Query;
use super::swarm::service_spec;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::ndjson::{Lines, stream_of};

/// The shortest time between two inventories of one stream.
const INTERVAL: Duration = Duration::from_millis(200);

struct Event<'a> {
    kind: &'static str,
    action: String,
    id: &'a str,
    name: &'a str,
    attributes: Labels,
}

pub async fn stream(api: Shared, query: Query) -> Result<Response, Problem> {
    query.allow_filters(&["container", "event", "image", "label", "scope", "service", "type"])?;
    let seconds = |text: &str| text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let invalid = || Problem::invalid("until must be a time in seconds since the Unix epoch");
    let until = query.parameter("until").map(|text| seconds(text).ok_or_else(invalid)).transpose()?;
    let permit = api.follower()?;
    let first = match api.docker.take_listing(&api) {
        Some(listed) => listed,
        None => api.docker.inventory(&api).await?,
    };
    let (lines, body) = Lines::open();
    background::spawn(async move {
        let _permit = permit;
        let end = async {
            match until {
                Some(until) => sleep(until.saturating_sub(now())).await,
                None => pending().await,
            }
        };
        tokio::select! {
            _ = follow(&api, &query, first, &lines) => {}
            () = end => {}
            () = lines.closed() => {}
            () = api.closing.cancelled() => {}
        }
    });
    Ok(stream_of(body))
}

/// The time since the Unix epoch.
fn now() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Sends events until the client or the brain is gone.
async fn follow(api: &Shared, query: &Query, mut before: Arc<Inventory>, lines: &Lines) -> Option<()> {
    let mut changes = api.handle.changes();
    loop {
        changes.mark_unchanged();
        let after = api.docker.inventory(api).await.ok()?;
        for line in encoded(&before, &after, query) {
            lines.send_raw(line.into()).await.then_some(())?;
        }
        before = after;
        sleep(INTERVAL).await;
        tokio::select! {
            changed = changes.changed() => changed.ok()?,
            () = sleep(AGE_MAX), if !before.is_complete => {}
        }
    }
}

fn encoded(before: &Inventory, after: &Inventory, query: &Query) -> Vec<String> {
    if std::ptr::eq(before, after) {
        return Vec::new();
    }
    let events = service_events(before, after).into_iter().chain(container_events(before, after));
    events.filter(|event| event.matches(query)).map(|event| event.encode()).collect()
}

fn service_events<'a>(before: &'a Inventory, after: &'a Inventory) -> Vec<Event<'a>> {
    let event = |action: &str, service: &'a Service| {
        let attributes = Labels::from([("name".to_string(), service.name.clone())]);
        Event { kind: "service", action: action.into(), id: &service.id, name: &service.name, attributes }
    };
    let mut gone: BTreeMap<&str, &Service> = before.services.iter().map(|one| (one.id.as_str(), one)).collect();
    let mut events = Vec::new();
    for service in &after.services {
        let differs = |old: &Service| {
            old.spec != service.spec && service_spec(&before.cluster, old) != service_spec(&after.cluster, service)
        };
        match gone.remove(service.id.as_str()) {
            None => events.push(event("create", service)),
            Some(old) if differs(old) => events.push(event("update", service)),
            Some(_) => {}
        }
    }
    events.extend(gone.into_values().map(|service| event("remove", service)));
    events
}

fn container_events<'a>(before: &'a Inventory, after: &'a Inventory) -> Vec<Event<'a>> {
    let by_id = |inventory: &'a Inventory| -> BTreeMap<&'a str, (&'a Service, &'a Task)> {
        inventory.tasks().map(|pair| (pair.1.container_id.as_str(), pair)).collect()
    };
    let (old, new) = (by_id(before), by_id(after));
    let mut events = Vec::new();
    let mut add = |action: &str, (service, task): (&'a Service, &'a Task)| {
        let mut attributes = task.labels.clone();
        attributes.insert("name".into(), task.container_name.clone());
        attributes.insert("image".into(), service.spec.image.clone());
        attributes.extend(task.claim.exit_code.map(|code| ("exitCode".to_string(), code.to_string())));
        let (id, name) = (&task.container_id, &task.container_name);
        events.push(Event { kind: "container", action: action.into(), id, name, attributes });
    };
    for (_, &pair) in old.iter().filter(|(id, _)| !new.contains_key(*id)) {
        if pair.1.is_running() {
            add("die", pair);
        }
        add("destroy", pair);
    }
    for (id, &pair) in &new {
        let (task, earlier) = (pair.1, old.get(id).map(|(_, task)| *task));
        if earlier.is_none() {
            add("create", pair);
        }
        let running = earlier.filter(|earlier| earlier.is_running());
        match (running, task.is_running()) {
            (None, true) => add("start", pair),
            (Some(_), false) => add("die", pair),
            _ => {}
        }
        if let Some(health) = task.claim.health.word().filter(|word| task.is_running() && *word != "starting")
            && running.is_none_or(|earlier| earlier.claim.health != task.claim.health)
        {
            add(&format!("health_status: {health}"), pair);
        }
    }
    events
}

impl Event<'_> {
    fn scope(&self) -> &'static str {
        if self.kind == "service" { "swarm" } else { "local" }
    }

    fn matches(&self, query: &Query) -> bool {
        // The filter `health_status` selects `health_status: healthy` too.
        let verb = self.action.split(':').next().unwrap_or_default();
        let is_about =
            |kind: &str| !query.has_filter(kind) || self.kind == kind && query.names(kind, self.id, self.name);
        query.equals("type", self.kind)
            && query.equals("scope", self.scope())
            && query.matches("event", |action| action == verb || action == self.action)
            && query.matches("image", |image| self.attributes.get("image").is_some_and(|own| own == image))
            && query.has_labels("label", &self.attributes)
            && is_about("container")
            && is_about("service")
    }

    fn encode(&self) -> String {
        let now = now();
        let mut event = json!({
            "Type": self.kind,
            "Action": self.action,
            "Actor": {"ID": self.id, "Attributes": self.attributes},
            "scope": self.scope(),
            "time": now.as_secs(),
            "timeNano": u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
        });
        if self.kind == "container" {
            // Older clients read these fields.
            event["status"] = json!(self.action);
            event["id"] = json!(self.id);
        }
        format!("{event}\n")
    }
}
