//! Unpacks a layer while it is downloading.
//!
//! A thread reads the partial file behind the download. The blob is not verified yet, but the unpacker trusts no archive,
//! and the layer enters the store only after both digests have matched. After any failure, the pull unpacks the verified
//! blob instead, and reports the errors of that attempt.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::sync::Arc;

use tokio::sync::{Semaphore, watch};

use super::blob::Digest;
use super::layer_names::ImageLayer;
use super::manifest::BlobRef;
use super::unpack::Budget;
use super::writeback::Writeback;
use super::{ImageError, Images, blocking};

/// A smaller layer gains nothing.
const LAYER_BYTES_MIN: u64 = 256 << 10;

/// The threads that follow downloads, for all namespaces. No pull waits for one, because a registry can be slow.
static FOLLOWERS: Semaphore = Semaphore::const_new(8);

/// How far a download has come.
#[derive(Clone, Copy, Default)]
struct Arrived {
    bytes: u64,
    is_verified: bool,
}

/// Reads a blob that is still growing. It ends only once the blob is verified.
struct Growing {
    images: Images,
    digest: Digest,
    file: Option<File>,
    position: u64,
    writeback: Writeback,
    arrived: watch::Receiver<Arrived>,
}

impl Read for Growing {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let abandoned = |_| io::Error::other("the download has stopped");
        self.arrived.has_changed().map_err(abandoned)?;
        let more = self.arrived.wait_for(|arrived| arrived.is_verified || arrived.bytes > self.position);
        let arrived = *tokio::runtime::Handle::current().block_on(more).map_err(abandoned)?;
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(self.images.open_growing(&self.digest)?),
        };
        let length = arrived.bytes.saturating_sub(self.position).min(buffer.len() as u64) as usize;
        let count = file.read_at(&mut buffer[..length], self.position)?;
        if count == 0 && length > 0 {
            return Err(io::Error::other("the download restarted from the beginning"));
        }
        self.position += count as u64;
        self.writeback.add(file, count);
        Ok(count)
    }
}

impl Images {
    /// Opens a blob that may be partial. The download renames the file when it is complete.
    pub(super) fn open_growing(&self, digest: &Digest) -> io::Result<File> {
        let whole = self.blob_file(digest);
        File::open(&whole).or_else(|_| File::open(self.partial_file(digest))).or_else(|_| File::open(&whole))
    }

    /// Runs the download of a layer. Returns whether it has also done the work of [`Self::unpack`].
    pub(super) async fn unpack_during(
        &self,
        download: impl Future<Output = Result<(), ImageError>>,
        blob: &BlobRef,
        layer: &ImageLayer,
        budget: &Arc<Budget>,
    ) -> Result<bool, ImageError> {
        let state = self.download_state(&blob.digest);
        let is_new = !self.has_blob(&blob.digest) && self.unpacked_name(layer).is_none();
        // The pull of another image with this layer waits here, and then finds the layer in the store.
        let Ok(_only) = state.following.try_lock() else {
            download.await?;
            drop(state.following.lock().await);
            return Ok(false);
        };
        let Some(thread) = FOLLOWERS.try_acquire().ok().filter(|_| is_new && blob.bytes >= LAYER_BYTES_MIN) else {
            return download.await.map(|()| false);
        };
        let (report, arrived) = watch::channel(Arrived::default());
        let packed = Growing {
            images: self.clone(),
            digest: blob.digest.clone(),
            file: None,
            position: 0,
            writeback: Writeback::default(),
            arrived,
        };
        let images = self.clone();
        let layer = layer.clone();
        let budget = budget.clone();
        let unpack = blocking(move || {
            let _thread = thread;
            Ok(images.unpack_stream(packed, &layer, &budget).is_ok())
        });
        let mut written = state.at.subscribe();
        // A failure drops the sender, which ends the thread.
        let feed = async move {
            let mut download = pin!(download);
            loop {
                report.send_replace(Arrived { bytes: *written.borrow_and_update(), is_verified: false });
                tokio::select! {
                    result = &mut download => break result?,
                    _ = written.changed() => {}
                }
            }
            report.send_replace(Arrived { bytes: blob.bytes, is_verified: true });
            Ok::<_, ImageError>(report)
        };
        let (is_unpacked, fed) = tokio::join!(unpack, feed);
        fed.and(is_unpacked)
    }
}
