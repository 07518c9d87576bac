//! The phases of one run: form a cluster, submit work under faults, end the faults, and check that the cluster
//! recovers.

use std::collections::BTreeSet;

use rialto_protocol::base::ids::{PeerId, TaskId};
use rialto_protocol::event::Request;

use crate::duties::{Duties, DutyBug};
use crate::faults::{Plan, Step};
use crate::frameworks::Driver;
use crate::injected_bug::InjectedBug;
use crate::invariants::finished::Finished;
use crate::invariants::history::Run as Made;
use crate::invariants::resurrection::Gone;
use crate::invariants::survivors::Probe;
use crate::invariants::{
    ACKNOWLEDGED, ADDRESSES, CONVERGENCE, FINISHED, OWNERS, RESURRECTION, ROLLOUT_ENDS, SCHEDULED_RUNS, SETTLES,
    SURVIVORS, Violation, acknowledged, addresses, convergence, cron, rollout_ends, settles,
};
use crate::network::NetworkConditions;
use crate::rng::SimRng;
use crate::scenario::Scenario;
use crate::tenants::Tenants;
use crate::workload::Workload;
use crate::world::{Counts, World};

/// The timeout for forming the cluster, in ms.
const FOUNDING_MS_MAX: u64 = 60_000;
/// The timeout for settling after the faults end, in ms. It covers the longest hold of the mass-failure guard, failure
/// detection and the backlog of work.
const SETTLING_MS_MAX: u64 = 180_000;
/// A long rollout may exceed that timeout as long as it makes progress within this many ms.
const CHANGING_MS: u64 = 60_000;
/// The cluster counts as settled once it has been correct for this long, in ms.
const SETTLED_MS: u64 = 5_000;
/// The deadline for a new task in a cluster without faults, in ms.
const PROBE_MS: u64 = 5_000;
/// The interval between checks of the containers, in ms.
const POLL_MS: u64 = 500;
/// The minimum interval between comparisons of all views and disks, in ms.
const THOROUGH_MS: u64 = 2_000;
/// The time that the cluster may take to recover from a restart, in ms.
const RESTARTED_MS: u64 = 60_000;
/// The maximum duration of a scheduled run, in ms.
const RUN_MS: u64 = 20_000;
/// Any period of this many ms has a moment at which no scheduled run has just started or ended. Schedules with periods
/// of 4, 5 and 10 s repeat together every 20 s.
const BETWEEN_MS_MAX: u64 = 20_000;
/// Without faults, all peers learn of an event within this many ms.
const KNOWN_MS: u64 = 20_000;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    pub seed: u64,
    pub machines: usize,
    pub scenario: Option<Scenario>,
    pub trace: bool,
    pub plant: Option<InjectedBug>,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub violations: Vec<Violation>,
    /// The trace hash. The same settings always give the same hash.
    pub trace_hash: u64,
    pub counts: Counts,
    /// The total number of client operations and the number of acknowledged ones.
    pub wishes: (usize, usize),
    /// The time that the cluster took to settle, in ms, or `None` if it never did.
    pub settled_ms: Option<u64>,
    /// The number of tasks that were placed in priority order during the contention phase.
    pub rushed: usize,
    /// The length of the run, in simulated ms.
    pub lasted_ms: u64,
}

pub(super) struct Run {
    /// The initial number of machines.
    founders: usize,
    pub(super) world: World,
    pub(super) work: Workload,
    pub(super) tenants: Option<Tenants>,
    framework: Option<Driver>,
    duties: Option<Duties>,
    plan: Plan,
    pub(super) rng: SimRng,
    probes: Vec<Probe>,
    /// The apps of all probes.
    probed: BTreeSet<String>,
    pub(super) demands: Vec<u64>,
    /// The time until which no container may start, and the number started so far.
    pub(super) steady: Option<(u64, usize)>,
    /// The time until which no peer may write a record, and each peer's last sequence number.
    pub(super) quiet: Option<(u64, Vec<u64>)>,
    settled_ms: Option<u64>,
    pub(super) rushed: usize,
    /// Whether machines with lost admissions have already been rejoined.
    reminded: bool,
    /// When the faults ended, in ms.
    faults_ended_ms: u64,
    /// The periods in which faults may have had an effect, in wall clock ms.
    broken: Vec<(u64, u64)>,
    known: Option<(Finished, Gone)>,
}

/// Runs one seed.
pub fn run(settings: &Settings) -> Outcome {
    run_seed(settings, None)
}

pub(crate) fn run_seed(settings: &Settings, duty_bug: Option<DutyBug>) -> Outcome {
    let Settings { seed, machines, scenario, trace, plant } = settings;
    let mut plan = match scenario {
        Some(scenario) => scenario.plan(*seed, *machines),
        None => Plan::draw(*seed, *machines),
    };
    let mut world = World::new(*seed, *machines + plan.late);
    world.trace.print = *trace;
    world.trace.covers_effects = true;
    world.plant = *plant;
    world.minority_hold_ms = Some(plan.minority_hold_ms);
    world.forget_after_ms = plan.forget_after_ms;
    world.earlier.extend(&plan.earlier);
    for (machine, drift_ppm) in world.machines.iter_mut().zip(&plan.drifts_ppm) {
        machine.drift_ppm = *drift_ppm;
    }
    if plan.steps.iter().any(|(_, step)| matches!(step, Step::Clone { .. })) {
        world.identify_hardware();
    }
    if scenario.is_none() && plan.earlier.is_empty() {
        world.vary_ranges(*seed);
    }
    for later in &plan.later {
        world.machines[*later].later = true;
    }
    for (machine, offset) in world.machines.iter_mut().zip(&plan.clocks_ms) {
        machine.wall_offset_ms = *offset;
        machine.executor.blind = *plant == Some(InjectedBug::BlindExecutors);
    }
    // The workload must fit on the machines that survive the worst fault.
    let killed = |step: &Step| if let Step::Crash { machines, .. } = step { machines.len() } else { 0 };
    let gone = match scenario {
        Some(_) => plan.steps.iter().map(|(_, step)| killed(step)).max().unwrap_or(0).max(plan.spoilt.len()),
        None => plan.spoilt.len(),
    };
    let jumps = |(_, step): &(u64, Step)| matches!(step, Step::Jump { .. });
    // The clocks of late joiners are up to a minute ahead. If there are many, peers disagree on the time.
    let are_right = plan.late * 3 < *machines && plan.clocks_ms.iter().take(*machines).all(|ms| *ms == 0);
    let clocks_agree = !plan.steps.iter().any(jumps) && are_right;
    let varies = (scenario.is_none(), clocks_agree);
    let mut work = Workload::new(*seed, *machines, (*machines - gone).max(1), varies);
    // A clone gets the resources of its original instead of its own.
    let copy = |(_, step): &(u64, Step)| if let Step::Clone { copy, .. } = step { Some(*copy) } else { None };
    let unreliable: Vec<usize> = plan.steps.iter().filter_map(copy).chain(plan.spoilt.iter().copied()).collect();
    work.equip(&mut world, &unreliable);
    if scenario.is_none() {
        world.draw_sites(*seed, &mut plan);
    }
    let rng = SimRng::new(*seed, "run");
    let (probes, demands) = (Vec::new(), Vec::new());
    let founders = *machines;
    let tenants = Tenants::draw(*seed).filter(|_| scenario.is_none() && plan.earlier.is_empty());
    let framework = Driver::draw(*seed).filter(|_| scenario.is_none() && plan.earlier.is_empty());
    let may_have_duties = scenario.is_none() && plan.earlier.is_empty();
    let duties = if may_have_duties { Duties::draw(*seed, &mut world, clocks_agree, duty_bug) } else { None };
    work.is_confining = duties.as_ref().is_some_and(|duties| duties.confines);
    let mut run = Run {
        founders,
        world,
        work,
        tenants,
        framework,
        duties,
        plan,
        rng,
        probes,
        probed: BTreeSet::new(),
        demands,
        steady: None,
        quiet: None,
        settled_ms: None,
        rushed: 0,
        reminded: false,
        faults_ended_ms: 0,
        broken: Vec::new(),
        known: None,
    };
    if run.found() {
        run.set_up_duties();
        if scenario.is_none() {
            run.impair_executors(*seed);
        }
        run.run_faults();
        if run.world.promises.is_kept() {
            run.mend();
            run.settle();
            run.check_restarts();
            run.check_duties();
            run.check_limits();
        }
        if run.world.promises.is_kept() {
            if let Some(text) = crate::invariants::backups::difference(&run.world) {
                run.world.promises.broken(crate::invariants::BACKUPS, run.world.now_ms(), text);
            }
            run.check_schedules();
            run.change_all();
        }
        if run.world.promises.is_kept() {
            run.wait_for_maturity();
            run.check_deploys(*seed, run.plan.earlier.is_empty());
            run.check_shares();
            run.check_disk_limit();
        }
        if run.world.promises.is_kept() {
            run.check_priority_order();
        }
        if run.world.promises.is_kept() && SimRng::new(*seed, "has invitations").chance(0.4) {
            let members = run.world.exercise_invitations(*seed);
            if run.world.promises.is_kept() {
                run.world.exercise_tokens(*seed, members);
            }
        } else if run.world.promises.is_kept() && SimRng::new(*seed, "has hard limits").chance(0.3) {
            run.end_contention();
            run.world.exercise_hard_limits(*seed);
        } else if run.world.promises.is_kept() && run.plan.earlier.is_empty() {
            let mut has_floating = false;
            run.check_autoscaling(*seed);
            if run.world.promises.is_kept() && SimRng::new(*seed, "has disruption budgets").chance(0.4) {
                run.end_contention();
                run.world.exercise_budgets(*seed);
            } else if run.world.promises.is_kept() && SimRng::new(*seed, "has volume moves").chance(0.5) {
                run.end_contention();
                run.world.exercise_moves(*seed);
            } else if run.world.promises.is_kept() {
                run.end_contention();
                run.world.exercise_stop_order(*seed);
                if run.world.promises.is_kept() && SimRng::new(*seed, "has mirrors").chance(0.5) {
                    run.world.exercise_mirrors(*seed);
                } else {
                    has_floating = !run.world.spans_sites();
                }
            }
            if run.world.promises.is_kept() && SimRng::new(*seed, "has sleepers").chance(0.25) {
                run.world.exercise_sleep(*seed);
            }
            run.world.exercise_routes(*seed);
            if has_floating && run.world.promises.is_kept() {
                run.world.exercise_floating(*seed, None);
            }
            run.world.exercise_capacity(*seed);
            run.world.exercise_fitness(*seed);
            run.world.exercise_job_runs(*seed);
            run.world.exercise_retries(*seed);
            run.world.exercise_min_runtimes(*seed);
        }
    }
    Outcome {
        violations: run.world.promises.violations().to_vec(),
        trace_hash: run.world.trace.hash(),
        counts: run.world.counts.clone(),
        wishes: run.work.oracle.count(),
        settled_ms: run.settled_ms,
        rushed: run.rushed,
        lasted_ms: run.world.now_ms(),
    }
}

impl Run {
    /// Machine 0 creates a cluster and the others join. Returns whether all of them did.
    fn found(&mut self) -> bool {
        self.world.start(0);
        for newcomer in 1..self.founders {
            let at_ms = self.world.now_ms() + self.rng.between(200, 3_000);
            self.world.join(newcomer, at_ms);
        }
        let until = self.world.now_ms() + FOUNDING_MS_MAX;
        while self.world.promises.is_kept() && self.world.now_ms() < until {
            self.world.run_until(self.world.now_ms() + POLL_MS);
            let all = self.founders;
            let sees_all = |at: usize| {
                let machine = &self.world.machines[at];
                let now = machine.now(self.world.now_us);
                machine.brain.as_ref().is_some_and(|brain| brain.view(now).members_seen() as usize == all)
            };
            if (0..all).all(sees_all) {
                return true;
            }
        }
        let joined = self.world.machines.iter().filter(|machine| machine.joined).count();
        let text = format!("after {FOUNDING_MS_MAX} ms, {joined} machines have joined and not all see each other");
        self.world.promises.broken(SETTLES, self.world.now_ms(), text);
        false
    }

    fn set_up_duties(&mut self) {
        let Some(duties) = &mut self.duties else { return };
        let is_founder_taken = self.plan.steps.iter().any(|(_, step)| matches!(step, Step::Turn { machine: 0 }));
        duties.set_up(&mut self.world, usize::from(is_founder_taken));
    }

    fn check_duties(&mut self) {
        if let Some(duties) = self.duties.take() {
            duties.check(&mut self.world);
        }
    }

    /// Runs the fault plan and the workload.
    fn run_faults(&mut self) {
        let founded = self.world.now_ms();
        let mut steps = std::mem::take(&mut self.plan.steps).into_iter().peekable();
        for machine in &mut self.world.machines {
            machine.executor.failing = self.plan.failing;
        }
        let mut next_work = founded + self.work.pause_ms();
        let mut next_look = founded + POLL_MS;
        let end = founded + self.plan.faults_ms;
        while self.world.promises.is_kept() && self.world.now_ms() < end {
            let next_step = steps.peek().map_or(u64::MAX, |(at, _)| founded + at);
            let next = next_step.min(next_work).min(next_look).min(end);
            self.world.run_until(next);
            self.framework.iter_mut().for_each(|driver| driver.poll(&mut self.world));
            self.duties.iter_mut().for_each(|duties| duties.step(&mut self.world));
            self.work.hear(&mut self.world);
            while let Some((_, step)) = steps.next_if(|(at, _)| founded + at <= next) {
                self.take(founded, step);
            }
            if next_work <= next {
                self.work.act(&mut self.world);
                self.tenants.iter_mut().for_each(|tenants| tenants.act(&mut self.world));
                self.framework.iter_mut().for_each(|driver| driver.act(&mut self.world));
                self.duties.iter_mut().for_each(|duties| duties.disturb(&mut self.world));
                next_work = next + self.work.pause_ms();
                if next_work > founded + self.plan.work_ms {
                    next_work = u64::MAX;
                }
            }
            if next_look <= next {
                self.look();
                next_look = next + POLL_MS;
            }
        }
    }

    pub(super) fn probe(&mut self, within_ms: u64) {
        let up: Vec<usize> = settles::honest(&self.world).collect();
        let Some(machine) = self.rng.pick(&up).copied() else { return };
        let app = self.work.probe(&mut self.world, machine);
        self.probed.insert(app.clone());
        let asked_ms = self.world.now_ms();
        self.probes.push(Probe { app, machine, asked_ms, due_ms: asked_ms + self.world.stretched(within_ms) });
    }

    /// Runs the periodic checks: probes, deadlines and quiet periods.
    fn look(&mut self) {
        self.world.rejoin_undone_machines();
        let now = self.world.now_ms();
        let world = &self.world;
        self.probes.retain(|probe| !probe.runs(world) && !probe.is_void(world));
        let overdue: Vec<String> =
            self.probes.iter().filter(|probe| probe.is_overdue(world)).map(|probe| probe.complaint(world)).collect();
        for text in overdue {
            self.world.promises.broken(SURVIVORS, now, text);
        }
        if !self.demands.is_empty() {
            let overdue = self.demands.iter().any(|due| *due <= now);
            let differences = settles::unsettled_work(&self.world, None);
            if differences.is_empty() {
                self.demands.clear();
            } else if overdue {
                self.world.promises.broken(
                    SETTLES,
                    now,
                    format!("the desired tasks were not running by the deadline: {}", differences.join("\n  ")),
                );
            }
        }
        if let Some((until, count)) = self.steady {
            let made = self.made();
            if made != count {
                let text = format!("{} containers were created while none was expected", made - count);
                self.world.promises.broken(SETTLES, now, text);
            } else if until <= now {
                self.steady = None;
            }
        }
        if let Some((until, before)) = &self.quiet {
            let after = self.numbers();
            if let Some(at) = (0..after.len()).find(|at| before[*at] != after[*at]) {
                let text = format!("m{at} wrote {} records while the cluster was idle", after[at] - before[at]);
                self.world.promises.broken(OWNERS, now, text);
            } else if *until <= now {
                self.quiet = None;
            }
        }
    }

    /// Counts the containers created so far, excluding probes.
    pub(super) fn made(&self) -> usize {
        let probed = |task: &TaskId| self.probed.contains(&task.app.name);
        self.world.promises.history.all().filter(|(task, _)| !probed(task)).map(|(_, runs)| runs.len()).sum()
    }

    /// Checks that no single run was started twice, which holds as long as there are no faults.
    pub(super) fn once(&mut self) {
        let twice = |(task, runs): (&TaskId, &[Made])| {
            let made: Vec<_> = runs.iter().map(|run| (run.machine, run.made_ms)).collect();
            (self.work.is_single_run(&task.app.name) && made.len() > 1)
                .then(|| format!("{task} ran more than once: {made:?}"))
        };
        let found: Vec<String> = self.world.promises.history.all().filter_map(twice).collect();
        for text in found {
            self.world.promises.broken(SETTLES, self.world.now_ms(), text);
        }
    }

    pub(super) fn numbers(&self) -> Vec<u64> {
        (0..self.world.machines.len()).map(|at| self.world.promises.owners.last(&self.world.machines[at].id)).collect()
    }

    /// Restores the network, disks and executors, and resumes all paused daemons.
    pub(super) fn calm(&mut self) {
        self.world.network.weather = NetworkConditions::FAIR;
        self.world.network.mend_all();
        self.world.resume_all();
        self.duties.iter_mut().for_each(Duties::calm);
        for machine in &mut self.world.machines {
            machine.executor.failing = 0.0;
            machine.executor.steady = true;
            machine.executor.crashes = None;
            machine.executor.prepare_ms_max = 0;
            machine.full = false;
        }
    }

    /// Ends all faults and starts every machine that is not permanently dead.
    fn mend(&mut self) {
        self.calm();
        let world = &mut self.world;
        world.trace.line(world.now_us, || "** all faults have ended".into());
        (0..world.machines.len()).for_each(|machine| world.start(machine));
        self.faults_ended_ms = self.world.now_ms();
        // Repeat the removals, in case one was lost with the machine that received it.
        let expelled = |at: &usize| !self.world.machines[*at].dead && !self.world.machines[*at].belongs();
        let expelled: Vec<usize> = (0..self.world.machines.len()).filter(expelled).collect();
        expelled.into_iter().for_each(|machine| self.world.depart(machine));
    }

    /// Waits for the cluster to settle, then checks that no acknowledged change is missing.
    fn settle(&mut self) {
        let drained = self.work.settle_drains(&mut self.world);
        let began = self.world.now_ms();
        if self.wait_settled(drained) {
            self.settled_ms = Some(self.world.now_ms() - began - SETTLED_MS);
            self.broken.push((0, self.world.wall_ms() + cron::AGREE_MS));
            self.check_acknowledged();
            for text in convergence::forged(&self.world) {
                self.world.promises.broken(OWNERS, self.world.now_ms(), text);
            }
        }
    }

    fn wait_settled(&mut self, drained: Option<usize>) -> bool {
        let mut until = self.world.now_ms() + self.world.stretched(SETTLING_MS_MAX);
        let mut since = None;
        let (mut thorough, mut changing) = (0, usize::MAX);
        let ordered = drained.map(|machine| (machine, self.world.machines[machine].id));
        while self.world.promises.is_kept() {
            self.world.run_until(self.world.now_ms() + POLL_MS);
            // A drain request is lost with the identity that received it.
            let stands = |(machine, id): &(usize, PeerId)| self.world.machines[*machine].id == *id;
            let drained = ordered.filter(stands).map(|(machine, _)| machine);
            self.duties.iter_mut().for_each(|duties| duties.step(&mut self.world));
            self.work.hear(&mut self.world);
            self.check_no_comeback();
            if self.world.now_ms() >= self.faults_ended_ms + KNOWN_MS {
                self.work.release_volumes(&mut self.world);
            }
            self.world.rejoin_undone_machines();
            self.rejoin_unknown_machines();
            let now = self.world.now_ms();
            let over = since.is_some_and(|since| now - since >= SETTLED_MS);
            let has_framework = self.framework.as_mut().is_some_and(|driver| driver.close(&mut self.world));
            if has_framework || !settles::unsettled_work(&self.world, drained).is_empty() {
                since = None;
            } else if over || since.is_none() && now >= thorough {
                // The expensive checks run at the start and the end of the stable period. The most expensive one, the
                // comparison of views, runs only at the end.
                let work = settles::batches(&self.world).is_empty() && rollout_ends::going(&self.world).is_empty();
                let agree = if over { convergence::agree } else { convergence::hold_the_same };
                let settled = work && agree(&self.world) && addresses::shared(&self.world).is_empty();
                if settled && over {
                    return true;
                }
                // With frequent cron runs, some peer always lags. Wait for a moment between two runs.
                let may_come = self.work.has_schedules() && work;
                let waits = may_come && since.is_some_and(|since| now < since + SETTLED_MS + BETWEEN_MS_MAX);
                since = if settled { Some(now) } else { since.filter(|_| waits) };
                thorough = now + if may_come { POLL_MS } else { THOROUGH_MS };
            }
            if since.is_none() && now >= until {
                let left = rollout_ends::left(&self.world);
                if left > 0 && left < std::mem::replace(&mut changing, left) {
                    until = now + self.world.stretched(CHANGING_MS);
                    continue;
                }
                let all = [
                    (SETTLES, settles::differences(&self.world, drained)),
                    (ROLLOUT_ENDS, rollout_ends::going(&self.world)),
                    (CONVERGENCE, convergence::differences(&self.world)),
                    (ADDRESSES, addresses::shared(&self.world)),
                ];
                let first = all.into_iter().find(|(_, differs)| !differs.is_empty());
                let (promise, differs) = first.unwrap_or((SETTLES, Vec::new()));
                let text = format!("not settled in time: {}", differs.join("\n  "));
                self.world.promises.broken(promise, now, text);
            }
        }
        false
    }

    /// Rejoins the machines that the cluster does not know, as an operator would.
    ///
    /// An admission may have been only on the introducer's disk and lost with it. Or the joining machine's disk was
    /// full, and it knows only an introducer that is gone.
    fn rejoin_unknown_machines(&mut self) {
        let now = self.world.now_ms();
        if self.faults_ended_ms == 0
            || now < self.faults_ended_ms + KNOWN_MS
            || std::mem::replace(&mut self.reminded, true)
        {
            return;
        }
        let honest: Vec<usize> =
            settles::honest(&self.world).filter(|machine| self.world.machines[*machine].joined).collect();
        // Machines that those introduced are unknown too. The largest group of machines that know each other is the
        // cluster.
        let knows = |by: usize, of: usize| by == of || self.world.machines[by].members.contains(&of);
        let agree = |one: usize, other: usize| knows(one, other) && knows(other, one);
        let agreed = |of: &usize| honest.iter().filter(|other| agree(*of, **other)).count();
        let Some(reader) = honest.iter().copied().max_by_key(agreed) else { return };
        let forgotten: Vec<usize> = honest.into_iter().filter(|of| !agree(reader, *of)).collect();
        forgotten.into_iter().for_each(|machine| self.world.lose_disk(machine, false));
    }

    /// Checks that finished tasks and removed apps do not come back once all peers can know of them.
    fn check_no_comeback(&mut self) {
        let now = self.world.now_ms();
        if self.known.is_none() && now >= self.faults_ended_ms + 2 * KNOWN_MS {
            let finished = Finished::look(&self.world, now - KNOWN_MS);
            self.known = finished.zip(Gone::look(&self.world));
        }
        let Some((finished, gone)) = &self.known else { return };
        let (again, risen) = (finished.again(&self.world), gone.risen(&self.world));
        for (promise, text) in
            again.map(|text| (FINISHED, text)).into_iter().chain(risen.map(|text| (RESURRECTION, text)))
        {
            self.world.promises.broken(promise, now, text);
        }
    }

    /// Checks that every scheduled time had its run. Then removes the scheduled apps to free their capacity.
    fn check_schedules(&mut self) {
        let now = self.world.now_ms();
        let until = self.world.wall_ms().saturating_sub(RUN_MS);
        let mut found = Vec::new();
        for name in self.work.scheduled() {
            let Some(view) = settles::reader(&self.world) else { return };
            let Some(app) = view.app(&name) else { continue };
            for (service, spec) in &app.spec.services {
                // A later step has no run if a fault has made an earlier one fail. The graph's invariant checks it.
                let Some(schedule) = spec.own_schedule() else { continue };
                let (generation, span, broken) = (Some(app.generation), (schedule.since, until), &self.broken[..]);
                let times = cron::Times { app: &name, service, generation, schedule, span, broken };
                found.extend(cron::faults_of_any(&self.world, &view, &times, spec.run_size()));
            }
        }
        found.truncate(settles::DIFFERENCES_MAX);
        found.into_iter().for_each(|text| self.world.promises.broken(SCHEDULED_RUNS, now, text));
        for app in self.work.scheduled() {
            self.demand(|change| Request::Remove { change, author: "somebody".into(), app });
        }
    }

    fn check_acknowledged(&mut self) {
        for text in acknowledged::lost(&self.world, &self.work.oracle) {
            self.world.promises.broken(ACKNOWLEDGED, self.world.now_ms(), text);
        }
        let readers: Vec<usize> = settles::honest(&self.world).collect();
        for reader in readers {
            for text in acknowledged::missing(&self.world, &self.work.oracle, reader) {
                self.world.promises.broken(ACKNOWLEDGED, self.world.now_ms(), format!("at m{reader}: {text}"));
            }
            if !self.world.promises.is_kept() {
                return;
            }
        }
    }

    /// Checks that the settled cluster runs a new task at once. Then restarts a daemon and a machine, and checks that
    /// finished work does not run again.
    fn check_restarts(&mut self) {
        if !self.world.promises.is_kept() {
            return;
        }
        self.probe(PROBE_MS);
        while !self.probes.is_empty() && self.world.promises.is_kept() {
            self.world.run_until(self.world.now_ms() + POLL_MS);
            self.duties.iter_mut().for_each(|duties| duties.step(&mut self.world));
            self.work.hear(&mut self.world);
            self.look();
        }
        let drained = self.work.settle_drains(&mut self.world);
        self.wait_settled(drained);
        if self.world.promises.is_kept() {
            // The cluster has settled, so all peers know which work has finished.
            let now = self.world.now_ms();
            self.known = Finished::look(&self.world, now).zip(Gone::look(&self.world));
        }
        let able: Vec<usize> = settles::honest(&self.world).collect();
        for power in [false, true] {
            if let Some(machine) = self.rng.pick(&able).copied() {
                let began = self.world.wall_ms().saturating_sub(cron::AGREE_MS);
                self.world.crash(machine, power);
                self.broken.push((began, self.world.wall_ms() + RESTARTED_MS));
                self.world.run_until(self.world.now_ms() + self.rng.between(500, 5_000));
                self.world.start(machine);
            }
        }
        let drained = self.work.settle_drains(&mut self.world);
        self.wait_settled(drained);
        if self.world.promises.is_kept() {
            self.check_acknowledged();
        }
    }
}
