//! Restarts one task. The request is forwarded to the task's machine, because only that machine can stop it.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{Method, Request};
use axum::response::{IntoResponse, Response};
use rialto_protocol::api::{ErrorCode, TaskRow};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event;

use super::sessions::running;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment};
use crate::http::principal::Identity;

/// Timeout for the remote machine's state change to reach this peer.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// `POST /v1/tasks/{task}/restart`: responds with the row of the claim that is being stopped.
pub async fn restart(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let claim = running(&api, &name).await?;
    let app = claim.row.app.clone();
    if api.read(move |view| view.is_open_framework(&app)).await? {
        let message = format!("{} belongs to a framework, which runs each task once", claim.row.task);
        return Err(Problem::new(ErrorCode::Conflict, message).at("task").hint("have the framework replace the task"));
    }
    let rows = [claim.row.clone()];
    if api.read(move |view| !view.system_tasks(Some(&rows[0].app), &rows).is_empty()).await? {
        let message = format!("{} is a system task, so you can only stop or remove it", claim.row.task);
        return Err(Problem::new(ErrorCode::Denied, message).at("task"));
    }
    if claim.owner == api.me {
        api.request(event::Request::Restart(claim.claim)).await?;
        let answer: Json<_> = api.answer_with(claim.row).await?;
        return Ok(answer.into_response());
    }
    if matches!(identity, Identity::Peer(_)) {
        // A peer may only restart local tasks. Its request is never forwarded again.
        return Err(Problem::not_found(format!("task {name}")).at(&api.machine));
    }
    let unreachable = |why: String| {
        let (task, machine) = (&claim.row.task, &claim.owner_name);
        Problem::unreachable(machine, format!("{task} is on {machine}, which cannot be reached{why}"))
    };
    if !claim.reachable {
        return Err(unreachable(String::new()));
    }
    let request = Request::builder().method(Method::POST).uri(format!("/v1/tasks/{}/restart", claim.claim.hex()));
    let request = request.body(Body::empty()).map_err(|error| Problem::invalid(error.to_string()))?;
    let answer = api.peers.call(claim.owner, request).await;
    let answer = answer.map_err(|error| unreachable(format!(": {error}")))?;
    if answer.status().is_success() {
        // Wait, so that the client's next read from this peer reflects the restart.
        let _ = tokio::time::timeout(api.handle.exchange_time(PROPAGATION_TIMEOUT), ends(&api, claim.claim)).await;
    }
    Ok(answer)
}

/// Completes when this peer sees that the claim is no longer running.
async fn ends(api: &Shared, claim: ClaimId) {
    let mut changes = api.handle.changes();
    let runs = |row: &TaskRow| row.state == "running";
    loop {
        changes.borrow_and_update();
        let rows = api.read(move |view| view.claims(&claim.hex())).await;
        if !rows.is_ok_and(|rows| rows.iter().any(|found| runs(&found.row))) || changes.changed().await.is_err() {
            return;
        }
    }
}
