//! The routes that back up, restore and drill a whole app. They use the routes of its volumes, on the caller's behalf.
//!
//! - `backup`: takes and lists backups.
//! - `plan`: finds and checks what a restore or a drill reads.
//! - `restore`: records a restore, follows it, and takes its steps.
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
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::ndjson::{Lines, stream_of};

/// How long a client that does not read may delay the work for each line. It then misses the line.
const LINE_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval between two notes about progress that the ledger carries to every peer.
const RECORDED_PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// Who reads the lines of some work.
#[derive(Clone, Default)]
enum Audience {
    /// A scheduled drill has no reader.
    #[default]
    Nobody,
    Client(Lines),
    /// The record of a restore, which takes only notes.
    Restore(mpsc::Sender<String>),
}

impl Audience {
    async fn send(&self, line: RecoveryLine) {
        match (self, line) {
            (Self::Client(lines), line) => drop(timeout(LINE_TIMEOUT, lines.send(&line)).await),
            (Self::Restore(notes), RecoveryLine::Note(note)) => drop(notes.try_send(note)),
            _ => {}
        }
    }

    async fn note(&self, text: impl Into<String>) {
        self.send(RecoveryLine::Note(text.into())).await;
    }

    fn progress_interval(&self) -> Duration {
        match self {
            Self::Restore(_) => RECORDED_PROGRESS_INTERVAL,
            _ => steps::PROGRESS_INTERVAL,
        }
    }

    /// Completes when the client has disconnected.
    async fn left(&self) {
        match self {
            Self::Client(lines) => lines.closed().await,
            _ => std::future::pending().await,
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
    let work = Box::pin(work(api.clone(), Audience::Client(lines.clone())));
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
