//! The faults that the simulator injects, and their random selection.

use rialto_sim::SimRng;

/// A fault. All but `Depart` are temporary.
#[derive(Clone, Debug)]
pub enum Fault {
    /// A machine loses power and restarts later.
    Crash { node: usize, for_ms: u64 },
    /// A machine is paused and resumes without noticing.
    Pause { node: usize, for_ms: u64 },
    /// A partition separates the marked machines from the others.
    Part { side: Vec<bool>, for_ms: u64 },
    /// One direction between two machines is cut.
    OneWay { from: usize, to: usize, for_ms: u64 },
    /// This percentage of all messages is lost.
    Lose { percent: u64, for_ms: u64 },
    /// A disk is slow.
    SlowDisk { node: usize, for_ms: u64 },
    /// A machine is paused and is still partitioned when it resumes, as after a live migration or a cable fault.
    Stray { node: usize, for_ms: u64, cut_ms: u64 },
    /// Several disks become slow, and then their machines lose power at the same time.
    Blackout { side: Vec<bool>, after_ms: u64, for_ms: u64 },
    /// A machine leaves the cluster permanently.
    Depart { node: usize },
}

/// A single kind of fault to inject, for bugs that only this kind exposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FaultKind {
    Stray,
    Blackout,
}

impl Fault {
    pub fn draw(rng: &mut SimRng, nodes: usize, leader: Option<usize>, only: Option<FaultKind>) -> Self {
        // Faults on the leader find the most bugs.
        let any = rng.below(nodes as u64) as usize;
        let node = if rng.chance(0.5) { leader.unwrap_or(any) } else { any };
        let for_ms = rng.between(100, 8_000);
        let lot = match only {
            None => rng.below(100),
            Some(FaultKind::Stray) => 40,
            Some(FaultKind::Blackout) => 45,
        };
        match lot {
            0..20 => Fault::Crash { node, for_ms },
            20..40 => Fault::Pause { node, for_ms },
            40..45 => {
                let node = leader.unwrap_or(node);
                Fault::Stray { node, for_ms: rng.between(800, 2_800), cut_ms: rng.between(1_000, 8_000) }
            }
            45..50 => {
                let side = (0..nodes).map(|at| at == node || rng.chance(0.8)).collect();
                Fault::Blackout { side, after_ms: rng.between(20, 1_000), for_ms: rng.between(100, 3_000) }
            }
            50..75 => {
                let mut side: Vec<bool> = (0..nodes).map(|_| rng.chance(0.4)).collect();
                side[node] = true;
                Fault::Part { side, for_ms }
            }
            75..85 => Fault::OneWay { from: node, to: rng.below(nodes as u64) as usize, for_ms },
            85..92 => Fault::Lose { percent: rng.between(5, 40), for_ms },
            92..98 => Fault::SlowDisk { node, for_ms },
            _ => Fault::Depart { node },
        }
    }
}
