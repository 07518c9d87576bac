//! Collects the CPU use and the concurrent requests of autoscaled services from the machines, and resizes them.
//!
//! Reports drive the decisions, so a steward without reports changes nothing. Only a new size is written to the ledger.

use std::collections::{BTreeMap, BTreeSet};

use super::Steward;
use crate::base::ids::{AppId, ChangeId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::edits;
use crate::brain::env::Env;
use crate::brain::rules::revision_of;
use crate::ledger::Edit;
use crate::ledger::index::ClaimEntry;
use crate::model::autoscale::Autoscale;
use crate::model::resources::CPU_MILLIS;
use crate::model::traffic::SAMPLE_FRESH_MS;
use crate::model::{ClaimState, Health};
use crate::steward::array;
use crate::steward::autoscale::{FRESH_MS, Load, Stabilizer};

/// The minimum interval between decisions for one service, in ms. It is a little shorter than that between reports.
const DECIDE_MS: u64 = 2_500;
/// A machine that has been down this long does not count when the steward checks for a minority, in ms.
const LONG_DOWN_MS: u64 = 3_600_000;

/// The steward's in-memory state for one autoscaled service.
#[derive(Debug, Default)]
pub(super) struct Autoscaler {
    /// By claim, the last reported use in millicores, and the monotonic time of the report in ms.
    reports: BTreeMap<ClaimId, (u64, u64)>,
    /// By machine and routed service, the last reported number of open requests in thousandths, and its time likewise.
    pub concurrency: BTreeMap<(PeerId, String), (u64, u64)>,
    stabilizer: Stabilizer,
}

impl Autoscaler {
    fn is_due(&self, now_ms: u64) -> bool {
        self.stabilizer.decided_ms().is_none_or(|at_ms| now_ms >= at_ms + DECIDE_MS)
    }
}

impl Steward {
    /// Stores a machine's report, and makes the decisions that are due for the services in it.
    pub(in crate::brain) fn handle_cpu_report(&mut self, env: &mut Env, from: PeerId, tasks: &[(ClaimId, u64)]) {
        let now = env.cx.now().ms;
        let mut due: BTreeSet<(AppId, String)> = BTreeSet::new();
        for (claim, millis) in tasks {
            // A machine can report only on its own claims.
            let Some(task) = env.state.index().find(&from, claim).map(|entry| &entry.claim.task) else { continue };
            if autoscaling(env, &task.app, &task.service).is_none() {
                continue;
            }
            let Some(stewarded) = self.stewarded.get_mut(&task.app) else { continue };
            let autoscaler = stewarded.autoscalers.entry(task.service.clone()).or_default();
            autoscaler.reports.insert(*claim, (*millis, now));
            if autoscaler.is_due(now) {
                due.insert((task.app.clone(), task.service.clone()));
            }
        }
        due.iter().for_each(|(app, service)| self.autoscale(env, app, service));
    }

    /// Makes the decisions that no CPU report drives: those for a target of requests, and those for sleeping services.
    /// Machines do not report the absence of requests, so each sample of this machine's own proxy triggers them.
    pub(in crate::brain) fn resize_by_traffic(&mut self, env: &mut Env) {
        let mut due: Vec<(AppId, String)> = Vec::new();
        for (app, stewarded) in &self.stewarded {
            for (service, _) in stewarded.autoscalers.iter().filter(|(_, one)| one.is_due(env.cx.now().ms)) {
                let Some((policy, _)) = autoscaling(env, app, service) else { continue };
                if policy.requests.is_some() || env.state.sleeps(app, service) {
                    due.push((app.clone(), service.clone()));
                }
            }
        }
        due.iter().for_each(|(app, service)| self.autoscale(env, app, service));
    }

    /// The size that the load asks for, and a description of the load. Of two targets, the one that needs more tasks wins.
    fn recommend(&self, env: &Env, (app, service): (&AppId, &str), policy: &Autoscale, size: u32) -> (u32, String) {
        if env.state.sleeps(app, service) {
            return (1, "sleeping".into());
        }
        let cpu = self.cpu_load(env, app, service, size);
        let mut wanted = Vec::new();
        if let target @ 1.. = policy.cpu_percent {
            wanted
                .push((cpu.recommend(policy, size), format!("CPU {}%, target {target}%", cpu.percent().unwrap_or(0))));
        }
        if let Some(target) = policy.requests {
            let open = self.open_requests_milli(env, app, service);
            // Proxies measure in whole ms, so a load of exactly N tasks can seem slightly higher.
            let (measured, used) = (cpu.started.len() as u32, (open - open / 200) / u64::from(target.max(1)));
            let size =
                Load { measured, used, ..cpu }.recommend(&build!(Autoscale { cpu_percent: 100, ..*policy }), size);
            wanted.push((
                size,
                format!("{} open requests, target {target} for each task", open.saturating_add(500) / 1_000),
            ));
        }
        let (sizes, loads): (Vec<u32>, Vec<String>) = wanted.into_iter().unzip();
        (sizes.into_iter().max().unwrap_or(size), loads.join("; "))
    }

    /// The number of a service's open requests on all machines, in thousandths.
    pub(crate) fn open_requests_milli(&self, env: &Env, app: &AppId, service: &str) -> u64 {
        let autoscaler = self.stewarded.get(app).and_then(|stewarded| stewarded.autoscalers.get(service));
        let reports = autoscaler.into_iter().flat_map(|autoscaler| autoscaler.concurrency.values());
        let fresh = reports.filter(|(_, at_ms)| env.cx.now().ms <= at_ms + env.wait_for_all_ms(SAMPLE_FRESH_MS, 12));
        fresh.map(|(milli, _)| *milli).fold(0, u64::saturating_add)
    }

    fn autoscale(&mut self, env: &mut Env, app: &AppId, service: &str) {
        let Some((mut policy, size)) = autoscaling(env, app, service) else { return };
        if env.cx.has(InjectedBug::ShrinkAtOnce) {
            policy.scale_down_delay_ms = Some(0);
        }
        let now = env.cx.now().ms;
        let (wanted, load) = self.recommend(env, (app, service), &policy, size);
        let recommended = match self.autoscale_hold(env, app, service) {
            Some(Hold::Pending) => wanted.min(size),
            Some(_) => size,
            None => wanted,
        };
        let stewarded = self.stewarded.get_mut(app);
        let Some(autoscaler) = stewarded.and_then(|stewarded| stewarded.autoscalers.get_mut(service)) else { return };
        autoscaler.reports.retain(|_, (_, at_ms)| now <= *at_ms + FRESH_MS);
        autoscaler.concurrency.retain(|_, (_, at_ms)| now <= *at_ms + env.wait_for_all_ms(SAMPLE_FRESH_MS, 12));
        let replicas = autoscaler.stabilizer.decide(now, &policy, size, recommended);
        // A new size could win the merge against the stop that a restore writes on another peer.
        if replicas == size || env.state.restore_holding(&app.namespace, &app.name).is_some() {
            return;
        }
        let detail = format!("from {size} to {replicas} ({load})");
        env.note_in(&app.namespace, "autoscaled", format!("{}.{service}", app.name), detail.clone());
        let change = ChangeId(env.cx.draw16());
        edits::edit_as_steward(
            env,
            app,
            &Edit::Autoscale { service: service.into(), replicas, detail },
            change,
            Urgency::Now,
        );
    }

    /// The reason why this peer does not follow a service's load, if there is one.
    pub(crate) fn autoscale_hold(&self, env: &Env, app: &AppId, service: &str) -> Option<Hold> {
        let (members, now) = (env.peers.members(), env.cx.now().ms);
        let stewarded = self.stewarded.get(app)?;
        if members.live_count() * 2 < members.expected_count(now, LONG_DOWN_MS) {
            Some(Hold::Minority)
        } else if env.state.documents().get(app).is_some_and(|document| document.is_unsound()) {
            Some(Hold::Conflict)
        } else if env.standing.is_held || stewarded.settle_until.is_some_and(|until| now < until) {
            Some(Hold::Settling)
        } else {
            stewarded.waiting.contains_key(service).then_some(Hold::Pending)
        }
    }

    /// The CPU use of the slots 1 to `size` of a service, according to the recent reports to this peer.
    pub(crate) fn cpu_load(&self, env: &Env, app: &AppId, service: &str, size: u32) -> Load {
        let autoscaler = self.stewarded.get(app).and_then(|stewarded| stewarded.autoscalers.get(service));
        let spec = env.state.documents().get(app).and_then(|document| document.spec.services.get(service));
        let used = |entry: &ClaimEntry| {
            let (millis, at_ms) = autoscaler?.reports.get(&entry.claim.id)?;
            let reserved = spec?.own_cpu_millis(entry.claim.need.as_ordinary().get(CPU_MILLIS));
            (env.cx.now().ms <= at_ms + FRESH_MS).then(|| millis.saturating_mul(1_000) / reserved)
        };
        // An unhealthy task counts, because overload may be the cause.
        let has_started =
            |entry: &&ClaimEntry| entry.claim.state == ClaimState::Running && entry.claim.health != Health::Starting;
        let mut load = Load { finished: finished_slots(env, app, service, size), ..Load::default() };
        let slots = env.state.index().slots(app, service).into_iter().flatten();
        for (slot, entries) in slots.filter(|(slot, _)| array::is_own(slot, size)) {
            let mut started = entries.iter().filter(has_started).peekable();
            if started.peek().is_none() {
                continue;
            }
            load.started.insert(array::parts(slot).1);
            // During a start-first rollout, two tasks share the load of one slot.
            if let Some(used) = started.filter_map(used).reduce(u64::saturating_add) {
                load.measured += 1;
                load.used = load.used.saturating_add(used);
            }
        }
        load
    }
}

/// How many of the slots 1 to `size` of a service have their outcome, and so get no further task.
fn finished_slots(env: &Env, app: &AppId, service: &str, size: u32) -> u32 {
    let Some(document) = env.state.documents().get(app) else { return 0 };
    let Some(spec) = document.spec.services.get(service).filter(|spec| spec.may_end()) else { return 0 };

    let revision = revision_of(document, service, spec);
    let outcomes = document.outcomes_of(service);
    outcomes.filter(|outcome| outcome.revision == revision && array::is_own(&outcome.slot, size)).count() as u32
}

/// The policy and the size of a service. `None` if it does not autoscale or is stopped.
pub(crate) fn autoscaling(env: &Env, app: &AppId, service: &str) -> Option<(Autoscale, u32)> {
    let spec = env.state.desired_service(app, service).filter(|spec| spec.replicas > 0)?;
    Some((spec.autoscale?, spec.replicas))
}

/// A reason to keep the size of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    /// The steward reaches fewer than half of the machines.
    Minority,
    /// Concurrent changes made the app's services invalid.
    Conflict,
    /// The steward may not know all claims and changes yet.
    Settling,
    /// Some tasks are waiting for capacity or quota. The service may shrink, but more tasks would only wait too.
    Pending,
}
