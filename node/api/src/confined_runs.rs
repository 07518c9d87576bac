//! Fetches the confined runs and claims that a request concerns, so that its handler finds them in this peer's view.
//!
//! A busy cluster keeps short tasks at a few peers. A lookup of a name asks those peers, and a listing asks all. If a
//! lookup fails, the handler responds with what this peer knows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::{FromRequestParts, Path, Query, Request, State};
use axum::http::Method;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use rialto_node_driver::handle::Handle;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::namespace::namespace_fault;
use serde::Deserialize;

use crate::Shared;
use crate::apps::validate::check_app_name;
use crate::http::extract::switch;
use crate::http::principal::Identity;

/// The pause between two listings of a namespace, for each machine. It bounds the messages that a polling client causes.
const PAUSE_PER_MACHINE: Duration = Duration::from_millis(5);
/// The longest such pause. The brain keeps an unfinished run of a listing for longer.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// After this time, the brain no longer responds with a listing that has ended.
const REUSE_MAX: Duration = Duration::from_millis(1_200);
/// No task has a longer name, in bytes.
const NAME_BYTES_MAX: usize = 512;
/// The lengths of a claim's ID and of its accepted prefixes.
const CLAIM_DIGITS: std::ops::RangeInclusive<usize> = 8..=32;

/// The runs that a route concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// Those of the app that the first path parameter names.
    App,
    /// The same, but the parameter may also be a service, a task or a claim.
    Task,
    /// Those of the query's `app`, or else the latest of the caller's namespace.
    Listing,
    /// The latest of the namespace that the path names.
    Namespace,
}

impl Lookup {
    /// Derives the lookup from a row of the route table. A handler whose app is in the body calls
    /// [`Shared::fetch_runs`] itself.
    pub fn of(method: &Method, path: &str) -> Option<Self> {
        let is_below = |prefix: &&str| path.starts_with(*prefix);
        match path {
            "/v1/apps" | "/v1/tasks" | "/v1/history/runs" => Some(Self::Listing),
            "/v1/namespaces/{name}" => (*method == Method::DELETE).then_some(Self::Namespace),
            _ if path.starts_with("/v1/apps/{app}") => Some(Self::App),
            _ => ["/v1/tasks/{", "/v1/logs/{", "/v1/explain/{"].iter().any(is_below).then_some(Self::Task),
        }
    }
}

/// The parameters of a listing that decide its lookup.
#[derive(Deserialize)]
struct Selection {
    app: Option<String>,
    #[serde(default, deserialize_with = "switch")]
    cached: bool,
}

/// The middleware of the routes that have a [`Lookup`]. It runs after the authorization.
pub async fn fetch_first(State((api, lookup)): State<(Shared, Lookup)>, request: Request, next: Next) -> Response {
    // Another peer sends a request to a run's machine or steward, and both hold the run.
    if !api.handle.confines_runs() || matches!(request.extensions().get::<Identity>(), Some(Identity::Peer(_))) {
        return next.run(request).await;
    }
    let (mut parts, body) = request.into_parts();
    Box::pin(fetch_for(&api, lookup, &mut parts)).await;
    next.run(Request::from_parts(parts, body)).await
}

/// Skips a request that it cannot parse. The handler reports that.
async fn fetch_for(state: &Shared, lookup: Lookup, parts: &mut Parts) -> Option<()> {
    let api = Shared::from_request_parts(parts, state).await.ok()?;
    if lookup == Lookup::Listing {
        match Query::<Selection>::try_from_uri(&parts.uri).ok()?.0 {
            Selection { cached: true, .. } => {}
            Selection { app: Some(app), .. } => api.fetch_runs(&app).await,
            Selection { app: None, .. } => api.list_runs().await,
        }
        return Some(());
    }
    let Path(parameters) = Path::<Vec<(String, String)>>::from_request_parts(parts, state).await.ok()?;
    let (_, name) = parameters.first()?;
    match lookup {
        Lookup::Namespace if namespace_fault(name).is_some() => {}
        Lookup::Namespace => {
            // The first listing may have begun before the latest run, and a removal must not miss that run.
            submit(&api.handle, name, None).await;
            tokio::time::sleep(REUSE_MAX).await;
            submit(&api.handle, name, None).await;
        }
        Lookup::Task if is_claim_id(name) => api.fetch_run_of_claim(name).await,
        _ => api.fetch_runs(name).await,
    }
    Some(())
}

fn is_claim_id(name: &str) -> bool {
    CLAIM_DIGITS.contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(crate) async fn submit(handle: &Handle, namespace: &str, name: Option<&str>) {
    let request = ClientRequest::FetchRuns { namespace: Some(namespace.into()), name: name.map(Into::into) };
    if let Err(error) = handle.submit(request).await {
        tracing::debug!(%error, namespace, name, "cannot look up confined runs");
    }
}

impl Shared {
    /// Fetches the runs or claims of an app, a service or a task. This peer then follows an unfinished run to its end.
    pub(crate) async fn fetch_runs(&self, name: &str) {
        let app = name.split_once('.').map_or(name, |(app, _)| app);
        if self.handle.confines_runs() && check_app_name(app).is_ok() && name.len() <= NAME_BYTES_MAX {
            submit(&self.handle, self.namespace(), Some(name)).await;
        }
    }

    /// Fetches the latest runs of the caller's namespace, unless a recent listing has.
    async fn list_runs(&self) {
        let slot = self.listings.slot(self.namespace());
        // A request that arrives during a listing waits for its results.
        let mut next = slot.lock().await;
        if *next <= Instant::now() {
            let machines = self.read(|view| view.members_seen()).await.unwrap_or(0);
            submit(&self.handle, self.namespace(), None).await;
            *next = Instant::now() + PAUSE_MAX.min(PAUSE_PER_MACHINE * machines);
        }
    }

    /// No peer is ranked for a claim's ID, so only a listing finds its run. The ID may also be the name of an app.
    async fn fetch_run_of_claim(&self, id: &str) {
        let mut app = self.app_meant_by(id).await;
        if app.is_none() {
            tokio::join!(self.fetch_runs(id), self.list_runs());
            app = self.app_meant_by(id).await;
        }
        if let Some(app) = app {
            self.fetch_runs(&app).await;
        }
    }

    async fn app_meant_by(&self, id: &str) -> Option<String> {
        let id = id.to_owned();
        let found = self.read(move |view| match view.app_spec(&id) {
            Some(_) => Some(id),
            None => view.claims(&id).pop().map(|claim| claim.row.app),
        });
        found.await.ok()?
    }
}

/// The earliest time of a namespace's next listing. It is locked during a listing.
type Slot = Arc<tokio::sync::Mutex<Instant>>;

/// The slots of the namespaces that were listed recently.
#[derive(Default)]
pub struct Listings(Mutex<BTreeMap<String, Slot>>);

impl Listings {
    fn slot(&self, namespace: &str) -> Slot {
        let (mut slots, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        slots.retain(|_, slot| Arc::get_mut(slot).is_none_or(|next| *next.get_mut() > now));
        slots.entry(namespace.into()).or_insert_with(|| Arc::new(now.into())).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::routes;

    #[test]
    fn every_route_of_an_app_or_a_task_has_a_lookup_and_few_ask_all_machines() {
        let mut listings = Vec::new();
        for (method, path) in routes() {
            match Lookup::of(&method, path) {
                Some(Lookup::Listing | Lookup::Namespace) => listings.push(format!("{method} {path}")),
                Some(Lookup::App | Lookup::Task) => assert!(path.split('/').nth(3).unwrap().starts_with('{'), "{path}"),
                None => assert!(!path.contains("{app}") && !path.contains("{task}"), "{path}"),
            }
        }
        assert_eq!(listings, ["GET /v1/history/runs", "DELETE /v1/namespaces/{name}", "GET /v1/apps", "GET /v1/tasks"]);
    }

    #[test]
    fn a_slot_stays_while_it_is_used_or_its_pause_lasts() {
        let listings = Listings::default();
        let used = listings.slot("used");
        *listings.slot("paused").try_lock().unwrap() += Duration::from_secs(3_600);
        listings.slot("idle");
        assert!(Arc::ptr_eq(&used, &listings.slot("used")));
        assert_eq!(Vec::from_iter(listings.0.lock().unwrap().keys().cloned()), ["paused", "used"]);
    }
}
