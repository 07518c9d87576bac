//! Determines how a task began and ended when its shim cannot report it.

use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::Health;
use rialto_data::model::filesystem::HANGS;
use rialto_data::model::task::TaskReport;
use rialto_node_task::dir::Exit;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::Supervisor;
use crate::daemon::adopt::conclude;
use crate::daemon::health::Check;
use crate::daemon::messages::ExecutorEvent;
use crate::daemon::task_table::Phase;

/// The pause between two attempts to end a task.
const PAUSE: Duration = Duration::from_millis(500);
/// A killed task that is still there after this time is reported.
const REPORT_AFTER: Duration = Duration::from_secs(5);

impl Supervisor {
    /// Reports the start of a task that has ended, if it ran. On a busy machine, a brief task and its shim can both end
    /// before the shim has read the daemon's first request.
    pub async fn report_missed_start(&self, claim: ClaimId) {
        let dir = self.dir(claim);
        let Some(started_at) = dir.read_shim_info().ok().and_then(|info| info.started_at) else { return };
        let Ok(plan) = dir.read_plan() else { return };

        // Nobody has seen it pass a check or listen.
        let needs_proof = Check::of(&plan).is_some() || !plan.listens.is_empty();
        let health = if needs_proof { Health::Starting } else { Health::None };
        let report = TaskReport::Running { image_digest: plan.digest(), started_at, health, ailment: None };
        self.emit(ExecutorEvent::Task { claim, report }).await;
    }

    /// Kills what is left of a task. Returns `None` if a process outlasts the deadline.
    pub async fn try_conclude(&self, claim: ClaimId, deadline: Instant) -> Option<Exit> {
        let dir = self.dir(claim);
        let hierarchies = self.hierarchies.clone();
        let concluded = self.runtime.spawn_blocking(move || conclude(&dir, &hierarchies, deadline)).await;
        concluded.unwrap_or_else(|error| Some(Exit::failed(error.to_string())))
    }

    /// Waits until nothing is left of a task. A process that hangs on a mount can still write to it, so the wait has
    /// no limit. `runs` is the last report of a task that has started.
    pub async fn conclude(&self, claim: ClaimId, runs: Option<TaskReport>) -> Exit {
        if let Some(exit) = self.try_conclude(claim, Instant::now() + REPORT_AFTER).await {
            return exit;
        }
        warn!(%claim, "{HANGS}");
        if let Some(TaskReport::Running { image_digest, started_at, health, .. }) = runs {
            let report = TaskReport::Running { image_digest, started_at, health, ailment: Some(HANGS.into()) };
            self.report_change(claim, Phase::Live, report).await;
        }
        loop {
            sleep(PAUSE).await;
            if let Some(exit) = self.try_conclude(claim, Instant::now()).await {
                return exit;
            }
        }
    }
}
