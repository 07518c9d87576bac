//! Selects the rows of `rialto ps` without `--all`: what runs, what waits, and what has failed and was not replaced.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::{TaskRow, has_ended};
use rialto_protocol::model::slot;

/// The service of a build's task.
const BUILD: &str = rialto_builds::placement::SERVICE;

/// Says for each row whether it is shown. `system` names the system tasks and builds. The attempts of a task must be
/// sorted with the newest first.
pub fn shown(rows: &[TaskRow], system: &BTreeSet<String>) -> Vec<bool> {
    let is_system = |row: &TaskRow| system.contains(&row.task);
    let last = last_attempts(rows);

    // Each system task is an app of its own, and a poll that fails adds one every minute. The newest failure of each
    // kind stands for the others. A build that works ends the failure before it.
    let mut newest_failures: BTreeMap<&str, &TaskRow> = BTreeMap::new();
    let decides = |row: &&TaskRow| has_failed(row) || (row.service == BUILD && has_succeeded(row));
    for row in rows.iter().filter(|row| is_system(row)).filter(decides) {
        let newest = newest_failures.entry(&row.service).or_insert(row);
        if row.ended_at > newest.ended_at {
            *newest = row;
        }
    }

    let is_shown = |(row, is_last): (&TaskRow, bool)| match (is_system(row), is_over(row)) {
        (false, false) => true,
        (false, true) => is_last && (has_failed(row) || was_cut_short(row)),
        (true, false) => row.state == "pending",
        (true, true) => has_failed(row) && newest_failures.get(row.service.as_str()) == Some(&row),
    };
    rows.iter().zip(last).map(is_shown).collect()
}

/// Says for each row whether nothing has replaced it: no later attempt has a machine, and no later run has ended.
pub fn last_attempts(rows: &[TaskRow]) -> Vec<bool> {
    let mut latest_runs: BTreeMap<(&str, &str), &TaskRow> = BTreeMap::new();
    for row in rows.iter().filter(|row| is_over(row) && run_of(row).is_some()) {
        let latest = latest_runs.entry((&row.app, &row.service)).or_insert(row);
        if row.ended_at > latest.ended_at {
            *latest = row;
        }
    }

    // A pending row does not replace the attempt before it, whose end is the reason for the wait.
    let placed = rows.iter().filter(|row| !is_over(row) && row.state != "pending");
    let mut replaced: BTreeSet<&str> = placed.map(|row| row.task.as_str()).collect();

    let mut last = Vec::new();
    for row in rows {
        let latest_run = latest_runs.get(&(row.app.as_str(), row.service.as_str())).and_then(|row| run_of(row));
        let is_of_earlier_run = run_of(row).is_some() && run_of(row) != latest_run;
        let may_be_last = row.state != "superseded" && !is_of_earlier_run;
        last.push(!is_over(row) || (may_be_last && replaced.insert(&row.task)));
    }
    last
}

fn run_of(row: &TaskRow) -> Option<&str> {
    slot::parts(&row.slot).0
}

fn is_over(row: &TaskRow) -> bool {
    has_ended(row) || row.lost
}

fn has_succeeded(row: &TaskRow) -> bool {
    row.state == "exited" && row.exit_code == Some(0) && !row.lost
}

pub fn has_failed(row: &TaskRow) -> bool {
    row.lost || row.state == "failed" || (row.state == "exited" && !has_succeeded(row))
}

/// Whether Rialto has ended a task that had work left. Other stopped tasks were scaled away or replaced.
fn was_cut_short(row: &TaskRow) -> bool {
    row.state == "preempted" || (row.state == "stopped" && row.done)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each line is `TASK STATE`, then perhaps an exit code, `done` or `lost`. Earlier lines have ended later. A line
    /// starts with `+` if it is shown.
    #[track_caller]
    fn check(lines: &[&str]) {
        let row = |(index, line): (usize, &&str)| -> TaskRow {
            let words: Vec<&str> = line[1..].split_whitespace().collect();
            let name = crate::name::Name::of(words[0]);
            let row = json!({
                "task": name.whole, "app": name.app, "service": name.service, "slot": name.slot, "state": words[1],
                "exit_code": words.get(2).and_then(|code| code.parse::<i32>().ok()), "ports": [], "attempt": 1,
                "done": words.contains(&"done"), "lost": words.contains(&"lost"),
                "ended_at": format!("2026-01-01T00:00:{:02}Z", 59 - index),
            });
            serde_json::from_value(row).unwrap()
        };
        let rows: Vec<TaskRow> = lines.iter().enumerate().map(row).collect();
        let system = rows.iter().filter(|row| row.app.contains('-')).map(|row| row.task.clone()).collect();

        let marked = |(line, is_shown): (&&str, bool)| format!("{}{}", if is_shown { '+' } else { '-' }, &line[1..]);
        assert_eq!(lines.iter().zip(shown(&rows, &system)).map(marked).collect::<Vec<_>>(), lines);
    }

    #[test]
    fn replaced_and_successful_tasks_are_hidden() {
        check(&["+ a.web.1 running", "- a.web.1 exited 1", "- a.web.1 stopped 143", "- a.web.2 stopped 137"]);
        check(&["+ a.web.1 starting", "+ a.web.1 stopping", "- a.web.1 superseded", "+ a.idle.1 sleeping"]);
        check(&["- a.job.1 exited 0 done", "- a.job.1 exited 1"]);
    }

    #[test]
    fn a_failure_that_is_the_present_state_is_shown() {
        check(&["+ a.web.1 exited 1", "- a.web.1 exited 1", "+ a.web.1 pending"]);
        check(&["- a.job.1 superseded", "+ a.job.1 failed", "+ a.job.2 running lost", "+ a.job.3 preempted"]);
        check(&["+ a.job.1 stopped 143 done", "- a.job.2 exited 0 done"]);
    }

    #[test]
    fn only_the_latest_run_that_has_ended_counts() {
        check(&[
            "+ a.b.r0000003 running",
            "+ a.b.r0000002-1 exited 1",
            "+ a.b.r0000002-2 failed",
            "- a.b.r0000001 failed",
        ]);
        check(&["- a.b.r0000002 exited 0", "- a.b.r0000001 exited 1", "+ a.c.r0000001 exited 1"]);
    }

    #[test]
    fn a_system_task_is_shown_only_if_it_waits_or_fails() {
        check(&[
            "- git-3.git.1 running",
            "+ git-2.git.1 exited 1",
            "- git-1.git.1 exited 1",
            "+ build-1.build.1 pending",
        ]);
        check(&["- backup-3.restic.1 exited 0", "- backup-2.restic.1 stopped 137", "+ backup-1.restic.1 failed"]);
        check(&["+ build-2.build.1 exited 1", "- build-1.build.1 exited 0"]);
        check(&["- build-2.build.1 exited 0", "- build-1.build.1 exited 1"]);
    }
}
