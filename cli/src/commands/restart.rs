//! `rialto restart`: restarts the tasks of apps and services, or single tasks.

use rialto_client::{Client, new_change};
use rialto_protocol::api::{ErrorCode, TaskRow, listed};
use rialto_protocol::model::AppSpec;
use serde::Serialize;
use serde_json::{Value, json};

use super::change::{Awaited, Before, Subject, Submitted, unconfirmed};
use super::deadline::Deadline;
use super::job_retry;
use crate::args::Restart;
use crate::exit::{Exit, Failure};
use crate::name::{self, Name};
use crate::output::{Output, report};

/// What one argument stands for.
struct Target<'a> {
    /// The argument, which may be a claim's ID.
    given: &'a str,
    name: String,
    /// The named services.
    spec: AppSpec,
}

/// A restart that has succeeded, as `-o json` prints it.
#[derive(Serialize)]
#[serde(untagged)]
enum Restarted {
    Services(Box<Submitted>),
    Task(Box<TaskRow>),
}

pub async fn restart(client: &Client, out: Output, restart: Restart, deadline: &Deadline) -> Result<(), Failure> {
    let restarter = Restarter { client, detach: restart.detach, deadline };

    // A wrong name restarts nothing.
    let mut targets = Vec::new();
    for given in &restart.names {
        let target = find(client, given).await?;
        if restart.names.len() > 1 && target.is_task() {
            require_running(client, &target).await?;
        }
        targets.push(target);
    }

    // A task restarts once, even if several names include it.
    let mut unseen = name::distinct(&restart.names);
    targets.retain(|target| unseen.extract_if(.., |name| *name == target.given).count() > 0);

    let mut results = restarter.all(&targets).await;
    if restart.names.len() == 1
        && let Some((_, result)) = results.pop()
    {
        return out.data(&result?, String::new);
    }
    conclude(out, results)
}

impl Target<'_> {
    fn is_task(&self) -> bool {
        Name::of(&self.name).slot.is_some()
    }

    fn is_job(&self) -> bool {
        self.spec.services.values().any(|service| service.is_batch() || service.schedule.is_some())
    }
}

async fn find<'a>(client: &Client, given: &'a str) -> Result<Target<'a>, Failure> {
    let is_hex = given.bytes().all(|byte| byte.is_ascii_hexdigit());
    let (whole, app) = match client.app(Name::of(given).app).await {
        Err(error) if is_hex && error.code() == Some(ErrorCode::NotFound) => {
            // A claim ID selects one copy of a task. The peer rejects a prefix of several IDs.
            let tasks = client.tasks(None, false).await?.data.tasks;
            let Some(row) = tasks.iter().find(|row| has_claim(row, given)) else { return Err(error.into()) };
            (row.task.clone(), client.app(&row.app).await?.data)
        }
        found => {
            let app = found?.data;
            Name::of(given).check(&app)?;
            (given.to_string(), app)
        }
    };

    let mut spec = app.spec;
    spec.services.retain(|service, _| Name::of(&whole).means(service));
    Ok(Target { given, name: whole, spec })
}

fn has_claim(row: &TaskRow, prefix: &str) -> bool {
    row.claim.as_ref().is_some_and(|claim| claim.starts_with(prefix))
}

/// Fails for a task that the peer would not restart.
async fn require_running(client: &Client, target: &Target<'_>) -> Result<(), Failure> {
    if target.is_job() && job_retry::has_ended(client, Name::of(&target.name)).await {
        return Ok(());
    }

    let mut rows = client.tasks(Some(&target.name), false).await?.data.tasks;
    rows.retain(|row| target.given == target.name || has_claim(row, target.given));
    if rows.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("task {} not found", target.given)));
    }
    if rows.iter().all(|row| row.state != "running") {
        return Err(Failure::new(Exit::Refused, format!("{} does not run, so nothing was restarted", target.given)));
    }
    Ok(())
}

/// Reports each failure among several restarts, and fails like the first.
fn conclude(out: Output, results: Vec<(&str, Result<Restarted, Failure>)>) -> Result<(), Failure> {
    let mut data = Vec::new();
    let mut failed = Vec::new();
    let mut first_exit = None;
    for (name, result) in &results {
        match result {
            Ok(restarted) => data.push(json!(restarted)),
            Err(failure) => {
                failure.print();
                data.extend(failure.data.clone());
                failed.push(name.to_string());
                first_exit.get_or_insert(failure.exit);
            }
        }
    }
    let Some(exit) = first_exit else { return out.data(&data, String::new) };

    let mut message = format!("the restart of {} has not succeeded", listed(failed));
    let restarted = listed(results.iter().filter(|(_, result)| result.is_ok()).map(|(name, _)| name.to_string()));
    if !restarted.is_empty() {
        message += &format!("; that of {restarted} stands");
    }
    Err(Failure::new(exit, message).with(Value::Array(data)))
}

struct Restarter<'a> {
    client: &'a Client,
    detach: bool,
    deadline: &'a Deadline,
}

impl Restarter<'_> {
    /// Returns each target's name with its result.
    async fn all<'t>(&self, targets: &'t [Target<'_>]) -> Vec<(&'t str, Result<Restarted, Failure>)> {
        // Services restart side by side, each by the rules of its own rollout.
        let mut begun = Vec::new();
        for target in targets.iter().filter(|target| !target.is_task()) {
            begun.push((target.name.as_str(), self.submit(Name::of(&target.name)).await));
        }
        let mut results = Vec::new();
        for (name, submitted) in begun {
            results.push((name, self.finish(name, submitted).await));
        }

        // Single tasks have no rollout. They take turns and stop at a failure, so that the other replicas keep serving.
        for target in targets.iter().filter(|target| target.is_task()) {
            let result = match results.iter().find(|(_, result)| result.is_err()) {
                Some((failed, _)) => {
                    let message = format!("{} was not restarted, because the restart of {failed} failed", target.name);
                    Err(Failure::new(Exit::Failed, message))
                }
                None => self.task(target).await.map(|row| Restarted::Task(Box::new(row))),
            };
            results.push((target.name.as_str(), result));
        }
        results
    }

    async fn before(&self, app: &str) -> Before {
        if self.detach { Before::default() } else { Before::read(self.client, app).await }
    }

    async fn submit(&self, name: Name<'_>) -> Result<(Submitted, Before), Failure> {
        let before = self.before(name.app).await;
        let id = new_change();
        let answer = self.client.restart_app(name.app, name.service, id).await;
        let changed = answer.map_err(|error| unconfirmed(error, id))?.data;

        report(format!("restarting {}", name.whole));
        Ok((Submitted::announce(changed, id), before))
    }

    async fn finish(&self, name: &str, begun: Result<(Submitted, Before), Failure>) -> Result<Restarted, Failure> {
        let (mut submitted, before) = begun?;
        if !self.detach {
            submitted.wait(self.client, &[name.to_string()], &before, self.deadline).await?;
        }
        Ok(Restarted::Services(Box::new(submitted)))
    }

    /// Restarts one task without changing the app: its machine stops it, and the steward replaces it.
    async fn task(&self, target: &Target<'_>) -> Result<TaskRow, Failure> {
        let task = Name::of(&target.name);
        if target.is_job() && job_retry::has_ended(self.client, task).await {
            return job_retry::restart(self.client, task, self.detach, self.deadline).await;
        }

        let before = self.before(task.app).await;
        let ended = self.client.restart(target.given).await?.data;
        report(format!("restarting {}", ended.task));
        if self.detach {
            return Ok(ended);
        }

        // The other replicas may be down for their own reasons. A job's task may never run again, so its service is
        // awaited.
        let (subject, name) = match ended.claim.as_deref() {
            Some(claim) if !target.is_job() => (Subject::Successor(claim), ended.task.as_str()),
            _ => (Subject::Definition, task.without_slot().whole),
        };
        let names = [name.to_string()];
        let awaited = Awaited { subject, names: &names, before: &before };
        awaited.wait(self.client, self.deadline).await.end?;
        Ok(ended)
    }
}
