//! The routes that back up, restore and drill a whole app. They use the routes of its volumes, on the caller's behalf.
//!
//! - `backup`: takes and lists backups.
//! - `plan`: finds and checks what a restore or a drill reads.
//! - `restore`: replaces an app's data and revision, and goes back if that fails.
//! - `drill`: restores an isolated copy, checks it and removes it. `probe` waits for the copy and runs its commands.
//! - `steps`: the changes to apps and volumes that those share.

pub mod backup;
pub mod drill;
mod plan;
mod probe;
pub mod restore;
mod steps;

use std::time::Duration;

use axum::response::Response;
use rialto_node_base::background;
use rialto_node_workers::Scoped;
use rialto_protocol::event::Request;
use rialto_protocol::wire::PROTOCOL_TRUST;
use rialto_recovery::api::RecoveryLine;
use tokio::time::timeout;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::ndjson::{Lines, stream_of};

/// How long a client that does not read may delay the work for each line. It then misses the line.
const LINE_TIMEOUT: Duration = Duration::from_secs(5);

/// The client of a request. A scheduled drill has none.
#[derive(Clone, Default)]
struct Audience(Option<Lines>);

impl Audience {
    async fn send(&self, line: RecoveryLine) {
        if let Some(lines) = &self.0 {
            let _ = timeout(LINE_TIMEOUT, lines.send(&line)).await;
        }
    }

    async fn note(&self, text: impl Into<String>) {
        self.send(RecoveryLine::Note(text.into())).await;
    }

    /// Completes when the client has disconnected.
    async fn left(&self) {
        match &self.0 {
            Some(lines) => lines.closed().await,
            None => std::future::pending().await,
        }
    }
}

/// Runs `work` apart from the request, and responds with its lines.
fn respond<F>(api: &Shared, work: impl FnOnce(Shared, Audience) -> F) -> Result<Response, Problem>
where
    F: Future<Output = Result<RecoveryLine, Problem>> + Send + 'static,
{
    let permit = api.follower()?;
    let (lines, body) = Lines::open();
    let work = Box::pin(work(api.clone(), Audience(Some(lines.clone()))));
    let closing = api.closing.clone();
    background::spawn(async move {
        let _permit = permit;
        let last = closing.run_until_cancelled(work).await.unwrap_or_else(|| Err(Problem::going_down()));
        lines.send(&last.unwrap_or_else(|problem| RecoveryLine::Failed(problem.into_body()))).await;
    });
    Ok(stream_of(body))
}

fn scoped(api: &Shared) -> Scoped {
    Scoped::new(&api.context, api.namespace())
}

async fn require_upgraded_members(api: &Shared, feature: &str) -> Result<(), Problem> {
    api.handle.request(Request::RequireProtocol { protocol: PROTOCOL_TRUST, feature: feature.into() }).await?;
    Ok(())
}

/// Puts words before the message of a problem.
fn prefixed(words: &str, problem: Problem) -> Problem {
    let mut body = problem.into_body();
    body.message = format!("{words}: {}", body.message);
    body.into()
}
