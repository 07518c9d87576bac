//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Simulates the copies of a block volume under torn writes, partitions and power loss.
//!
//! Each machine runs the real state machine and store on a simulated disk. The network, the register, the brains and the
//! tasks are models. The seed decides everything, so a run can be repeated exactly.

mod brain;
mod checks;
pub mod disk;
mod faults;
mod history;
mod machine;
mod network;
mod tasks;
mod world;

pub use faults::Fault;
use rialto_node_mirror::InjectedBug;
pub use world::{Counts, World};

/// How long a random run injects faults.
const FAULTS_MS: u64 = 90_000;

/// `Err` describes the first violated invariant.
pub type Verdict<T = ()> = Result<T, String>;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Settings {
    pub seed: u64,
    /// One to three. A further machine is spare.
    pub copies: usize,
    pub min_copies: u8,
    /// The volume's first size.
    pub blocks: u64,
    pub bug: Option<InjectedBug>,
    /// Prints faults, orders, swaps and reports.
    pub is_traced: bool,
}

impl Settings {
    pub fn new(seed: u64, copies: usize, bug: Option<InjectedBug>) -> Self {
        Self { seed, copies, min_copies: 1, blocks: 31, bug, is_traced: false }
    }

    /// Chooses the numbers of copies by the seed.
    pub fn of_seed(seed: u64, bug: Option<InjectedBug>) -> Self {
        let copies = [2, 3, 2, 3, 2, 3, 1][(seed % 7) as usize];
        Self { min_copies: if copies > 1 && seed.is_multiple_of(5) { 2 } else { 1 }, ..Self::new(seed, copies, bug) }
    }
}

/// Injects random faults, and then checks that the volume recovers. Without `kinds`, the seed chooses some.
pub fn run(settings: Settings, kinds: Option<&[Fault]>) -> Verdict<Counts> {
    let mut world = World::new(settings);
    let kinds = kinds.map_or_else(|| world.choose_faults(), <[Fault]>::to_vec);
    world.inject_randomly(&kinds, FAULTS_MS)?;
    world.finish()?;
    Ok(world.counts)
}
