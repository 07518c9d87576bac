//! Starts the backups that are due on this machine. Without a backup setting it has no timer.

use std::sync::{Arc, Weak};
use std::time::Duration;

use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded, supervise};
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::view::BackupJob;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::job::run_scheduled;
use crate::http::error::sentence;
use crate::{Context, Scoped};

/// A peer that has just started first learns whether its volumes are still the current ones.
const START_DELAY: Duration = Duration::from_secs(10);
/// The shortest pause between two looks at the ledger. It is also at least ten times the duration of a look.
const PAUSE: Duration = Duration::from_secs(1);
/// The longest wait for a scheduled time, which a change of the clock can move.
const WAIT_MS_MAX: u64 = 60_000;
/// The pause after an attempt that left no record, so that nothing else would delay the next one.
const UNRECORDED_PAUSE: Duration = Duration::from_secs(60);

pub fn start(context: &Arc<Context>) {
    rialto_node_task::backup_source::clear(&context.data);
    // After a panic in one backup, the others continue.
    let state = (Arc::downgrade(context), Instant::now() + START_DELAY, JoinSet::new());
    supervise(Name::VolumeBackups, &context.closing, state, |(weak, begin, running)| {
        Box::pin(run(weak, *begin, running))
    });
}

async fn run(weak: &Weak<Context>, begin: Instant, running: &mut JoinSet<()>) -> Result<(), Failure> {
    let context = || weak.upgrade().or_closed();
    let handle = context()?.handle.clone();
    let ended = context()?.backups.ended.clone();
    succeeded();
    sleep_until(begin).await;
    let mut changes = handle.changes();
    loop {
        let (cluster_change, began) = (handle.cluster_change(), Instant::now());
        changes.mark_unchanged();
        let jobs = handle.view(|view| view.own_backup_jobs()).await.or_closed()?;
        let has_volumes = jobs.is_some();
        let (due, later): (Vec<_>, Vec<_>) =
            jobs.into_iter().flatten().partition(|job| job.due_in_ms == 0 || job.is_unfinished);
        for job in due {
            start_job(&context()?, job, running);
        }
        succeeded();
        let wait_ms = later.iter().map(|job| job.due_in_ms.min(WAIT_MS_MAX)).min();
        let next = Instant::now() + Duration::from_millis(wait_ms.unwrap_or(0));
        sleep(PAUSE.max(began.elapsed() * 10)).await;
        tokio::select! {
            () = sleep_until(next), if wait_ms.is_some() => {}
            () = ended.notified() => {}
            Some(job) = running.join_next() => joined(job)?,
            changed = changes.changed(), if has_volumes => changed.or_closed()?,
            is_running = cluster_change => if !is_running { return Ok(()) },
        }
        while let Some(job) = running.try_join_next() {
            joined(job)?;
        }
    }
}

/// Starts a job, unless its volume already has one.
fn start_job(context: &Arc<Context>, job: BackupJob, running: &mut JoinSet<()>) {
    let scoped = Scoped::new(context, unqualify(&job.volume.name).0);
    let Ok(turn) = scoped.backups.turn_of(&job.volume.name).try_lock_owned() else { return };
    running.spawn(async move {
        if let Err(problem) = run_scheduled(&scoped, &job.volume.name).await
            && !scoped.closing.is_cancelled()
        {
            let (namespace, volume) = unqualify(&job.volume.name);
            tracing::warn!(namespace, volume, error = %sentence(&problem), "cannot run a scheduled backup");
            sleep(UNRECORDED_PAUSE).await;
        }
        drop(turn);
    });
}
