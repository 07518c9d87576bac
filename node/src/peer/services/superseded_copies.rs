//! Reports the copies that this machine has set aside after a forced promotion, and deletes them when they lapse.
//!
//! Without such a copy, it reads one directory at the start and then only waits.

use std::time::Duration;

use rialto_node_base::sys::process::wall_ms;
use rialto_node_block::Copies;
use rialto_node_runner::{Failure, Name, succeeded};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::model::snapshots::SupersededCopy;
use rialto_protocol::steward::snapshots::lapses_at;
use tokio::time::sleep;

use crate::peer::context::{Context, blocking};

/// The interval between two looks while there are such copies, or while a report has failed.
const INTERVAL: Duration = Duration::from_secs(60);

pub fn start(cx: &Context, copies: Copies) {
    cx.supervise(Name::SupersededCopies, copies, |cx, copies| Box::pin(run(cx, copies)));
}

async fn run(cx: &Context, copies: &Copies) -> Result<(), Failure> {
    let store = copies.superseded();
    if let Err(error) = blocking(move || store.settle()).await? {
        tracing::warn!(%error, "cannot delete a superseded copy");
    }
    loop {
        let store = copies.superseded();
        let mut kept = Vec::new();
        for copy in blocking(move || store.list()).await? {
            if !delete_if_lapsed(cx, copies, &copy).await? {
                kept.push(copy);
            }
        }
        let is_published = publish(cx, &kept).await?;
        succeeded();
        tokio::select! {
            () = copies.superseded_changed() => {}
            () = sleep(INTERVAL), if !kept.is_empty() || !is_published => {}
        }
    }
}

/// Returns whether the copy is gone. It stays while its volume is blocked, because it may then be the only data.
async fn delete_if_lapsed(cx: &Context, copies: &Copies, copy: &SupersededCopy) -> Result<bool, Failure> {
    let volume = copy.volume;
    let is_due = lapses_at(&copy.snapshot).is_some_and(|at| at <= wall_ms());
    if !is_due || cx.watch(move |view| view.is_blocked_mirror(&volume)).await? {
        return Ok(false);
    }

    let snapshot = copy.snapshot.clone();
    if cx.watch(move |view| view.snapshot_hold(volume, &snapshot).is_some()).await? {
        return Ok(false);
    }

    let store = copies.superseded();
    let id = copy.snapshot.id.clone();
    let deleted = blocking(move || store.delete(volume, &id)).await?;
    Ok(deleted.inspect_err(|error| tracing::warn!(%volume, %error, "cannot delete a superseded copy")).is_ok())
}

/// Makes this machine's reports equal to `kept`. Returns whether that has succeeded.
async fn publish(cx: &Context, kept: &[SupersededCopy]) -> Result<bool, Failure> {
    let mut reports = cx.watch(|view| view.reports::<SupersededCopy>()).await?;
    reports.retain(|report| report.peer == cx.me);
    let gone = reports.iter().filter(|report| kept.iter().all(|copy| copy.snapshot.id != report.name));
    let mut changes: Vec<_> =
        gone.map(|one| SettingChange::report::<SupersededCopy>(CLUSTER, &one.name, None)).collect();
    let new = kept.iter().filter(|copy| reports.iter().all(|report| report.value != **copy));
    changes.extend(new.map(|copy| SettingChange::report(CLUSTER, &copy.snapshot.id, Some(copy))));
    let mut is_published = true;
    for change in changes {
        is_published &= cx.handle.submit(ClientRequest::Setting(change)).await.is_ok();
    }
    Ok(is_published)
}
