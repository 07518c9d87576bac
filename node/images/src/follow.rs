//! Streams a blob to another peer while this peer is still downloading it.

use std::io;
use std::os::unix::fs::FileExt;

use futures::StreamExt;
use tokio::task::JoinHandle;

use super::fetch::Bytes;
use super::manifest::BlobRef;
use super::{ImageError, Images, Lease, blocking};

const READ_BYTES: u64 = 256 << 10;

struct Follow {
    images: Images,
    blob: BlobRef,
    /// Completes when the download has succeeded or failed.
    fetching: Option<JoinHandle<Result<(), ImageError>>>,
    sent: u64,
    over: bool,
    _lease: Lease,
}

/// Streams the part of the blob that is on disk, then the rest as it arrives. The reader must verify the digest.
pub(super) fn follow(images: Images, blob: BlobRef, fetching: JoinHandle<Result<(), ImageError>>) -> Bytes {
    let _lease = images.lease_blob(&blob.digest);
    let follow = Follow { images, blob, fetching: Some(fetching), sent: 0, over: false, _lease };
    let next = |mut follow: Follow| async move {
        if follow.over || (follow.sent == follow.blob.bytes && follow.fetching.is_none()) {
            return None;
        }
        let chunk = follow.next().await;
        follow.over = !matches!(&chunk, Ok(chunk) if !chunk.is_empty());
        match chunk {
            Ok(chunk) if chunk.is_empty() => None,
            chunk => Some((chunk, follow)),
        }
    };
    futures::stream::unfold(follow, next).boxed()
}

impl Follow {
    /// Returns the next chunk, or an empty one at the end.
    async fn next(&mut self) -> io::Result<bytes::Bytes> {
        let download = self.images.download_state(&self.blob.digest);
        let mut at = download.at.subscribe();
        loop {
            let there = if self.fetching.is_none() { self.blob.bytes } else { *at.borrow_and_update() };
            if there > self.sent {
                return self.read(there).await;
            }
            let Some(fetching) = self.fetching.as_mut() else { return Ok(bytes::Bytes::new()) };
            tokio::select! {
                ended = fetching => {
                    self.fetching = None;
                    ended.map_err(io::Error::other)?.map_err(io::Error::other)?;
                }
                // The sender lives as long as `download`.
                _ = at.changed() => {}
            }
        }
    }

    async fn read(&mut self, there: u64) -> io::Result<bytes::Bytes> {
        let images = self.images.clone();
        let digest = self.blob.digest.clone();
        let offset = self.sent;
        let read = blocking(move || {
            let mut bytes = vec![0; (there - offset).min(READ_BYTES) as usize];
            let count = images.open_growing(&digest)?.read_at(&mut bytes, offset)?;
            bytes.truncate(count);
            Ok(bytes)
        });
        let bytes = read.await.map_err(|error| match error {
            ImageError::Io(error) => error,
            other => io::Error::other(other),
        })?;
        if bytes.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the download restarted from the beginning"));
        }
        self.sent += bytes.len() as u64;
        Ok(bytes.into())
    }
}
