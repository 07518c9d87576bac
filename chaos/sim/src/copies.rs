//! What tests see of the engine's block volumes, and the invariants of their copies.

use rialto_foresee::engine::Copies;
use rialto_foresee::engine::copies::{Key, SimCopy};
use rialto_protocol::Input;
use rialto_protocol::base::ids::{PeerId, VolumeId};
use rialto_protocol::model::TaskSpec;
use rialto_protocol::model::copies::{CopyOrder, CopyReport, Fault};
use rialto_protocol::model::register::Register;

use crate::invariants::{COPIES_KEPT, PRIMARY_ONLY};
use crate::world::World;

/// How long after a brain has learned of an unmount it may still start a task that it accepted before, in ms.
const LATE_START_MS: u64 = 15_000;

impl World {
    /// The register of a volume in the lock group.
    pub fn register_of(&self, id: VolumeId) -> Option<&Register> {
        self.blocks.registers.get(&id)
    }

    /// The machines that store a copy of a volume.
    pub fn copies_of(&self, id: VolumeId) -> Vec<usize> {
        self.blocks.copies.keys().filter(|(_, volume)| *volume == id).map(|(machine, _)| *machine).collect()
    }

    /// The copies that were set aside after a forced promotion: the machine, the volume and the snapshot's number.
    pub fn copies_set_aside(&self) -> &[(usize, VolumeId, u32)] {
        &self.set_aside
    }

    /// The current order of a copy.
    pub fn copy_order(&self, machine: usize, id: VolumeId) -> Option<&CopyOrder> {
        self.blocks.copies.get(&(machine, id))?.order.as_ref()
    }

    /// Changes what a copy reports about itself, such as its fault or the bytes in use.
    pub fn alter_copy(&mut self, machine: usize, id: VolumeId, change: impl FnOnce(&mut CopyReport)) {
        if let Some(copy) = self.blocks.copies.get_mut(&(machine, id)) {
            change(&mut copy.report);
        }
    }

    /// Sets whether a machine can mount block volumes. Its daemon notices at once, or else at its next start.
    pub fn set_copy_support(&mut self, machine: usize, support: Result<(), String>) {
        self.blocks.support.insert(machine, support.clone());
        self.tell(machine, Input::CopySupport(support));
    }

    /// Keeps a machine from reaching the lock group until its daemon restarts.
    pub fn block_lock_traffic(&mut self, machine: usize) {
        self.machines[machine].lock_traffic = false;
    }

    /// Passes an input to a brain, unless its daemon is down or paused.
    pub fn tell(&mut self, machine: usize, input: Input) {
        let target = &self.machines[machine];
        if !target.is_up() || target.paused {
            return;
        }
        self.trace.mix(machine as u64);
        self.react(machine, input.into());
    }

    /// Whether a task's writes fail or wait, because one of its volumes has another primary.
    pub(super) fn is_fenced(&self, machine: usize, spec: &TaskSpec) -> bool {
        let mut registers = spec.volumes.values().filter_map(|id| self.register_of(*id));
        registers.any(|register| register.primary != self.machines[machine].id)
    }

    /// A brain may start a task only on a copy that it has reason to take for the primary.
    pub(super) fn check_primary(&mut self, machine: usize, spec: &TaskSpec) {
        let (now_ms, me, process) = (self.now_ms(), self.machines[machine].id, self.machines[machine].process);
        let is_trusted = |copy: &SimCopy| {
            copy.is_creating
                || copy.told.as_ref().is_some_and(|(told, report)| *told == process && report.is_mounted)
                || copy.unmounted.is_some_and(|(told, ms)| told == process && now_ms < ms + LATE_START_MS)
        };
        let is_stale = |id: &&VolumeId| {
            self.register_of(**id).is_some_and(|register| register.primary != me)
                && !self.blocks.copies.get(&(machine, **id)).is_some_and(is_trusted)
        };
        if let Some(id) = spec.volumes.values().find(is_stale) {
            let text = format!("m{machine} starts {}, although its copy of {id} is not the primary", spec.task);
            self.promises.broken(PRIMARY_ONLY, now_ms, text);
        }
    }

    /// A resync must not overwrite a copy whose writes a forced promotion has discarded.
    pub(super) fn check_resync(&mut self, (machine, id): Key, peer: &PeerId) {
        if self.other_copy(peer, id).is_some_and(|other| other.is_superseded) {
            let text = format!("m{machine} overwrites the writes to {id} that its forced promotion has discarded");
            self.promises.broken(COPIES_KEPT, self.now_ms(), text);
        }
    }

    /// A deleted copy must not be in sync, and one with discarded writes must be set aside.
    pub(super) fn check_deletion(&mut self, (machine, id): Key, copy: &SimCopy) {
        let is_needed =
            self.register_of(id).is_some_and(|register| register.in_sync.contains(&self.machines[machine].id));
        if is_needed && copy.report.fault != Some(Fault::Missing) {
            let text = format!("m{machine} deleted its copy of {id}, although the register counts on it");
            self.promises.broken(COPIES_KEPT, self.now_ms(), text);
        } else if copy.is_superseded {
            match copy.order.as_ref().and_then(|order| order.keeps_as) {
                Some(number) => self.set_aside.push((machine, id, number)),
                None => {
                    let text = format!("m{machine} deleted the writes to {id} that a forced promotion has discarded");
                    self.promises.broken(COPIES_KEPT, self.now_ms(), text);
                }
            }
        }
    }
}
