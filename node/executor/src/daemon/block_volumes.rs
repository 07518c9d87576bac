//! Makes tasks and sessions wait until their block volumes are mounted.

use std::io;

use futures::future::{BoxFuture, try_join_all};
use rialto_data::base::ids::{ClaimId, VolumeId};
use rialto_data::model::TaskSpec;
use rialto_data::model::namespace::unqualify;
use rialto_node_base::pool::Permit;

use super::sessions::Sessions;
use super::supervisor::Supervisor;

/// The executor's access to this machine's copies of block volumes.
pub trait BlockVolumes: Send + Sync {
    /// Completes when the volume is mounted. `None` for a plain volume. The copy kills the processes in `cgroup` before
    /// it fails their I/O.
    fn attach(&self, volume: VolumeId, cgroup: Option<String>) -> Option<BoxFuture<'static, io::Result<()>>>;
}

impl Supervisor {
    /// Waits for the block volumes of a task. Other tasks can use its permit to start meanwhile.
    pub(super) async fn attach_volumes(
        &self,
        claim: ClaimId,
        spec: &TaskSpec,
        permit: Permit,
    ) -> Result<Permit, String> {
        let Some(blocks) = self.block_volumes.get() else { return Ok(permit) };
        let mut mounts = Vec::new();
        for (name, id) in &spec.volumes {
            let Some(mounted) = blocks.attach(*id, Some(self.cgroup(claim, spec))) else { continue };
            mounts.push(async move { mounted.await.map_err(|error| format!("volume {}: {error}", unqualify(name).1)) });
        }
        if mounts.is_empty() {
            return Ok(permit);
        }
        drop(permit);
        try_join_all(mounts).await?;
        Ok(self.start_permit(spec).await)
    }
}

impl Sessions {
    /// Lets tasks use block volumes. Call it before the first task starts.
    #[doc(hidden)]
    pub fn use_block_volumes(&self, blocks: Box<dyn BlockVolumes>) {
        let _ = self.0.block_volumes.set(blocks);
    }

    /// Waits until a volume is mounted, if it is a block volume.
    #[doc(hidden)]
    pub async fn wait_for_volume(&self, id: VolumeId) -> io::Result<()> {
        match self.0.block_volumes.get().and_then(|blocks| blocks.attach(id, None)) {
            Some(mounted) => mounted.await,
            None => Ok(()),
        }
    }
}
