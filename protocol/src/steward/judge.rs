//! The judge of deploys, rollbacks, restarts and scaling. It is a pure function of the ledger and its [`Timers`].
//!
//! - `ports`: whether the machines have bound the published ports.
//! - `service`: the state of one service that a change concerns.
//! - `warnings`: what is wrong although a change has succeeded.
//! - `wording`: the causes of failures, as users read them.
//!
//! # Invariants
//!
//! - A change succeeds only at its own revisions. Once a later change has replaced one, it can no longer succeed.
//! - Only a scaling may succeed with tasks of other revisions. It then names the service as unproven.
//! - An open change names what it waits for. It has a deadline, unless it waits for a user, a rollout or a running job.

mod ports;
mod service;
mod warnings;
mod wording;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use self::ports::PortCensus;
use self::ports::{Ports, judge_ports};
use self::service::{Service, Status};
pub(crate) use self::warnings::port_warnings;
use super::graph;
use crate::base::ids::{ClaimId, PeerId};
use crate::base::injected_bug::ResultBug;
use crate::ledger::Document;
use crate::ledger::index::Slots;
use crate::ledger::results::{End, Ending, Request, Target};
use crate::membership::State;
use crate::model::ports::HostPorts;
use crate::model::rollout::Progress;
use crate::model::{Condition, RolloutCommand, ServiceSpec};

/// The maximum number of warnings and of running jobs in a result.
const LISTED_MAX: usize = 20;
/// The maximum length of a reason, in characters. A note that did not fit in a record would be written again forever.
const REASON_CHARS_MAX: usize = 8_000;
/// The interval between looks at the reports on ports, which wake nobody, in ms.
const PORTS_POLL_MS: u64 = 100;

/// What the judge needs to know besides an app's document.
pub(crate) trait Facts {
    fn claims(&self, service: &str) -> &Slots;
    /// The slots that a service needs, without those of its runs.
    fn slots(&self, service: &str, spec: &ServiceSpec) -> Vec<String>;
    fn progress(&self, service: &str) -> Option<Progress>;
    /// Why the service's missing tasks have no machine.
    fn obstacle(&self, service: &str) -> Option<String>;
    fn state(&self, machine: &PeerId) -> State;
    /// The present time on a machine's own clock, in ms since the Unix epoch.
    fn clock(&self, machine: &PeerId) -> u64;
    /// The reports on published ports. `hosts` are the machines of ports in host mode.
    fn port_census(&self, ports: &HostPorts, hosts: Option<&BTreeSet<PeerId>>) -> PortCensus;
    /// The first rollback that a steward has made after this place in the history.
    fn automatic_rollback(&self, after: u64) -> Option<String>;
}

/// A change to judge.
pub(crate) struct Case<'a> {
    /// In monotonic ms.
    pub now_ms: u64,
    /// By the majority of clocks, in ms since the Unix epoch.
    pub wall: u64,
    pub document: &'a Document,
    pub request: &'a Request,
    /// For the restart of one task, its slot and the attempt that was stopped.
    pub task: Option<(&'a str, u32)>,
    pub bug: Option<ResultBug>,
}

/// What the judge remembers about one change between its looks. Times are in monotonic ms.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timers {
    began_ms: Option<u64>,
    /// Whether every task that is ready at the first look counts as ready since its start.
    trusts_ages: bool,
    /// When each ready task becomes stable, and when each unhealthy one fails the change.
    due: BTreeMap<(ClaimId, bool), u64>,
    /// The most tasks that were ready or finished so far.
    mark: usize,
    /// The time from which the progress deadline runs. `None` while it is suspended.
    mark_ms: Option<u64>,
    /// Since when the change has waited for nothing but its ports.
    ports_ms: Option<u64>,
}

impl Timers {
    /// The timers for a single look, which may describe a change but must not end it.
    pub fn for_one_look() -> Self {
        Self { trusts_ages: true, ..Self::default() }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Open(Waiting),
    Ended(End),
}

/// What an open change waits for.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Waiting {
    pub reason: String,
    /// These two are filled only if the change waits for nothing else.
    pub awaits_promotion: Vec<String>,
    pub paused: Vec<String>,
    /// When to look again if nothing changes, in monotonic ms.
    pub look_ms: Option<u64>,
}

/// The timers during one look. Those that no service asks for are dropped.
struct Look {
    now_ms: u64,
    /// How long ago the change was made, in ms.
    age_ms: u64,
    is_first: bool,
    trusts_ages: bool,
    before: BTreeMap<(ClaimId, bool), u64>,
    due: BTreeMap<(ClaimId, bool), u64>,
    /// The number of tasks that are ready or finished.
    ready: usize,
}

impl Look {
    /// Whether a task has been ready, or else unhealthy, for long enough. `wait_ms` applies if that is news.
    fn has_lasted(&mut self, claim: ClaimId, is_ready: bool, wait_ms: u64) -> bool {
        let key = (claim, is_ready);
        let due_ms = self.before.get(&key).copied().unwrap_or(self.now_ms.saturating_add(wait_ms));
        self.due.insert(key, due_ms);
        due_ms <= self.now_ms
    }
}

/// Judges a change.
pub(crate) fn judge(case: &Case<'_>, facts: &dyn Facts, timers: &mut Timers) -> Verdict {
    let verdict = match replacement(case, facts) {
        Some(end) => Verdict::Ended(end),
        None => judge_services(case, facts, timers),
    };

    let Verdict::Ended(end) = verdict else { return verdict };
    let last_good = case.document.results().last_good(case.request.place).map(str::to_string);
    let reason = end.reason.as_ref().map(|reason| reason.chars().take(REASON_CHARS_MAX).collect::<String>());
    Verdict::Ended(End { at: case.wall, reason, last_good, ..end })
}

/// Whether a service is no longer as a change has asked.
fn is_replaced(document: &Document, name: &str, target: &Target) -> bool {
    let Some(spec) = document.spec.services.get(name) else { return target.revision.is_some() };

    // The steward's autoscaling is no later change. A sidecar has the size of its owner.
    let follows_load = spec.autoscale.is_some() || spec.sidecar_of().is_some();
    let is_scaled =
        if follows_load { (spec.replicas == 0) != (target.replicas == 0) } else { spec.replicas != target.replicas };
    is_scaled || document.revisions.get(name).copied() != target.revision
}

/// The end of a change that a later one has replaced.
fn replacement(case: &Case<'_>, facts: &dyn Facts) -> Option<End> {
    let Case { document, request, .. } = *case;
    if case.bug == Some(ResultBug::IgnoreReplacement) {
        return None;
    }

    let mut superseded = None;
    for (name, target) in request.targets.iter().filter(|(name, target)| is_replaced(document, name, target)) {
        let sets_it = |later: &Request| {
            let is_other = |set: &Target| set.revision != target.revision || set.replicas != target.replicas;
            later.targets.get(name).is_some_and(|set| (set.is_revised || set.is_scaled) && is_other(set))
        };
        let later = document.results().requests().find(|(_, later)| later.place > request.place && sets_it(later));

        // The rollback of an older steward has no request.
        let is_ordered_back = document.orders.get(name).is_some_and(|order| order.word == RolloutCommand::Back);
        let rollback = match later {
            Some((id, later)) => later.by_steward.then(|| id.to_string()),
            None if is_ordered_back => facts.automatic_rollback(request.place),
            None => None,
        };
        if let Some(id) = rollback {
            return Some(End {
                replaced_by: Some(id),
                ..wording::rolled_back(&document.app.name, name, target, facts)
            });
        }

        let by = match later {
            Some((_, later)) => format!("a later {} by {}", later.kind, later.author),
            None => "another change".to_string(),
        };
        superseded.get_or_insert(End {
            ending: Ending::Superseded,
            reason: Some(format!("{by} replaced this change of {}.{name} before it had succeeded", document.app.name)),
            replaced_by: later.map(|(id, _)| id.to_string()),
            ..End::default()
        });
    }
    superseded
}

fn judge_services(case: &Case<'_>, facts: &dyn Facts, timers: &mut Timers) -> Verdict {
    let is_first = timers.began_ms.is_none();
    let ports_ms = timers.ports_ms.take().unwrap_or(case.now_ms);
    let watched_ms = case.now_ms.saturating_sub(*timers.began_ms.get_or_insert(case.now_ms));
    let mut look = Look {
        now_ms: case.now_ms,
        age_ms: case.wall.saturating_sub(case.request.at).max(watched_ms),
        is_first,
        trusts_ages: timers.trusts_ages,
        before: std::mem::take(&mut timers.due),
        due: BTreeMap::new(),
        ready: 0,
    };

    let dependencies = case.document.spec.services.values().flat_map(|service| &service.depends_on);
    let awaited = dependencies.filter(|(_, condition)| **condition == Condition::ServiceCompletedSuccessfully);
    let awaited: BTreeSet<&String> = awaited.map(|(name, _)| name).collect();

    // Every service is examined before any decides, so that no timer misses a look.
    let mut statuses = Vec::new();
    for (name, target) in &case.request.targets {
        let proven_at = if is_first { case.document.results().proven_at(name, target.revision) } else { None };
        let proven_ms = proven_at.map(|at| case.wall.saturating_sub(at));
        let service = Service { case, facts, name, target, is_awaited: awaited.contains(name), proven_ms };
        statuses.push((name.as_str(), service.status(&mut look)));
    }
    timers.due = look.due;

    if let Some(end) = failure(case, facts, &statuses) {
        return Verdict::Ended(end);
    }

    let is_busy = statuses.iter().any(|(_, status)| status.is_busy());
    if is_busy || look.ready > timers.mark {
        timers.mark = look.ready.max(timers.mark);
        timers.mark_ms = None;
    }
    if !is_busy {
        timers.mark_ms.get_or_insert(case.now_ms);
    }

    let mut waiting = Waiting::default();
    let mut success = End { ending: Ending::Succeeded, ..End::default() };
    // A service may wait for another, so the longest deadline applies.
    let mut slowest: Option<(u64, &str, String)> = None;
    let mut underway = None;
    for (name, status) in statuses {
        match status {
            Status::Done | Status::Failed(_) => {}
            Status::Unproven => {
                success.unproven.push(name.to_string());
                success.warnings.push(format!(
                    "the rollout of {}.{name} has failed, so its tasks may have the previous version",
                    case.document.app.name
                ));
            }
            Status::JobRuns => success.running_jobs.push(name.to_string()),
            Status::FailedEarlier(_) => success.warnings.push(format!(
                "the job {}.{name} is unchanged, so its unsuccessful earlier run is not repeated",
                case.document.app.name
            )),
            Status::AwaitsPromotion => waiting.awaits_promotion.push(name.to_string()),
            Status::Paused => waiting.paused.push(name.to_string()),
            Status::Busy(reason) | Status::Settles(reason) => underway = underway.or(Some(reason)),
            Status::Waits { reason, deadline_ms } => {
                if slowest.as_ref().is_none_or(|(longest_ms, ..)| *longest_ms < deadline_ms) {
                    slowest = Some((deadline_ms, name, reason));
                }
            }
        }
    }

    let mut look_ms = timers.due.values().copied().filter(|due_ms| *due_ms > case.now_ms).min();
    if let Some((deadline_ms, name, reason)) = slowest {
        if let Some(due_ms) = timers.mark_ms.map(|mark_ms| mark_ms.saturating_add(deadline_ms)) {
            if due_ms <= case.now_ms {
                let reason =
                    format!("{}.{name} made no progress before its deadline: {reason}", case.document.app.name);
                return Verdict::Ended(wording::failed(name, reason));
            }
            look_ms = Some(look_ms.map_or(due_ms, |look_ms| look_ms.min(due_ms)));
        }
        return Verdict::Open(Waiting { reason, look_ms, ..Waiting::default() });
    }
    if let Some(reason) = underway {
        return Verdict::Open(Waiting { reason, look_ms, ..Waiting::default() });
    }

    // A paused rollout may have no task with the new ports yet.
    if waiting.paused.is_empty() {
        timers.ports_ms = Some(ports_ms);
        match judge_ports(case, facts, look.age_ms, case.now_ms.saturating_sub(ports_ms)) {
            Ports::Open(warnings) => success.warnings.extend(warnings),
            Ports::Closed(end) => return Verdict::Ended(*end),
            Ports::Awaited(reason) => {
                let look_ms = Some(case.now_ms + PORTS_POLL_MS);
                return Verdict::Open(Waiting { reason, look_ms, ..Waiting::default() });
            }
        }
    }

    let app = &case.document.app.name;
    if let Some(name) = waiting.paused.first() {
        waiting.reason = format!("the rollout of {app}.{name} is paused");
    } else if let Some(name) = waiting.awaits_promotion.first() {
        waiting.reason = format!("the canaries of {app}.{name} are ready, and await promotion");
    } else {
        success.running_jobs.truncate(LISTED_MAX);
        success.warnings.extend(warnings::of_success(case, facts));
        success.warnings.truncate(LISTED_MAX);
        return Verdict::Ended(success);
    }
    Verdict::Open(Waiting { look_ms, ..waiting })
}

/// The end of a change that cannot succeed.
fn failure(case: &Case<'_>, facts: &dyn Facts, statuses: &[(&str, Status)]) -> Option<End> {
    let mut failures = statuses.iter().filter_map(|(_, status)| match status {
        Status::Failed(end) => Some(end),
        _ => None,
    });
    if let Some(first) = failures.next() {
        // One cause, such as a missing image, often hits several services.
        let others = statuses.iter().filter(|(name, _)| first.service.as_deref() != Some(*name));
        let others = others.filter_map(|(name, status)| match status {
            Status::Failed(end) if end.slot.is_none() => end.reason.clone(),
            Status::Failed(_) | Status::Waits { .. } | Status::Busy(_) => wording::failed_start(case, facts, name),
            _ => None,
        });
        let lines: Vec<String> = first.reason.clone().into_iter().chain(others.take(LISTED_MAX)).collect();
        return Some(End { reason: Some(lines.join("\n  ")), ..first.clone() });
    }

    // A deploy of nothing but jobs that have already failed achieves nothing. A present definition has no author.
    let mut active = statuses.iter().filter(|(name, _)| case.request.targets[*name].replicas > 0);
    let is_idle = case.request.targets.values().all(|target| !target.is_revised && !target.is_scaled);
    if let Some((_, Status::FailedEarlier(end))) = active.next()
        && is_idle
        && active.all(|(_, status)| matches!(status, Status::FailedEarlier(_)))
        && (case.request.author.is_empty() || statuses.len() == case.document.spec.services.len())
    {
        return Some(end.clone());
    }

    // Dependencies hold back only new versions.
    if case.request.kind != "deploy" {
        return None;
    }
    let mut seen = BTreeSet::new();
    let mut waiting = statuses.iter().filter(|(_, status)| matches!(status, Status::Waits { .. }));
    waiting.find_map(|(name, _)| failed_dependency(case, facts, name, &mut seen))
}

/// The end of a change whose service cannot start, because a job that it depends on has failed for good.
fn failed_dependency<'a>(
    case: &Case<'a>,
    facts: &dyn Facts,
    name: &str,
    seen: &mut BTreeSet<&'a String>,
) -> Option<End> {
    let document = case.document;
    let mut open: Vec<&'a String> =
        document.spec.services.get_key_value(name).map(|(name, _)| name).into_iter().collect();
    while let Some(next) = open.pop() {
        let Some(spec) = document.spec.services.get(next).filter(|spec| !spec.depends_on.is_empty()) else { continue };
        let revision = document.revisions.get(next).copied().unwrap_or_default();
        let outcomes = document.outcomes_by_slot(next).unwrap_or_default();
        let is_rollback = document.orders.get(next).is_some_and(|order| order.word == RolloutCommand::Back);
        if !seen.insert(next) || is_rollback || graph::has_begun(revision, facts.claims(next), &outcomes) {
            continue;
        }

        for (other, condition) in &spec.depends_on {
            open.push(other);
            let Some(job) = document.spec.services.get(other) else { continue };
            let failed = document.outcomes_of(other).find(|outcome| {
                Some(&outcome.revision) == document.revisions.get(other)
                    && outcome.exit_code != Some(0)
                    && super::array::is_own(&outcome.slot, job.replicas)
                    && service::still_counts(facts, other, job, outcome)
            });
            if let Some(outcome) = failed.filter(|_| *condition != Condition::ServiceStarted && job.is_batch()) {
                return Some(wording::blocked(&document.app.name, name, other, outcome));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests;
