//! `rialto stop`: scales apps or services to zero replicas.

use rialto_client::{Client, Wait, new_change};
use rialto_protocol::api::ErrorCode;

use super::deadline::Deadline;
use super::scale;
use super::wait::{explained, long_poll};
use crate::args::Stop;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};

pub async fn stop(client: &Client, out: Output, stop: Stop, deadline: &Deadline) -> Result<(), Failure> {
    let mut targets = Vec::new();
    for name in &stop.names {
        let (app, service) = whole_service(client, name).await?;
        if stop.names.len() > 1 {
            scale::check(client, &app, service.as_deref(), 0).await?;
        }
        targets.push((name, app, service));
    }
    let mut changes = Vec::new();
    for (_, app, service) in &targets {
        let (service, change) = (service.as_deref(), new_change());
        let stopped = match client.stop_app(app, service, change).await {
            // A peer of protocol 3 lacks the route.
            Err(error) if error.code() == Some(ErrorCode::NotFound) => client.scale(app, service, 0, change).await,
            stopped => stopped,
        };
        changes.push(stopped?.data);
    }
    for (name, app, service) in targets.into_iter().filter(|_| !stop.detach) {
        let whole = service.map_or_else(|| app.clone(), |service| format!("{app}.{service}"));
        let ended = long_poll(deadline.left(), async |at_most| client.wait(&whole, Wait::Finished, at_most).await);
        let remarks = explained(client, &whole, Wait::Finished, ended).await?.data.remarks;
        remarks.iter().for_each(|remark| report(format!("warning: {}", one_line(remark))));
        report(format!("stopped {name}"));
    }
    out.data(&changes, String::new)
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
