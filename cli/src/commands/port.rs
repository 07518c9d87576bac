//! `rialto port`: lists the published ports of running tasks.

use rialto_client::Client;
use rialto_protocol::api::{ErrorCode, MachineRow, PortRow, TaskRow, listed};
use serde::Serialize;

use crate::args::Port;
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::Output;

/// One published port of one task.
#[derive(Debug, Serialize)]
struct Row {
    task: String,
    container: u16,
    protocol: String,
    /// The address in `ports`, else the machine's address, or `*` for a port published on every machine.
    address: String,
    host: u16,
}

pub async fn port(client: &Client, out: Output, port: Port) -> Result<(), Failure> {
    let tasks = client.tasks(Some(&port.name), false).await?.data.tasks;
    let live: Vec<&TaskRow> = tasks.iter().filter(|row| row.state == "running").collect();
    if live.is_empty() {
        // Report a missing app rather than missing tasks.
        if let Err(error) = client.app(Name::of(&port.name).app).await
            && error.code() == Some(ErrorCode::NotFound)
        {
            return Err(error.into());
        }
        return Err(Failure::new(Exit::NotFound, format!("{} has no running tasks", port.name)));
    }
    let machines = client.machines().await?.data.machines;
    let mut found = Vec::new();
    for task in &live {
        for mut row in rows(task, "").into_iter().filter(|row| takes(&port, row)) {
            if row.address.is_empty() {
                row.address = machine_address(task, &machines)?;
            }
            found.push(row);
        }
    }
    let rows = found;
    if rows.is_empty() {
        let named = port.port.as_ref().map(|port| format!(" {}/{}", port.number, port.protocol));
        let what = format!("no published port{}", named.unwrap_or_default());
        return Err(Failure::new(Exit::NotFound, format!("{} has {what}", port.name)));
    }
    let one = live.len() == 1;
    out.data(&rows, || rows.iter().map(|row| line(row, one)).collect())
}

/// Returns the address of a task's machine. The task has only the machine's name, which may be shared.
fn machine_address(task: &TaskRow, machines: &[MachineRow]) -> Result<String, Failure> {
    let is_up = |machine: &&MachineRow| !matches!(machine.state.as_str(), "down" | "left");
    let named = machines.iter().filter(is_up).filter(|machine| Some(&machine.name) == task.machine.as_ref());
    let mut hosts: Vec<String> = named.filter_map(|machine| host_of(machine.address.as_deref()?)).collect();
    // A task on the host's network has its machine's address.
    if let Some(own) = task.address.as_ref().filter(|own| hosts.contains(own)) {
        return Ok(own.clone());
    }
    if hosts.len() > 1 {
        let name = task.machine.as_deref().unwrap_or_default();
        let message = format!("{} runs on one of several machines named {name}: {}", task.task, listed(hosts));
        return Err(Failure::new(Exit::Refused, message).hint("give each machine a different `rialtod --name`"));
    }
    Ok(hosts.pop().unwrap_or_default())
}

fn takes(port: &Port, row: &Row) -> bool {
    port.port.as_ref().is_none_or(|port| row.container == port.number && row.protocol == port.protocol)
}

/// Returns the host of `HOST:PORT`, without the brackets of an IPv6 address.
fn host_of(address: &str) -> Option<String> {
    let (host, _) = address.rsplit_once(':')?;
    Some(host.trim_start_matches('[').trim_end_matches(']').to_string())
}

/// Returns a row for each port, also for those of a range.
fn rows(row: &TaskRow, address: &str) -> Vec<Row> {
    let of = |port: &PortRow, offset: u16| Row {
        task: row.task.clone(),
        container: (if port.container == 0 { port.host } else { port.container }).saturating_add(offset),
        protocol: port.protocol.clone(),
        address: match port.host_ip {
            Some(ip) => ip.to_string(),
            None if port.ingress => "*".to_string(),
            None => address.to_string(),
        },
        host: port.host.saturating_add(offset),
    };
    row.ports.iter().flat_map(|port| (0..=port.following).map(move |offset| of(port, offset))).collect()
}

fn line(row: &Row, one: bool) -> String {
    let host = if row.address.contains(':') { format!("[{}]", row.address) } else { row.address.clone() };
    let task = if one { String::new() } else { format!("{} ", row.task) };
    format!("{task}{}/{} -> {host}:{}\n", row.container, row.protocol, row.host)
}
