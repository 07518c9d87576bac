//! Sets the size of the tasks of services with `resources: auto`. Each machine then resizes its own tasks, and
//! `undersized` replaces those for which that fails.

use std::sync::Arc;

use super::autoscale::Hold;
use super::undersized::Replacement;
use super::{Steward, StewardedApp};
use crate::base::ids::AppId;
use crate::base::injected_bug::ResizeBug;
use crate::brain::env::Env;
use crate::brain::{edits, rules};
use crate::ledger::index::{ClaimEntry, Slots};
use crate::model::auto_resources::{SIZED, with_headroom};
use crate::model::format::{amount, dimension};
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use crate::model::{AppSpec, ClaimState, Resources, ServiceSpec};
use crate::steward::resize::{self, Cause, Facts};
use crate::wire::StopReason;

/// How long a service's tasks wait for room at a larger size before that size is withdrawn, in ms.
const BLOCKED_MS: u64 = 30_000;
/// The same for a job without a running task, in ms. It is usual for jobs to wait.
const JOB_BLOCKED_MS: u64 = 600_000;

/// The steward's in-memory state for one service that has `resources: auto`, or had it until recently.
#[derive(Debug, Default)]
pub(super) struct Sizer {
    /// The kills that this peer learned of before this monotonic time have been handled, in ms.
    kills_ms: u64,
    /// The monotonic time since which tasks of the current size have been waiting for room, in ms.
    blocked_ms: Option<u64>,
    pub replacement: Replacement,
}

impl StewardedApp {
    fn is_blocked(&self, name: &str) -> bool {
        let progress = self.service_states.get(name).and_then(|state| state.progress.as_ref());
        self.waiting.contains_key(name) || progress.is_some_and(|progress| progress.blocked.is_some())
    }

    pub(super) fn is_rolling(&self, name: &str) -> bool {
        self.service_states.get(name).and_then(|state| state.progress.as_ref()).is_some_and(|one| one.is_on())
    }
}

impl Steward {
    /// Writes the sizes that are due, and returns the app's spec with them. It runs before the plans, so that the
    /// replacement of a killed task already has more memory.
    pub(super) fn review_sizes(&mut self, env: &mut Env, app: &AppId, spec: Arc<AppSpec>) -> Arc<AppSpec> {
        if let Some(stewarded) = self.stewarded.get_mut(app) {
            stewarded.sizers.retain(|name, _| spec.services.contains_key(name));
        }
        let mut is_changed = false;
        for (name, _) in spec.services.iter().filter(|(_, service)| service.auto_resources().is_some()) {
            is_changed |= self.review_size(env, app, &spec, name);
        }
        env.state.documents().get(app).filter(|_| is_changed).map_or(spec, |document| document.spec.clone())
    }

    fn review_size(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec, name: &str) -> bool {
        let (now, service, hold) = (env.cx.now().ms, &spec.services[name], self.autoscale_hold(env, app, name));
        let Some(stewarded) = self.stewarded.get_mut(app).filter(|_| hold != Some(Hold::Conflict)) else {
            return false;
        };
        let (is_blocked, is_rolling) = (stewarded.is_blocked(name), stewarded.is_rolling(name));
        let sizer = stewarded.sizers.entry(name.into()).or_default();
        let claims = env.state.index().slots(app, name).unwrap_or(&rules::NO_SLOTS);

        let since_ms = std::mem::replace(&mut sizer.kills_ms, now);
        let killed_with = killed_with(env, (app, name, service), claims, since_ms);
        let has_live_task = || claims.values().flatten().any(|entry| !entry.claim.state.has_ended());
        let is_stuck = is_blocked && !(service.is_batch() && has_live_task());
        sizer.blocked_ms = is_stuck.then(|| sizer.blocked_ms.unwrap_or(now));
        let patience_ms = if service.is_batch() { JOB_BLOCKED_MS } else { BLOCKED_MS };
        let is_overdue = sizer.blocked_ms.is_some_and(|ms| now >= ms + patience_ms);
        // The other side of a partition may know more about the use.
        let is_informed = hold != Some(Hold::Minority);
        let facts = Facts {
            wall: env.majority_now().wall,
            killed_with,
            last_placed: is_overdue.then(|| last_placed(claims)).flatten(),
            recommended: is_informed.then(|| recommended_size(env, app, spec, name)).flatten(),
            is_blocked,
            is_rolling,
        };
        let decision = resize::decide(service, &facts, |dimension| ceiling(env, (app, name, service), dimension));
        let Some((applied, cause)) = decision else { return false };
        sizer.blocked_ms = None;
        if let Some(waiting) = stewarded.waiting.get_mut(name).filter(|_| cause == Cause::Withdrawn) {
            waiting.again_ms = now;
        }
        let mut resized = service.clone();
        resized.set_applied_size(applied.clone());
        let detail = format!("{} ({})", describe_change(service, &resized), cause.words());
        env.note_in(&app.namespace, "resized", format!("{}.{name}", app.name), detail.clone());
        edits::resize_tasks(env, app, name, &applied, format!("resize {name}: {detail}"))
    }
}

/// The recommendation for a service, and the time for which it has been measured in ms. The owner of sidecars reserves
/// for them too. The CPU is 0 until it has been measured.
pub(crate) fn recommended_size(env: &Env, app: &AppId, spec: &AppSpec, name: &str) -> Option<(Resources, u64)> {
    let sidecars = spec.services.iter().filter(|(_, other)| other.sidecar_of() == Some(name));
    let (mut total, mut observed_ms, wall) = (Resources::default(), u64::MAX, env.majority_now().wall);
    let mut has_cpu = true;
    let mut killed_with = None;
    for part in sidecars.map(|(sidecar, _)| sidecar.as_str()).chain([name]) {
        let one = env.state.recommendation(app, part, wall)?;
        total.add(&Resources::of(one.cpu_millis, one.memory_bytes));
        observed_ms = observed_ms.min(one.observed_ms);
        has_cpu &= one.has_cpu();
        killed_with = killed_with.max(one.killed_with);
    }

    // A kill raises the size only when it happens, and if the bounds allow it. Afterwards it keeps memory from shrinking.
    if let Some(bytes) = killed_with {
        let held = with_headroom(bytes).min(spec.services.get(name)?.reserved(MEMORY_BYTES));
        total.set(MEMORY_BYTES, total.get(MEMORY_BYTES).max(held));
    }

    // Memory may already grow, but the service counts as new, so nothing shrinks.
    if !has_cpu {
        total.set(CPU_MILLIS, 0);
        observed_ms = 0;
    }
    Some((total, observed_ms))
}

/// The memory that a task of the current size had, if one was killed since `since_ms`. A smaller task needs no further
/// raise, because its replacement gets the current size.
fn killed_with(
    env: &Env,
    (app, name, service): (&AppId, &str, &ServiceSpec),
    claims: &Slots,
    since_ms: u64,
) -> Option<u64> {
    let reserved = service.reserved(MEMORY_BYTES);
    let counts = |entry: &ClaimEntry| {
        entry.claim.oom_killed
            && (entry.ended_ms >= since_ms || entry.claim.state == ClaimState::Running)
            && entry.claim.need.get(MEMORY_BYTES) >= reserved
            && entry.claim.revision == rules::revision_of_any(env, app, name, service)
    };
    let is_killed = claims.values().flatten().any(counts) && env.cx.resize_bug != Some(ResizeBug::IgnoreKills);
    is_killed.then(|| rules::limits_of(env, app, service).get(MEMORY_BYTES).max(reserved))
}

/// The smallest size that the latest task of any slot has or had.
fn last_placed(claims: &Slots) -> Option<Resources> {
    let latest = claims.values().filter_map(|entries| entries.iter().max_by_key(|entry| entry.claim.attempt));
    let wanted = latest.filter(|entry| StopReason::of_claim(&entry.claim) != Some(StopReason::Unwanted));
    wanted.map(|entry| entry.claim.need.clone()).reduce(|least, need| least.least(&need))
}

/// The most of a dimension that each task could have: the capacity of the largest eligible machine, and an equal part of
/// the namespace's limit.
fn ceiling(env: &Env, (app, name, service): (&AppId, &str, &ServiceSpec), dimension: &str) -> u64 {
    let index = env.state.index();
    let eligible =
        index.machines.iter().filter(|(peer, one)| rules::passed_over(env, app, peer, one, service, 0).is_none());
    let largest = eligible.map(|(_, machine)| machine.capacity.get(dimension)).max().unwrap_or(0);
    let limit = index.namespaces.get(&app.namespace).and_then(|one| one.quota.limit.0.get(dimension));
    let tasks = || match service.is_batch() && !service.gang {
        true => 1,
        false => rules::wanted_slots(env, app, name, service).len().max(1) as u64,
    };
    limit.map_or(largest, |limit| largest.min(limit / tasks()))
}

/// Lists the dimensions that differ, such as `memory from 64 MiB to 96 MiB`.
fn describe_change(before: &ServiceSpec, after: &ServiceSpec) -> String {
    let changed = SIZED.into_iter().filter(|name| before.reserved(name) != after.reserved(name));
    let text = |name: &str| {
        let [from, to] = [before, after].map(|service| amount(name, service.reserved(name)));
        format!("{} from {from} to {to}", dimension(name))
    };
    changed.map(text).collect::<Vec<_>>().join(", ")
}
