//! `rialto stop`: scales apps or services to zero replicas, and cancels scheduled or requested runs.

use rialto_client::{Client, Wait, new_change};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::steward::array;

use super::deadline::Deadline;
use super::wait::{explained, long_poll};
use super::{job_cancel, scale};
use crate::args::Stop;
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{Output, one_line, report};

pub async fn stop(client: &Client, out: Output, stop: Stop, deadline: &Deadline) -> Result<(), Failure> {
    // A scheduled or requested run has no replica count that could stop it.
    let is_of_run = |name: &&String| Name::of(name).slot.is_some_and(|slot| array::parts(slot).0.is_some());
    let (runs, services): (Vec<&String>, Vec<&String>) = stop.names.iter().partition(is_of_run);

    let mut targets = Vec::new();
    for name in services {
        let (app, service) = whole_service(client, name).await?;
        if stop.names.len() > 1 {
            scale::check(client, &app, service.as_deref(), 0).await?;
        }
        targets.push((name, app, service));
    }
    let mut changes = Vec::new();
    for name in &runs {
        changes.push(job_cancel::request(client, name).await?);
    }
    for (_, app, service) in &targets {
        let (service, change) = (service.as_deref(), new_change());
        let stopped = match client.stop_app(app, service, change).await {
            // A peer of protocol 3 lacks the route.
            Err(error) if error.code() == Some(ErrorCode::NotFound) => client.scale(app, service, 0, change).await,
            stopped => stopped,
        };
        changes.push(stopped?.data);
    }
    for name in runs.iter().filter(|_| !stop.detach) {
        job_cancel::until_stopped(client, name, deadline).await?;
        report(format!("cancelled {name}"));
    }
    for (name, app, service) in targets.into_iter().filter(|_| !stop.detach) {
        let whole = service.map_or_else(|| app.clone(), |service| format!("{app}.{service}"));
        let ended = long_poll(deadline.left(), async |at_most| client.wait(&whole, Wait::Finished, at_most).await);
        let remarks = match explained(client, &whole, Wait::Finished, ended).await {
            Ok(answer) => answer.data.remarks,
            Err(error) => return Err(with_active_runs(client, &whole, error.into()).await),
        };
        remarks.iter().for_each(|remark| report(format!("warning: {}", one_line(remark))));
        report(format!("stopped {name}"));
    }
    out.data(&changes, String::new)
}

/// Adds a hint to a timeout if the cause is a scheduled or requested run, which a stop lets finish.
async fn with_active_runs(client: &Client, name: &str, failure: Failure) -> Failure {
    if failure.exit != Exit::TimedOut {
        return failure;
    }

    let runs = client.runs(name, true).await.map(|answer| answer.data.runs).unwrap_or_default();
    match runs.iter().find(|run| run.run.is_some() && run.counts.queued + run.counts.running > 0) {
        Some(run) => failure.hint(format!("the run {} goes on; end it with `rialto job cancel {name}`", run.name)),
        None => failure,
    }
}

/// Resolves a name to an app or a service. A task name is accepted only if it is the service's only task.
async fn whole_service(client: &Client, name: &str) -> Result<(String, Option<String>), Failure> {
    let mut parts = name.splitn(3, '.');
    let app = parts.next().unwrap_or_default().to_string();
    let service = parts.next().map(str::to_string);
    if app.is_empty() || service.as_ref().is_some_and(String::is_empty) {
        return Err(Failure::usage(format!("'{name}' is not an app or service name")));
    }
    if let Some(slot) = parts.next() {
        let spec = client.app(&app).await?.data.spec;
        let replicas = service.as_ref().and_then(|service| spec.services.get(service)).map_or(0, |s| s.replicas);
        if !slot.parse().is_ok_and(|slot: u32| (1..=replicas).contains(&slot)) {
            return Err(Failure::new(Exit::NotFound, format!("task {name} not found")));
        }
        let is_job = service.as_ref().and_then(|service| spec.services.get(service)).is_some_and(|s| s.is_batch());
        if replicas > 1 && is_job {
            let failure = Failure::new(Exit::Refused, format!("cannot stop {name} alone: it is one task of a job"));
            return Err(failure.hint(format!("use `rialto job cancel {name}`")));
        }
        if replicas > 1 {
            let of = service.as_deref().unwrap_or_default();
            let failure = Failure::new(
                Exit::Refused,
                format!("cannot stop {name} alone: it is one of {replicas} replicas and would be replaced"),
            );
            return Err(
                failure.hint(format!("use `rialto scale {app}.{of}={}` or `rialto stop {app}.{of}`", replicas - 1))
            );
        }
    }
    Ok((app, service))
}
