//! Records how a task with an output directory has ended. That note outlives the task's record in the ledger.

use rialto_data::base::ids::ClaimId;
use rialto_node_task::dir::TaskDir;
use rialto_node_task::outputs::{self, Ending};
use tracing::warn;

use super::Supervisor;

impl Supervisor {
    /// Call it before the end is reported, so that the cluster never counts on an output that is not on disk.
    pub(super) async fn finish_output(&self, claim: ClaimId, ending: Ending) {
        let dir = self.dir(claim);
        if outputs::awaits_ending(&dir) {
            let _ = self.runtime.spawn_blocking(move || finish(claim, &dir, ending)).await;
        }
    }

    /// Does the same for a task that has ended while no daemon ran, before its directory is deleted. Blocks.
    pub(super) fn finish_missed_output(&self, claim: ClaimId) {
        let dir = self.dir(claim);
        if outputs::awaits_ending(&dir) {
            let exit_code = dir.read_exit().ok().and_then(|exit| exit.exit_code);
            finish(claim, &dir, Ending { exit_code, stopped: false });
        }
    }
}

fn finish(claim: ClaimId, dir: &TaskDir, ending: Ending) {
    if let Err(error) = outputs::finish(dir, ending) {
        warn!(%claim, %error, "cannot write the task's output directory to disk");
    }
}
