//! Stops a run early: on a signal, on a timeout, or when stdout is closed.

use std::future::pending;
use std::io::{self, IsTerminal};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use rialto_client::{Client, new_change};
use rialto_protocol::api::ErrorCode;
use tokio::time::{Instant, sleep_until, timeout};

use super::outcome::Stopped;
use super::signals::Signals;
use crate::commands::wait::retry;
use crate::exit::{Exit, Failure};
use crate::output::report;

/// How long after `--timeout` the command waits for the peer to accept the stop.
const REQUEST_MAX: Duration = Duration::from_secs(3);
/// How long after `--timeout` it waits for the task to end. This covers the task's grace period of ten seconds.
const ENDING_MAX: Duration = Duration::from_secs(13);

/// The triggers that stop a run, and the state of the stop request.
pub struct Stopping<'a> {
    client: &'a Client,
    app: &'a str,
    signals: Signals,
    deadline: Option<Instant>,
    /// Why the stop was requested.
    pub why: Option<Stopped>,
    /// The stop request in flight.
    request: Option<LocalBoxFuture<'a, Result<(), Failure>>>,
}

impl<'a> Stopping<'a> {
    pub fn new(client: &'a Client, app: &'a str, signals: Signals, deadline: Option<Instant>) -> Self {
        Self { client, app, signals, deadline, why: None, request: None }
    }

    /// Requests a stop, unless one was already requested. The caller keeps waiting for the task to end.
    pub fn begin(&mut self, why: Stopped) {
        if self.why.is_some() {
            return;
        }
        self.why = Some(why);
        if io::stderr().is_terminal() && matches!(why, Stopped::Signal(_)) {
            report("stopping the task; press Ctrl-C again to exit without waiting");
        }
        self.request = Some(Box::pin(stop(self.client, self.app, why)));
    }

    /// Resolves when the caller should stop waiting: on a second signal, or if the stop request fails. Cancel-safe.
    pub async fn leaves(&mut self) -> Result<Exit, Failure> {
        loop {
            tokio::select! {
                signal = self.signals.next() => match self.why {
                    None => self.begin(Stopped::Signal(signal)),
                    // A second signal exits at once.
                    Some(_) => return Ok(Exit::Task(128 + signal)),
                },
                () = at(self.deadline), if self.why.is_none() => self.begin(Stopped::Late),
                reported = answered(&mut self.request) => reported?,
            }
        }
    }
}

/// Resolves once with the request's result. Stays pending if there is no request.
async fn answered(request: &mut Option<LocalBoxFuture<'_, Result<(), Failure>>>) -> Result<(), Failure> {
    let Some(pending_request) = request else { return pending().await };
    let answer = pending_request.await;
    *request = None;
    answer
}

/// Resolves at the deadline, or never if there is none.
pub async fn at(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Resolves when a run that timed out should have ended, or never if there is no deadline.
pub async fn overdue(app: &str, deadline: Option<Instant>) -> Failure {
    at(deadline.and_then(|deadline| deadline.checked_add(ENDING_MAX))).await;
    unconfirmed(app)
}

fn unconfirmed(app: &str) -> Failure {
    Failure::new(Exit::Own, "timed out; the peer has not confirmed that the task stopped")
        .hint(format!("the task may still be running; stop it with `rialto stop {app}`"))
}

/// Stops the run. After a timeout, it waits only briefly for the peer.
pub async fn stop(client: &Client, app: &str, why: Stopped) -> Result<(), Failure> {
    match why {
        Stopped::Late => {
            timeout(REQUEST_MAX, scale_to_zero(client, app)).await.unwrap_or_else(|_| Err(unconfirmed(app)))
        }
        Stopped::Signal(_) => scale_to_zero(client, app).await,
    }
}

/// Scales the run to zero. Succeeds if the run does not exist.
async fn scale_to_zero(client: &Client, app: &str) -> Result<(), Failure> {
    // Retries share one change ID, so they are idempotent.
    let change = new_change();
    match retry(async || client.scale(app, None, 0, change).await).await {
        Err(error) if error.code() != Some(ErrorCode::NotFound) => {
            Err(Failure::from(error).hint(format!("the task may still be running; stop it with `rialto stop {app}`")))
        }
        _ => Ok(()),
    }
}
