//! Queries about the copies of block volumes: which machine would take over, and why a machine gets no copy.

use super::View;
use crate::base::ids::{PeerId, VolumeId};
use crate::brain::rules::CopyGroup;
use crate::brain::{copies, volumes};
use crate::effect::RequestError;
use crate::ledger::index::copies::BlockVolume;
use crate::model::copies::CopyReport;
use crate::model::namespace::{qualify, unqualify};

impl View<'_> {
    /// Whether a volume has copies. That includes one that a conversion is filling.
    pub fn is_block_volume(&self, id: &VolumeId) -> bool {
        self.brain.index().volumes.copies.get(id).is_some()
    }

    /// Whether a machine has the record of a copy, even of one that it is deleting.
    pub fn has_copy_record(&self, id: &VolumeId, machine: &PeerId) -> bool {
        self.brain.index().volumes.copies.get(id).is_some_and(|block| block.record(machine).is_some())
    }

    /// Whether a machine has begun to stop its tasks for a shutdown, and has not returned since.
    pub fn is_shutting_down(&self, machine: &PeerId) -> bool {
        self.brain.index().machines.get(machine).is_some_and(|record| record.switched_off)
    }

    /// The published report of every copy in the cluster, with its volume and its machine.
    pub fn copy_reports(&self) -> Vec<(VolumeId, PeerId, CopyReport)> {
        let blocks = self.brain.index().volumes.copies.iter();
        blocks.flat_map(|(id, block)| block.copies().map(|(peer, record)| (*id, peer, record.report.clone()))).collect()
    }

    /// The machine that would take over from a block volume's primary. `None` if no other copy is in sync on a machine
    /// that is up and can mount it, or if a plain volume keeps the tasks with the primary.
    pub fn successor(&self, id: &VolumeId) -> Option<PeerId> {
        self.with_group(id, |group, block| {
            let first = group.successors(block).first().copied();
            let is_able = |peer: &PeerId| block.is_usable(peer) && self.mount_obstacle(peer).is_none();
            first.filter(|peer| is_able(peer) && group.pinned_by(block).is_none())
        })?
    }

    /// What a machine lacks to mount block volumes, and the cure.
    pub fn mount_obstacle(&self, machine: &PeerId) -> Option<&str> {
        self.brain.state().mount_obstacle(machine)
    }

    /// The first secondary that is up and in sync but cannot be mounted: its machine's name, and the reason.
    pub(super) fn unmountable_secondary(&self, block: &BlockVolume) -> Option<(String, &str)> {
        let secondaries = block.copies().map(|(peer, _)| peer).filter(|peer| *peer != block.primary());
        let mut usable = secondaries.filter(|peer| block.is_usable(peer) && self.is_up_now(peer));
        usable.find_map(|peer| Some((self.name_of(&peer), self.mount_obstacle(&peer)?)))
    }

    /// The name of the volume that keeps the tasks of a block volume on its primary.
    pub fn pinning_volume(&self, id: &VolumeId) -> Option<String> {
        self.with_group(id, |group, block| group.pinned_by(block).map(|name| unqualify(name).1.to_string()))?
    }

    /// The machines that cannot get a copy of a block volume, each with the reason.
    pub fn copy_obstacles(&self, id: &VolumeId) -> Vec<(PeerId, String)> {
        let found = self.with_group(id, |group, block| {
            let machines = self.brain.index().machines.keys();
            let others = machines.filter(|peer| !self.has_departed(peer) && block.copy(peer).is_none());
            others.filter_map(|peer| Some((*peer, group.obstacle(block.layout().size, peer)?))).collect()
        });
        found.unwrap_or_default()
    }

    /// Checks the promotion of a copy. Returns the machine that must get [`crate::event::ClientRequest::PromoteCopy`].
    ///
    /// # Errors
    ///
    /// Fails if the volume has no such copy, or if the promotion would lose writes or could not be used by the tasks.
    pub fn plan_promotion(
        &self,
        name: &str,
        machine: Option<PeerId>,
        accept_data_loss: bool,
    ) -> Result<PeerId, RequestError> {
        copies::plan_promotion(&self.brain.env, &qualify(self.namespace, name), machine, accept_data_loss)
    }

    fn with_group<T>(&self, id: &VolumeId, read: impl FnOnce(&CopyGroup<'_>, &BlockVolume) -> T) -> Option<T> {
        let (env, index) = (&self.brain.env, &self.brain.index().volumes);
        let ties = volumes::ties_of(env, &index.of_block(id)?.1.name);
        Some(read(&CopyGroup::of(env, &ties), index.copies.get(id)?))
    }
}
