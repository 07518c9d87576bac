//! Fault plans: the faults of a run and their times, drawn from the seed or read from a scenario.
//!
//! `kinds` selects the kinds of fault that a seed enables, and `draw` schedules them.

mod draw;
mod kinds;

use rialto_protocol::FORGET_AFTER_MS;

use crate::network::NetworkConditions;
use crate::rng::SimRng;
use crate::world::World;

/// A fault to inject or a condition to check.
#[derive(Clone, Debug)]
pub enum Step {
    Weather(NetworkConditions),
    /// Drops all traffic from `from` to `to`, and in the other direction too unless `one_way` is set.
    Cut {
        from: Vec<usize>,
        to: Vec<usize>,
        one_way: bool,
    },
    /// Removes a cut with the same arguments.
    Mend {
        from: Vec<usize>,
        to: Vec<usize>,
        one_way: bool,
    },
    /// Kills the daemons. With `power`, the machines lose power.
    Crash {
        machines: Vec<usize>,
        power: bool,
    },
    /// A machine loses power and never comes back.
    Die {
        machine: usize,
    },
    /// A daemon announces that it will restart within `back_ms`.
    Announce {
        machine: usize,
        back_ms: u64,
    },
    Start {
        machines: Vec<usize>,
    },
    Pause {
        machine: usize,
        ms: u64,
    },
    /// Moves a wall clock forward or back by `ms`.
    Jump {
        machine: usize,
        ms: i64,
    },
    /// Fills a disk until `MakeRoom`.
    Fill {
        machine: usize,
    },
    MakeRoom {
        machine: usize,
    },
    /// Cuts power during a commit. With `broken`, the store does not open again.
    Tear {
        machine: usize,
        broken: bool,
    },
    /// Copies a disk.
    Snapshot {
        machine: usize,
    },
    /// Rolls a disk back to its copy.
    PutBack {
        machine: usize,
    },
    /// Copies a machine's disk to a machine that has never run. The copy gets other hardware unless `same_hardware` is
    /// set.
    Clone {
        original: usize,
        copy: usize,
        same_hardware: bool,
    },
    /// Destroys a disk. With `power`, the machine's containers die too.
    LoseDisk {
        machine: usize,
        power: bool,
    },
    /// Kills a daemon and corrupts its ledger. With `power`, the machine's containers die too.
    Corrupt {
        machine: usize,
        power: bool,
    },
    /// Starts or stops dropping all frames of this owner.
    Hole {
        owner: usize,
        on: bool,
    },
    /// An operator removes a machine from the cluster.
    Depart {
        machine: usize,
    },
    /// Deletes the lock keys of the running strict singletons.
    DeleteLockKeys,
    /// An attacker takes over a machine.
    Turn {
        machine: usize,
    },
    /// A new machine joins.
    Join {
        machine: usize,
    },
    /// Restores the network and resumes all paused daemons.
    Calm,
    /// Submits a task to a surviving machine. It must run within the timeout.
    Probe {
        within_ms: u64,
    },
    /// All desired tasks must run on the live machines within the timeout.
    Demand {
        within_ms: u64,
    },
    /// No peer may write a record until `until_ms`.
    Quiet {
        until_ms: u64,
    },
    /// No container may start until `until_ms`.
    Steady {
        until_ms: u64,
    },
    /// No single run may have been started twice so far.
    Once,
}

/// All faults of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The steps, ordered by their time in ms after the cluster formed.
    pub steps: Vec<(u64, Step)>,
    /// The machines that die permanently.
    pub doomed: Vec<usize>,
    /// The number of machines that join after the cluster has formed.
    pub late: usize,
    /// The length of the fault phase, in ms.
    pub faults_ms: u64,
    /// How long clients submit requests, in ms after the cluster formed.
    pub work_ms: u64,
    /// The offset of each machine's wall clock, in ms.
    pub clocks_ms: Vec<i64>,
    /// The drift of each machine's clocks, in parts per million.
    pub drifts_ppm: Vec<i64>,
    /// The machines that run a newer version.
    pub later: Vec<usize>,
    /// The machines that run an older version until their daemon restarts.
    pub earlier: Vec<usize>,
    /// The machines that lose their disk or their membership. Data that only they held may be lost.
    pub spoilt: Vec<usize>,
    pub minority_hold_ms: u64,
    /// How long the records of a removed app are kept, in ms.
    pub forget_after_ms: u64,
    /// The probability that creating a container fails.
    pub failing: f64,
}

impl Plan {
    /// Returns a plan without faults.
    pub fn calm(machines: usize, faults_ms: u64, work_ms: u64) -> Self {
        Self {
            steps: Vec::new(),
            doomed: Vec::new(),
            late: 0,
            faults_ms,
            work_ms,
            clocks_ms: vec![0; machines],
            drifts_ppm: vec![0; machines],
            later: Vec::new(),
            earlier: Vec::new(),
            spoilt: Vec::new(),
            minority_hold_ms: 60_000,
            forget_after_ms: FORGET_AFTER_MS,
            failing: 0.0,
        }
    }

    /// Adds a graceful restart: the daemon announces it, exits and starts again.
    pub fn restart(&mut self, at: u64, machine: usize, back_ms: u64) {
        self.steps.push((at, Step::Announce { machine, back_ms }));
        self.steps.push((at + 300, Step::Crash { machines: vec![machine], power: false }));
        self.steps.push((at + 300 + back_ms, Step::Start { machines: vec![machine] }));
    }
}

impl World {
    /// Splits `machines` into two or three groups. Often no group has a quorum.
    pub(crate) fn split_at_random(&mut self, machines: &[usize], rng: &mut SimRng) {
        self.network.mend_all();
        let count = rng.between(2, 3);
        let groups: Vec<(usize, u64)> = machines.iter().map(|machine| (*machine, rng.below(count))).collect();
        for (from, group) in &groups {
            groups.iter().filter(|(_, other)| other != group).for_each(|(to, _)| self.network.cut(*from, *to));
        }
        self.notice_cuts();
    }

    /// Repairs the network, and resumes or starts `machines`.
    pub(crate) fn end_faults(&mut self, machines: &[usize]) {
        self.network.weather = NetworkConditions::FAIR;
        self.network.mend_all();
        self.resume_all();
        machines.iter().for_each(|machine| self.start(*machine));
    }
}
