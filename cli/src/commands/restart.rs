//! `rialto restart`: restarts the tasks of an app or a service, or one task.

use rialto_client::{Client, new_change};
use rialto_protocol::api::{ErrorCode, TaskRow};
use rialto_protocol::model::AppSpec;

use super::change::{Awaited, Before, Subject, Submitted, unconfirmed};
use super::deadline::Deadline;
use super::job_retry;
use crate::args::Restart;
use crate::exit::Failure;
use crate::name::Name;
use crate::output::{Output, report};

pub async fn restart(client: &Client, out: Output, restart: Restart, deadline: &Deadline) -> Result<(), Failure> {
    let name = Name::of(named(&restart));
    let is_hex = name.whole.bytes().all(|byte| byte.is_ascii_hexdigit());
    let found = match client.app(name.app).await {
        Err(error) if is_hex && error.code() == Some(ErrorCode::NotFound) => {
            // A claim ID selects one copy of a task.
            let tasks = client.tasks(None, false).await?.data.tasks;
            let is_meant = |row: &&TaskRow| row.claim.as_ref().is_some_and(|claim| claim.starts_with(name.whole));
            let Some(row) = tasks.iter().find(is_meant) else { return Err(error.into()) };
            let mut spec = client.app(&row.app).await?.data.spec;
            spec.services.retain(|service, _| *service == row.service);
            // The peer rejects a prefix of several IDs.
            return one(client, out, &restart, Name::of(&row.task), &spec, deadline).await;
        }
        found => found?.data,
    };
    name.check(&found)?;
    let (app, mut spec) = (name.app, found.spec);
    spec.services.retain(|service, _| name.means(service));
    if name.slot.is_some() {
        return one(client, out, &restart, name, &spec, deadline).await;
    }
    let before = if restart.detach { Before::default() } else { Before::read(client, app).await };
    let id = new_change();
    let changed = client.restart_app(app, name.service, id).await.map_err(|error| unconfirmed(error, id))?.data;
    report(format!("restarting {}", name.whole));
    let mut submitted = Submitted::announce(changed, id);
    if !restart.detach {
        submitted.wait(client, &[name.whole.to_string()], &before, deadline).await?;
    }
    out.data(&submitted, String::new)
}

/// `project` has supplied a missing name.
fn named(restart: &Restart) -> &str {
    restart.name.as_deref().unwrap_or_default()
}

/// Restarts one task without changing the app: its machine stops it, and the steward replaces it.
async fn one(
    client: &Client,
    out: Output,
    restart: &Restart,
    task: Name<'_>,
    spec: &AppSpec,
    deadline: &Deadline,
) -> Result<(), Failure> {
    // The other replicas may be down for their own reasons. A job's task may never run again, so its service is awaited.
    let is_job = spec.services.values().any(|service| service.is_batch() || service.schedule.is_some());
    if is_job && job_retry::has_ended(client, task).await {
        return job_retry::restart(client, out, task, restart.detach, deadline).await;
    }

    let before = if restart.detach { Before::default() } else { Before::read(client, task.app).await };
    let ended = client.restart(named(restart)).await?.data;
    report(format!("restarting {}", ended.task));
    if !restart.detach {
        let (subject, name) = match ended.claim.as_deref().filter(|_| !is_job) {
            Some(claim) => (Subject::Successor(claim), ended.task.as_str()),
            None => (Subject::Definition, task.without_slot().whole),
        };
        let names = [name.to_string()];
        let awaited = Awaited { subject, names: &names, before: &before };
        awaited.wait(client, deadline).await.end?;
    }
    out.data(&ended, String::new)
}
