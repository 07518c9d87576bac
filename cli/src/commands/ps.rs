//! `rialto ps`: lists tasks.

use std::net::IpAddr;

use rialto_client::Client;
use rialto_protocol::api::{CountedTasks, Envelope, TaskRow, has_ended};
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::ports::numbers_text;
use serde::Serialize;

use super::{framework, watch};
use crate::args::{Format, Ps};
use crate::exit::{Exit, Failure};
use crate::human;
use crate::listing::{self, Listing};
use crate::name::Name;
use crate::output::{Output, one_line, report};

const HEADER: [&str; 8] = ["TASK", "STATE", "TIER", "MACHINE", "ADDRESS", "PORTS", "AGE", "REASON"];
/// The columns that are omitted when they are empty.
const OPTIONAL: [&str; 4] = ["TIER", "ADDRESS", "PORTS", "REASON"];

/// A task as it is listed, also in JSON.
#[derive(Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    row: &'a TaskRow,
    #[serde(skip_serializing_if = "Option::is_none")]
    tier: Option<Tier>,
}

fn listed(tasks: &CountedTasks) -> Vec<Listed<'_>> {
    let rows = tasks.list.tasks.iter();
    rows.map(|row| Listed { row, tier: tasks.spare.contains(&row.task).then_some(Tier::Spare) }).collect()
}

/// Drops the finished system tasks from a table without `--all`. Returns whether there were any.
fn hide_system_tasks(tasks: &mut CountedTasks, format: Format, all: bool) -> bool {
    let before = tasks.list.tasks.len();
    if format == Format::Table && !all {
        let is_hidden = |row: &TaskRow| tasks.system.contains(&row.task) && (has_ended(row) || row.lost);
        tasks.list.tasks.retain(|row| !is_hidden(row));
    }
    tasks.list.tasks.len() < before
}

/// The cell of the column `TIER`, which is empty for an ordinary task.
pub fn tier_cell(tier: Option<Tier>) -> String {
    if tier == Some(Tier::Spare) { "spare".into() } else { String::new() }
}

pub async fn ps(client: &Client, out: Output, ps: Ps) -> Result<(), Failure> {
    watch::repeat(client, ps.watch, async || show(client, out, &ps).await).await
}

async fn show_all_namespaces(client: &Client, out: Output, ps: &Ps) -> Result<(), Failure> {
    let mut answers = listing::query(client, true, async |client| client.counted_tasks(None, ps.all).await).await?;
    watch::clear(out, ps.watch)?;
    let mut listing = Listing::default();
    for (namespace, answer) in &mut answers {
        hide_system_tasks(&mut answer.data, out.format, ps.all);
        let name = namespace.as_deref().unwrap_or_default();
        answer.data.list.remarks.iter().for_each(|remark| report(format!("{name}: {}", one_line(remark))));
        listing.add(namespace.as_deref(), listed(&answer.data), |row| cells(row, answer.as_of));
    }
    listing.print(out, &HEADER, &OPTIONAL, "no tasks in any namespace")
}

async fn show(client: &Client, out: Output, ps: &Ps) -> Result<(), Failure> {
    if ps.all_namespaces {
        return show_all_namespaces(client, out, ps).await;
    }
    let mut answer = client.counted_tasks(ps.name.as_deref(), ps.all).await?;
    watch::clear(out, ps.watch)?;
    if answer.data.list.tasks.is_empty() {
        match ps.name.as_deref().map(Name::of) {
            None => report("no tasks yet; start one with `rialto run IMAGE` or `rialto deploy`"),
            // Report a missing app or service rather than an empty list.
            Some(name) => {
                framework::check_name(client, name).await?;
                if name.slot.is_some() {
                    let failure = Failure::new(Exit::NotFound, format!("task {} not found", name.whole));
                    return Err(failure.hint(format!("list the tasks with `rialto ps {}`", name.app)));
                }
                report(format!("{} has no tasks", name.whole));
            }
        }
    }
    if hide_system_tasks(&mut answer.data, out.format, ps.all) && answer.data.list.tasks.is_empty() {
        report("there are only finished system tasks; add --all to list them");
    }
    answer.data.list.remarks.iter().for_each(|remark| report(one_line(remark)));
    out.data(&listed(&answer.data), || rows(&answer))
}

/// Formats the table, or returns an empty string if there are no tasks.
fn rows(answer: &Envelope<CountedTasks>) -> String {
    let mut listing = Listing::default();
    listing.add(None, listed(&answer.data), |row| cells(row, answer.as_of));
    listing.table(&HEADER, &OPTIONAL)
}

fn cells(Listed { row, tier }: &Listed<'_>, now: u64) -> Vec<String> {
    let age = row.started_at.as_ref().and_then(|at| human::age(at, now));
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    vec![
        row.task.clone(),
        state(row),
        tier_cell(*tier),
        or_dash(row.machine.clone()),
        row.address.clone().unwrap_or_default(),
        ports(row),
        or_dash(age),
        row.reason.clone().unwrap_or_default(),
    ]
}

/// Formats a task's state with its exit code or health, such as `exited (1)`.
pub fn state(row: &TaskRow) -> String {
    let mut state = row.state.clone();
    if row.lost {
        state += ", machine lost";
    }
    match row.exit_code {
        Some(137) if row.oom_killed => state + " (out of memory)",
        Some(code) if row.oom_killed => format!("{state} ({}, out of memory)", human::exit(code)),
        Some(code) => format!("{state} ({})", human::exit(code)),
        None if row.oom_killed => state + " (lost a process: out of memory)",
        None => match &row.health {
            Some(health) => format!("{state} ({health})"),
            None => state,
        },
    }
}

fn ports(row: &TaskRow) -> String {
    let shown = row.ports.iter().map(|port| {
        let mut text = match port.host_ip {
            Some(IpAddr::V4(ip)) => format!("{ip}:"),
            Some(IpAddr::V6(ip)) => format!("[{ip}]:"),
            None if port.ingress => "*:".into(),
            None => String::new(),
        };
        text += &numbers_text(port.host, port.following);
        if port.container != 0 && port.container != port.host {
            text += &format!(":{}", numbers_text(port.container, port.following));
        }
        if port.protocol != "tcp" {
            text += &format!("/{}", port.protocol);
        }
        text
    });
    shown.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::api::{PortRow, Tasks};
    use serde_json::json;

    #[test]
    fn tasks_are_a_table() {
        let port = |host, container, protocol: &str| PortRow {
            name: None,
            host,
            container,
            protocol: protocol.into(),
            ingress: host == 8080,
            host_ip: None,
            following: 0,
        };
        let row = TaskRow {
            task: "shop.web.1".into(),
            app: "shop".into(),
            service: "web".into(),
            slot: "1".into(),
            machine: Some("m1".into()),
            state: "running".into(),
            address: Some("10.0.0.1".into()),
            ports: vec![port(20001, 80, "tcp"), port(5353, 53, "udp"), port(20002, 0, "tcp"), port(8080, 80, "tcp")],
            attempt: 1,
            started_at: Some("2026-01-01T00:00:00Z".into()),
            exit_code: None,
            claim: None,
            reason: None,
            oom_killed: false,
            health: None,
            outdated: false,
            lost: false,
            done: false,
            accepted_at: None,
            ended_at: None,
        };
        let pending = TaskRow {
            task: "shop.db.1".into(),
            machine: None,
            state: "pending".into(),
            address: None,
            ports: vec![],
            started_at: None,
            reason: Some("no machine has 64 GiB of memory free".into()),
            ..row.clone()
        };
        let ended = TaskRow {
            task: "run-3f9a2c71d0.run.1".into(),
            state: "exited".into(),
            exit_code: Some(137),
            oom_killed: true,
            ports: vec![],
            ..row.clone()
        };
        let lost = TaskRow { task: "job.work.1".into(), lost: true, ports: vec![], ..row.clone() };
        let tasks = Tasks { tasks: vec![lost, ended, pending, row], remarks: vec![] };
        // 2026-01-01T00:03:00Z
        let data = CountedTasks::new(tasks, Default::default());
        let mut answer = Envelope { as_of: 1_767_225_780_000, members_seen: 3, data };
        insta::assert_snapshot!(rows(&answer));

        answer.data.spare.insert("job.work.1".into());
        let lines: Vec<bool> = rows(&answer).lines().map(|line| line.contains(" spare ")).collect();
        assert_eq!(lines, [false, true, false, false, false]);
        let objects = json!(listed(&answer.data));
        assert!(objects[0]["tier"] == "spare" && objects[1].get("tier").is_none(), "{objects}");

        answer.data.system = ["run-3f9a2c71d0.run.1", "shop.db.1", "shop.web.1"].map(String::from).into();
        assert!(!hide_system_tasks(&mut answer.data, Format::Json, false));
        assert!(!hide_system_tasks(&mut answer.data, Format::Table, true));
        assert!(hide_system_tasks(&mut answer.data, Format::Table, false));
        let left: Vec<&str> = answer.data.list.tasks.iter().map(|row| row.task.as_str()).collect();
        assert_eq!(left, ["job.work.1", "shop.db.1", "shop.web.1"]);
    }
}
