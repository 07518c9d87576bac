//! One peer's state machine for all targets. Its driver steps it every few seconds, and performs what it returns.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::setting::{CLUSTER, Setting, SettingChange};
use rialto_protocol::view::{Trouble, View};

use super::journal::{Entry, Journal};
use super::sender::{Moment, Sender};
use super::survey::{Troubles, of_scope, survey};
use super::{Facts, NotifyMessage, Target};
use crate::forecast;

/// The most that one step advances the timers, in ms. After a pause, the view is outdated and must catch up first.
const STEP_MS_MAX: u64 = 5_000;
/// A peer that has just started takes every machine for alive, for less than this time, in ms.
const DETECTION_MS: u64 = 10_000;
/// How long a peer that starts without a majority of the machines assumes that they are starting too, in ms.
const START_MS: u64 = 60_000;

/// A message to deliver. [`Notifier::finish`] takes it back with the result.
#[derive(Debug)]
#[non_exhaustive]
pub struct Delivery {
    /// The target's [`Target::secret`].
    pub secret: String,
    pub scope: String,
    pub message: NotifyMessage,
    entries: Vec<(u64, Entry)>,
}

/// What the driver must do after a step.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Step {
    /// Changes to this machine's reports.
    pub reports: Vec<SettingChange>,
    pub deliveries: Vec<Delivery>,
    /// Whether any target exists. If not, no step is needed until the cluster's settings change.
    pub is_active: bool,
}

/// A peer's knowledge of one target. Every peer keeps the journal, because the removal of a machine takes its reports.
#[derive(Debug)]
struct Watch {
    journal: Journal,
    sender: Option<Sender>,
    is_delivering: bool,
}

#[derive(Debug)]
pub struct Notifier {
    me: PeerId,
    /// The driver's times of the first and the last step, in ms.
    steps_ms: Option<(u64, u64)>,
    /// The time by which the timers run, in ms.
    clock_ms: u64,
    /// The cluster's time at the last step.
    wall: u64,
    has_started: bool,
    /// By [`Target::secret`].
    watches: BTreeMap<String, Watch>,
}

impl Notifier {
    /// Creates the notifier of a daemon that has just started.
    pub fn new(me: PeerId) -> Self {
        Self { me, steps_ms: None, clock_ms: 0, wall: 0, has_started: false, watches: BTreeMap::new() }
    }

    /// Looks at the cluster. `now_ms` is monotonic, and `facts` are this machine's own.
    pub fn step(&mut self, view: &View<'_>, now_ms: u64, facts: Facts) -> Step {
        let targets = view.settings::<Target>();
        let mut step = Step { is_active: !targets.is_empty(), ..Step::default() };
        let facts = Some(facts).filter(|facts| step.is_active && *facts != Facts::default());
        let reported = view.reports_of::<Facts>(CLUSTER, Facts::REPORT).into_iter().find(|one| one.peer == self.me);
        if reported.map(|report| report.value) != facts {
            step.reports.push(SettingChange::report(CLUSTER, Facts::REPORT, facts.as_ref()));
        }
        let mut reports: BTreeMap<(String, String), BTreeMap<PeerId, Journal>> = BTreeMap::new();
        for report in view.reports::<Journal>() {
            reports.entry((report.scope, report.name)).or_default().insert(report.peer, report.value);
        }
        let now = self.advance(view, now_ms, step.is_active);
        let mut before = std::mem::take(&mut self.watches);
        let (mut all, mut by_scope) = (None::<Vec<Trouble>>, BTreeMap::<&String, Troubles>::new());
        for target in &targets {
            let (Setting { scope, name, .. }, secret) = (target, &target.value.secret);
            let fresh = || Watch { journal: Journal::new(secret), sender: None, is_delivering: false };
            let mut watch = before.remove(secret).unwrap_or_else(fresh);
            let reports = reports.remove(&(scope.clone(), name.clone())).unwrap_or_default();
            reports.values().for_each(|journal| watch.journal.merge(journal));
            let work = watch.journal.work();
            if self.has_started && view.is_worker_for(&work) {
                let select = || of_scope(view, all.get_or_insert_with(|| survey(view)), scope);
                step.deliveries.extend(watch.send(view, target, by_scope.entry(scope).or_insert_with(select), now));
            } else {
                watch.sender = None;
            }
            // A former sender keeps its report until the current one's has everything.
            let (own, worker) = (reports.get(&self.me), view.worker_for(&work).filter(|peer| *peer != self.me));
            let is_covered = worker.is_some_and(|peer| reports.get(&peer) == Some(&watch.journal));
            let wanted = (watch.sender.is_some() || own.is_some() && !is_covered).then_some(&watch.journal);
            if wanted != own {
                step.reports.push(SettingChange::report(scope, name, wanted));
            }
            self.watches.insert(secret.clone(), watch);
        }
        let unwanted = reports.into_iter().filter(|(_, owners)| owners.contains_key(&self.me));
        step.reports.extend(unwanted.map(|((scope, name), _)| SettingChange::report::<Journal>(scope, name, None)));
        step
    }

    /// Records the result of a delivery. The driver should then step at once, which reports it to the other peers.
    pub fn finish(&mut self, delivery: &Delivery, result: Result<(), String>) {
        if let Some(watch) = self.watches.get_mut(&delivery.secret) {
            watch.is_delivering = false;
            watch.journal.attempted(&delivery.entries, result.err(), self.wall);
        }
    }

    /// Like [`Notifier::finish`], for a message that has reached only some of its recipients. It counts as delivered,
    /// and the target shows the problem.
    pub fn finish_partly(&mut self, delivery: &Delivery, problem: &str) {
        if let Some(watch) = self.watches.get_mut(&delivery.secret) {
            watch.is_delivering = false;
            watch.journal.attempted_partly(&delivery.entries, problem, self.wall);
        }
    }

    fn advance(&mut self, view: &View<'_>, now_ms: u64, is_active: bool) -> Moment {
        let (first_ms, last_ms) = self.steps_ms.unwrap_or((now_ms, now_ms));
        self.steps_ms = Some((first_ms, now_ms));
        self.clock_ms += now_ms.saturating_sub(last_ms).min(STEP_MS_MAX);
        let mut is_minority = false;
        if is_active {
            let ((up, down), age_ms) = (view.members_by_state(), now_ms.saturating_sub(first_ms));
            (self.wall, is_minority) = (view.cluster_time(), up.len() <= down.len());
            self.has_started |= age_ms >= if is_minority { START_MS } else { DETECTION_MS };
        }
        Moment {
            ms: self.clock_ms,
            wall: self.wall,
            is_minority,
            is_forecast_off: is_active && forecast::is_switched_off(view),
        }
    }
}

impl Watch {
    fn send(
        &mut self,
        view: &View<'_>,
        target: &Setting<Target>,
        troubles: &Troubles,
        now: Moment,
    ) -> Option<Delivery> {
        let sender = self.sender.get_or_insert_with(|| Sender::new(&self.journal, now.ms));
        // The entries must not change while they are on their way.
        if self.is_delivering {
            return None;
        }
        let heartbeat_ms = target.value.heartbeat_ms;
        let is_member = |name: &str| {
            let (up, down) = view.members_by_state();
            up.iter().chain(&down).any(|peer| view.name_of(peer) == name)
        };
        let entries =
            if heartbeat_ms.is_some() { Vec::new() } else { sender.step(&mut self.journal, troubles, now, &is_member) };
        let events: Vec<_> = entries.iter().filter_map(|(key, entry)| self.journal.event(*key, entry)).collect();
        self.is_delivering =
            !events.is_empty() || heartbeat_ms.is_some_and(|ms| sender.is_beat_due(&self.journal, ms, now));
        self.is_delivering.then(|| Delivery {
            secret: target.value.secret.clone(),
            scope: target.scope.clone(),
            message: NotifyMessage::new(view, target, events),
            entries,
        })
    }
}
