//! Passes the logs of tasks to the machine's archive: closed files while a task runs, and the rest when it is forgotten.

use std::sync::{Arc, OnceLock};

use rialto_data::base::ids::ClaimId;
use rialto_data::model::TaskSpec;
use rialto_node_logs::Archive;
use rialto_node_task::control::Request;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep};

use super::Supervisor;
use crate::daemon::logs::LOG_BYTES_MAX;

/// The growth of a log after which the daemon looks for closed files. The shim of an earlier release holds none, so this
/// must be less than one file.
const STEP_BYTES: u64 = LOG_BYTES_MAX / 4;
/// After compressing for running tasks, the daemon rests this many times as long. Their limits do not cover that work.
const REST_FACTOR: u32 = 3;

/// The archive, and the queues of the jobs that use it.
#[derive(Default)]
pub struct Archiving {
    pub archive: Arc<OnceLock<Archive>>,
    running: Mutex<()>,
    ended: Mutex<()>,
}

/// The request that a shim answers when its log has grown by a step beyond `end`.
pub(super) fn next_step(end: u64) -> Request {
    Request::Output { after: end.saturating_add(STEP_BYTES) }
}

impl Supervisor {
    /// Returns the size of the log in a task's directory, and whether older output goes to the archive.
    pub(super) fn log_limits(&self, spec: &TaskSpec) -> (u64, bool) {
        let wanted = spec.container.options().log_bytes_max.unwrap_or(u64::MAX);
        let is_enabled = self.archiving.archive.get().is_some_and(Archive::is_enabled);
        (wanted.min(LOG_BYTES_MAX), is_enabled && wanted > LOG_BYTES_MAX)
    }

    /// Archives the closed files of a running task's log. The returned channel closes when that is done.
    pub(super) fn archive_closed_files(self: &Arc<Self>, claim: ClaimId) -> oneshot::Receiver<()> {
        let ((done, archived), supervisor) = (oneshot::channel(), self.clone());
        self.job(async move {
            let Some(archive) = supervisor.archiving.archive.get().cloned() else { return };
            let _turn = supervisor.archiving.running.lock().await;
            let begun = Instant::now();
            let _ = supervisor.runtime.spawn_blocking(move || archive.store_closed_files(claim)).await;
            drop(done);
            sleep(begun.elapsed() * REST_FACTOR).await;
        });
        archived
    }

    /// Archives an ended task's log, and deletes its directory. If the daemon stops first, the next one repeats both.
    pub(super) fn archive_and_forget(self: &Arc<Self>, claim: ClaimId) {
        let supervisor = self.clone();
        self.job(async move {
            if let Some(archive) = supervisor.archiving.archive.get().cloned() {
                let _turn = supervisor.archiving.ended.lock().await;
                let _ = supervisor.runtime.spawn_blocking(move || archive.store_ended(claim)).await;
            }
            supervisor.runtime.clone().spawn_blocking(move || supervisor.forget(claim));
        });
    }
}
