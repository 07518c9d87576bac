//! Simulates tasks that write to their volumes and layers, and the measurements of the daemon's disk monitor.

use std::collections::BTreeMap;

use rialto_foresee::engine::Runtime;
use rialto_protocol::Trigger;
use rialto_protocol::base::ids::{ClaimId, VolumeId};
use rialto_protocol::model::disk_use::DiskMeasurement;

use crate::World;
use crate::executor::Phase;
use crate::invariants::settles;

/// The interval between measurements, in ms.
const MEASURE_MS: u64 = 500;
/// The variable in which a task states how many bytes it writes between two measurements. It writes them to its first
/// named volume, or else to its layer. A negative number deletes.
pub const WRITES: &str = "WRITES";

/// The bytes that the simulated tasks have written.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Written {
    pub layers: BTreeMap<ClaimId, u64>,
    pub volumes: BTreeMap<VolumeId, u64>,
}

impl Written {
    /// The bytes in all layers and volumes.
    pub fn bytes(&self) -> u64 {
        self.layers.values().chain(self.volumes.values()).sum()
    }
}

impl World {
    /// Runs for `ms` while tasks write and machines measure. Returns the most bytes that were on the disks at once.
    pub fn run_with_writes(&mut self, written: &mut Written, ms: u64) -> u64 {
        let mut most = 0;
        for _ in 0..ms.div_ceil(MEASURE_MS) {
            self.write_data(written);
            most = most.max(written.bytes());
            (0..self.machines.len()).for_each(|machine| self.measure_data(machine, written));
            self.run_until(self.now_ms() + MEASURE_MS);
        }
        most
    }

    fn write_data(&self, written: &mut Written) {
        let containers = || self.machines.iter().flat_map(|machine| &machine.executor.live);
        written.layers.retain(|claim, _| containers().any(|(id, _)| id == claim));
        for (claim, container) in containers().filter(|(_, container)| container.phase == Phase::Running) {
            let writes = container.spec.environment.get(WRITES).and_then(|bytes| bytes.parse().ok());
            let bytes = match container.spec.volumes.values().next() {
                Some(volume) => written.volumes.entry(*volume).or_default(),
                None => written.layers.entry(*claim).or_default(),
            };
            *bytes = bytes.saturating_add_signed(writes.unwrap_or(0));
        }
    }

    fn measure_data(&mut self, machine: usize, written: &Written) {
        let watches = settles::look(self, machine).filter(|_| self.machines[machine].answers());
        for (namespace, watch) in watches.and_then(|view| view.disk_watches()).unwrap_or_default() {
            let mut measured = DiskMeasurement::default();
            let (tasks, volumes) = (watch.targets.tasks.iter(), watch.targets.volumes.iter());
            measured.tasks.extend(tasks.map(|id| (*id, written.layers.get(id).copied().unwrap_or(0))));
            measured.volumes.extend(volumes.map(|id| (*id, written.volumes.get(id).copied().unwrap_or(0))));
            let now = self.machines[machine].now(self.now_us);
            let Some(brain) = self.machines[machine].brain.as_mut() else { return };
            let actions = brain.react(now, Trigger::DiskMeasured { namespace, measured });
            self.perform(machine, actions);
            self.arm(machine);
        }
    }

    /// Tells a running brain how many bytes are left on its machine's disk.
    pub fn report_free_space(&mut self, machine: usize, bytes: u64) {
        let now = self.machines[machine].now(self.now_us);
        let Some(brain) = self.machines[machine].brain.as_mut() else { return };
        let actions = brain.react(now, Trigger::DiskFree(bytes));
        self.perform(machine, actions);
        self.arm(machine);
    }
}
