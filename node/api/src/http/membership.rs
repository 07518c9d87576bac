//! Refuses changes at a machine that was removed from the cluster. No member accepts its records, so a change that it
//! acknowledged would reach nobody.

use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use rialto_protocol::api::ErrorCode;

use super::error::Problem;
use crate::Shared;

/// The `where` of the refusal.
const REMOVED: &str = "membership";

/// Whether a removed machine refuses a route.
pub fn is_needed_for(method: &Method, path: &str) -> bool {
    match path {
        // These only read. A backup may be the reason why the machine still runs.
        "/v1/backup" | "/v1/foresee" => false,
        // These make changes, although their sessions start with a `GET`.
        "/v1/builds" | "/v1/volumes/{name}/restore" => true,
        _ => !method.is_safe(),
    }
}

/// The middleware of the routes that need a member.
pub async fn guard(State(api): State<Shared>, request: Request, next: Next) -> Result<Response, Problem> {
    require(&api).await?;
    Ok(next.run(request).await)
}

/// Fails if this machine was removed.
pub async fn require(api: &Shared) -> Result<(), Problem> {
    if !is_removed(api).await {
        return Ok(());
    }

    // The clients of every release try their next peer after the code `busy`.
    let problem = Problem::new(ErrorCode::Busy, refusal(api)).with_status(StatusCode::SERVICE_UNAVAILABLE);
    Err(problem.at(REMOVED).hint("send the request to a member of the cluster"))
}

/// The text for `status` and `doctor`, if this machine was removed.
pub async fn removal_notice(api: &Shared) -> Option<String> {
    if !is_removed(api).await {
        return None;
    }

    let mut notice = format!("{}; what it shows is out of date, so ask a member", refusal(api));
    if api.caller.is_cluster_admin {
        notice += &format!("; to rejoin, move {} away and join again with a new token", api.here.data.display());
    }
    Some(notice)
}

fn refusal(api: &Shared) -> String {
    format!("machine {} was removed from the cluster, and accepts no changes", api.machine)
}

/// If the brain has stopped, the handler reports that.
async fn is_removed(api: &Shared) -> bool {
    let me = api.me;
    api.handle.view(move |view| view.has_departed(&me)).await == Some(true)
}
