//! Starts the backups that are due on this machine. Without a backup setting it has no timer.

use std::sync::Weak;
use std::time::Duration;

use rialto_node_base::background;
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::view::BackupJob;
use tokio::time::{Instant, sleep, sleep_until};

use super::job::run_scheduled;
use super::sentence;
use super::task::as_daemon;
use crate::Api;

/// A peer that has just started first learns whether its volumes are still the current ones.
const START_DELAY: Duration = Duration::from_secs(10);
/// The shortest pause between two looks at the ledger. It is also at least ten times the duration of a look.
const PAUSE: Duration = Duration::from_secs(1);
/// The longest wait for a scheduled time, which a change of the clock can move.
const WAIT_MS_MAX: u64 = 60_000;
/// The pause after an attempt that left no record, so that nothing else would delay the next one.
const UNRECORDED_PAUSE: Duration = Duration::from_secs(60);

/// Runs until the peer shuts down.
pub async fn run_schedules(weak: Weak<Api>) -> Option<()> {
    let (handle, closing, ended) = {
        let api = weak.upgrade()?;
        rialto_node_task::backup_source::clear(&api.here.data);
        (api.handle.clone(), api.closing.clone(), api.backups.ended.clone())
    };
    let schedules = async {
        sleep(START_DELAY).await;
        let mut changes = handle.changes();
        loop {
            let (cluster_change, began) = (handle.cluster_change(), Instant::now());
            changes.mark_unchanged();
            let jobs = handle.read(|brain, now| brain.view(now).own_backup_jobs()).await?;
            let has_volumes = jobs.is_some();
            let (due, later): (Vec<_>, Vec<_>) =
                jobs.into_iter().flatten().partition(|job| job.due_in_ms == 0 || job.is_unfinished);
            for job in due {
                start(&weak, job)?;
            }
            let wait_ms = later.iter().map(|job| job.due_in_ms.min(WAIT_MS_MAX)).min();
            let next = Instant::now() + Duration::from_millis(wait_ms.unwrap_or(0));
            sleep(PAUSE.max(began.elapsed() * 10)).await;
            tokio::select! {
                () = sleep_until(next), if wait_ms.is_some() => {}
                () = ended.notified() => {}
                changed = changes.changed(), if has_volumes => changed.ok()?,
                is_running = cluster_change => is_running.then_some(())?,
            }
        }
    };
    closing.run_until_cancelled(schedules).await?
}

/// Starts a job, unless its volume already has one.
fn start(api: &Weak<Api>, job: BackupJob) -> Option<()> {
    let api = as_daemon(&api.upgrade()?, unqualify(&job.volume.name).0);
    let Ok(turn) = api.backups.turn_of(&job.volume.name).try_lock_owned() else { return Some(()) };
    background::spawn(async move {
        if let Err(problem) = run_scheduled(&api, &job.volume.name).await
            && !api.closing.is_cancelled()
        {
            let (namespace, volume) = unqualify(&job.volume.name);
            tracing::warn!(namespace, volume, error = %sentence(&problem), "cannot run a scheduled backup");
            sleep(UNRECORDED_PAUSE).await;
        }
        drop(turn);
        api.backups.ended.notify_one();
    });
    Some(())
}
