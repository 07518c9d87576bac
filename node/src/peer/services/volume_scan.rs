//! Reports the volumes on this machine's disks to the brain, and deletes the anonymous ones that are no longer needed.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rialto_node_driver::handle::Handle;
use rialto_node_executor::Sessions;
use rialto_node_runner::{Failure, Name, Next, Worker, joined};
use rialto_node_task::anonymous::AnonymousVolumes;
use rialto_node_task::outputs::Outputs;
use rialto_node_task::transfer::on_thread;
use rialto_protocol::Input;
use rialto_protocol::base::ids::TaskId;
use rialto_protocol::model::volume_scan::VolumeScan;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::peer::context::{Context, blocking};

/// The interval between scans while the machine has volumes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a scan is at least this many times its duration, up to [`INTERVAL`].
const PAUSE_FACTOR: u32 = 10;

struct Scanner {
    sessions: Sessions,
    cx: Context,
    /// At most one deletion runs.
    deleting: JoinSet<()>,
    has_deleted: bool,
}

/// Returns once the brain has the first scan, and then scans in the background until the brain stops. The brain must
/// not learn of the executor's tasks before, because it would start them.
pub async fn start(cx: &Context, sessions: Sessions) -> Result<(), Failure> {
    let build = move |cx| Scanner { sessions: sessions.clone(), cx, deleting: JoinSet::new(), has_deleted: false };
    let scanner = build(cx.clone());
    if scanner.sessions.volume_stores().0.lacks_marks() {
        scanner.upgrade().await?;
    }
    scanner.scan().await?;
    cx.lasting().start(Name::VolumeScan, build);
    Ok(())
}

impl Worker for Scanner {
    fn changes(&self) -> BoxFuture<'static, bool> {
        let changed = self.cx.handle.cluster_change();
        let sessions = self.sessions.clone();
        Box::pin(async move {
            tokio::select! {
                () = sessions.volumes_used() => true,
                is_running = changed => is_running,
            }
        })
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        let began = Instant::now();
        let (has_volumes, tasks) = self.scan().await?;
        let pause = (began.elapsed() * PAUSE_FACTOR).min(INTERVAL);
        self.deleting.try_join_next().map_or(Ok(()), joined)?;
        if self.deleting.is_empty() {
            let obsolete = self.cx.read(|view| view.obsolete_anonymous_volumes(tasks)).await?;
            // The first pass completes the deletions of an earlier run.
            if !obsolete.is_empty() || !self.has_deleted {
                self.delete(obsolete);
            }
        }
        sleep(pause).await;
        Ok(if has_volumes { Next::Within(INTERVAL) } else { Next::OnChange })
    }
}

impl Scanner {
    /// Takes over the volumes of an older version.
    async fn upgrade(&self) -> Result<(), Failure> {
        let known = self.cx.read(|view| (view.own_used_volumes(), view.own_anonymous_owners()));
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
        blocking(upgrade).await
    }

    /// Returns whether the machine has any volume, and the tasks with anonymous ones.
    async fn scan(&self) -> Result<(bool, BTreeSet<TaskId>), Failure> {
        let recorded = self.cx.read(|view| view.own_volumes()).await?;
        let ((named, anonymous), has_records) = (self.sessions.volume_stores(), !recorded.is_empty());
        let outputs = Outputs::at(&self.cx.data);
        let scan = blocking(move || {
            let mut scan = named.scan(&recorded);
            scan.anonymous = anonymous.tasks();
            scan.has_unfetched_outputs = outputs.has_unfetched();
            scan
        });
        let scan = scan.await?;
        let found = (has_records || scan != VolumeScan::default(), scan.anonymous.clone());
        self.cx.send(Input::Volumes(Box::new(scan))).await?;
        self.cx.flush().await?;
        Ok(found)
    }

    fn delete(&mut self, tasks: Vec<TaskId>) {
        let ((_, anonymous), handle) = (self.sessions.volume_stores(), self.cx.handle.clone());
        self.has_deleted = true;
        self.deleting.spawn(async move {
            if let Err(error) = delete_if_obsolete(anonymous, &handle, tasks).await {
                tracing::warn!(%error, "cannot delete anonymous volumes");
                // Keep a lasting fault from flooding the log.
                sleep(INTERVAL * 30).await;
            }
        });
    }
}

/// Deletes the anonymous volumes of those tasks that are still obsolete after their nomination.
async fn delete_if_obsolete(store: AnonymousVolumes, handle: &Handle, tasks: Vec<TaskId>) -> io::Result<()> {
    let nominating = store.clone();
    let tasks: BTreeSet<TaskId> =
        on_thread(move || nominating.nominate(&tasks).map(|()| tasks.into_iter().collect())).await?;
    let confirmed = handle.view(|view| view.obsolete_anonymous_volumes(tasks)).await;
    on_thread(move || store.delete(&confirmed.unwrap_or_default())).await
}
