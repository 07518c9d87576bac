//! Models a disaster: the whole cluster is lost, and new machines restore an earlier backup.

use rialto_foresee::engine::leases::LockGroup;
use rialto_protocol::Action;
use rialto_protocol::backup::{Founding, LedgerBackup};

use crate::world::World;

/// The time that the founder takes to write the restored ledger, in ms.
const WRITE_MS: u64 = 1_000;

impl World {
    /// Powers off every machine, and after `downtime_ms` forms a cluster of `machines` new ones from `backup`.
    ///
    /// `seed` must differ from this world's. The new world keeps checking that fencing tokens grow and that exactly-once
    /// runs are not repeated, across both clusters.
    ///
    /// # Panics
    ///
    /// Panics if the backup is invalid or the cluster does not form.
    pub fn restore(mut self, backup: &LedgerBackup, seed: u64, machines: usize, downtime_ms: u64) -> World {
        (0..self.machines.len()).for_each(|machine| self.crash(machine, true));
        let mut world = World::new(seed, machines);
        world.now_us = self.now_us + downtime_ms * 1000;
        world.network.weather = self.network.weather;
        world.promises.strict = std::mem::take(&mut self.promises.strict);
        world.locks = LockGroup::restored(world.wall_ms());
        let founder = &world.machines[0];
        let mut founding = Founding::new(founder.id, founder.founding.expect("machine 0 founds"), world.wall_ms());
        founding.add_backup(backup).expect("the backup is valid");
        world.perform(0, vec![Action::Commit { commit: 0, drafts: founding.into_drafts(), local: Vec::new() }]);
        world.run_until(world.now_ms() + WRITE_MS);
        world.gather();
        world
    }
}
