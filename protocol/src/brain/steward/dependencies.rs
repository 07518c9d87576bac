//! Applies `depends_on` to services that have started before: after a reboot, a stop, a restart or a rollback.
//!
//! A task that went down with its machine, or was stopped, waits for the dependencies that are in the same position.
//! It never waits for a dependency that fails by itself, and only for a limited time for one whose machine stays away.

use super::Steward;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::rules::{self, NO_SLOTS, stop_order};
use crate::ledger::Document;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::ledger::results::Request;
use crate::membership::State;
use crate::model::rollout::{Phase, Progress};
use crate::model::volume::Content;
use crate::model::{AppSpec, ClaimState, Condition, Health, ServiceSpec};
use crate::steward::readiness::Readiness;
use crate::steward::reconcile::{Plan, Wait};
use crate::steward::rollout::is_rollback;
use crate::steward::slot::{Outdated, ended_soon, serves};
use crate::wire::StopReason;
use crate::wire::market::Slot;

/// How long a task waits after its own end for a dependency that may not return, in ms.
const RETURN_MS: u64 = 120_000;
/// The same for a task whose machine is down, from the time when it went down.
const LOST_MS: u64 = 30_000;
/// The claims of a machine that has just appeared may date from before its reboot for this long, in ms.
const STALE_MS: u64 = 5_000;
/// The interval at which a wait with a time limit is evaluated again, in ms.
const REVIEW_MS: u64 = 1_000;

/// The exit codes for SIGKILL and SIGTERM, with which a machine that goes down without notice ends its processes.
const KILLED: [i32; 2] = [137, 143];

/// The state of a dependency whose tasks went down with their machines or were stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Recovery {
    /// The machines are away, or other replicas are ready.
    Uncertain,
    /// No replica is ready, and at least one can start.
    Starting,
}

/// Why a revision that has no task yet is about to start. It decides which dependencies the revision waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// A new version waits for all. So does every job, whose input they may produce.
    New,
    /// A version that has run before waits only for those that are starting too.
    Again,
    /// A rollback that replaces another version waits for none.
    Rollback,
}

impl Start {
    pub(super) fn of(
        document: &Document,
        (name, service): (&str, &ServiceSpec),
        claims: &Slots,
        progress: Option<&Progress>,
    ) -> Self {
        if service.is_batch() {
            return Start::New;
        }

        let revision = rules::revision_of(document, name, service);
        if is_rollback(service, revision, document.orders.get(name), progress) {
            // Without claims, the service has been stopped or removed for long, and so may its dependencies.
            return if claims.values().all(Vec::is_empty) { Start::Again } else { Start::Rollback };
        }

        let last = || claims.values().filter_map(|entries| latest(entries.iter()));
        let has_run = |earlier: u64| last().any(|entry| entry.claim.revision == earlier);
        if service.revisions_before_restarts().any(has_run) { Start::Again } else { Start::New }
    }

    /// Whether the revision of the service `name` waits until a dependency meets its condition.
    pub(super) fn awaits(self, env: &Env, (app, spec): (&AppId, &AppSpec), name: &str, dependency: &str) -> bool {
        match self {
            Start::New => true,
            Start::Again => spec.services.get(dependency).is_some_and(|other| {
                is_coming_up(env, app, dependency, other) || tries_secrets_first(env, app, name, (dependency, other))
            }),
            Start::Rollback => false,
        }
    }
}

/// Whether a dependency is a job with secrets, which the service's last restart has run again.
///
/// A deploy delivers a changed secret as a restart. If a migration fails with the new value, the service would probably
/// fail too, so its old tasks stay. A restart of the service alone does not wait.
fn tries_secrets_first(env: &Env, app: &AppId, name: &str, (dependency, job): (&str, &ServiceSpec)) -> bool {
    let has_secrets = job.container.mounts.files.iter().any(|file| matches!(file.content, Content::Sealed(_)));
    if !job.is_batch() || !has_secrets {
        return false;
    }

    let Some(document) = env.state.documents().get(app) else { return false };
    let revises = |request: &Request, name: &str| request.targets.get(name).is_some_and(|target| target.is_revised);
    let restart = document.results().requests().rfind(|(_, request)| revises(request, name));
    restart.is_some_and(|(_, request)| revises(request, dependency))
}

/// Whether a dependency can be expected to meet its condition: it has not failed, and no other version of it runs.
fn is_coming_up(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> bool {
    let Some(document) = env.state.documents().get(app) else { return false };
    let revision = rules::revision_of(document, name, service);
    if service.is_batch() {
        let mut current = document.outcomes_of(name).filter(|outcome| outcome.revision == revision);
        return current.all(|outcome| outcome.exit_code == Some(0));
    }

    let is_in_the_way = |entry: &ClaimEntry| {
        let claim = &entry.claim;
        if was_interrupted(env, entry) {
            false
        } else if claim.revision == revision {
            ended_soon(entry) || claim.health == Health::Unhealthy
        } else {
            !claim.state.has_ended() && !service.is_restart_of(claim.revision)
        }
    };
    !env.state.index().slots(app, name).unwrap_or(&NO_SLOTS).values().flatten().any(is_in_the_way)
}

/// Whether a machine's claims show tasks that are there and will stay.
fn is_present(env: &Env, machine: &PeerId) -> bool {
    let members = env.peers.members();
    let is_settled = || {
        members.since(machine).is_none_or(|since_ms| env.cx.now().ms >= since_ms + env.wait_for_all_ms(STALE_MS, 16))
    };
    !env.state.is_switched_off(machine)
        && (*machine == env.cx.me() || members.state(machine) == State::Alive && is_settled())
}

/// Whether a task went down with its machine or was stopped, as opposed to failing or being replaced.
fn was_interrupted(env: &Env, entry: &ClaimEntry) -> bool {
    let claim = &entry.claim;
    if !claim.state.has_ended() {
        return !is_present(env, &entry.owner);
    }
    let has_vanished = claim.started_at.is_some() && claim.exit_code.is_none();
    let was_killed = claim.state == ClaimState::Exited
        && !claim.oom_killed
        && claim.exit_code.is_some_and(|code| KILLED.contains(&code));
    has_vanished
        || was_killed
        || matches!(StopReason::of_claim(claim), Some(StopReason::Draining | StopReason::Unwanted))
}

fn latest<'a>(entries: impl Iterator<Item = &'a ClaimEntry>) -> Option<&'a ClaimEntry> {
    entries.max_by_key(|entry| (entry.claim.attempt, entry.owner))
}

/// Whether a slot that is not ready has been trying to start since an interruption.
fn is_recovering(env: &Env, entries: &[ClaimEntry]) -> bool {
    let is_try =
        |entry: &ClaimEntry| !was_interrupted(env, entry) && (!entry.claim.state.has_ended() || ended_soon(entry));
    match latest(entries.iter().filter(|entry| !is_try(entry))) {
        Some(before) => was_interrupted(env, before),
        // Ended claims are dropped after an hour, so a long outage leaves none.
        None => entries.iter().all(|entry| !entry.claim.state.has_ended() && entry.claim.health != Health::Unhealthy),
    }
}

fn recovery(env: &Env, app: &AppId, name: &str, service: &ServiceSpec, condition: Condition) -> Option<Recovery> {
    let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
    let is_ready = |entry: &ClaimEntry| {
        let runs = entry.claim.state == ClaimState::Running;
        (serves(entry) || runs && condition == Condition::ServiceStarted) && is_present(env, &entry.owner)
    };
    let can_start = |entry: &ClaimEntry| {
        let is_back = entry.claim.state.has_ended() && env.peers.members().state(&entry.owner) == State::Alive;
        (is_back || is_present(env, &entry.owner)) && !env.state.is_draining(&entry.owner)
    };
    let (mut ready, mut starting, mut away) = (false, false, false);
    for slot in rules::wanted_slots(env, app, name, service) {
        let entries = claims.get(&slot).map_or(&[][..], Vec::as_slice);
        if entries.iter().any(is_ready) {
            ready = true;
        } else if is_recovering(env, entries) {
            match latest(entries.iter()).is_some_and(can_start) {
                true => starting = true,
                false => away = true,
            }
        }
    }
    match starting && !ready {
        true => Some(Recovery::Starting),
        false => (starting || away && !ready).then_some(Recovery::Uncertain),
    }
}

/// Whether an unclaimed slot waits for a dependency. `entries` are the slot's earlier claims.
fn must_wait(env: &Env, entries: &[ClaimEntry], recovery: Recovery) -> bool {
    let Some(last) = latest(entries.iter()) else { return recovery == Recovery::Starting };
    let members = env.peers.members();
    let until_ms = match last.claim.state.has_ended() {
        true => last.ended_ms.saturating_add(RETURN_MS),
        false if members.state(&last.owner) <= State::Suspect => u64::MAX,
        false => members.since(&last.owner).unwrap_or(0).saturating_add(LOST_MS),
    };
    was_interrupted(env, last) && (recovery == Recovery::Starting || env.cx.now().ms < until_ms)
}

/// Withholds the slots of a service that must wait for a dependency to come back.
pub(super) fn await_recovery(env: &Env, (app, spec): (&AppId, &AppSpec), name: &str, plan: &mut Plan) {
    if plan.missing.is_empty() && plan.former.1.is_empty() || env.cx.has(InjectedBug::JumpGates) {
        return;
    }
    let dependencies = spec.services.get(name).into_iter().flat_map(|service| &service.depends_on);
    let recovering = dependencies.filter_map(|(other, condition)| {
        // A job that has finished does not run again.
        let service = spec.services.get(other).filter(|service| !service.is_batch())?;
        Some((recovery(env, app, other, service, *condition)?, other, *condition))
    });
    let Some((recovery, other, condition)) = recovering.max() else { return };
    let state = if condition == Condition::ServiceHealthy { "be healthy" } else { "start" };
    let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
    let waits = |slot: &Slot| must_wait(env, claims.get(&slot.slot).map_or(&[][..], Vec::as_slice), recovery);
    let all_wait = plan.together && plan.missing.iter().any(waits);
    let mut withheld: Vec<Slot> = plan.missing.extract_if(.., |slot| all_wait || waits(slot)).collect();
    withheld.extend(plan.former.1.extract_if(.., |slot| waits(slot)));
    if recovery == Recovery::Uncertain && !withheld.is_empty() {
        plan.look(env.cx.now().ms + REVIEW_MS);
    }
    for slot in withheld {
        plan.waits.insert(slot.slot, Wait::Depends(format!("waiting for {other} to {state} again")));
    }
}

impl Steward {
    /// Stops a service that restarts together with a dependency, and keeps it stopped until `gate` opens. Its task comes
    /// back at once if any rollout of the app is stuck.
    pub(super) fn restart_in_order(
        &self,
        env: &Env,
        (document, name, claims): (&Document, &str, &Slots),
        gate: &str,
        readiness: &Readiness,
        plan: &mut Plan,
    ) {
        let is_stuck = |(name, revision): (&String, &u64)| {
            let progress = env.state.progress_of(&document.app, name).filter(|progress| progress.to == *revision);
            progress.is_some_and(|progress| matches!(progress.phase, Phase::Paused | Phase::Failed))
                || self.readiness(env, &document.app, name, *revision).obstacle().is_some()
        };
        let Some(before) = stop_order::revision_before_restart(&document.spec, name) else { return };
        if env.cx.has(InjectedBug::JumpGates) || document.revisions.iter().any(is_stuck) {
            return;
        }
        let Some(last) = claims.get("1").and_then(|entries| latest(entries.iter())) else { return };
        if let Some(entry) = stop_order::restarts_first(env, document, name) {
            let (owner, claim, why) = (entry.owner, entry.claim.id, StopReason::Outdated);
            let slot = Slot { slot: "1".into(), attempt: last.claim.attempt.saturating_add(1), of: 0 };
            let task = Outdated { owner, claim, why, slot, serves: serves(entry), not_before_ms: 0 };
            plan.stop.extend(readiness.is_ready(&task).then_some((owner, claim, why)));
            plan.prepare.push(task);
        } else if plan.former.0 == before && last.claim.state == ClaimState::Stopped {
            for slot in std::mem::take(&mut plan.former.1) {
                plan.waits.insert(slot.slot, Wait::Depends(gate.into()));
            }
        }
    }
}
