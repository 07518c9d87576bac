//! Deletes the caches of tasks when they are old, when the disk is short of space, or to keep a disk limit.

use std::path::Path;
use std::time::Duration;

use rialto_node_base::host::is_disk_low;
use rialto_node_runner::{Failure, Name};
use rialto_node_task::caches::Caches;
use rialto_node_task::disk_use::measure;
use rialto_protocol::model::disk_use::DiskMeasurement;
use rialto_protocol::view::DiskWatch;

use crate::peer::context::{Context, blocking};

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Unused caches leave this fraction of a disk limit free, because a task on another machine cannot evict them.
const FREE_PART: u64 = 10;

/// Sweeps the caches and the outputs of jobs periodically.
pub fn start(cx: &Context) {
    cx.every(Name::CacheEviction, SWEEP_INTERVAL, (), |cx, ()| Box::pin(sweep_all(cx)));
}

async fn sweep_all(cx: &Context) -> Result<(), Failure> {
    let of_outputs = super::output_retention::sweep(cx).await;
    sweep(Caches::at(&cx.data)).await.and(of_outputs)
}

async fn sweep(caches: Caches) -> Result<(), Failure> {
    if caches.path().exists() {
        let swept = blocking(move || caches.sweep(|| is_disk_low(caches.path()))).await?;
        swept.map_err(|error| format!("cannot evict the caches of tasks: {error}"))?;
    }
    Ok(())
}

/// Measures a namespace, after evicting the unused caches that bring it near its limit. Also returns whether to repeat
/// that soon, because a cache was too new to evict. Blocks.
pub fn measure_within_limit(data: &Path, namespace: &str, watch: &DiskWatch) -> (DiskMeasurement, bool) {
    let caches = Caches::at(data);
    loop {
        let measured = measure(data, namespace, &watch.targets);
        let used = watch.elsewhere.saturating_add(measured.bytes());
        let is_near = watch.limit.is_some_and(|limit| used > limit - limit / FREE_PART);
        let has_new_user = is_near && caches.has_new_user(namespace);
        if !is_near || !caches.evict_one(namespace) {
            return (measured, has_new_user);
        }
    }
}
