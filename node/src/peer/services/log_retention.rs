//! Gives the executor its archive of logs, and deletes the logs that are too old or belong to a removed namespace.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_driver::handle::Handle;
use rialto_node_executor::logs::LogStore;
use rialto_node_logs::{Archive, Retention, Scope};
use tokio_util::sync::CancellationToken;

/// The time between sweeps follows a short retention, within these bounds.
const INTERVAL_MIN_MS: u64 = 1_000;
const INTERVAL_MAX_MS: u64 = 60_000;

/// Call it before the brain starts, so that no task is forgotten without its log being stored.
pub fn start(logs: Option<&LogStore>, data: &Path, retention: Retention, handle: &Handle, closing: &CancellationToken) {
    let Some(archive) = logs.map(|logs| logs.archive_in(data, retention)) else { return };
    let interval = retention.keep_ms.filter(|ms| *ms > 0).unwrap_or(u64::MAX).clamp(INTERVAL_MIN_MS, INTERVAL_MAX_MS);
    let sweeps = sweep(archive, Duration::from_millis(interval), handle.clone());
    background::spawn(closing.clone().run_until_cancelled_owned(sweeps));
}

async fn sweep(archive: Archive, interval: Duration, handle: Handle) {
    loop {
        tokio::time::sleep(interval).await;
        if !archive.exists() {
            continue;
        }
        let current = handle.read(|brain, now| {
            let removed = brain.view(now).removed_namespaces();
            removed.map(|(name, incarnation)| (name.to_owned(), incarnation)).collect::<BTreeMap<_, _>>()
        });
        let (Some(current), archive) = (current.await, archive.clone()) else { return };
        let is_removed = move |scope: &Scope| current.get(&scope.namespace).is_some_and(|now| scope.incarnation < *now);
        let _ = spawn_blocking(move || archive.sweep(wall_ms(), is_removed)).await;
    }
}
