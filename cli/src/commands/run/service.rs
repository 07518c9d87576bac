//! `rialto run --service`: reads the settings of a deployed service for a one-off task.

use std::io::{self, IsTerminal};
use std::time::Duration;

use rialto_client::Client;
use rialto_protocol::api::{ErrorCode, TaskRow, has_ended};
use rialto_protocol::model::{Mode, ServiceSpec};
use rialto_protocol::steward::array;
use rialto_protocol::wire::PROTOCOL_POOL;
use tokio::time::timeout;

use crate::args::{Format, Run};
use crate::commands::project::Project;
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{Output, report};

/// How long the search for a suggestion may delay an error.
const LOOKUP_MAX: Duration = Duration::from_secs(3);

/// Returns the task's settings, or `None` for a run of an image. It also turns on input and a terminal, as Compose does.
pub async fn settings(client: &Client, out: Output, run: &mut Run) -> Result<Option<ServiceSpec>, Failure> {
    let Some(whole) = run.service.clone() else { return Ok(None) };
    let name = Name::of(&whole);
    let usage = || Failure::usage(format!("'{whole}' is not a service")).hint("expected --service APP.SERVICE");
    let service = name.service.filter(|service| !service.is_empty() && !name.app.is_empty()).ok_or_else(usage)?;
    let app = client.app(name.app).await?.data;
    name.check(&app)?;
    if client.version().await?["protocol"].as_u64() < Some(PROTOCOL_POOL.into()) {
        return Err(Failure::new(Exit::Refused, "this peer's version lacks --service").hint("upgrade the cluster"));
    }
    let spec = &app.spec.services[service];
    let tasks_of = async |service: &str, all: bool| {
        client.tasks(Some(&format!("{}.{service}", name.app)), all).await.map(|answer| answer.data.tasks)
    };
    let mut may_join = false;
    if let Some(owner) = spec.container.network.shared_with.as_ref().filter(|_| run.network.is_none()) {
        may_join = tasks_of(owner, false).await?.iter().any(|row| row.state == "running" && !row.lost);
        if !may_join {
            report(format!(
                "warning: {owner} is not running, so the task gets its own network instead of that of {owner}"
            ));
        }
    }
    let is_global = spec.mode == Mode::Global;
    let replicas = if spec.replicas == 0 { u32::MAX } else { spec.replicas };
    let no_replica = || Failure::new(Exit::NotFound, format!("task {whole} not found"));
    if name.slot.is_some_and(|slot| !is_global && !array::is_own(slot, replicas)) {
        return Err(no_replica());
    }
    let mut task = app.spec.one_off(name.app, service, name.slot.unwrap_or("1"), may_join).ok_or_else(usage)?;
    let names_machine = is_global && name.slot.is_some();
    if names_machine || task.has_data_on_machine() {
        let slot = name.slot.or((!is_global && spec.schedule.is_none()).then_some("1"));
        let rows = tasks_of(service, true).await?;
        match machine_of(&rows, slot).or(name.slot.filter(|_| is_global)) {
            Some(machine) => {
                task.constraints.push(format!("node.hostname=={machine}").parse().map_err(|_| no_replica())?)
            }
            None => report(format!("note: {whole} has no recent task, so this one may run on any machine")),
        }
    }
    if super::input::obstacle(run).is_none() {
        let has_terminal = io::stdin().is_terminal() && io::stdout().is_terminal() && out.format == Format::Table;
        run.container.interactive = true;
        run.container.tty |= has_terminal && !run.no_tty;
    }
    Ok(Some(task))
}

/// Suggests `--service` after a failed run whose image does not exist, and has the name of a service.
pub async fn suggest(client: &Client, image: &str, failure: Failure) -> Failure {
    if !failure.message.contains(image) {
        return failure;
    }

    let lookup = async {
        let name = Name::of(image);
        let is_service = match (Project::default().complete(client, image).await, name.service) {
            (Ok(Some(_)), _) => true,
            (_, Some(_)) => client.app(name.app).await.is_ok_and(|app| name.check(&app.data).is_ok()),
            _ => false,
        };
        is_service && client.image(image).await.is_err_and(|error| error.code() == Some(ErrorCode::NotFound))
    };
    match timeout(LOOKUP_MAX, lookup).await {
        Ok(true) => failure.hint(format!("{image} is a service; run it with `rialto run --service {image} -- CMD`")),
        _ => failure,
    }
}

/// The machine on which a replica, or any, runs or ran last.
fn machine_of<'a>(rows: &'a [TaskRow], slot: Option<&str>) -> Option<&'a str> {
    let placed = rows.iter().filter(|row| row.machine.is_some() && slot.is_none_or(|slot| row.slot == slot));
    placed.max_by_key(|row| (!row.lost && !has_ended(row), &row.accepted_at))?.machine.as_deref()
}
