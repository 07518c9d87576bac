//! Handles task directories whose files are damaged. No other machine has a copy, so the task is replaced.

use std::fs;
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
/// Why a task of an earlier boot has failed.
pub(super) const RESTARTED: &str = "the machine restarted while the task was running";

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

/// Returns the failure to report for a task without a shim, if damage or a power loss hides how it ended.
pub(super) fn unknown_outcome(dir: &TaskDir) -> Option<Exit> {
    let errors = [("exit.json", dir.read_exit().err()), ("life.json", dir.read_shim_info().err())];

    // These files are renamed before they are synced, so a power loss can leave them without their content.
    let is_unwritten = |name: &str| {
        fs::read(dir.path().join(name)).is_ok_and(|bytes| bytes.iter().all(|byte| matches!(byte, 0 | b' ')))
    };
    let has_lost_writes = errors.iter().any(|(name, error)| error.is_some() && is_unwritten(name));
    let Some(error) = first_damage(errors.map(|(name, error)| error.filter(|_| !is_unwritten(name)))) else {
        return has_lost_writes.then(|| Exit::failed(RESTARTED));
    };
    Some(Exit::failed(format!("the task ended or its machine restarted, and the outcome is unknown: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_a_power_loss_left_unwritten_is_not_called_damaged() {
        let data = tempfile::tempdir().unwrap();
        let dir = TaskDir::at(data.path());
        assert_eq!(unknown_outcome(&dir), None);

        for (content, expected) in [("", RESTARTED), ("\0\0\0", RESTARTED), ("{\"vers", "life.json is damaged")] {
            fs::write(dir.path().join("life.json"), content).unwrap();
            let reason = unknown_outcome(&dir).unwrap().reason.unwrap();
            assert!(reason.contains(expected), "{content:?}: {reason}");
        }
    }
}
