//! The memory of the simulated daemons' workers, and the check that none of them acts too early.

use std::collections::BTreeMap;

use crate::World;
use crate::invariants::settles::look;

/// A value for each daemon. A restart loses it.
pub(super) struct Daemons<T>(BTreeMap<usize, (u64, T)>);

impl<T> Default for Daemons<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Default> Daemons<T> {
    /// The value of a machine's current daemon.
    pub fn of(&mut self, world: &World, at: usize) -> &mut T {
        let process = world.machines[at].process;
        let entry = self.0.entry(at).or_default();
        if entry.0 != process {
            *entry = (process, T::default());
        }
        &mut entry.1
    }
}

/// The machines whose daemons run and are not paused. A removed machine that does not know of it is among them.
pub(super) fn running(world: &World) -> Vec<usize> {
    (0..world.machines.len()).filter(|at| world.machines[*at].answers()).collect()
}

/// Traces an act of a duty, and checks that its peer does not await its first contact. `what` is a predicate.
pub(super) fn performs(world: &mut World, at: usize, invariant: &'static str, what: &str) {
    world.trace.line(world.now_us, || format!("duty: m{at} {what}"));
    if look(world, at).is_some_and(|view| view.awaits_first_contact()) {
        world.promises.broken(invariant, world.now_ms(), format!("m{at} {what} before its first contact"));
    }
}
