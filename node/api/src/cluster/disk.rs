//! Checks this machine's disks for `status` and `healthz`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rialto_node_base::background::spawn_blocking;
use rialto_node_base::host::is_disk_full;
use rialto_node_task::volumes::VolumeStore;
use rialto_node_workers::notify::MOUNT_POINTS;
use tokio::runtime;

use crate::Api;

/// A ledger write that takes this long is reported, in ms. That also covers a quota, which free space does not show.
const STALLED_MS: u64 = 5_000;
/// Maximum number of volumes without a record that `status` names.
const UNRECORDED_MAX: usize = 5;

/// Describes why this peer cannot rely on its data directory, if it cannot.
pub async fn fault(api: &Api) -> Option<String> {
    let (machine, data) = (&api.machine, api.here.data.clone());
    let shown = data.display().to_string();
    if spawn_blocking(move || is_disk_full(&data)).await.unwrap_or(false) {
        return Some(format!(
            "the disk of {machine} is full: no task starts there, and changes made through it may wait until space is \
             freed in {shown}"
        ));
    }
    let pending_ms = api.handle.view(|view| view.write_pending_ms()).await?;
    (pending_ms >= STALLED_MS).then(|| {
        format!(
            "the disk of {machine} is full, over its quota or not responding: changes made through it wait until it \
             can write to {shown}"
        )
    })
}

/// Returns [`fault`], and a warning for each separate file system in the data directory that is full.
pub async fn warnings(api: &Api) -> Vec<String> {
    let (machine, data) = (api.machine.clone(), api.here.data.clone());
    let separate = spawn_blocking(move || {
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        let is_mount_point = |path: &Path| device(path) != path.parent().and_then(device);
        let paths = MOUNT_POINTS.iter().map(|name| data.join(name));
        let full = paths.filter(|path| is_mount_point(path) && is_disk_full(path));
        full.map(|path| format!("the disk of {machine} at {} is full: writes of tasks fail", path.display())).collect()
    });
    let separate: Vec<String> = separate.await.unwrap_or_default();
    fault(api).await.into_iter().chain(separate).collect()
}

/// Returns warnings about this machine's volumes that have data but no record in the ledger.
pub async fn unrecorded_volumes(api: &Api) -> Vec<String> {
    let (handle, data, runtime) = (api.handle.clone(), api.here.data.clone(), runtime::Handle::current());
    let known = move || {
        let own = runtime.block_on(handle.view(|view| view.own_volumes()))?;
        Some(own.into_iter().map(|volume| volume.id).collect())
    };
    let mut warnings = spawn_blocking(move || VolumeStore::unrecorded(&data, known)).await.unwrap_or_default();
    if let more @ 1.. = warnings.len().saturating_sub(UNRECORDED_MAX) {
        warnings.truncate(UNRECORDED_MAX);
        warnings.push(format!("the log of {} names {more} more of these directories", api.machine));
    }
    warnings
}
