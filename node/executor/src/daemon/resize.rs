//! Changes the limits of running tasks. A task's plan records those that apply, so they survive a daemon restart.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::Resources;
use rialto_node_task::dir::Limits;
use rialto_node_task::reservation::Reservation;
use tokio::sync::watch;
use tracing::warn;

use super::supervisor::Supervisor;
use super::task_table::Phase;

/// The interval between attempts, while a task uses more memory than its new limit or the change fails.
const RETRY: Duration = Duration::from_secs(2);

/// The limits that tasks do not have yet. Each entry has one job, which ends with its task at the latest.
#[derive(Default)]
pub(super) struct Resizes(Mutex<BTreeMap<ClaimId, Limits>>);

impl Resizes {
    fn wanted(&self) -> MutexGuard<'_, BTreeMap<ClaimId, Limits>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes a task's entry, unless other limits than `applied` are wanted by now. Returns whether it did.
    fn finish(&self, claim: ClaimId, applied: Limits) -> bool {
        let mut wanted = self.wanted();
        wanted.get(&claim) == Some(&applied) && wanted.remove(&claim).is_some()
    }
}

impl Supervisor {
    /// Gives a task these limits as soon as it runs. A later call replaces them.
    pub fn resize(self: &Arc<Self>, claim: ClaimId, cpu_millis: u64, limits: &Resources) {
        let Some(phase) = self.table.watch(claim) else { return };
        if let Some(reserved) = Reservation::of(limits) {
            let dir = self.dir(claim);
            self.runtime.spawn_blocking(move || reserved.write(&dir));
        }
        if self.resizes.wanted().insert(claim, Limits::of(cpu_millis, limits)).is_none() {
            self.job(self.clone().pursue(claim, phase));
        }
    }

    async fn pursue(self: Arc<Self>, claim: ClaimId, mut phase: watch::Receiver<Phase>) {
        let mut has_warned = false;
        while phase.wait_for(|phase| *phase != Phase::Starting).await.is_ok_and(|phase| *phase == Phase::Live) {
            let Some(wanted) = self.resizes.wanted().get(&claim).copied() else { return };
            let supervisor = self.clone();
            let applied = self.runtime.spawn_blocking(move || supervisor.apply(claim, wanted)).await;
            match applied.map_err(io::Error::other).and_then(|applied| applied) {
                Ok(applied) if self.resizes.finish(claim, applied) => return,
                Ok(applied) if applied == wanted => continue,
                Ok(_) => {}
                // The task has just ended.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        warn!(%claim, %error, "cannot change the task's limits; trying again while it runs");
                    }
                }
            }
            tokio::time::sleep(RETRY).await;
        }
        self.resizes.wanted().remove(&claim);
    }

    /// Returns the limits that now apply. Blocks.
    fn apply(&self, claim: ClaimId, wanted: Limits) -> io::Result<Limits> {
        let dir = self.dir(claim);
        let mut plan = dir.read_plan()?;
        let applied = plan.limits.change(&self.hierarchies, &plan.cgroup, wanted)?;
        // The plan follows the cgroup, so the change is repeated after a crash in between.
        if std::mem::replace(&mut plan.limits, applied) != applied {
            dir.write_plan(&plan)?;
        }
        Ok(applied)
    }
}
