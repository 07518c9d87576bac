//! Words a change that has not succeeded: its cause, the failing task's last lines, what serves, and the way back.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_client::{Client, Part};
use rialto_protocol::api::{ChangeResult, ChangeState, LogLine, TaskRow};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::app::RESTARTED_AFTER_SUCCESS;
use rialto_protocol::model::volume::Content;
use tokio::time::{Instant, timeout_at};

use super::display::Display;
use super::{Awaited, Subject, how_to_wait, qualified};
use crate::commands::deploy::progress::serves;
use crate::commands::history::short;
use crate::exit::{Exit, Failure};
use crate::human;
use crate::output::{one_line, report};

/// The bounds of the output that is shown of a failing task.
const LINES_MAX: u32 = 10;
const LINE_CHARS_MAX: usize = 300;
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// Prints the details that it gets before `details_end`, and returns the failure.
pub async fn explain(
    client: &Client,
    awaited: &Awaited<'_>,
    result: &ChangeResult,
    display: &Display<'_>,
    details_end: Instant,
) -> Failure {
    if let Some(task) = &result.task {
        // The task's name would select a later attempt.
        let attempt = result.claim.as_ref().unwrap_or(task);
        let output = timeout_at(details_end, read_output(client, attempt)).await.ok().flatten();
        let lines = last_lines(&output.unwrap_or_default());
        if !lines.is_empty() {
            report(format!("last lines of {}:", one_line(task)));
            lines.iter().for_each(|line| report(format!("  | {line}")));
        }
    }

    let rows = display.rows.as_deref().unwrap_or_default();
    let spec = display.spec.as_ref().filter(|_| display.rows.is_some());
    if let Some(serving) = spec.and_then(|spec| serving(spec, rows, result.state)) {
        report(format!("serving now: {serving}"));
    }

    let is_blamed = |row: &&TaskRow| row.claim.is_some() && row.claim == result.claim;
    let has_exited_well =
        rows.iter().find(is_blamed).is_some_and(|row| row.state == "exited" && row.exit_code == Some(0));
    let mut hint = next_step(awaited, result, spec);
    if has_exited_well {
        hint = format!("{RESTARTED_AFTER_SUCCESS}; {hint}");
    }
    Failure::new(Exit::Failed, headline(awaited, result)).hint(hint)
}

pub fn paused(awaited: &Awaited<'_>, result: &ChangeResult) -> Failure {
    let names: Vec<String> = result.paused.iter().map(|service| qualified(awaited.app(), service)).collect();
    let first = names.first().map_or("", String::as_str);
    let message = format!("the rollout of {} is paused, so the change is incomplete", names.join(", "));
    Failure::new(Exit::Failed, message)
        .hint(format!("continue with `rialto rollout resume {first}`, or roll back with `rialto rollback {first}`"))
}

pub fn timed_out(awaited: &Awaited<'_>, result: &ChangeResult, display: &Display<'_>, timeout: Duration) -> Failure {
    let name = awaited.name();
    let seconds = timeout.as_secs();
    let is_rollout = display.rows.iter().flatten().any(|row| row.outdated && serves(row));
    let goal = if is_rollout { "updated" } else { "running" };
    let mut message = match awaited.names.is_empty() {
        true => format!("the change has not ended after {seconds} s"),
        false => format!("{name} is not {goal} after {seconds} s: {}", display.summary()),
    };
    if let Some(reason) = &result.reason {
        message += &format!("\n  {}", one_line(reason));
    }

    // The estimate for an older peer has no ID.
    let hint = match awaited.subject {
        Subject::Change(id) if !result.id.is_empty() => format!("the cluster keeps trying; {}", how_to_wait(id)),
        _ => format!("the cluster keeps trying; see `rialto ps {name}`, or go on waiting with `rialto wait {name}`"),
    };
    Failure::new(Exit::TimedOut, message).hint(hint)
}

fn headline(awaited: &Awaited<'_>, result: &ChangeResult) -> String {
    let kind = if result.kind.is_empty() { "change" } else { result.kind.as_str() };
    let object = result.machine.as_deref().unwrap_or(awaited.name());
    let change = format!("the {kind} of {object}");
    let by = result.replaced_by.as_ref().map(|id| format!(" by change {}", short(id))).unwrap_or_default();
    let end = match result.state {
        ChangeState::Failed if awaited.subject == Subject::Definition => {
            let had_failed = result.claim.as_ref().is_none_or(|claim| awaited.before.ended.contains(claim));
            format!("{object} is unchanged and {}", if had_failed { "had already failed" } else { "has failed" })
        }
        ChangeState::Failed => format!("{change} has failed"),
        ChangeState::RolledBack => format!("{change} was rolled back"),
        ChangeState::Superseded => format!("{change} was superseded{by}"),
        ChangeState::Cancelled => format!("{change} was cancelled{by}"),
        _ => format!("{change} has a result that this version of rialto does not know"),
    };

    // A reason has a line for each service that has failed.
    let lines: Vec<String> =
        result.reason.iter().flat_map(|reason| reason.lines()).map(|line| one_line(line.trim())).collect();
    let end = one_line(&end);
    if lines.is_empty() { end } else { format!("{end}: {}", lines.join("\n  ")) }
}

fn next_step(awaited: &Awaited<'_>, result: &ChangeResult, spec: Option<&AppSpec>) -> String {
    let app = awaited.app();
    if awaited.names.is_empty() {
        return "see `rialto status`".into();
    }
    if !matches!(result.state, ChangeState::Failed | ChangeState::RolledBack) {
        return format!("see `rialto history {app}`");
    }

    let logs = one_line(result.task.as_deref().unwrap_or(awaited.name()));
    let mut steps = vec![format!("see `rialto logs {logs}`")];
    let is_job =
        |service: &&String| spec.and_then(|spec| spec.services.get(*service)).is_some_and(|one| one.is_batch());
    if let Some(job) = result.service.as_ref().filter(is_job) {
        let job = qualified(app, job);
        steps.push(format!("the job runs again when it changes, or after `rialto restart {job}`"));
        steps.push(format!("`rialto job retry {job}` repeats only its failed tasks"));
    }

    // A rollback restores only definitions, so it keeps a wrong secret.
    let may_be_secret = matches!(result.kind.as_str(), "restart" | "rollback") && spec.is_some_and(has_secrets);
    if may_be_secret {
        steps.push("if a secret has changed, deploy its earlier value, because no rollback restores that".into());
    }
    // A deploy delivers a changed secret as a restart, which leaves no definition to undo.
    if may_be_secret && result.kind == "restart" {
        return steps.join("; ");
    }

    match (&result.last_good, result.state) {
        (Some(good), ChangeState::RolledBack) => steps.push(format!(
            "to take the app's other services back too, run `rialto rollback {app} --revision {}`",
            short(good)
        )),
        (Some(good), _) => steps.push(format!("go back with `rialto rollback {app} --revision {}`", short(good))),
        (None, ChangeState::RolledBack) => {}
        (None, _) => steps.push(format!("if an earlier revision has worked, go back with `rialto rollback {app}`")),
    }
    steps.join("; ")
}

fn has_secrets(spec: &AppSpec) -> bool {
    let mut files = spec.services.values().flat_map(|service| &service.container.mounts.files);
    files.any(|file| matches!(file.content, Content::Sealed(_)))
}

/// Counts the tasks that serve, by service and version. Jobs serve nothing.
fn serving(spec: &AppSpec, rows: &[TaskRow], state: ChangeState) -> Option<String> {
    let other = if state == ChangeState::RolledBack { "the failed" } else { "an earlier" };
    let mut services = Vec::new();
    for (name, _) in spec.services.iter().filter(|(_, service)| !service.is_batch() && service.replicas > 0) {
        let mut counts = Vec::new();
        for (outdated, version) in [(false, "the current"), (true, other)] {
            let is_meant =
                |row: &&TaskRow| row.service == *name && row.outdated == outdated && !row.lost && serves(row);
            let count = rows.iter().filter(is_meant).count() as u64;
            if count > 0 {
                counts.push(format!("{} of {version} version", human::count(count, "task")));
            }
        }
        let tasks = if counts.is_empty() { "no task".into() } else { counts.join(" and ") };
        services.push(format!("{name} has {tasks}"));
    }
    (!services.is_empty()).then(|| services.join("; "))
}

/// Returns the end of an attempt's output, or `None` if it cannot be read.
async fn read_output(client: &Client, attempt: &str) -> Option<Vec<u8>> {
    let part = Part { tail: Some(LINES_MAX), ..Part::default() };
    let mut lines = client.logs(attempt, false, part).await.ok()?;
    let mut output = Vec::new();
    while let Ok(Some(line)) = lines.next().await {
        if let LogLine::Output { data, .. } = line {
            output.extend(STANDARD.decode(data).ok()?);
            output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
        }
    }
    Some(output)
}

/// Returns the last lines of a task's output as bounded text, without control characters.
fn last_lines(output: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(output);
    let lines: Vec<&str> = text.trim_end().lines().collect();
    let last = &lines[lines.len().saturating_sub(LINES_MAX as usize)..];
    last.iter().map(|line| one_line(&line.chars().take(LINE_CHARS_MAX).collect::<String>())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_secret_is_not_answered_with_a_rollback() {
        let text = "services: {web: {image: web, secrets: [key]}}\nsecrets: {key: {external: true}}";
        let spec = rialto_protocol::compose::parse(text, "compose.yaml").unwrap().spec;
        let names = ["shop".to_string()];
        let awaited = Awaited { subject: Subject::Change("0b"), names: &names, before: &Default::default() };

        for (kind, expected) in [("restart", [true, false]), ("deploy", [false, true]), ("rollback", [true, true])] {
            let mut result = ChangeResult::default();
            result.kind = kind.into();
            result.state = ChangeState::Failed;
            result.last_good = Some("0a".into());
            let hint = next_step(&awaited, &result, Some(&spec));
            assert_eq!(["its earlier value", "rialto rollback"].map(|words| hint.contains(words)), expected, "{hint}");
        }
    }

    #[test]
    fn the_last_lines_are_bounded_text() {
        let output = format!("{}\x1b[2Jwiped\n{}\n", "early\n".repeat(50), "x".repeat(5_000));
        let lines = last_lines(output.as_bytes());
        assert_eq!((lines.len(), lines[8].as_str(), lines[9].len()), (10, " [2Jwiped", LINE_CHARS_MAX));
        assert!(last_lines(b"\n").is_empty());
    }
}
