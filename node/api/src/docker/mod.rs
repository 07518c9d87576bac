//! The read-only part of the Docker Engine API, for programs that discover containers through it.
//!
//! It shows the caller's namespace as one engine that manages a swarm. Responses never contain variables, commands,
//! mounts or logs, because those can hold secrets. Docker's own specification describes these routes, so they are not in
//! the route table, but the same middleware authorizes them.
//!
//! | Module | Contents |
//! |---|---|
//! | `inventory`, `cache` | The services and tasks of a namespace |
//! | `query` | Query parameters and filters |
//! | `containers`, `swarm`, `networks`, `system` | Docker's objects |
//! | `events` | The event stream |
//!
//! # Invariants
//!
//! - A task's Docker socket reaches no other route, and its shim holds the listener across daemon restarts.

mod cache;
mod containers;
mod events;
mod inventory;
mod networks;
mod query;
mod swarm;
mod system;

use axum::extract::{MatchedPath, Request};
use axum::http::{Method, Uri};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::access::Role;

use super::Shared;
use super::http::authorize::{Access, Rule, Rules};
use super::http::error::Problem;
pub(super) use cache::Cache;
use query::Query;

/// The path patterns of the Docker API: any path after a version such as `/v1.47`, and the paths without one.
const PATTERNS: &[&str] = &[
    "/v1.{version}/{*path}",
    "/_ping",
    "/version",
    "/info",
    "/events",
    "/containers/{*path}",
    "/services",
    "/services/{*path}",
    "/tasks",
    "/tasks/{*path}",
    "/nodes",
    "/nodes/{*path}",
    "/networks",
    "/networks/{*path}",
];

/// Adds the Docker API to the peer's routes.
pub(super) fn add_routes(mut router: Router<Shared>, rules: &mut Rules) -> Router<Shared> {
    for &pattern in PATTERNS {
        router = router.route(pattern, get(read).fallback(refuse));
        rules.insert(Method::GET, pattern, Rule { access: Access::Namespace(Role::Viewer), is_for_peers: false });
    }
    router
}

/// Restricts a peer's router to the Docker API, for the socket of a task that has no role.
pub(super) fn only(router: Router) -> Router {
    router.layer(from_fn(confine))
}

async fn confine(request: Request, next: Next) -> Response {
    let is_docker = request.extensions().get::<MatchedPath>().is_some_and(|path| PATTERNS.contains(&path.as_str()));
    if is_docker {
        return next.run(request).await;
    }
    match *request.method() {
        Method::GET | Method::HEAD => not_served(request.uri().path()).into_response(),
        _ => read_only(request.method(), request.uri()).into_response(),
    }
}

async fn read(api: Shared, uri: Uri) -> Result<Response, Problem> {
    let mut segments: Vec<&str> = uri.path().split('/').filter(|segment| !segment.is_empty()).collect();
    if segments.first().is_some_and(|first| first.starts_with("v1.")) {
        segments.remove(0);
    }
    let query = Query::parse(&uri)?;
    match segments[..] {
        ["_ping"] => return Ok(system::ping()),
        ["version"] => return Ok(Json(system::version()).into_response()),
        ["events"] => return events::stream(api, query).await,
        _ => {}
    }
    let inventory = api.docker.inventory(&api).await?;
    let body = match segments[..] {
        ["info"] => system::info(&inventory),
        ["containers", "json"] => {
            api.docker.remember_listing(&api, &inventory);
            containers::list(&inventory, &query)?
        }
        ["containers", name, "json"] => containers::inspect(&inventory, name)?,
        ["services"] => swarm::services(&inventory, &query)?,
        ["services", name] => swarm::service(&inventory, name)?,
        ["tasks"] => swarm::tasks(&inventory, &query)?,
        ["tasks", name] => swarm::task(&inventory, name)?,
        ["nodes"] => system::nodes(&inventory, &query)?,
        ["nodes", name] => system::node(&inventory, name)?,
        ["networks"] => networks::list(&inventory, &query)?,
        ["networks", name] => networks::inspect(&inventory, name)?,
        _ => return Err(not_served(uri.path())),
    };
    Ok(Json(body).into_response())
}

async fn refuse(method: Method, uri: Uri) -> Problem {
    read_only(&method, &uri)
}

/// Docker's clients show only the message, so it includes the next step.
fn read_only(method: &Method, uri: &Uri) -> Problem {
    let message = format!(
        "this is Rialto's read-only Docker API, which refuses {method} {}; make changes with the rialto command or \
         Rialto's own API",
        uri.path()
    );
    Problem::new(ErrorCode::Denied, message)
}

fn not_served(path: &str) -> Problem {
    let message = format!(
        "Rialto's read-only Docker API does not serve {path}; it lists and inspects containers, services, tasks, nodes \
         and networks, and streams events"
    );
    Problem::new(ErrorCode::NotFound, message)
}

/// Finds an object as Docker does: by its name, or by a unique prefix of its ID. `objects` yields each object with its
/// ID and name. Among objects with the same name, the first wins.
fn find<'a, T>(kind: &str, wanted: &str, objects: impl Iterator<Item = (&'a str, &'a str, T)>) -> Result<T, Problem> {
    let mut by_prefix = Vec::new();
    for (id, name, object) in objects {
        if id == wanted || name == wanted {
            return Ok(object);
        }
        if id.starts_with(wanted) {
            by_prefix.push(object);
        }
    }
    match (by_prefix.pop(), by_prefix.is_empty()) {
        (Some(object), true) => Ok(object),
        (Some(_), false) => Err(Problem::invalid(format!("the ID of more than one {kind} starts with {wanted}"))),
        (None, _) => Err(Problem::new(ErrorCode::NotFound, format!("No such {kind}: {wanted}"))),
    }
}
