//! Waits for the result of a change, and exits by it. The cluster judges the change, and this module only reads.
//!
//! `display` shows the progress, `success` and `failure` word the end, and `older_peer` stands in for a peer that has
//! no results. `unchanged` guards the wait of a request that has changed nothing.

mod display;
mod failure;
mod older_peer;
mod success;
mod unchanged;

use std::collections::BTreeSet;
use std::time::Duration;

use rialto_client::{Client, Error, Wait, new_change};
use rialto_protocol::api::{ChangeResult, ChangeState, Changed, ErrorCode, RolloutRow, TaskRow, has_ended};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::model::AppSpec;
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::deadline::Deadline;
use super::wait::retry;
use crate::exit::{Exit, Failure, is_failed_dependency};
use crate::name::Name;
use crate::output::{one_line, report};
use display::Display;
use older_peer::Estimate;

/// The interval between progress updates, which is also the timeout of each long poll.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which the steward has reported on a change. Until then, its reports may describe an earlier one.
const REPORTED_AFTER: Duration = Duration::from_secs(3);
/// How long a peer may take to learn of a change that another peer has accepted.
pub const ARRIVAL_MAX: Duration = Duration::from_secs(15);

/// A change that a peer has accepted, as `-o json` prints it.
#[derive(Serialize)]
pub struct Submitted {
    #[serde(flatten)]
    changed: Changed,
    /// The ID that the request carried.
    #[serde(skip)]
    id: ChangeId,
    /// The ID. A request that has changed nothing has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    change: Option<String>,
    /// Present if the command has waited.
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<ChangeResult>,
}

impl Submitted {
    /// Prints the change's ID, with which the user can wait for it later.
    pub fn announce(changed: Changed, id: ChangeId) -> Self {
        let change = changed.changed.then(|| id.hex());
        if let Some(id) = &change {
            report(format!("change {id}"));
        }
        Self { changed, id, change, result: None }
    }

    /// Waits for the result, and fails unless it is a success. `names` are the app, or some of its services.
    pub async fn wait(
        &mut self,
        client: &Client,
        names: &[String],
        before: &Before,
        deadline: &Deadline,
    ) -> Result<(), Failure> {
        // A request that was repeated after a failover changes nothing, although its first attempt has. The present
        // definition may already be the rollback of that change.
        let id = self.id.hex();
        if self.change.is_none() && client.change_result(&id, Duration::ZERO).await.is_ok() {
            report(format!("change {id}"));
            self.change = Some(id);
        }

        let subject = self.change.as_deref().map_or(Subject::Definition, Subject::Change);
        let awaited = Awaited { subject, names, before };
        let verdict = awaited.wait(client, deadline).await;

        self.result = verdict.result;
        verdict.end.map_err(|failure| failure.with(json!(self)))
    }
}

/// Converts the error of a request for a change. Unless the peer has refused it, the change may still take effect.
pub fn unconfirmed(error: Error, id: ChangeId) -> Failure {
    match error {
        Error::BrokeOff { .. } | Error::Silent { .. } => {
            Failure::from(error).hint(format!("the change may have been accepted; {}", how_to_wait(&id.hex())))
        }
        _ => error.into(),
    }
}

fn how_to_wait(id: &str) -> String {
    format!("wait for its result with `rialto wait --change {id}`")
}

/// The state of an app before a change. It keeps earlier failures out of the change's progress.
#[derive(Default)]
pub struct Before {
    claims: BTreeSet<String>,
    /// The claims and the [`attempt`]s that had ended.
    ended: BTreeSet<String>,
    rollouts: Vec<RolloutRow>,
}

impl Before {
    /// A new or removed app has no state, so an error counts as none.
    pub async fn read(client: &Client, app: &str) -> Self {
        let (tasks, rollouts) = tokio::join!(client.tasks(Some(app), true), client.rollouts(app));
        let rows = tasks.map(|answer| answer.data.tasks).unwrap_or_default();
        let rollouts = rollouts.map(|answer| answer.data.rollouts).unwrap_or_default();
        Self { rollouts, ..Self::of(&rows) }
    }

    fn of(rows: &[TaskRow]) -> Self {
        let claims = rows.iter().filter_map(|row| row.claim.clone()).collect();
        let ended = rows.iter().filter(|row| has_ended(row));
        let ended = ended.flat_map(|row| row.claim.clone().into_iter().chain([attempt(row)])).collect();
        Self { claims, ended, rollouts: Vec::new() }
    }

    fn is_new(&self, row: &TaskRow) -> bool {
        row.claim.as_ref().is_none_or(|claim| !self.claims.contains(claim))
    }

    fn had_ended(&self, row: &TaskRow) -> bool {
        has_ended(row) && self.ended.contains(&row.claim.clone().unwrap_or_else(|| attempt(row)))
    }

    /// Whether an attempt has ended without success, and belongs to an earlier change or revision.
    fn is_old_failure(&self, row: &TaskRow) -> bool {
        has_ended(row) && row.exit_code != Some(0) && (row.outdated || self.had_ended(row))
    }
}

/// Identifies an attempt whose claim may have been garbage-collected.
fn attempt(row: &TaskRow) -> String {
    format!("{}#{}", row.task, row.attempt)
}

/// What the cluster is asked to judge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// The change with this ID.
    Change(&'a str),
    /// The present definition of the named services.
    Definition,
    /// The attempt of the named task that follows this claim.
    Successor(&'a str),
}

/// What a command waits for.
pub struct Awaited<'a> {
    pub subject: Subject<'a>,
    /// One app, some services of one app, or one task. A change of no app, such as a drain, has none.
    pub names: &'a [String],
    pub before: &'a Before,
}

/// How a wait has ended.
pub struct Verdict {
    /// The peer's last answer. An older peer gives none.
    pub result: Option<ChangeResult>,
    pub end: Result<(), Failure>,
}

impl Awaited<'_> {
    /// Shows the progress until the change ends or needs its user, and words that end.
    pub async fn wait(&self, client: &Client, deadline: &Deadline) -> Verdict {
        let mut result = None;
        let end = self.follow(client, deadline, &mut result).await;
        Verdict { result, end }
    }

    async fn follow(
        &self,
        client: &Client,
        deadline: &Deadline,
        latest: &mut Option<ChangeResult>,
    ) -> Result<(), Failure> {
        let begun = Instant::now();
        let watch = new_change();
        let mut display = Display::new(self);
        let mut estimate = None;
        let mut blocked_since = None;
        loop {
            let polled = Instant::now();
            let left = deadline.left();
            let is_last = left <= POLL_INTERVAL;
            let result = self.poll(client, watch, &mut estimate, left.min(POLL_INTERVAL), deadline).await?;
            if estimate.is_none() {
                *latest = Some(result.clone());
            }

            // The result is known, so the requests for its details must not turn it into a timeout.
            let is_early = begun.elapsed() < REPORTED_AFTER && !is_last;
            let patience = (deadline.left() + Duration::from_secs(1)).min(display::PATIENCE_MAX);
            let details_end = Instant::now() + patience;
            let _ = tokio::time::timeout_at(details_end, display.refresh(client, &result, is_early)).await;

            if result.state == ChangeState::Succeeded {
                success::report_success(self, &result, &display, begun.elapsed());
                return Ok(());
            }
            if result.state != ChangeState::Open {
                return Err(failure::explain(client, self, &result, &display, details_end).await);
            }
            if !result.paused.is_empty() {
                return Err(failure::paused(self, &result));
            }
            if !result.awaits_promotion.is_empty() {
                success::report_canaries(self, &result);
                return Ok(());
            }

            self.check_placement(client, &result, &mut blocked_since).await?;
            if is_last {
                return Err(failure::timed_out(self, &result, &display, deadline.timeout()));
            }
            // A peer may answer before the poll's timeout.
            sleep_until(polled + POLL_INTERVAL / 2).await;
        }
    }

    /// Returns the result within about `at_most`, or after an outage. Not knowing it is a failure.
    async fn poll(
        &self,
        client: &Client,
        watch: ChangeId,
        estimate: &mut Option<Estimate>,
        at_most: Duration,
        deadline: &Deadline,
    ) -> Result<ChangeResult, Failure> {
        let first = Instant::now();
        loop {
            if let Some(estimate) = estimate.as_mut() {
                return estimate.poll(client, self, at_most).await;
            }

            let sent = Instant::now();
            let error = match retry(async || self.request(client, watch, at_most).await).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            if error.is_unknown_route() {
                *estimate = Some(Estimate::default());
                continue;
            }
            let Subject::Change(id) = self.subject else { return Err(error.into()) };

            // After a failover, the change may still be on its way to the new peer.
            let is_missing = error.code() == Some(ErrorCode::NotFound);
            if is_missing && first.elapsed() < ARRIVAL_MAX && !deadline.left().is_zero() {
                sleep_until(sent + POLL_INTERVAL).await;
                continue;
            }
            let cause = Failure::from(error);
            let exit = if is_missing { Exit::Failed } else { cause.exit };
            let message = format!("the result of the change is unknown: {}", cause.message);
            return Err(Failure::new(exit, message).hint(how_to_wait(id)));
        }
    }

    async fn request(&self, client: &Client, watch: ChangeId, at_most: Duration) -> Result<ChangeResult, Error> {
        let answer = match self.subject {
            Subject::Change(id) => client.change_result(id, at_most).await?,
            Subject::Definition => client.app_result(self.app(), &self.services(), watch, at_most).await?,
            Subject::Successor(claim) => client.task_result(self.name(), claim, at_most).await?,
        };
        Ok(answer.data)
    }

    /// Fails if no known machine could ever run the tasks, or if they depend on a job that has failed for good. Such a
    /// change may stay open, because a machine may join or the job may run again.
    async fn check_placement(
        &self,
        client: &Client,
        result: &ChangeResult,
        blocked_since: &mut Option<Instant>,
    ) -> Result<(), Failure> {
        let since = blocked_since.take();
        for name in self.names {
            let Err(error) = wait_running(client, name, Duration::ZERO).await else { continue };
            match &error {
                // No dependency holds a rollback back. Otherwise the judge gets the time to name the failed job.
                Error::Refused(body) if is_failed_dependency(body) => {
                    let since = *blocked_since.insert(since.unwrap_or_else(Instant::now));
                    if result.kind != "rollback" && since.elapsed() >= REPORTED_AFTER {
                        return Err(error.into());
                    }
                }
                _ if error.code() == Some(ErrorCode::Unplaceable) => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    fn app(&self) -> &str {
        self.names.first().map_or("", |name| Name::of(name).app)
    }

    /// The only name, or else the app's.
    fn name(&self) -> &str {
        match self.names {
            [one] => one,
            _ => self.app(),
        }
    }

    /// The named services. The list is empty for a whole app.
    fn services(&self) -> Vec<String> {
        self.names.iter().filter_map(|name| Name::of(name).service.map(String::from)).collect()
    }

    fn means(&self, service: &str) -> bool {
        self.names.iter().any(|name| Name::of(name).means(service))
    }

    /// Returns the present definition of the named services.
    async fn read_spec(&self, client: &Client) -> Result<AppSpec, Error> {
        let mut spec = client.app(self.app()).await?.data.spec;
        spec.services.retain(|service, _| self.means(service));
        Ok(spec)
    }
}

/// Waits until an app, a service or a task runs. The error has the code `timed_out` if that takes over `at_most`.
async fn wait_running(client: &Client, name: &str, at_most: Duration) -> Result<(), Error> {
    match Name::of(name).slot {
        Some(_) => client.task(name, Some((Wait::Running, at_most))).await.map(drop),
        None => client.wait(name, Wait::Running, at_most).await.map(drop),
    }
}

/// Returns `APP.SERVICE` for a service that a result names.
fn qualified(app: &str, service: &str) -> String {
    one_line(&format!("{app}.{service}"))
}
