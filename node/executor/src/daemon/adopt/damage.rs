//! Handles task directories whose files are damaged. No other machine has a copy, so the task is replaced.

use std::io;
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_node_task::dir::{Exit, TaskDir};
use serde::de::IgnoredAny;
use tokio::time::Instant;
use tracing::warn;

use crate::daemon::supervisor::Supervisor;

/// The grace period of a task that is stopped because of damage.
const GRACE: Duration = Duration::from_secs(10);

fn first_damage<const N: usize>(errors: [Option<io::Error>; N]) -> Option<io::Error> {
    errors.into_iter().flatten().find(|error| error.kind() == io::ErrorKind::InvalidData)
}

/// Logs the files of a task that have a flipped bit.
pub(super) fn report_corrections(dir: &TaskDir) {
    for path in dir.corrected_files() {
        warn!("{} is damaged; one flipped bit is corrected whenever the file is read", path.display());
    }
}

/// Stops a running task if a file that its supervision depends on is damaged.
pub(super) fn stop_if_damaged(supervisor: &Supervisor, claim: ClaimId, has_started: bool) {
    let dir = supervisor.dir(claim);
    // A shim of release 0a461c7 that is still starting may have written only a part of the configuration.
    let config = dir.read_oci_config::<IgnoredAny>().err().filter(|_| has_started);
    if let Some(error) = first_damage([dir.read_plan().err(), dir.read_shim_info().err(), config]) {
        warn!(%claim, "{error}; stopping the task so that it is replaced");
        let _ = supervisor.table.request_stop(claim, Instant::now() + GRACE, false);
    }
}

/// Returns the failure to report for a task without a shim, if damage hides how it ended.
pub(super) fn unknown_outcome(dir: &TaskDir) -> Option<Exit> {
    let error = first_damage([dir.read_exit().err(), dir.read_shim_info().err()])?;
    Some(Exit::failed(format!("the task ended or its machine restarted, and the outcome is unknown: {error}")))
}
