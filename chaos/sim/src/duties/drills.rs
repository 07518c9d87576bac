//! The daemons' drills of one app. A drill here deploys a copy without tasks, waits, and removes it.

use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::drill::{DrillMark, DrillPolicy, DrillReport};
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::daemons::{Daemons, performs, running};
use super::{DutyBug, IGNORED, NAMESPACE, Part, set_app, shares_time};
use crate::invariants::DRILLS;
use crate::invariants::settles::{honest, look};
use crate::test_cluster::service;
use crate::{SimRng, World};

const APP: &str = "drilled";
/// The period of the schedule, in ms.
const PERIOD_MS: u64 = 60_000;
/// The longest duration of a drill while faults occur, and its duration afterwards, in ms.
const SLOW_MS: u64 = 30_000;
const FAST_MS: u64 = 2_000;
/// The pause between two looks of a daemon at its duties, in ms.
const PAUSE_MS: u64 = 2_000;

#[derive(Clone, Default)]
struct Daemon {
    /// The copy of its drill.
    copy: Option<String>,
    /// When that drill ends, or when the daemon looks again.
    until_ms: u64,
}

/// The driver of drills.
pub(super) struct Drills {
    daemons: Daemons<Daemon>,
    /// The machine that is asked for the first drill. The app has no volume whose backup would start one.
    asked: Option<usize>,
    /// When the drills since the last new work began, in simulated ms.
    begun_ms: Vec<u64>,
    is_calm: bool,
    /// Whether the peers know the time, and so can follow the schedule.
    clocks_agree: bool,
    rng: SimRng,
    bug: Option<DutyBug>,
}

fn app_of(service: ServiceSpec) -> AppSpec {
    AppSpec { services: [("db".to_string(), service)].into(), ..AppSpec::default() }
}

fn report(world: &mut World, at: usize, change: impl FnOnce(&mut DrillReport, u64)) {
    let Some(view) = look(world, at) else { return };
    let now = view.cluster_time();
    let mut report = view.in_namespace(NAMESPACE).own_drill_report(APP);
    if let Some(report) = &mut report {
        change(report, now);
    }
    world.submit(at, IGNORED, ClientRequest::Setting(SettingChange::report(NAMESPACE, APP, report.as_ref())));
}

impl Drills {
    pub fn new(seed: u64, clocks_agree: bool, bug: Option<DutyBug>) -> Self {
        let rng = SimRng::new(seed, "drills");
        Self { daemons: Daemons::default(), asked: None, begun_ms: Vec::new(), is_calm: false, clocks_agree, rng, bug }
    }

    fn remove(&self, world: &mut World, at: usize, copy: &str) {
        if self.bug != Some(DutyBug::LeaveDrillCopies) {
            set_app(world, at, copy, None);
        }
    }

    fn begin(&mut self, world: &mut World, at: usize) -> Daemon {
        performs(world, at, DRILLS, "begins a drill");
        self.begun_ms.push(world.now_ms());
        report(world, at, |report, now| report.running_since = Some(now));
        let mut marked = service(0, 100);
        let mut options = marked.container.options().clone();
        options.drill = Some(DrillMark::new(APP, world.machines[at].id));
        marked.container.set_options(options);
        let copy = format!("drill-{at}-{}", world.now_ms());
        set_app(world, at, &copy, Some(app_of(marked)));
        let duration_ms = if self.is_calm { FAST_MS } else { self.rng.below(SLOW_MS) };
        Daemon { copy: Some(copy), until_ms: world.now_ms() + duration_ms }
    }

    /// Takes a daemon's next step, and returns its new state.
    fn advance(&mut self, world: &mut World, at: usize, daemon: Daemon) -> Daemon {
        let idle = Daemon { copy: None, until_ms: world.now_ms() + PAUSE_MS };
        if let Some(copy) = daemon.copy {
            self.remove(world, at, &copy);
            report(world, at, |report, _| report.passed = report.running_since.take().map(|since| (since, 1)));
            return idle;
        }
        let Some(duties) = look(world, at).and_then(|view| view.drill_duties()) else { return idle };
        duties.copies.iter().for_each(|(_, copy)| self.remove(world, at, copy));
        if !duties.unfinished.is_empty() {
            report(world, at, |report, _| report.failed = report.running_since.take().map(|at| (at, "lost".into())));
            return idle;
        }
        let is_due = duties.scheduled.iter().any(|(.., due_in_ms)| *due_in_ms == 0);
        if is_due || self.asked.take_if(|asked| *asked == at).is_some() { self.begin(world, at) } else { idle }
    }
}

impl Part for Drills {
    fn invariant(&self) -> &'static str {
        DRILLS
    }

    fn set_up(&mut self, world: &mut World, at: usize) {
        let mut policy = DrillPolicy::default();
        policy.schedule = "* * * * *".into();
        let mut drilled = service(0, 100);
        let mut options = drilled.options().clone();
        options.drill = Some(policy);
        drilled.set_options(options);
        set_app(world, at, APP, Some(app_of(drilled)));
        self.asked = Some(at);
    }

    fn step(&mut self, world: &mut World) {
        if self.is_calm {
            // The only result may have been lost with its machine.
            self.asked = honest(world).find(|at| {
                let status = look(world, *at).and_then(|view| view.in_namespace(NAMESPACE).drill_status(APP));
                status.is_some_and(|status| status.next_at.is_none() && status.running_on.is_none())
            });
        }
        for at in running(world) {
            let daemon = self.daemons.of(world, at).clone();
            if daemon.until_ms <= world.now_ms() {
                let next = self.advance(world, at, daemon);
                *self.daemons.of(world, at) = next;
            }
        }
    }

    fn disturb(&mut self, _world: &mut World, _at: usize, _rng: &mut SimRng) {}

    fn calm(&mut self) {
        self.is_calm = true;
    }

    /// No peer may show a copy or a running drill, and the last drill must be recent.
    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        for at in honest(world) {
            let Some(view) = look(world, at).map(|view| view.in_namespace(NAMESPACE)) else { continue };
            if let Some(copy) = view.apps().into_iter().find(|app| app.spec.drill_mark().is_some()) {
                return Err(format!("m{at} still shows the copy {}", copy.app));
            }
            let status = view.drill_status(APP);
            if status.as_ref().is_none_or(|status| status.running_on.is_some()) {
                return Err(format!("a drill does not end: m{at} shows {status:?}"));
            }
            if status.is_some_and(|status| status.next_at.is_none()) {
                return Err("no drill has a result".into());
            }
        }
        let last_ms = self.begun_ms.last();
        if self.clocks_agree && last_ms.is_none_or(|ms| ms + PERIOD_MS + 2 * PAUSE_MS < world.now_ms()) {
            return Err(format!("the schedule is not followed: the last drill began at {last_ms:?} ms"));
        }
        Ok(())
    }

    /// The schedule brings the new work.
    fn add_work(&mut self, _world: &mut World, _at: usize) {
        self.begun_ms.drain(..self.begun_ms.len().saturating_sub(1));
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        // The first drill in the list may have made up for a missed time.
        let scheduled = self.begun_ms.get(1..).unwrap_or_default();
        match scheduled.windows(2).find(|pair| pair[1] - pair[0] < PERIOD_MS / 2) {
            Some(pair) if self.clocks_agree && shares_time(world) => {
                Err(format!("without any fault, drills began at {} and {} ms", pair[0], pair[1]))
            }
            _ => Ok(()),
        }
    }

    fn tear_down(&mut self, world: &mut World, at: usize) {
        set_app(world, at, APP, None);
    }
}
