//! Reads a backup through a directory of this machine.
//!
//! `restic dump` fetches one file after another, which costs a round trip each. `restic restore` fetches whole packs, but
//! can only write to a directory. The volume then gets the files from there as it would from a snapshot.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_backups::restic::{Backup, Contents, Error, Restic};
use rialto_node_base::host::available_bytes;
use rialto_node_task::backup_source::Scratch;
use rialto_node_task::transfer::on_thread;
use tokio::time::sleep;

/// The directory may take this part of the free space. The volume may need as much again on the same disk.
const SHARE_OF_FREE: u64 = 3;
const SPACE_POLL: Duration = Duration::from_millis(250);

/// Fills the directory with a backup of about `bytes`, and compares it with the backup's listing. A failure frees the
/// space again.
pub async fn fill(restic: &Restic, backup: &Backup, bytes: u64, scratch: &Arc<Scratch>) -> Result<(), Error> {
    let free = available_bytes(scratch.root()).unwrap_or(0);
    let allowed = free / SHARE_OF_FREE;
    let no_room = || Error::other("this machine lacks the disk space for a temporary copy");
    if bytes > allowed {
        return Err(no_room());
    }
    let filled = tokio::select! {
        filled = download(restic, backup, scratch) => filled,
        () = until_below(scratch.root(), free - allowed) => Err(no_room()),
    };
    if filled.is_err() {
        let scratch = scratch.clone();
        // The rest goes when the task has ended.
        let _ = on_thread(move || scratch.clear()).await;
    }
    filled
}

async fn download(restic: &Restic, backup: &Backup, scratch: &Scratch) -> Result<(), Error> {
    let listed = restic.restore(backup, Scratch::CACHE).await?;
    let data = scratch.data();
    let found = on_thread(move || Contents::of_directory(&data)).await;
    listed.verify(found.map_err(|error| Error::other(format!("cannot read the temporary copy: {error}")))?)
}

async fn until_below(path: &Path, bytes: u64) {
    while available_bytes(path).is_some_and(|free| free >= bytes) {
        sleep(SPACE_POLL).await;
    }
}
