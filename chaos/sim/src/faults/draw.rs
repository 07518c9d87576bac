//! Draws a fault plan from a seed: the enabled kinds of fault, their times and their targets.

use super::kinds::Kinds;
use super::{Plan, Step};
use crate::network::NetworkConditions;
use crate::rng::SimRng;

/// The maximum clock drift in either direction, in parts per million.
const DRIFT_PPM_MAX: u64 = 10_000;
/// One seed in this many has a clone. A fixed rule leaves the faults of the other seeds as they are.
const CLONE_SEEDS: u64 = 7;
/// The maximum wall clock offset in either direction, in ms.
const CLOCK_MS_MAX: u64 = 3_600_000;

/// A kind of fault that recurs during a run.
#[derive(Clone, Copy)]
enum Strike {
    Split { one_way: bool, bridged: bool },
    Crash { power: bool },
    Torn,
    Full,
    Pause,
    Restart,
    Jump,
    Hole,
    Gust,
}

impl Plan {
    /// Draws the plan of a seed.
    pub fn draw(seed: u64, machines: usize) -> Self {
        let mut rng = SimRng::new(seed, "faults");
        let faults_ms = rng.between(50_000, 100_000);
        let mut plan = Self::calm(machines, faults_ms, faults_ms);
        let kinds = Kinds::draw(&mut rng);
        if kinds.clocks {
            plan.clocks_ms = (0..machines).map(|_| either_way(&mut rng, CLOCK_MS_MAX)).collect();
        }
        if kinds.drift {
            plan.drifts_ppm = (0..machines).map(|_| either_way(&mut rng, DRIFT_PPM_MAX)).collect();
        }
        if kinds.short_hold {
            plan.minority_hold_ms = 20_000;
        }
        if kinds.failing {
            plan.failing = 0.05;
        }
        let weather = kinds.weather(&mut rng);
        plan.steps.push((0, Step::Weather(weather)));
        let able = kinds.strikes();
        let pace = rng.between(3_000, 20_000);
        let mut at = rng.between(2_000, 15_000);
        while at < faults_ms {
            if let Some(strike) = rng.pick(&able).copied() {
                plan.strike(strike, at, machines, weather, &kinds, &mut rng);
            }
            at += rng.exponential(pace).max(200);
        }
        plan.ends(&kinds, machines, &mut rng);
        if kinds.late {
            plan.late = rng.between(1, 3) as usize;
            for machine in machines..machines + plan.late {
                plan.steps.push((rng.between(0, faults_ms), Step::Join { machine }));
                plan.clocks_ms.push(rng.between(0, 60_000) as i64);
            }
        }
        if kinds.later {
            let some = rng.between(1, machines as u64) as usize;
            plan.later = rng.sample(machines, some);
        }
        plan.forgets(seed, machines);
        plan.corrupts(seed, machines);
        let mut lock_keys = SimRng::new(seed, "lock keys");
        if lock_keys.chance(0.25) {
            plan.steps.push((lock_keys.between(faults_ms / 2, faults_ms), Step::DeleteLockKeys));
        }
        plan.clone_one(seed, machines);
        if kinds.solitude && machines > 1 && !kinds.hostile {
            plan.leave_few(machines, &mut rng);
        }
        plan.steps.sort_by_key(|(at, _)| *at);
        plan
    }

    /// In some runs, removed apps are garbage-collected early. In some of those, a few machines run an older version
    /// without garbage collection, and the others must wait for them.
    fn forgets(&mut self, seed: u64, machines: usize) {
        let mut forgetting = SimRng::new(seed, "forgetting");
        if !forgetting.chance(0.4) {
            return;
        }
        self.forget_after_ms = forgetting.between(2_000, 40_000);
        let mut earlier = SimRng::new(seed, "earlier members");
        if earlier.chance(0.2) {
            let some = earlier.between(1, (machines as u64 / 3).max(1)) as usize;
            self.earlier = earlier.sample(machines, some);
        }
    }

    /// In some runs, corrupts the ledger of one machine. The runs have no hostile machine, and no other disk is lost in
    /// them: with two losses, an acknowledged change may depend on one that no longer exists.
    fn corrupts(&mut self, seed: u64, machines: usize) {
        let mut rng = SimRng::new(seed, "corruption");
        let loses_data = |(_, step): &(u64, Step)| {
            matches!(
                step,
                Step::Turn { .. } | Step::PutBack { .. } | Step::LoseDisk { .. } | Step::Tear { broken: true, .. }
            )
        };
        let machine = rng.below(machines as u64) as usize;
        let has_source = machines > self.spoilt.len() + 1 && !self.spoilt.contains(&machine);
        if rng.chance(0.3) && has_source && !self.steps.iter().any(loses_data) {
            let at = rng.between(5_000, self.faults_ms);
            self.steps.push((at, Step::Corrupt { machine, power: rng.chance(0.3) }));
            self.steps.push((at + rng.between(100, 10_000), Step::Start { machines: vec![machine] }));
        }
    }

    /// In some runs, a machine is cloned while it runs or while it is off, and the two start in any order. The original
    /// and one other machine keep their disks, so that the two meet at a common peer.
    fn clone_one(&mut self, seed: u64, machines: usize) {
        let loses_disk = |at: usize| {
            self.steps.iter().any(|(_, step)| match step {
                Step::PutBack { machine }
                | Step::LoseDisk { machine, .. }
                | Step::Corrupt { machine, .. }
                | Step::Tear { machine, broken: true } => *machine == at,
                _ => false,
            })
        };
        let able: Vec<usize> = (0..machines).filter(|at| !self.spoilt.contains(at) && !loses_disk(*at)).collect();
        if seed % CLONE_SEEDS != 1 || able.len() < 2 || !self.earlier.is_empty() {
            return;
        }
        let mut rng = SimRng::new(seed, "clones");
        let (original, copy) = (able[rng.below(able.len() as u64) as usize], machines + self.late);
        self.late += 1;
        self.clocks_ms.push(self.clocks_ms[original]);
        let at = rng.between(5_000, self.faults_ms - 25_000);
        if rng.chance(0.7) {
            self.steps.push((at, Step::Crash { machines: vec![original], power: true }));
            self.steps.push((at + rng.between(2, 24_000), Step::Start { machines: vec![original] }));
        }
        self.steps.push((at + 1, Step::Clone { original, copy, same_hardware: rng.chance(0.3) }));
        self.steps.push((at + rng.between(2, 12_000), Step::Start { machines: vec![copy] }));
    }

    /// Schedules permanent faults: death, removal, disk loss or rollback, and hostile takeover. They hit at most two in
    /// five machines, each in only one way.
    fn ends(&mut self, kinds: &Kinds, machines: usize, rng: &mut SimRng) {
        if machines < 2 {
            return;
        }
        let most = (machines * 2 / 5).max(1);
        let mut able = rng.sample(machines, most);
        let mut some = |on: bool, most: u64, rng: &mut SimRng| {
            let count = if on { rng.between(1, most.max(1)) as usize } else { 0 };
            able.split_off(able.len().saturating_sub(count))
        };
        for machine in some(kinds.hostile && machines > 3, 1, rng) {
            self.steps.push((rng.between(1_000, self.faults_ms), Step::Turn { machine }));
            self.spoilt.push(machine);
        }
        for machine in some(kinds.put_back, 2, rng) {
            let copied = rng.between(1_000, self.faults_ms * 2 / 3);
            let back = rng.between(copied, self.faults_ms);
            self.steps.push((copied, Step::Snapshot { machine }));
            self.steps.push((back, Step::PutBack { machine }));
            self.steps.push((back + rng.between(500, 20_000), Step::Start { machines: vec![machine] }));
        }
        for machine in some(kinds.lost_disks, 2, rng) {
            let at = rng.between(5_000, self.faults_ms);
            let step = match rng.below(3) {
                0 => Step::Tear { machine, broken: true },
                how => Step::LoseDisk { machine, power: how == 1 },
            };
            self.steps.push((at, step));
        }
        for machine in some(kinds.departures, 2, rng) {
            self.steps.push((rng.between(5_000, self.faults_ms), Step::Depart { machine }));
            self.spoilt.push(machine);
        }
        if kinds.deaths {
            let at = rng.between(5_000, self.faults_ms);
            let at_once = rng.chance(0.5);
            self.doomed = some(true, most as u64, rng);
            for doomed in self.doomed.clone() {
                let at = if at_once { at } else { rng.between(5_000, self.faults_ms) };
                self.steps.push((at, Step::Die { machine: doomed }));
            }
        }
        self.spoilt.extend(&self.doomed);
    }

    /// After the other faults, cuts power to most machines and checks that the survivors keep working.
    fn leave_few(&mut self, machines: usize, rng: &mut SimRng) {
        let calm_ms = self.faults_ms;
        let all = (0..machines).collect();
        self.steps.retain(|(at, step)| *at < calm_ms || !matches!(step, Step::Weather(_)));
        self.steps.push((calm_ms, Step::Calm));
        self.steps.push((calm_ms, Step::Start { machines: all }));
        // Leave time for failure detectors that saw a bad network to return to normal timeouts.
        let lost_ms = calm_ms + 70_000;
        let mut able: Vec<usize> = rng.sample(machines, machines);
        able.retain(|at| !self.spoilt.contains(at));
        let left = rng.between(1, (able.len() as u64 / 2).max(1)) as usize;
        let lost = able.split_off(left);
        // Each survivor detects about four failures per five-second round. A new steward then waits four seconds.
        let rounds = lost.len().div_ceil(4 * left).max(3) as u64;
        let within_ms = rounds * 5_000 + 5_000;
        self.steps.push((lost_ms, Step::Crash { machines: lost, power: true }));
        self.steps.push((lost_ms + 500, Step::Probe { within_ms }));
        self.faults_ms = lost_ms + within_ms + 2_000;
    }

    fn strike(
        &mut self,
        strike: Strike,
        at: u64,
        machines: usize,
        weather: NetworkConditions,
        kinds: &Kinds,
        rng: &mut SimRng,
    ) {
        let machine = rng.below(machines as u64) as usize;
        match strike {
            Strike::Split { one_way, bridged } => {
                let some = rng.between(1, (machines as u64 / 2).max(1)) as usize;
                let mut all = rng.sample(machines, machines);
                let to = all.split_off(some);
                if bridged && all.len() > 1 {
                    // One machine stays connected to both sides.
                    all.pop();
                }
                let until = at + rng.between(1_000, 45_000);
                self.steps.push((at, Step::Cut { from: all.clone(), to: to.clone(), one_way }));
                self.steps.push((until, Step::Mend { from: all, to, one_way }));
            }
            Strike::Crash { power } => {
                let count = if rng.chance(0.2) { rng.between(1, machines as u64) as usize } else { 1 };
                let crashed = rng.sample(machines, count);
                self.steps.push((at, Step::Crash { machines: crashed.clone(), power }));
                let back = at + rng.between(100, 40_000);
                self.steps.push((back, Step::Start { machines: crashed }));
            }
            Strike::Torn => {
                self.steps.push((at, Step::Tear { machine, broken: false }));
                self.steps.push((at + rng.between(100, 20_000), Step::Start { machines: vec![machine] }));
            }
            Strike::Full => {
                self.steps.push((at, Step::Fill { machine }));
                self.steps.push((at + rng.between(1_000, 30_000), Step::MakeRoom { machine }));
            }
            Strike::Pause => self.steps.push((at, Step::Pause { machine, ms: rng.between(1_000, 60_000) })),
            Strike::Restart => self.restart(at, machine, rng.between(500, 10_000)),
            Strike::Jump => self.steps.push((at, Step::Jump { machine, ms: either_way(rng, CLOCK_MS_MAX) })),
            Strike::Hole => {
                self.steps.push((at, Step::Hole { owner: machine, on: true }));
                self.steps.push((at + rng.between(5_000, 40_000), Step::Hole { owner: machine, on: false }));
            }
            Strike::Gust => {
                self.steps.push((at, Step::Weather(kinds.gust(rng))));
                self.steps.push((at + rng.between(1_000, 15_000), Step::Weather(weather)));
            }
        }
    }
}

impl Kinds {
    /// Lists the enabled recurring faults.
    fn strikes(&self) -> Vec<Strike> {
        let split = |one_way, bridged| Strike::Split { one_way, bridged };
        let all = [
            (self.split, split(false, false)),
            (self.one_way, split(true, false)),
            (self.bridged, split(false, true)),
            (self.kills, Strike::Crash { power: false }),
            (self.power, Strike::Crash { power: true }),
            (self.torn, Strike::Torn),
            (self.full, Strike::Full),
            (self.pauses, Strike::Pause),
            (self.leaves, Strike::Restart),
            (self.jumps, Strike::Jump),
            (self.holes, Strike::Hole),
            (self.gusts, Strike::Gust),
        ];
        all.into_iter().filter(|(on, _)| *on).map(|(_, strike)| strike).collect()
    }
}

fn either_way(rng: &mut SimRng, most: u64) -> i64 {
    rng.between(0, 2 * most) as i64 - most as i64
}
