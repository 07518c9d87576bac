//! Words the causes of failures. The text of a claim comes from its machine, so it is cut to one short line.

use super::{Case, Facts};
use crate::ledger::index::ClaimEntry;
use crate::ledger::results::{End, Ending, Target};
use crate::model::images::is_pull_failure;
use crate::model::{Claim, ClaimState, Health, Outcome};

const DETAIL_CHARS_MAX: usize = 1_000;
/// The signals from 1 on. Their numbers are the same on all supported architectures.
const SIGNALS: [&str; 15] =
    ["HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM"];

pub(super) fn line(text: &str) -> String {
    text.chars().take(DETAIL_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// A colon and the reason, if there is one.
pub(super) fn detail(reason: Option<&str>) -> String {
    reason.map(|reason| format!(": {}", line(reason))).unwrap_or_default()
}

fn exit(code: i32) -> String {
    let signal = usize::try_from(code.saturating_sub(129)).ok().and_then(|index| SIGNALS.get(index));
    signal.map_or_else(|| code.to_string(), |signal| format!("{code}, SIG{signal}"))
}

/// The state of a task that has ended, as `rialto ps` shows it.
pub(super) fn state(claim: &Claim) -> String {
    let word = claim.state.word();
    match claim.exit_code {
        Some(137) if claim.oom_killed => format!("{word} (out of memory)"),
        Some(code) if claim.oom_killed => format!("{word} ({}, out of memory)", exit(code)),
        Some(code) => format!("{word} ({})", exit(code)),
        None => word.to_string(),
    }
}

/// How a finished task has ended. `claim` is its last attempt, unless that was collected.
pub(super) fn outcome(outcome: &Outcome, claim: Option<&Claim>) -> String {
    match (outcome.exit_code, claim) {
        _ if outcome.lost => "its machine was lost".to_string(),
        (Some(_), Some(claim)) => state(claim),
        (Some(code), None) => format!("exited ({})", exit(code)),
        (None, _) => {
            let reason = claim.and_then(|claim| claim.reason.as_deref()).or(outcome.reason.as_deref());
            line(reason.unwrap_or("it did not finish"))
        }
    }
}

pub(super) fn failed(service: &str, reason: String) -> End {
    End { ending: Ending::Failed, reason: Some(reason), service: Some(service.to_string()), ..End::default() }
}

/// Adds the task to blame.
pub(super) fn blaming(end: End, entry: Option<&ClaimEntry>) -> End {
    let Some(entry) = entry else { return end };
    End { slot: Some(entry.claim.task.slot.clone()), claim: Some(entry.claim.id.hex()), ..end }
}

/// The latest attempt at a revision that has failed.
pub(super) fn last_failure<'a>(facts: &'a dyn Facts, service: &str, revision: Option<u64>) -> Option<&'a ClaimEntry> {
    let failures = facts.claims(service).values().flatten().filter(|entry| {
        let claim = &entry.claim;
        let has_failed =
            matches!(claim.state, ClaimState::Exited | ClaimState::Failed) || claim.health == Health::Unhealthy;
        has_failed && Some(claim.revision) == revision
    });
    failures.max_by_key(|entry| (entry.claim.accepted_at, entry.claim.id))
}

pub(super) fn rolled_back(app: &str, service: &str, target: &Target, facts: &dyn Facts) -> End {
    let progress = facts.progress(service).filter(|progress| progress.back || Some(progress.to) == target.revision);
    let cause = progress.and_then(|progress| progress.reason).map(|cause| format!(" ({})", line(&cause)));
    let blamed = last_failure(facts, service, target.revision);

    // The rollout's reason already quotes the error of a pull.
    let is_quoted = cause.as_deref().is_some_and(is_pull_failure);
    let task_error = if is_quoted { None } else { blamed.and_then(|entry| entry.claim.reason.as_deref()) };
    let reason = format!(
        "{app}.{service} was rolled back because too many of its new tasks failed{}{}",
        cause.unwrap_or_default(),
        detail(task_error),
    );
    blaming(End { ending: Ending::RolledBack, ..failed(service, reason) }, blamed)
}

/// Describes a service that has no running task and could not start one.
pub(super) fn failed_start(case: &Case<'_>, facts: &dyn Facts, service: &str) -> Option<String> {
    let revision = case.document.revisions.get(service).copied();
    let mut claims = facts.claims(service).values().flatten().map(|entry| &entry.claim);
    if claims.any(|claim| claim.state == ClaimState::Running && Some(claim.revision) == revision) {
        return None;
    }

    let claim = &last_failure(facts, service, revision)?.claim;
    let reason = claim.reason.as_deref().filter(|_| claim.state == ClaimState::Failed)?;
    Some(format!("{}.{service}.{} has failed too: {}", case.document.app.name, claim.task.slot, line(reason)))
}

pub(super) fn blocked(app: &str, service: &str, job: &str, failure: &Outcome) -> End {
    let end = match failure.exit_code {
        Some(code) => format!("it exited with code {code}"),
        None => outcome(failure, None),
    };
    let slot = &failure.slot;
    let reason = format!("{app}.{service} cannot start, because the job {app}.{job}.{slot} has failed: {end}");
    End { slot: Some(slot.clone()), ..failed(job, reason) }
}
