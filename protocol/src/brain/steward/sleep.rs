//! Puts idle services to sleep, and wakes them.
//!
//! Waking is always safe, so any sign of use is enough. Falling asleep needs every machine's word that it has had no
//! request. A dependency sleeps only after the tasks of its dependents have ended, and is ready before they start again.
//! A service and its sidecars count as one, under the name of the owner.
//!
//! # Invariants
//!
//! - A sleeping service keeps its replica count and gets no revision. It sleeps only after every machine has confirmed
//!   its idle time.

use std::collections::{BTreeMap, BTreeSet};

use super::Steward;
use super::autoscale::Hold;
use crate::base::codec::encode;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::SleepBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::index::ClaimEntry;
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::format::time;
use crate::model::rollout::Progress;
use crate::model::sleep::SleepRecord;
use crate::model::{AppSpec, ClaimState, Condition, Health};
use crate::steward::reconcile::{Plan, Wait};
use crate::steward::slot::{serves, unwanted};
use crate::wire::PROTOCOL_POOL;
use crate::wire::traffic::TrafficMessage;

/// A machine that is down may still serve requests, so it keeps services awake for this long, in ms.
const DOWN_MS: u64 = 600_000;
/// The responses to a poll count for this long, in ms.
const POLL_MS: u64 = 10_000;
/// The shortest and the longest interval between queries to a silent machine, in ms.
const QUERY_MS: (u64, u64) = (500, 10_000);
/// A response that dates the last use less than this much later than its report did is no news, in ms.
const SAME_USE_MS: u64 = 250;

/// The steward's in-memory state for one service that can sleep. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Sleeper {
    /// The last known use, or else the first review.
    used_ms: u64,
    /// Whether a request has arrived since the last review.
    is_requested: bool,
    /// Whether something other than requests kept the service awake at the last review.
    was_busy: bool,
    poll: Option<Poll>,
    /// The tasks that this steward has sent to sleep. They stop even if the service wakes in the meantime.
    stopping: BTreeSet<ClaimId>,
}

/// A round of queries to all machines.
#[derive(Debug)]
struct Poll {
    /// It also identifies the round.
    begun_ms: u64,
    silent: BTreeSet<PeerId>,
    again_ms: u64,
}

/// The tasks of a service and its sidecars on reachable machines.
#[derive(Default)]
struct Tasks {
    /// Those that have not begun to stop.
    staying: BTreeSet<ClaimId>,
    exist: bool,
    run: bool,
    start: bool,
}

impl Sleeper {
    /// Polls the machines. Returns the time of the next review until all have confirmed that the service is idle.
    fn confirm_idle(&mut self, env: &mut Env, app: &AppId, service: &str) -> Result<(), u64> {
        let now = env.cx.now().ms;
        let machines = || env.state.index().machines.keys().copied().collect();
        let poll = self.poll.get_or_insert_with(|| Poll { begun_ms: now, silent: machines(), again_ms: now });
        poll.silent.retain(|peer| may_serve(env, peer) && env.cx.sleep_bug != Some(SleepBug::TrustSilence));
        let age_ms = now - poll.begun_ms;
        if poll.silent.is_empty() {
            self.poll = None;
            return if age_ms <= env.wait_for_all_ms(POLL_MS, 32) { Ok(()) } else { Err(now) };
        }
        if poll.again_ms <= now {
            poll.again_ms = now + (age_ms / 2).clamp(QUERY_MS.0, QUERY_MS.1);
            let query = TrafficMessage::IdleQuery { app: app.clone(), service: service.into(), round: poll.begun_ms };
            let up: Vec<PeerId> = poll.silent.iter().copied().filter(|peer| is_up(env, peer)).collect();
            up.into_iter().for_each(|peer| env.cx.send(peer, query.clone()));
        }
        Err(poll.again_ms)
    }
}

impl Steward {
    fn sleeper(&self, app: &AppId, service: &str) -> Option<&Sleeper> {
        self.stewarded.get(app)?.sleepers.get(service)
    }

    fn sleeper_mut(&mut self, env: &Env, app: &AppId, service: &str) -> Option<&mut Sleeper> {
        let new = || Sleeper { used_ms: env.cx.now().ms, ..Sleeper::default() };
        Some(self.stewarded.get_mut(app)?.sleepers.entry(service.into()).or_insert_with(new))
    }

    /// Records that a machine has a request for a service that can sleep.
    pub(super) fn note_use(&mut self, env: &Env, app: &AppId, service: &str) {
        let (now, sleeps) = (env.cx.now().ms, env.state.sleeps(app, service));
        let Some(sleeper) = self.sleeper_mut(env, app, service) else { return };
        (sleeper.used_ms, sleeper.poll) = (now, None);
        if sleeps && env.cx.sleep_bug != Some(SleepBug::IgnoreDemand) {
            sleeper.is_requested = true;
            self.timers.schedule(app, now);
        }
    }

    /// Handles a machine's response to a poll.
    pub(in crate::brain) fn handle_idle(
        &mut self,
        env: &Env,
        from: PeerId,
        (app, service): (&AppId, &str),
        round: u64,
        idle_ms: u64,
    ) {
        let now = env.cx.now().ms;
        let Some(sleeper) = self.stewarded.get_mut(app).and_then(|one| one.sleepers.get_mut(service)) else { return };
        let Some(poll) = sleeper.poll.as_mut().filter(|poll| poll.begun_ms == round) else { return };
        poll.silent.remove(&from);
        let used_ms = now.saturating_sub(idle_ms);
        if used_ms > sleeper.used_ms + SAME_USE_MS {
            sleeper.used_ms = used_ms;
        }
        if poll.silent.is_empty() {
            self.timers.schedule(app, now);
        }
    }

    /// Decides which services of an app sleep, and records a change. It runs before the plans.
    pub(super) fn review_sleep(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec) {
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        stewarded.sleepers.retain(|name, _| spec.can_sleep(name));
        let recorded = env.state.index().sleep.latest(app).cloned().unwrap_or_default();
        let sleepers = spec.services.iter().filter(|(_, service)| service.can_sleep());
        let sleepers: Vec<&str> = sleepers.map(|(name, _)| name.as_str()).collect();
        if sleepers.is_empty() && recorded.services.is_empty() || env.state.is_gone(app) {
            return;
        }
        let tasks = tasks_by_leader(env, app, spec);
        let mut asleep: BTreeSet<&str> = sleepers.iter().copied().filter(|name| env.state.sleeps(app, name)).collect();
        let mut woken: Vec<(&str, String)> = Vec::new();
        for name in sleepers.iter().copied() {
            let (Some(sleeper), Some(own)) = (self.sleeper_mut(env, app, name), tasks.get(name)) else { continue };
            sleeper.stopping.retain(|claim| own.staying.contains(claim));
            let (is_requested, has_others) =
                (std::mem::take(&mut sleeper.is_requested), sleeper.stopping != own.staying);
            if let Some(from) = recorded.services.get(name).filter(|_| !asleep.contains(name)) {
                self.begin_rollout(env, app, name, *from);
                woken.push((name, "it has a new revision".into()));
            } else if is_requested && asleep.remove(name) {
                woken.push((name, "a request arrived".into()));
            } else if has_others && asleep.remove(name) {
                // Another steward had it awake, as on the other side of a partition.
                woken.push((name, "it still has tasks".into()));
            }
        }
        let is_active = |name: &&str| {
            let (service, leader) = (&spec.services[*name], spec.leader(name));
            let has_work = || {
                let plan = self.plan_among(env, app, spec, name, &BTreeSet::new());
                !plan.missing.is_empty() || !plan.waits.is_empty()
            };
            tasks.get(leader).is_some_and(|own| own.exist)
                || match service.is_batch() {
                    true => !service.depends_on.is_empty() && has_work(),
                    false => service.replicas > 0 && !asleep.contains(leader),
                }
        };
        let needed = spec.needed_by(spec.services.keys().map(String::as_str).filter(is_active));
        for (name, dependent) in &needed {
            woken.extend(asleep.remove(name).then(|| (*name, format!("{dependent} needs it"))));
        }
        let (routed, dependencies) = (spec.routed_leaders(), spec.needed_by(spec.services.keys().map(String::as_str)));
        for name in sleepers {
            let Some(own) = tasks.get(name).filter(|_| !asleep.contains(name)) else { continue };
            let is_routed = routed.contains(name);
            // A merge of concurrent changes can leave a service that nothing would wake.
            let is_stranded = !is_routed && !dependencies.contains_key(name);
            let is_busy = needed.contains_key(name) || is_stranded || woken.iter().any(|(woken, _)| *woken == name);
            let idle_ms = spec.services[name].idle_ms(is_routed);
            if self.falls_asleep(env, (app, name), own, is_busy, (is_routed, idle_ms)) {
                let cause =
                    if is_routed { format!("no request for {}", time(idle_ms)) } else { "no service needs it".into() };
                env.note_in(&app.namespace, "sleeping", format!("{}.{name}", app.name), cause);
                asleep.insert(name);
            }
        }
        for (name, cause) in woken {
            env.note_in(&app.namespace, "woken", format!("{}.{name}", app.name), cause);
        }
        record(env, app, &recorded, &asleep);
    }

    /// Decides whether a service that is awake sleeps now. Otherwise it schedules the next review.
    fn falls_asleep(
        &mut self,
        env: &mut Env,
        (app, name): (&AppId, &str),
        tasks: &Tasks,
        is_busy: bool,
        (is_routed, idle_ms): (bool, u64),
    ) -> bool {
        let now = env.cx.now().ms;
        let state = self.stewarded.get(app).and_then(|stewarded| stewarded.service_states.get(name));
        let rolls_out = state.and_then(|state| state.progress.as_ref()).is_some_and(Progress::is_on);
        // A service that cannot start must not look like a healthy one that sleeps.
        let is_busy = is_busy || rolls_out || tasks.start || !tasks.run;
        let is_held = self.autoscale_hold(env, app, name).is_some_and(|hold| hold != Hold::Pending);
        let Some(sleeper) = self.sleeper_mut(env, app, name) else { return false };
        if std::mem::replace(&mut sleeper.was_busy, is_busy) || is_busy {
            sleeper.used_ms = now;
        }
        let due_ms = sleeper.used_ms.saturating_add(idle_ms);
        if is_busy || is_held || now < due_ms {
            sleeper.poll = None;
            if !is_busy && !is_held {
                self.timers.schedule(app, due_ms);
            }
            return false;
        }
        if is_routed && let Err(again_ms) = sleeper.confirm_idle(env, app, name) {
            self.timers.schedule(app, again_ms);
            return false;
        }
        sleeper.stopping.clone_from(&tasks.staying);
        true
    }

    /// Opens the rollout of a service that slept at the revision `from`. It has no old task to replace, but its new
    /// revision must be monitored and may need a rollback.
    fn begin_rollout(&mut self, env: &Env, app: &AppId, name: &str, from: u64) {
        let to = env.state.documents().get(app).and_then(|document| document.revisions.get(name));
        let (Some(&to), Some(stewarded)) = (to, self.stewarded.get_mut(app)) else { return };
        let progress = &mut stewarded.service_states.entry(name.into()).or_default().progress;
        if progress.as_ref().is_none_or(|held| held.to != to) {
            let turn = progress.as_ref().map_or(0, |held| held.turn).saturating_add(1);
            *progress = Some(Progress { from, to, began: env.cx.now().wall, turn, ..Progress::default() });
        }
    }

    /// Completes the plan of a service that is awake: it stops the tasks that were sent to sleep, and withholds new ones
    /// until each dependency that can sleep is ready.
    pub(super) fn await_waking(&self, env: &Env, (app, spec): (&AppId, &AppSpec), name: &str, plan: &mut Plan) {
        let is_stopping = |service: &str, entry: &ClaimEntry| {
            self.sleeper(app, spec.leader(service)).is_some_and(|sleeper| sleeper.stopping.contains(&entry.claim.id))
        };
        if spec.can_sleep(name) {
            unwanted(live_claims(env, app, name).filter(|entry| is_stopping(name, entry)), plan);
        }
        let is_awaited = |(other, condition): &(&String, &Condition)| {
            let is_ready = |entry: &ClaimEntry| {
                let runs = entry.claim.state == ClaimState::Running && **condition == Condition::ServiceStarted;
                (runs || serves(entry)) && !is_stopping(other, entry)
            };
            spec.can_sleep(other)
                && spec.leader(other) != spec.leader(name)
                && !live_claims(env, app, other).any(is_ready)
        };
        let mut dependencies = spec.services.get(name).into_iter().flat_map(|service| &service.depends_on);
        let Some((other, _)) = dependencies.find(is_awaited) else { return };
        for slot in plan.missing.drain(..).chain(plan.former.1.drain(..)) {
            plan.waits.insert(slot.slot, Wait::Depends(format!("waiting for {other} to wake")));
        }
    }

    /// The machines whose silence keeps an idle service awake.
    pub(crate) fn silent_machines(&self, app: &AppId, service: &str) -> Vec<PeerId> {
        let poll = self.sleeper(app, service).and_then(|sleeper| sleeper.poll.as_ref());
        poll.into_iter().flat_map(|poll| poll.silent.iter().copied()).collect()
    }
}

fn is_up(env: &Env, peer: &PeerId) -> bool {
    env.peers.members().state(peer) <= State::Suspect
}

/// Whether a machine's proxy may be serving requests.
fn may_serve(env: &Env, peer: &PeerId) -> bool {
    let members = env.peers.members();
    let is_recent = || members.since(peer).is_none_or(|since_ms| env.cx.now().ms < since_ms.saturating_add(DOWN_MS));
    env.state.supports(peer, PROTOCOL_POOL)
        && !env.state.index().departed.contains_key(peer)
        && (is_up(env, peer) || !env.state.is_switched_off(peer) && is_recent())
}

/// A service's claims that have not ended and are on reachable machines.
fn live_claims<'a>(env: &'a Env, app: &AppId, service: &str) -> impl Iterator<Item = &'a ClaimEntry> + use<'a> {
    let claims = env.state.index().slots(app, service).into_iter().flat_map(|slots| slots.values().flatten());
    claims.filter(move |entry| !entry.claim.state.has_ended() && is_up(env, &entry.owner))
}

fn tasks_by_leader<'a>(env: &Env, app: &AppId, spec: &'a AppSpec) -> BTreeMap<&'a str, Tasks> {
    let mut all: BTreeMap<&str, Tasks> = BTreeMap::new();
    for name in spec.services.keys() {
        let tasks = all.entry(spec.leader(name)).or_default();
        for ClaimEntry { claim, .. } in live_claims(env, app, name) {
            tasks.staying.extend((claim.state < ClaimState::Stopping).then_some(claim.id));
            tasks.exist = true;
            tasks.run |= claim.state == ClaimState::Running;
            tasks.start |= claim.state < ClaimState::Running
                || claim.state == ClaimState::Running && claim.health == Health::Starting;
        }
    }
    all
}

/// Writes which services sleep, unless `before` says the same.
fn record(env: &mut Env, app: &AppId, before: &SleepRecord, asleep: &BTreeSet<&str>) {
    let Some(document) = env.state.documents().get(app) else { return };
    let services = asleep.iter().filter_map(|name| Some((name.to_string(), *document.revisions.get(*name)?)));
    let record = SleepRecord { turn: before.turn.saturating_add(1), services: services.collect() };
    // A faulty member may have exhausted the turns, and repeating the record would not make it apply.
    if record.services != before.services && env.state.index().sleep.get(app, &env.cx.me()) != Some(&record) {
        env.write_and_apply(Kind::SLEEP, &app.to_string(), Some(encode(&record)), Urgency::Now);
    }
}
