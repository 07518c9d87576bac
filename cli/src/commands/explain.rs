//! `rialto explain`: shows why tasks are pending, grouped by reason.

use rialto_client::Client;
use rialto_protocol::api::{Explanation, JobRun, ServiceExplained, TaskCounts};
use rialto_protocol::steward::array;

use crate::args::Explain;
use crate::exit::Failure;
use crate::namespace::in_suggestions;
use crate::output::{Output, one_line, report};
use crate::table;

/// The maximum number of task or machine names in one cell.
const NAMES: usize = 8;

pub async fn explain(client: &Client, out: Output, explain: Explain) -> Result<(), Failure> {
    let answer = client.explain(&explain.name).await?;
    answer.data.remarks.iter().for_each(|remark| report(one_line(remark)));

    // An explanation counts finished tasks without their results. An older peer has no more to tell.
    let has_ended_tasks = answer.data.services.iter().any(|service| service.finished > 0 || service.wanted == 0);
    let runs = if has_ended_tasks { client.runs(&explain.name, true).await.ok() } else { None };
    let runs = runs.map(|answer| answer.data.runs).unwrap_or_default();
    out.data(&answer, || shown(&answer.data, &runs))
}

/// Formats the whole explanation, with the results of the tasks of these runs.
fn shown(explained: &Explanation, runs: &[JobRun]) -> String {
    let steward = match &explained.steward {
        Some(steward) if explained.by_steward => format!("steward {steward} looks after it"),
        Some(steward) => {
            format!("steward {steward} looks after it; reported by {} from its own ledger", explained.told_by)
        }
        None => "no steward yet".into(),
    };
    let services = explained.services.iter().map(|service| service_with(&explained.app, service, runs));
    std::iter::once(format!("{}: {}\n", one_line(&explained.app), one_line(&steward))).chain(services).collect()
}

/// Formats one service: its task counts and the reasons for pending tasks.
pub fn service(app: &str, explained: &ServiceExplained) -> String {
    service_with(app, explained, &[])
}

fn service_with(app: &str, explained: &ServiceExplained, runs: &[JobRun]) -> String {
    // An explanation leaves out the scheduled runs that have ended.
    let is_past = |run: &JobRun| run.state.has_ended() && run.run.as_deref().and_then(array::instant).is_some();
    let runs = runs.iter().filter(|run| run.service == explained.service && !is_past(run));
    let ends = TaskCounts::of(runs.flat_map(|run| &run.tasks).map(|task| task.state));

    let mut counts = vec![(explained.running, "running")];
    match ends.failed + ends.cancelled {
        0 => counts.push((explained.finished, "finished")),
        _ => counts.extend([(ends.succeeded, "succeeded"), (ends.failed, "failed"), (ends.cancelled, "cancelled")]),
    }
    counts.push((explained.waiting, "pending"));
    let counts = counts.iter().filter(|(count, _)| *count > 0).map(|(count, state)| format!("{count} {state}"));
    let counts: Vec<String> = counts.collect();
    let counts = if counts.is_empty() { String::new() } else { format!(": {}", counts.join(", ")) };
    let mut text = format!("\n{app}.{}: {} desired{counts}\n", explained.service, explained.wanted);
    text.extend(
        explained
            .volumes
            .iter()
            .chain(&explained.steward)
            .map(|sentence| format!("  {}\n", in_suggestions(&one_line(sentence)))),
    );
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for task in &explained.tasks {
        match groups.iter_mut().find(|(why, _)| *why == task.why) {
            Some((_, tasks)) => tasks.push(&task.task),
            None => groups.push((&task.why, vec![&task.task])),
        }
    }
    let rows: Vec<Vec<String>> =
        groups.iter().map(|(why, tasks)| vec![why.to_string(), names(tasks, tasks.len())]).collect();
    if !rows.is_empty() {
        text += &indented(&table::table(&["PENDING BECAUSE", "TASKS"], &[], &rows));
    }
    if explained.waiting as usize > explained.tasks.len() && !explained.tasks.is_empty() {
        text += &format!("  and {} more pending tasks\n", explained.waiting as usize - explained.tasks.len());
    }
    let row = |row: &rialto_protocol::api::MachineReason| {
        let machines: Vec<&str> = row.machines.iter().map(String::as_str).collect();
        vec![row.count.to_string(), row.text.clone(), names(&machines, row.count as usize)]
    };
    let rows: Vec<Vec<String>> = explained.machines.iter().map(row).collect();
    if !rows.is_empty() {
        text += &indented(&table::table(&["MACHINES", "REASON", "NAMES"], &[], &rows));
    }
    text
}

/// Lists the first names and counts the rest.
fn names(names: &[&str], count: usize) -> String {
    let shown: Vec<&str> = names.iter().copied().take(NAMES).collect();
    match count - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

fn indented(table: &str) -> String {
    table.lines().map(|line| format!("  {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::api::{MachineReason, WaitingTask};

    pub fn reason(code: &str, text: &str, count: u32) -> MachineReason {
        let machines = (1..=count).map(|n| format!("m{n}")).collect();
        MachineReason { code: code.into(), text: text.into(), count, machines }
    }

    fn explanation() -> Explanation {
        let task = |slot: u32, why: &str| WaitingTask { task: format!("shop.web.{slot}"), why: why.into() };
        let web = ServiceExplained {
            service: "web".into(),
            wanted: 14,
            running: 1,
            finished: 0,
            waiting: 13,
            need: Default::default(),
            volumes: vec![],
            steward: vec!["12 tasks unplaced for 3 min; placement was tried 5 times, next try in 4 s".into()],
            tasks: std::iter::once(task(2, "m4 is down; the task is replaced in 2 s unless the machine returns"))
                .chain((3..=14).map(|slot| task(slot, "no machine accepts it")))
                .collect(),
            machines: vec![
                reason("full", "not enough memory: needs 2 GiB, at most 1.2 GiB free", 6),
                reason("constraint", "the constraint node.labels.zone == a is not met", 2),
                reason("port", "port 8080 is in use by shop/web", 1),
                reason("draining", "draining", 1),
                reason("down", "down for 40 s", 1),
            ],
        };
        let db = ServiceExplained {
            service: "db".into(),
            wanted: 1,
            running: 1,
            waiting: 0,
            volumes: vec!["volume shop/data is on m3, so the tasks run only there".into()],
            steward: vec![],
            tasks: vec![],
            machines: vec![],
            ..web.clone()
        };
        Explanation {
            app: "shop".into(),
            generation: 1,
            steward: Some("m2".into()),
            told_by: "m2".into(),
            by_steward: true,
            services: vec![db, web],
            remarks: vec![],
        }
    }

    #[test]
    fn an_explanation_groups_tasks_and_machines() {
        insta::assert_snapshot!(shown(&explanation(), &[]));
    }

    #[test]
    fn finished_tasks_are_counted_by_result_if_some_have_failed() {
        let array = ServiceExplained { wanted: 2, running: 0, finished: 2, ..explanation().services.remove(0) };
        let run = serde_json::json!({ "service": "db", "tasks": [{ "state": "succeeded" }, { "state": "failed" }] });
        let text = service_with("shop", &array, &[serde_json::from_value(run).unwrap()]);
        assert!(text.contains("shop.db: 2 desired: 1 succeeded, 1 failed\n"), "{text}");
    }

    #[test]
    fn who_is_not_the_steward_says_so() {
        let explained = Explanation { by_steward: false, told_by: "m1".into(), services: vec![], ..explanation() };
        insta::assert_snapshot!(shown(&explained, &[]));
    }
}
