//! Incidents: a release, which is usually bad, and then a second step by an operator, mostly beside random faults.
//!
//! Each seed runs one incident on a new cluster of 3 to 5 machines:
//!
//! 1. A good release must succeed.
//! 2. The seed's [`Release`] is deployed, and a while later its [`Step`] follows.
//! 3. The faults end. The way back must be open: a rollback and another good release must succeed.
//! 4. Every change must have ended, with the same result at every peer.
//!
//! | Role | Modules |
//! |---|---|
//! | Workload | `releases`, `steps` |
//! | The true state | `truth` |
//! | [`RESULTS_TRUE`] | `success` |
//! | [`RESULTS_END`] and [`RESULTS_KEPT`] | `results` |
//! | [`STOPS_ANNOUNCED`] and [`WORKING_STOPS_LAST`] | `stops` |
//! | Injected bugs | `bugs` |
//! | The table of pairs | `tally` |
//!
//! [`RESULTS_TRUE`]: crate::invariants::RESULTS_TRUE
//! [`RESULTS_KEPT`]: crate::invariants::RESULTS_KEPT

mod bugs;
mod releases;
mod results;
mod steps;
mod stops;
mod success;
mod tally;
mod truth;

use std::sync::Arc;

use rialto_protocol::api::ChangeState;
use rialto_protocol::model::AppSpec;

pub use self::bugs::IncidentBug;
pub use self::releases::Release;
use self::releases::{DEADLINE_MS, Policy};
use self::results::Watched;
pub use self::steps::Step;
use self::stops::Consent;
pub use self::tally::Tally;
use self::truth::{AFTERMATH_MS, TICK_MS, Truth};
use crate::invariants::{RESULTS_END, STOPS_ANNOUNCED, Violation, WORKING_STOPS_LAST};
use crate::network::NetworkConditions;
use crate::phase::Phase;
use crate::rng::SimRng;
use crate::world::World;

/// The interval at which the results are read, in ms.
const READ_EVERY_MS: u64 = 400;
/// The mean time between two faults or repairs, in ms.
const FAULT_EVERY_MS: u64 = 4_000;
/// The longest time for which the operator watches the second step, in ms. It covers the progress deadline.
const WATCH_MS: u64 = DEADLINE_MS + 10_000;
/// Without faults, a good release ends within this many ms. It covers the longest back-off of a task.
const GOOD_RELEASE_MS: u64 = 120_000;

/// What happened in one incident.
#[derive(Clone, Debug)]
pub struct Report {
    pub release: Release,
    pub step: Step,
    /// Whether the cluster accepted the step. `None` if a violation ended the run before it.
    pub step_was_accepted: Option<bool>,
    /// Whether random faults ran beside the incident.
    pub has_faults: bool,
    /// The last state of each change, oldest first.
    pub results: Vec<ChangeState>,
    pub violations: Vec<Violation>,
}

/// The state of the operator and the observer.
struct Incident {
    bug: Option<IncidentBug>,
    policy: Policy,
    truth: Truth,
    consent: Consent,
    /// The definition that each command has left, with the time of the command.
    definitions: Vec<(u64, Arc<AppSpec>)>,
    changes: Vec<Watched>,
    drained: Option<usize>,
    /// Since when the drain has had an obstacle.
    obstructed_ms: Option<u64>,
    /// The number of requests so far.
    tickets: u64,
    next_read_ms: u64,
    /// The time of the next fault or repair, while there are faults.
    next_fault_ms: Option<u64>,
}

type Trial<'a> = Phase<'a, Incident>;

/// The release and the step of a seed. The two counts are coprime, so any 132 consecutive seeds have every pair.
pub fn pair_of(seed: u64) -> (Release, Step) {
    let release = Release::ALL[(seed % Release::ALL.len() as u64) as usize];
    let step = Step::ALL[(seed % Step::ALL.len() as u64) as usize];
    (release, step)
}

/// Whether random faults run beside a seed's incident. Without them, the invariants are stricter.
pub fn has_faults(seed: u64) -> bool {
    SimRng::new(seed, "has faults beside the incident").chance(0.65)
}

/// Runs the incident of a seed.
pub fn run(seed: u64, bug: Option<IncidentBug>, trace: bool) -> Report {
    let (release, step) = pair_of(seed);
    let has_faults = has_faults(seed);
    let mut rng = SimRng::new(seed, "incident");
    let policy = Policy::draw(&mut rng, release);

    let mut world = World::new(seed, rng.between(3, 5) as usize);
    world.trace.print = trace;
    world.trace.line(world.now_us, || format!("** {release:?}, then {step:?}, with {policy:?}"));
    world.minority_hold_ms = Some(3_000);
    world.plant = bug.and_then(IncidentBug::at_start);
    world.gather();
    if let Some(input) = bug.and_then(IncidentBug::into_input) {
        (0..world.machines.len()).for_each(|at| world.tell(at, input.clone()));
    }
    world.network.weather = NetworkConditions::FAIR;

    let incident = Incident {
        bug,
        policy,
        truth: Truth::default(),
        consent: Consent { is_blocked: release.blocks_server(), ..Consent::default() },
        definitions: Vec::new(),
        changes: Vec::new(),
        drained: None,
        obstructed_ms: None,
        tickets: 0,
        next_read_ms: 0,
        next_fault_ms: None,
    };
    let mut trial = Phase::new(&mut world, rng, incident);
    let step_was_accepted = trial.run_incident(release, step, has_faults);
    if trial.is_intact() {
        trial.recover();
    }

    let results = trial.state.changes.iter().map(Watched::state).collect();
    let violations = world.promises.violations().to_vec();
    Report { release, step, step_was_accepted, has_faults, results, violations }
}

impl Trial<'_> {
    /// Returns whether the cluster accepted the step, or `None` if a violation came first.
    fn run_incident(&mut self, release: Release, step: Step, has_faults: bool) -> Option<bool> {
        // Every peer must have scanned its executor before it bids.
        self.watch_for(5_000);
        self.expect_success("the first release", |trial| trial.deploy_release(0, Release::Good, 1));
        if !self.is_intact() {
            return None;
        }

        if has_faults {
            self.state.next_fault_ms = Some(self.world.now_ms() + self.rng.exponential(FAULT_EVERY_MS));
        }
        self.watch_for(1_000);
        let at = self.working_peer(None);
        if !self.deploy_release(at, release, 2) && !self.state.truth.has_faults {
            self.violate(RESULTS_END, format!("m{at} has refused the release {release:?}"));
        }

        // The operator reacts at once, in the middle of the rollout, or after it has come to rest.
        let longest_ms = releases::one_of(&mut self.rng, [1_000, 8_000, 8_000, 25_000]);
        let reaction_ms = self.rng.between(0, longest_ms);
        self.watch_for(reaction_ms);
        if !self.is_intact() {
            return None;
        }

        let was_accepted = self.take_step(step, release, at);
        self.watch_for(10_000);
        self.watch_until(WATCH_MS - 10_000, Self::have_all_ended);
        Some(was_accepted)
    }

    /// Ends the faults, returns to a good release, and checks that every change has one end.
    fn recover(&mut self) {
        self.state.next_fault_ms = None;
        if self.state.truth.has_faults {
            self.end_faults();
            self.state.truth.healed_ms = Some(self.world.now_ms());
            self.watch_for(AFTERMATH_MS);
        }
        self.end_drain();

        let at = self.any_machine();
        let goes_back = self.rng.chance(0.5);
        if goes_back && self.state.truth.has_faults {
            // A fault may have ended a task with `restart: no` for good, and a rollback need not change its service.
            self.roll_back(at);
            self.watch_until(WATCH_MS, Self::have_all_ended);
        } else if goes_back {
            self.expect_success("the rollback to the first release", |trial| trial.roll_back(at));
        }
        self.expect_success("the last release", |trial| trial.deploy_release(at, Release::Good, 4));

        // Everything runs as it is defined, so no change has anything left to wait for.
        let unsettled = |trial: &Self| trial.state.changes.iter().find_map(|change| change.unsettled(trial.world));
        self.watch_until(AFTERMATH_MS, |trial| unsettled(trial).is_none());
        if let Some((invariant, text)) = unsettled(self) {
            self.violate(invariant, text);
        }
    }

    /// Gives a command that has no reason to fail, and waits for its success.
    fn expect_success(&mut self, what: &str, command: impl FnOnce(&mut Self) -> bool) {
        let position = self.state.changes.len();
        if !self.is_intact() {
            return;
        }
        if !command(self) {
            return self.violate(RESULTS_END, format!("{what} was refused"));
        }
        // A command that changes nothing has no result.
        if self.state.changes.len() == position {
            return;
        }

        self.watch_until(GOOD_RELEASE_MS, |trial| trial.state.changes[position].state() != ChangeState::Open);
        let change = &self.state.changes[position];
        if change.state() != ChangeState::Succeeded {
            let text = format!("{what} has not succeeded: {:?}", change.read(self.world, 0));
            self.violate(RESULTS_END, text);
        }
    }

    fn have_all_ended(&self) -> bool {
        self.state.changes.iter().all(|change| change.state() != ChangeState::Open)
    }

    /// Watches until a condition holds, for at most `ms`.
    fn watch_until(&mut self, ms: u64, condition: impl Fn(&Self) -> bool) {
        let until_ms = self.world.now_ms() + ms;
        while self.is_intact() && self.world.now_ms() < until_ms && !condition(self) {
            self.watch_for(READ_EVERY_MS);
        }
    }

    /// Lets time pass, with the faults that are due and all checks.
    fn watch_for(&mut self, ms: u64) {
        let until_ms = self.world.now_ms() + ms;
        while self.is_intact() && self.world.now_ms() < until_ms {
            let now_ms = self.world.now_ms() + TICK_MS;
            self.world.run_until(now_ms);
            self.check_containers();

            if now_ms >= self.state.next_read_ms {
                self.state.next_read_ms = now_ms + READ_EVERY_MS;
                self.record_drain();
                for change in &mut self.state.changes {
                    change.poll(self.world, &self.state.truth, &self.state.definitions);
                }
            }

            if self.state.next_fault_ms.is_some_and(|due_ms| due_ms <= now_ms) {
                self.inject_fault();
                self.state.next_fault_ms = Some(now_ms + self.rng.exponential(FAULT_EVERY_MS));
            }
        }
    }

    fn check_containers(&mut self) {
        let now_ms = self.world.now_ms();
        let news = self.state.truth.observe(self.world);
        let Incident { policy, truth, consent, .. } = &self.state;
        let invariants = &mut self.world.promises;

        for position in news.made {
            invariants.judge(STOPS_ANNOUNCED, now_ms, consent.check_rerun(truth, &truth.tasks[position]));
        }
        for position in news.stopped {
            let task = &truth.tasks[position];
            invariants.judge(STOPS_ANNOUNCED, now_ms, consent.check_announced(truth, task));
            invariants.judge(WORKING_STOPS_LAST, now_ms, consent.check_stops_last(truth, policy, task, now_ms));
        }
    }

    fn inject_fault(&mut self) {
        self.state.truth.has_faults = true;
        let machine = self.any_machine();
        match self.rng.below(8) {
            0 => self.split(),
            1 => self.crash(machine, false),
            2 => self.crash(machine, true),
            3 => self.pause(machine),
            4 => self.degrade_network(),
            _ => self.end_faults(),
        }
    }

    /// Whether no invariant has been violated.
    fn is_intact(&self) -> bool {
        self.world.promises.is_kept()
    }

    /// Reports a violation, unless it may only follow from an earlier one.
    fn violate(&mut self, invariant: &'static str, text: String) {
        if self.is_intact() {
            self.world.promises.broken(invariant, self.world.now_ms(), text);
        }
    }
}
