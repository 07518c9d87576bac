//! Gives the executor its archive of logs, and deletes the logs that are too old or belong to a removed namespace.

use std::collections::BTreeMap;
use std::time::Duration;

use rialto_node_base::sys::process::wall_ms;
use rialto_node_executor::logs::LogStore;
use rialto_node_logs::{Archive, Retention, Scope};
use rialto_node_runner::{Failure, Name};

use crate::peer::context::{Context, blocking};

/// The time between sweeps follows a short retention, within these bounds.
const INTERVAL_MIN_MS: u64 = 1_000;
const INTERVAL_MAX_MS: u64 = 60_000;

/// Call it before the brain starts, so that no task is forgotten without its log being stored.
pub fn start(cx: &Context, logs: Option<&LogStore>, retention: Retention) {
    let Some(archive) = logs.map(|logs| logs.archive_in(&cx.data, retention)) else { return };
    let interval = retention.keep_ms.filter(|ms| *ms > 0).unwrap_or(u64::MAX).clamp(INTERVAL_MIN_MS, INTERVAL_MAX_MS);
    cx.every(Name::LogRetention, Duration::from_millis(interval), archive, |cx, archive| {
        Box::pin(sweep(cx, archive.clone()))
    });
}

async fn sweep(cx: &Context, archive: Archive) -> Result<(), Failure> {
    if !archive.exists() {
        return Ok(());
    }
    let read =
        cx.read(|view| view.removed_namespaces().map(|(name, incarnation)| (name.to_owned(), incarnation)).collect());
    let current: BTreeMap<_, _> = read.await?;
    let is_removed = move |scope: &Scope| current.get(&scope.namespace).is_some_and(|now| scope.incarnation < *now);
    blocking(move || archive.sweep(wall_ms(), is_removed)).await
}
