//! Updates the index with the records about the sizes and the moves of volumes.

use super::State;
use crate::base::ids::{PeerId, VolumeId};
use crate::ledger::index::volume_moves::VolumeMoves;

impl State {
    pub(in crate::brain) fn volume_moves_mut(&mut self) -> &mut VolumeMoves {
        &mut self.index.volumes.moves
    }

    /// Sets a volume's size, and returns the size before.
    pub(in crate::brain) fn set_volume_size(&mut self, owner: PeerId, id: VolumeId, size: u64) -> u64 {
        self.index.volume_size(owner, id, size)
    }
}
