//! Reports the volumes on this machine's disks to the brain, and deletes the anonymous ones that are no longer needed.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_driver::handle::Handle;
use rialto_node_executor::Sessions;
use rialto_node_task::anonymous::AnonymousVolumes;
use rialto_node_task::transfer::on_thread;
use rialto_protocol::Input;
use rialto_protocol::base::ids::TaskId;
use rialto_protocol::model::volume_scan::VolumeScan;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// The interval between scans while the machine has volumes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a scan is at least this many times its duration, up to [`INTERVAL`].
const PAUSE_FACTOR: u32 = 10;

struct Scanner {
    sessions: Sessions,
    handle: Handle,
    inputs: mpsc::Sender<Input>,
}

/// Returns once the brain has the first scan, and then scans in the background until the brain stops. The brain must
/// not learn of the executor's tasks before, because it would start them.
pub async fn start(sessions: Sessions, handle: Handle, inputs: mpsc::Sender<Input>) {
    let scanner = Scanner { sessions, handle, inputs };
    if scanner.sessions.volume_stores().0.lacks_marks() {
        scanner.upgrade().await;
    }
    scanner.scan().await;
    background::spawn(scanner.run());
}

impl Scanner {
    /// Takes over the volumes of an older version.
    async fn upgrade(&self) -> Option<()> {
        let known = self.handle.read(|brain, now| {
            let view = brain.view(now);
            (view.own_used_volumes(), view.own_anonymous_owners())
        });
        let ((used, tasks), sessions) = (known.await?, self.sessions.clone());
        let upgrade = move || {
            for (claim, owner) in tasks {
                if let Err(error) = sessions.keep_anonymous_volumes(claim, &owner) {
                    tracing::warn!(%claim, %error, "cannot keep the task's anonymous volumes beyond its end");
                }
            }
            if let Err(error) = sessions.volume_stores().0.create_marks(&used) {
                tracing::warn!(%error, "cannot record which volumes have data");
            }
        };
        spawn_blocking(upgrade).await.ok()
    }

    /// Returns whether the machine has any volume, and the tasks with anonymous ones. `None` if the peer is stopping.
    async fn scan(&self) -> Option<(bool, BTreeSet<TaskId>)> {
        let recorded = self.handle.read(|brain, now| brain.view(now).own_volumes()).await?;
        let ((named, anonymous), has_records) = (self.sessions.volume_stores(), !recorded.is_empty());
        let scan = spawn_blocking(move || {
            let mut scan = named.scan(&recorded);
            scan.anonymous = anonymous.tasks();
            scan
        });
        let scan = scan.await.ok()?;
        let found = (has_records || scan != VolumeScan::default(), scan.anonymous.clone());
        self.inputs.send(Input::Volumes(Box::new(scan))).await.ok()?;
        drop(self.inputs.reserve().await.ok()?);
        Some(found)
    }

    async fn run(self) -> Option<()> {
        let mut deleting: Option<JoinHandle<()>> = None;
        loop {
            let (changed, began) = (self.handle.cluster_change(), Instant::now());
            let (has_volumes, tasks) = self.scan().await?;
            let pause = (began.elapsed() * PAUSE_FACTOR).min(INTERVAL);
            if deleting.as_ref().is_none_or(JoinHandle::is_finished) {
                let obsolete = self.handle.read(|brain, now| brain.view(now).obsolete_anonymous_volumes(tasks)).await?;
                // The first pass completes the deletions of an earlier run.
                if !obsolete.is_empty() || deleting.is_none() {
                    deleting = Some(self.delete(obsolete));
                }
            }
            sleep(pause).await;
            tokio::select! {
                () = sleep(INTERVAL), if has_volumes => {}
                () = self.sessions.volumes_used() => {}
                is_running = changed => is_running.then_some(())?,
            }
        }
    }

    fn delete(&self, tasks: Vec<TaskId>) -> JoinHandle<()> {
        let ((_, anonymous), handle) = (self.sessions.volume_stores(), self.handle.clone());
        background::spawn(async move {
            if let Err(error) = delete_if_obsolete(anonymous, &handle, tasks).await {
                tracing::warn!(%error, "cannot delete anonymous volumes");
                // Keep a lasting fault from flooding the log.
                sleep(INTERVAL * 30).await;
            }
        })
    }
}

/// Deletes the anonymous volumes of those tasks that are still obsolete after their nomination.
async fn delete_if_obsolete(store: AnonymousVolumes, handle: &Handle, tasks: Vec<TaskId>) -> io::Result<()> {
    let nominating = store.clone();
    let tasks: BTreeSet<TaskId> =
        on_thread(move || nominating.nominate(&tasks).map(|()| tasks.into_iter().collect())).await?;
    let confirmed = handle.read(|brain, now| brain.view(now).obsolete_anonymous_volumes(tasks)).await;
    on_thread(move || store.delete(&confirmed.unwrap_or_default())).await
}
