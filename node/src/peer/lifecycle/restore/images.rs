//! Puts the images of a scheduled backup into the image stores. The peer announces them when it starts.

use std::io::{self, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::statvfs::statvfs;
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_node_images::{ImageError, Images};

use super::source::{Blobs, unreadable};
use super::{RestoreError, STEP_TIME};
use crate::peer::lifecycle::service_manager::extend_timeout;

/// The image stores, below the data directory.
const IMAGES_DIR: &str = "executor/images";
/// The disk space for the ledger and the lock store.
const MARGIN_BYTES: u64 = 16 << 20;
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Deletes the images of a restore that has failed or was interrupted.
pub fn discard(data: &Path) {
    let dir = data.join(IMAGES_DIR);
    // Whatever remains is overwritten, or collected by the peer.
    let _ = remove_tree(&dir);
    let _ = dir.parent().map(std::fs::remove_dir);
}

/// Fails if the disk cannot hold images of this size.
pub fn check_space(data: &Path, bytes: u64) -> Result<(), RestoreError> {
    let executor = data.join(IMAGES_DIR).with_file_name("");
    let disk = statvfs(&executor).or_else(|_| statvfs(data));
    let Ok(free) = disk.map(|disk| disk.blocks_available().saturating_mul(disk.fragment_size())) else { return Ok(()) };
    let needed = bytes.saturating_add(MARGIN_BYTES);
    if free >= needed {
        return Ok(());
    }
    let message =
        format!("the backup needs {} MiB, but the disk has {} MiB free", needed.div_ceil(1 << 20), free >> 20);
    Err(RestoreError::Write(data.into(), message))
}

/// Stores the images of the backup `source`. A damaged or incomplete one is left out with a warning.
pub fn store(data: &Path, source: &Path, mut blobs: Blobs) -> Result<(), RestoreError> {
    let write_failed = |error: io::Error| RestoreError::Write(data.into(), error.to_string());
    let images = Images::open(data).map_err(write_failed)?;
    let mut progress = Progress { total: blobs.index.bytes, done: 0, reported: Instant::now() };
    loop {
        let stored = blobs.next_blob(|namespace, digest, content| {
            images.in_namespace(namespace)?.restore_blob(digest, &mut Counted(content, &mut progress))
        });
        match stored.map_err(|error| unreadable(source, error))? {
            None => break,
            Some(Ok(_)) => {}
            Some(Err(ImageError::Io(error))) => return Err(write_failed(error)),
            Some(Err(error)) => tracing::warn!(%error, "skipped a part of an image"),
        }
    }
    for image in &blobs.index.images {
        let (namespace, name) = (&image.namespace, &image.name);
        match images.in_namespace(namespace).map_err(write_failed)?.restore_build(name, &image.digest) {
            Ok(()) => {}
            Err(ImageError::Io(error)) => return Err(write_failed(error)),
            Err(_) => tracing::warn!(namespace, image = name, "the backup lacks an image; import or deploy it again"),
        }
    }
    Ok(())
}

struct Progress {
    total: u64,
    done: u64,
    reported: Instant,
}

/// Logs the progress of the reads, and keeps the service manager waiting meanwhile.
struct Counted<'a>(&'a mut dyn Read, &'a mut Progress);

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (count, progress) = (self.0.read(buffer)?, &mut *self.1);
        progress.done += count as u64;
        if progress.reported.elapsed() >= REPORT_INTERVAL {
            progress.reported = Instant::now();
            tracing::info!("restoring images: {} of {} MiB", progress.done >> 20, progress.total >> 20);
            extend_timeout(STEP_TIME);
        }
        Ok(count)
    }
}
