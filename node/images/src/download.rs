//! Downloads one blob. A download is verified, resumes after an interruption and is shared by all pulls that need the
//! blob.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};

use futures::StreamExt;
use rialto_node_base::background::spawn_blocking;
use tokio::sync::watch;

use super::blob::{Digest, Hashing, check};
use super::fetch::{Bytes, Source, Sources};
use super::manifest::BlobRef;
use super::progress::Progress;
use super::registry::{Kind, RegistryError, Retries};
use super::{ImageError, Images, blocking};

/// An attempt that adds at least this many bytes resets the count of failures.
const GAIN_BYTES_MIN: u64 = 64 << 10;
/// The size of the write buffer. An interrupted pull loses at most this much of each blob.
const WRITE_BYTES: usize = 128 << 10;

/// The shared state of one blob's download.
#[derive(Default)]
pub struct Download {
    /// Held while downloading. Other pulls wait for it and then find the blob in the store.
    mutex: tokio::sync::Mutex<()>,
    /// Held while a pull unpacks the blob behind the download.
    pub following: tokio::sync::Mutex<()>,
    /// The number of bytes in `partial/`.
    pub at: watch::Sender<u64>,
    /// Set while this peer receives the blob from the peer that was elected to pull it.
    pub waits_for_peer: AtomicBool,
}

impl Images {
    /// Returns the download state of a blob, creating it if the download has not started.
    pub(super) fn download_state(&self, digest: &Digest) -> Arc<Download> {
        let mut downloads = self.0.downloads.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop the entries that are no longer in use.
        downloads.retain(|_, download| Arc::strong_count(download) > 1);
        downloads.entry(digest.clone()).or_default().clone()
    }

    /// Returns the path of a partly downloaded blob.
    pub(super) fn partial_file(&self, digest: &Digest) -> PathBuf {
        self.path("partial").join(digest.hex())
    }

    /// Ensures that a verified blob is in the store. Downloads it from the first source that works.
    pub(super) async fn obtain(
        &self,
        blob: &BlobRef,
        sources: &Sources<'_>,
        progress: &Progress,
    ) -> Result<(), ImageError> {
        if self.has_blob(&blob.digest) {
            return Ok(());
        }
        let download = self.download_state(&blob.digest);
        let _guard = download.mutex.lock().await;
        if self.has_blob(&blob.digest) {
            return Ok(());
        }
        let mut reasons = Vec::new();
        let mut search = sources.search(&blob.digest).await;
        while let Some(source) = search.next().await {
            let waits = matches!(source, Source::Fetcher(_));
            download.waits_for_peer.store(waits, Ordering::SeqCst);
            // Waiting for another peer takes no download slot. Otherwise peers could deadlock.
            let _place = if waits { None } else { Some(self.0.at_once.acquire().await.map_err(io::Error::other)?) };
            let take = || self.take(blob, &source, sources, &download, progress);
            let taken = match &source {
                Source::Registry(throttled) => throttled.download(&blob.digest, take).await,
                Source::Holder(_) | Source::Fetcher(_) => take().await,
            };
            download.waits_for_peer.store(false, Ordering::SeqCst);
            match taken {
                Ok(()) => return Ok(()),
                Err(error) => reasons.push(format!("{}: {error}", source.name())),
            }
        }
        Err(ImageError::Missing(format!("cannot download {:?}: {}", blob.digest, reasons.join("; "))))
    }

    async fn take(
        &self,
        blob: &BlobRef,
        source: &Source<'_>,
        sources: &Sources<'_>,
        download: &Download,
        progress: &Progress,
    ) -> Result<(), RegistryError> {
        // A peer gets one attempt, because the next source is just as good.
        let Source::Registry(throttled) = source else {
            return self.receive(blob, source, sources, download, progress).await;
        };

        let mut retries = Retries::new(throttled.limits());
        loop {
            let before = *download.at.borrow();
            let failure = match self.receive(blob, source, sources, download, progress).await {
                Ok(()) => return Ok(()),
                Err(failure) => failure,
            };
            if download.at.borrow().saturating_sub(before) >= GAIN_BYTES_MIN {
                retries.reset();
            }
            retries.pause(failure).await?;
        }
    }

    /// Makes one attempt, resuming where the previous one ended.
    async fn receive(
        &self,
        blob: &BlobRef,
        source: &Source<'_>,
        sources: &Sources<'_>,
        download: &Download,
        progress: &Progress,
    ) -> Result<(), RegistryError> {
        let partial = self.partial_file(&blob.digest);
        let (mut seen, resumed) = self.so_far(blob, &partial, source).await?;
        let file = tokio::fs::OpenOptions::new().create(true).truncate(false).write(true).open(&partial).await?;
        if seen.bytes < blob.bytes || blob.bytes == 0 {
            let opened = sources.open(source, blob, seen.bytes).await;
            if resumed && opened.as_ref().is_err_and(|error| error.kind == Kind::Refused) {
                // The partial file may be the reason for the rejection, so make the next pull start from the beginning.
                tokio::fs::remove_file(&partial).await?;
            }
            let (from, mut stream) = opened?;
            if from != seen.bytes {
                seen = Hashing::new(io::sink());
            }
            file.set_len(seen.bytes).await?;
            let writer = Arc::new(file.try_clone().await?.into_std().await);
            self.write(blob, &mut stream, &mut seen, &writer, download, progress).await?;
        }
        if let Err(error) = check(&seen, &blob.digest, blob.bytes) {
            tokio::fs::remove_file(&partial).await?;
            download.at.send_replace(0);
            // After a resume, the earlier part may be the corrupt one, so a retry can help.
            return Err(if resumed { Kind::Interrupted } else { Kind::Refused }.because(error.to_string()));
        }
        file.sync_all().await?;
        drop(file);
        std::fs::rename(&partial, self.blob_file(&blob.digest))?;
        File::open(self.path("blobs/sha256"))?.sync_all()?;
        download.at.send_replace(blob.bytes);
        Ok(())
    }

    /// Hashes the partial file. Also returns whether it had any bytes.
    async fn so_far(
        &self,
        blob: &BlobRef,
        partial: &Path,
        source: &Source<'_>,
    ) -> Result<(Hashing<io::Sink>, bool), RegistryError> {
        let fresh = (Hashing::new(io::sink()), false);
        if !source.resumes() {
            return Ok(fresh);
        }
        let (partial, bytes_max) = (partial.to_owned(), blob.bytes);
        let read = blocking(move || {
            let mut seen = Hashing::new(io::sink());
            match File::open(&partial) {
                Ok(file) if file.metadata()?.len() <= bytes_max => drop(io::copy(&mut &file, &mut seen)?),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
            Ok(seen)
        });
        let seen = read.await.map_err(|error| Kind::Local.because(error.to_string()))?;
        let resumed = seen.bytes > 0;
        Ok((seen, resumed))
    }

    /// Writes the stream to the file and publishes each new length once it is readable. The data is kept if the stream
    /// fails.
    async fn write(
        &self,
        blob: &BlobRef,
        stream: &mut Bytes,
        seen: &mut Hashing<io::Sink>,
        file: &Arc<File>,
        download: &Download,
        progress: &Progress,
    ) -> Result<(), RegistryError> {
        let mut held = Vec::with_capacity(WRITE_BYTES);
        let mut broken = None;
        loop {
            match stream.next().await {
                Some(Ok(chunk)) => {
                    io::Write::write_all(seen, &chunk)?;
                    held.extend_from_slice(&chunk);
                    progress.fetched(blob, seen.bytes);
                }
                Some(Err(error)) => broken = Some(error.to_string()),
                None if seen.bytes < blob.bytes => {
                    let (have, all) = (seen.bytes, blob.bytes);
                    broken = Some(format!("the download ended after {have} of {all} bytes"));
                }
                None => {}
            }
            let is_over = broken.is_some() || seen.bytes >= blob.bytes;
            if is_over || held.len() >= WRITE_BYTES {
                let file = file.clone();
                let offset = seen.bytes - held.len() as u64;
                let written = spawn_blocking(move || file.write_all_at(&held, offset).map(|()| held));
                held = written.await.map_err(io::Error::other)??;
                held.clear();
                download.at.send_replace(seen.bytes);
            }
            if is_over {
                return broken.map_or(Ok(()), |reason| Err(Kind::Interrupted.because(reason)));
            }
        }
    }
}
