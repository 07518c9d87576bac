//! `rialto ps`: lists tasks. `found` collects the rows, and `brief` selects those of the default table.

mod brief;
mod found;

use std::net::IpAddr;

use rialto_client::Client;
use rialto_protocol::api::{CountedTasks, Envelope, TaskRow};
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::ports::numbers_text;
use serde::Serialize;

use super::{framework, project, watch};
use crate::args::{Format, Ps};
use crate::exit::{Exit, Failure};
use crate::human;
use crate::listing::{self, Listing};
use crate::name::Name;
use crate::output::{Output, one_line, report};
use found::Found;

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

/// The cell of the column `TIER`, which is empty for an ordinary task.
pub fn tier_cell(tier: Option<Tier>) -> String {
    if tier == Some(Tier::Spare) { "spare".into() } else { String::new() }
}

pub async fn ps(client: &Client, out: Output, ps: Ps) -> Result<(), Failure> {
    // Scripts read the JSON, so it does not depend on their directory.
    let may_limit = out.format == Format::Table && ps.names.is_empty() && !ps.all_namespaces;
    let project = if may_limit { project::listed_app(client).await } else { None };

    watch::repeat(client, ps.watch, async || match ps.all_namespaces {
        true => show_all_namespaces(client, out, &ps).await,
        false => show(client, out, &ps, project.as_deref()).await,
    })
    .await
}

fn is_brief(out: Output, ps: &Ps) -> bool {
    out.format == Format::Table && !ps.all
}

async fn show_all_namespaces(client: &Client, out: Output, ps: &Ps) -> Result<(), Failure> {
    let ask = async |client: &Client| {
        let mut found = Found::query(client, &[], ps.all).await?;
        if is_brief(out, ps) {
            found.add_old_failures(client, &[]).await;
            found.shorten(&[]);
        }
        Ok(found)
    };
    let answers = listing::query(client, true, ask).await?;
    watch::clear(out, ps.watch)?;

    let mut listing = Listing::default();
    for (namespace, Found { answer, .. }) in &answers {
        let name = namespace.as_deref().unwrap_or_default();
        answer.data.list.remarks.iter().for_each(|remark| report(format!("{name}: {}", one_line(remark))));
        listing.add(namespace.as_deref(), listed(&answer.data), |row| cells(row, answer.as_of));
    }

    let hidden = answers.iter().map(|(_, found)| found.hidden).sum();
    if hidden == 0 || !listing.is_empty() {
        listing.print(out, &HEADER, &OPTIONAL, "no tasks in any namespace")?;
    }
    answers.iter().flat_map(|(_, found)| &found.notes).for_each(report);
    report_hidden(hidden);
    Ok(())
}

async fn show(client: &Client, out: Output, ps: &Ps, project: Option<&str>) -> Result<(), Failure> {
    let mut found = Found::query(client, &ps.names, ps.all).await?;
    if is_brief(out, ps) {
        found.add_old_failures(client, &ps.names).await;
    }
    watch::clear(out, ps.watch)?;

    if ps.names.is_empty() && found.answer.data.list.tasks.is_empty() {
        report("no tasks yet; start one with `rialto run IMAGE` or `rialto deploy`");
    }
    for name in found.names_without_tasks(&ps.names) {
        report_empty(client, Name::of(name)).await?;
    }

    let mut asked = ps.names.clone();
    if let Some(app) = project {
        asked.extend(found.limit_to_project(client, app).await);
    }
    if is_brief(out, ps) {
        found.shorten(&asked);
    }

    let Found { answer, notes, hidden, .. } = found;
    answer.data.list.remarks.iter().for_each(|remark| report(one_line(remark)));
    out.data(&listed(&answer.data), || rows(&answer))?;
    notes.iter().for_each(report);
    report_hidden(hidden);
    Ok(())
}

/// Reports a missing app, service or task rather than an empty list.
async fn report_empty(client: &Client, name: Name<'_>) -> Result<(), Failure> {
    framework::check_name(client, name).await?;
    if name.slot.is_some() {
        let failure = Failure::new(Exit::NotFound, format!("task {} not found", name.whole));
        return Err(failure.hint(format!("list the tasks with `rialto ps {}`", name.app)));
    }
    report(format!("{} has no tasks", name.whole));
    Ok(())
}

fn report_hidden(hidden: usize) {
    if hidden > 0 {
        report(format!("add --all for {}", human::count(hidden as u64, "more finished or system task")));
    }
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
        row.reason.as_deref().map(human::reasons).unwrap_or_default(),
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
    }
}
