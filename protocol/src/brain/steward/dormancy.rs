//! Suspends the retries of pending services that no auction could place, and resumes them when one might.
//!
//! A *review* compares each pending service with the ledger, and sends no message. It follows every change that could
//! help. It looks at the state and not at the change, so the same rule makes a service dormant and wakes it.
//!
//! # Invariants
//!
//! - A service becomes dormant only after a failed attempt for its current spec and slots.
//! - A dormant service stays in the queue, gains rank, gets offers, and can get a hold.
//! - In doubt, a service keeps its ordinary back-off.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::quota::SHARE_AFTER_MS;
use super::sidecars::fixed_machines;
use super::{SLOTS_MAX, Steward, StewardedApp, Waiting};
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::rules;
use crate::brain::rules::holds::Holds;
use crate::brain::state::Applied;
use crate::brain::volumes;
use crate::model::app::registry_of;
use crate::model::hold::HoldRecord;
use crate::model::rank::Rank;
use crate::model::{Resources, ServiceRef, ServiceSpec};
use crate::placement::preemption::outranks;
use crate::wire::market::{DeclineReason, Slot, full};

/// A dormant service is retried after one to two times this long, whatever the reviews find, in ms.
const SAFETY_MS: u64 = 600_000;
/// The retries before a service may become dormant. Only every second attempt asks for preemption.
const TRIES_MIN: u32 = 2;
/// The delay between a change and its review, in ms. The machine's own offer has usually filled freed room by then.
const REVIEW_MS: u64 = 300;
/// The pause after a review grows by 1 ms for this many pairs of a service and a machine, up to [`PAUSE_MAX_MS`].
const PAIRS_PER_MS: u64 = 10;
const PAUSE_MAX_MS: u64 = 5_000;
/// The number of services that a review wakes. It doubles while reviews leave others that may fit.
const WOKEN_MIN: usize = 8;
/// The number of starving apps whose hold is reconsidered after a review.
const STARVING_MAX: usize = 16;
/// How many services keep asking on behalf of those with the same need and the same [`Refusal::Unseen`].
const SCOUTS: usize = 4;
/// How long a change may take to reach the machines, in ms. Until then, their declines may be out of date.
const SPREAD_MS: u64 = 2_000;
/// The shortest interval at which slots that wait for a volume or a disk quota are checked again, in ms.
const RECHECK_MS: u64 = 1_000;

/// The steward's record of changes and reviews. Times are monotonic and in ms.
#[derive(Debug, Default)]
pub(super) struct Dormancy {
    review_ms: Option<u64>,
    /// The next end of a task's minimum run time, after which pending work may preempt it.
    min_runtime_end_ms: Option<u64>,
    paused_until_ms: u64,
    /// How many reviews in a row could not wake all services that may fit.
    backlog: u32,
    /// The last change of anything that a review reads.
    pub changed_ms: u64,
    /// The last change of a machine, an image, a volume or a namespace.
    reconfigured_ms: u64,
    /// The last end of a task on each machine.
    freed_ms: BTreeMap<PeerId, u64>,
    holds: Vec<Arc<HoldRecord>>,
    /// The last change of a machine's liveness.
    pub liveness_ms: u64,
    /// The apps to reconcile after the next change, each not before some time.
    pub watchers: BTreeMap<AppId, u64>,
    /// The last change of the kind that wakes watchers.
    woken_ms: u64,
}

/// When slots that are held back must be checked again. Of several, the greatest applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Recheck {
    /// The ledger or the failure detector will show the end of the wait.
    OnChange,
    /// The wait is short, and can end without a record, for example with a failed auction.
    Soon,
}

impl Dormancy {
    pub fn deadline(&self) -> Option<u64> {
        self.review_ms.into_iter().chain(self.min_runtime_end_ms).min()
    }

    pub fn review_soon(&mut self, now_ms: u64) {
        self.review_ms.get_or_insert((now_ms + REVIEW_MS).max(self.paused_until_ms));
    }

    /// Whether nothing that could help waiting work has changed at or after `ms`.
    pub fn is_quiet_since(&self, ms: u64) -> bool {
        self.changed_ms.max(self.liveness_ms) < ms
    }

    /// Has the next change reconcile an app, though not before `earliest_ms`. This ends with that change.
    pub fn watch(&mut self, app: &AppId, earliest_ms: u64) {
        let due_ms = self.watchers.entry(app.clone()).or_insert(earliest_ms);
        *due_ms = earliest_ms.min(*due_ms);
    }

    /// How long a decline, in an auction that began at `asked_ms`, still predicts the machine's next response.
    fn refusal(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
        machine: &PeerId,
        reason: &DeclineReason,
        asked_ms: u64,
    ) -> Refusal {
        if asked_ms < self.reconfigured_ms + SPREAD_MS {
            return Refusal::Void;
        }

        match reason {
            DeclineReason::Queued => Refusal::Void,
            DeclineReason::Full(what) if matches!(what.as_str(), full::RESERVED | full::START_RATE) => Refusal::Void,
            DeclineReason::Apart(_) if self.freed_ms.get(machine).is_some_and(|ms| *ms >= asked_ms) => Refusal::Void,
            _ if shows_cause(env, service, machine, reason) => Refusal::Stands,
            _ => Refusal::Unseen,
        }
    }
}

/// Whether the ledger shows the cause of a decline, and will therefore show its end. A machine also declines because of
/// an open bid, or because it lacks a record. Sizes and policies are left out, since every review checks them itself.
fn shows_cause(
    env: &Env,
    (app, name, spec): (&AppId, &str, &ServiceSpec),
    machine: &PeerId,
    reason: &DeclineReason,
) -> bool {
    let index = env.state.index();
    match reason {
        DeclineReason::NoImage(_) => {
            let has_copy = index.copies_of(&app.namespace, &spec.image).next().is_some();
            let is_obtainable = has_copy || registry_of(&spec.image).is_some();
            !is_obtainable || rules::stranded_image(env, app, name).is_some()
        }
        DeclineReason::Apart(other) => {
            let Some(other) = ServiceRef::read(&app.name, other) else { return false };
            let Some(other_app) = env.state.app_named(&app.namespace, &other.app) else { return false };
            let mut entries = index.slots(other_app, &other.service).into_iter().flat_map(|all| all.values()).flatten();
            entries.any(|entry| entry.owner == *machine && !entry.claim.state.has_ended())
        }
        _ => false,
    }
}

/// What a machine's last decline says about its next response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    /// Nothing, because the cause passes by itself or may have changed.
    Void,
    /// The machine declines until the ledger shows a change.
    Stands,
    /// The cause can end without a trace in the ledger, as a lack of spare capacity does.
    Unseen,
}

/// Whether a pending service is retried. Times are monotonic and in ms.
#[derive(Clone, Copy, Debug)]
pub(super) enum Retry {
    /// Another attempt is needed before the service may become dormant.
    Needed,
    /// The last attempt failed. `asked_ms` is the start of its auction, if it had one.
    Failed {
        asked_ms: Option<u64>,
    },
    Dormant {
        asked_ms: Option<u64>,
        until_ms: u64,
    },
}

/// The missing slots of a service when it was last retried.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Attempt {
    slots: usize,
    /// If the slots are tied to machines, their number on each.
    machines: Option<BTreeMap<PeerId, u32>>,
}

impl Attempt {
    pub fn of(env: &Env, (app, name, spec): (&AppId, &str, &ServiceSpec), missing: &[Slot]) -> Self {
        let tied = fixed_machines(env, app, name, spec).or_else(|| replica_homes(env, (app, name, spec), missing));
        let machines = tied.map(|by_slot| {
            let mut counts = BTreeMap::new();
            for machine in missing.iter().filter_map(|slot| by_slot.get(&slot.slot)) {
                *counts.entry(*machine).or_default() += 1;
            }
            counts
        });
        Self { slots: missing.len().min(SLOTS_MAX), machines }
    }

    /// The attempt for a framework's template that has this many unplaced tasks.
    pub fn of_queue(tasks: usize) -> Self {
        Self { slots: tasks.min(SLOTS_MAX), machines: None }
    }
}

/// The machine that has each slot's own volumes. `None` if some slot has none yet, and may therefore go anywhere.
fn replica_homes(env: &Env, service: (&AppId, &str, &ServiceSpec), slots: &[Slot]) -> Option<BTreeMap<String, PeerId>> {
    if !service.2.container.mounts.has_per_replica() {
        return None;
    }
    slots.iter().map(|slot| Some((slot.slot.clone(), rules::replica_home(env, service, &slot.slot)?))).collect()
}

impl Waiting {
    /// The monotonic time of the next attempt, in ms.
    pub(crate) fn due_ms(&self) -> u64 {
        match self.retry {
            Retry::Dormant { until_ms, .. } => until_ms,
            Retry::Needed | Retry::Failed { .. } => self.again_ms,
        }
    }

    pub(super) fn is_dormant(&self) -> bool {
        matches!(self.retry, Retry::Dormant { .. })
    }

    /// Returns the service to its ordinary back-off, for at least one attempt.
    pub(super) fn wake(&mut self) {
        self.retry = Retry::Needed;
    }

    /// Raises a dormant service's rank, as an attempt would. Returns the time until the next rise, in ms.
    pub(super) fn age(&mut self, spec: &ServiceSpec, wall: u64) -> u64 {
        self.rank.level = Rank::of(spec.priority, self.rank.since, wall).in_tier(spec.is_spare()).level;
        self.rank.rises_in_ms(wall)
    }
}

/// The namespace, the priority and the need of a service.
type Class<'a> = (&'a str, i32, BTreeMap<String, u64>);
/// Machines, each with the number of tasks that it may get.
type Hosts = Vec<(PeerId, u32)>;
type Declines<'a> = Vec<(PeerId, &'a DeclineReason)>;

/// The results that the services of one review share, so that it reads each claim once and not once for each service.
#[derive(Default)]
struct Findings<'a> {
    /// By namespace, priority and machine, the resources that priority cannot preempt.
    kept: BTreeMap<(&'a str, i32, PeerId), Resources>,
    /// Whether a quota entitles tasks to preempt. The key ends with their least number, and whether they run only once.
    entitled: BTreeMap<(Class<'a>, Hosts, u32, bool), bool>,
    /// The number of services that have had the same unseen refusals.
    scouts: BTreeMap<(Class<'a>, Declines<'a>), usize>,
}

/// A pending service under review.
#[derive(Clone, Copy)]
struct Subject<'a> {
    app: &'a AppId,
    name: &'a str,
    stewarded: &'a StewardedApp,
    waiting: &'a Waiting,
    asked_ms: Option<u64>,
}

impl Steward {
    /// Schedules a review if a record could help a pending service.
    pub(super) fn watch_for_room(&mut self, env: &Env, applied: &Applied) {
        let now_ms = env.cx.now().ms;
        let dormancy = &mut self.dormancy;

        match applied {
            Applied::Claim(_) | Applied::Bundle(_) => {
                for change in applied.claims().iter().filter(|change| change.frees_resources()) {
                    dormancy.freed_ms.insert(change.owner, now_ms);
                }
            }
            Applied::Machine { .. }
            | Applied::Namespace { .. }
            | Applied::Image { is_added: true }
            | Applied::Volume { .. }
            | Applied::Restore { .. }
            | Applied::Fitness
            | Applied::CopySupport => dormancy.reconfigured_ms = now_ms,
            Applied::Departure { peer, .. } => drop(dormancy.freed_ms.remove(peer)),
            Applied::Copy { is_turn: true, .. } | Applied::VolumeMove { .. } | Applied::AwaitedVolume { .. } => {}
            // These can end a wait for a volume or a disk quota, but free no room for a pending service.
            Applied::DiskUse
            | Applied::Image { is_added: false }
            | Applied::Copy { has_new_bytes: true, .. }
            | Applied::Conversion { .. } => return self.wake_watchers(now_ms),
            Applied::Status { .. } => {
                let holds = &env.state.index().holds;
                if holds.values().eq(&dormancy.holds) {
                    return;
                }
                dormancy.holds = holds.values().cloned().collect();
            }
            Applied::Document { app, .. } => {
                // The last attempt says nothing about a new spec.
                if let Some(stewarded) = self.stewarded.get_mut(app) {
                    stewarded.waiting.values_mut().for_each(Waiting::wake);
                }
                return;
            }
            _ => return,
        }

        dormancy.changed_ms = now_ms;
        self.wake_watchers(now_ms);
        self.review_dormancy_soon(now_ms);
    }

    pub(super) fn wake_watchers(&mut self, now_ms: u64) {
        self.dormancy.woken_ms = now_ms;
        for (app, earliest_ms) in std::mem::take(&mut self.dormancy.watchers) {
            self.timers.schedule(&app, earliest_ms.max(now_ms + REVIEW_MS));
        }
    }

    /// Arranges the next reconciliation of an app whose slots wait for a volume or a disk quota.
    pub(super) fn schedule_recheck(&mut self, now_ms: u64, app: &AppId, recheck: Recheck) {
        // The accounts may not include a change of the current tick yet.
        if recheck == Recheck::Soon || self.dormancy.woken_ms == now_ms {
            self.timers.schedule(app, now_ms + RECHECK_MS);
        } else {
            self.dormancy.watch(app, now_ms + RECHECK_MS);
        }
    }

    pub(super) fn review_dormancy_soon(&mut self, now_ms: u64) {
        if !self.waits.is_empty() {
            self.dormancy.review_soon(now_ms);
        }
    }

    /// Schedules a review after a failed attempt, if the service has had enough of them.
    pub(super) fn note_failed_attempt(&mut self, now_ms: u64, tries: u32) {
        if tries >= TRIES_MIN {
            self.dormancy.review_soon(now_ms);
        }
    }

    /// If a review is due, makes the services dormant that cannot be placed, and wakes the first of those that may.
    pub(super) fn review_dormancy(&mut self, env: &mut Env) {
        let now_ms = env.cx.now().ms;
        if self.dormancy.min_runtime_end_ms.take_if(|end_ms| *end_ms <= now_ms).is_some() {
            self.review_dormancy_soon(now_ms);
        }
        if self.dormancy.review_ms.take_if(|review_ms| *review_ms <= now_ms).is_none() {
            return;
        }

        let subjects = self.subjects();
        let pairs = (subjects.len() * env.peers.members().live_count()) as u64;
        let holds = Holds::of(env);
        let mut findings = Findings::default();
        let mut changes = Vec::new();
        let mut starving = Vec::new();
        for subject in subjects {
            let Subject { app, name, stewarded, waiting, asked_ms } = subject;
            let is_futile = may_rest(env, &holds, subject) && self.is_futile(env, &holds, subject, &mut findings);
            if is_futile != waiting.is_dormant() {
                changes.push((app.clone(), name.to_string(), asked_ms, is_futile));
            }
            if starving.len() < STARVING_MAX
                && let Some(review_ms) = stewarded.holding.next_review_ms(name, self.dormancy.changed_ms)
            {
                starving.push((app.clone(), review_ms));
            }
        }

        for (app, review_ms) in starving {
            self.timers.schedule(&app, review_ms.max(now_ms));
        }

        // Room for one task looks like room for each. The first services take it, and the next review sees that.
        let woken_max = WOKEN_MIN << self.dormancy.backlog.min(10);
        let mut hopeful = 0;
        for (app, name, asked_ms, is_futile) in changes {
            let Some(waiting) = self.stewarded.get_mut(&app).and_then(|app| app.waiting.get_mut(&name)) else {
                continue;
            };

            if is_futile {
                let until_ms = now_ms + SAFETY_MS + env.cx.draw() % SAFETY_MS;
                waiting.retry = Retry::Dormant { asked_ms, until_ms };
            } else {
                hopeful += 1;
                if hopeful <= woken_max {
                    waiting.wake();
                    waiting.again_ms = waiting.soon(now_ms);
                    self.timers.schedule(&app, now_ms);
                }
            }
        }

        if pairs > 0 {
            self.dormancy.min_runtime_end_ms = rules::next_min_runtime_end_ms(env).map(|ms| now_ms.saturating_add(ms));
        }

        self.dormancy.paused_until_ms = now_ms + (pairs / PAIRS_PER_MS).min(PAUSE_MAX_MS);
        if hopeful > woken_max {
            self.dormancy.backlog += 1;
            self.dormancy.review_soon(now_ms);
        } else {
            self.dormancy.backlog = 0;
        }
    }

    /// The pending services whose last attempt still counts, in the order of the queue.
    fn subjects(&self) -> Vec<Subject<'_>> {
        let mut subjects = BTreeMap::new();
        for app in &self.waits {
            let Some(stewarded) = self.stewarded.get(app) else { continue };
            for (name, waiting) in &stewarded.waiting {
                if let Retry::Failed { asked_ms } | Retry::Dormant { asked_ms, .. } = waiting.retry {
                    subjects.insert((waiting.rank, app, name), Subject { app, name, stewarded, waiting, asked_ms });
                }
            }
        }
        subjects.into_values().collect()
    }

    /// Whether an attempt would fail, according to the ledger and the last responses.
    fn is_futile<'a>(&self, env: &Env, holds: &Holds<'_>, subject: Subject<'a>, findings: &mut Findings<'a>) -> bool {
        let Subject { app, name, stewarded, waiting, asked_ms } = subject;
        let Some(spec) = env.state.desired_service(app, name) else { return false };
        let service = (app, name, spec);
        let index = env.state.index();
        let need = spec.need();
        let is_whole_gang = spec.gang && waiting.count >= spec.run_size();
        let least = if is_whole_gang { spec.run_size().max(1) } else { 1 };

        let declines = stewarded.answers.get(name).map(|answers| &answers.declines);
        let refusal_of = |peer: &PeerId| {
            let reason = declines?.get(peer)?;
            Some((self.dormancy.refusal(env, service, peer, reason, asked_ms?), reason))
        };

        // A machine looks for an image on all its peers, so those that were not asked would decline too.
        let lacks_image = |peer| matches!(refusal_of(peer), Some((Refusal::Stands, DeclineReason::NoImage(_))));
        if declines.is_some_and(|declines| !declines.is_empty() && declines.keys().all(lacks_image)) {
            return true;
        }

        let task_counts = self.tasks_by_machine(env, app, name);
        let mut hosts = Hosts::new();
        let mut unseen = Vec::new();
        let mut room = 0;
        for peer in env.peers.members().live() {
            let Some(machine) = index.machines.get(&peer) else { continue };
            let task_count = task_counts.get(&peer).copied().unwrap_or(0);
            let most = match (&waiting.attempt.machines, spec.placement.max_per_machine) {
                (Some(tied), _) => match tied.get(&peer) {
                    Some(slots) => *slots,
                    None => continue,
                },
                (None, 0) => u32::MAX,
                (None, per_machine) => per_machine.saturating_sub(task_count),
            };

            let refusal = refusal_of(&peer);
            if matches!(refusal, Some((Refusal::Stands, _)))
                || rules::passed_over(env, app, &peer, machine, spec, task_count).is_some()
            {
                continue;
            }

            hosts.push((peer, most));

            let kept = findings.kept.entry((&app.namespace, spec.priority, peer));
            let kept = kept
                .or_insert_with(|| unpreemptible(env, &peer, index.used(&peer).clone(), &app.namespace, spec.priority));
            let mut taken = holds.withheld(env, &peer, kept, service, Some(waiting.rank));
            if let Some(taken) = &mut taken {
                taken.add(kept);
            }

            let copies = machine.capacity.copies(taken.as_ref().unwrap_or(kept), &need, most.min(least));
            match refusal {
                Some((Refusal::Unseen, reason)) if copies > 0 => unseen.push((peer, reason)),
                _ => room += u64::from(copies),
            }
        }

        let is_held = self.quota_hold(env, service, None, least).is_some();

        // Only an attempt records whether a service waits for a quota. Pools and spare tasks act on that record.
        let is_record_outdated = match waiting.hold {
            Some(_) => !is_held && self.quota_hold(env, service, Some(waiting.rank), least).is_none(),
            None => is_held && !hosts.is_empty(),
        };
        if is_record_outdated {
            return false;
        }

        if !is_held && room >= u64::from(least) {
            return false;
        }

        let class = |need: Resources| (app.namespace.as_str(), spec.priority, need.0);
        if env.shares().is_some() && !hosts.is_empty() {
            let key = (class(need), hosts.clone(), least, spec.runs_once());
            let is_entitled = findings.entitled.entry(key).or_insert_with(|| {
                let plan = self.preemptions(env, service, (least, is_whole_gang), &hosts, None);
                plan.values().any(|(_, victims)| !victims.is_empty())
            });
            if *is_entitled {
                return false;
            }
        }

        if is_held || unseen.is_empty() {
            return true;
        }

        // Only asking shows when such a refusal ends. Once the first services are placed, the next ones take over.
        // A machine gives the same reason for a volume that is a little too large as for one that never fits.
        let whole_need = volumes::need_with_volumes(env, app, spec);
        let scouts = findings.scouts.entry((class(whole_need), unseen)).or_default();
        *scouts += 1;
        *scouts > SCOUTS
    }
}

/// Whether a service has no other use for its attempts than to find room.
fn may_rest(env: &Env, holds: &Holds<'_>, subject: Subject<'_>) -> bool {
    let Subject { app, name, stewarded, waiting, .. } = subject;

    // Fair share and held capacity become available to a service by waiting.
    let waited_ms = env.majority_now().wall.saturating_sub(waiting.rank.since);
    let gains_by_waiting = waited_ms < SHARE_AFTER_MS && (env.shares().is_some() || holds.iter().next().is_some());

    // Attempts renew a hold, and prove to a rollout that it must stop a task first.
    let needs_attempts = holds.of_service(app, name).is_some() || stewarded.is_crowded(name);

    // A sidecar's machine changes without a new spec.
    let is_sidecar = env.state.desired_service(app, name).is_some_and(|spec| spec.sidecar_of().is_some());

    waiting.tries >= TRIES_MIN && !gains_by_waiting && !needs_attempts && !is_sidecar
}

/// The part of `used`, the resources in use on a machine, that work of this namespace and priority cannot preempt.
pub(super) fn unpreemptible(
    env: &Env,
    machine: &PeerId,
    mut used: Resources,
    namespace: &str,
    priority: i32,
) -> Resources {
    let index = env.state.index();
    // Most work that waits outranks nothing, and then no claim has to be read.
    if !index.has_outranked(namespace, priority) {
        return used;
    }

    for claim in index.claims_of(machine) {
        if !claim.state.has_ended() && outranks(namespace, priority, claim) && !rules::is_within_min_runtime(env, claim)
        {
            used.sub(&claim.need);
        }
    }
    used
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::test_support::{app, founder};

    #[test]
    fn a_decline_stands_only_while_the_ledger_shows_its_cause() {
        let brain = founder();
        let shop = app("shop");
        let machine = PeerId([9; 32]);
        let dormancy = Dormancy::default();

        for (image, reason, expected) in [
            ("web", DeclineReason::NoImage("web".into()), Refusal::Stands),
            ("registry.example/web", DeclineReason::NoImage("registry.example/web".into()), Refusal::Unseen),
            ("web", DeclineReason::Apart("shop/db".into()), Refusal::Unseen),
            ("web", DeclineReason::Policy("namespace default does not exist".into()), Refusal::Unseen),
        ] {
            let spec = ServiceSpec { image: image.into(), ..ServiceSpec::default() };
            let refusal = dormancy.refusal(&brain.env, (&shop, "web", &spec), &machine, &reason, SPREAD_MS);
            assert_eq!(refusal, expected, "{reason}");
        }
    }
}
