//! Verifies blobs when they are read from disk. A damaged blob is deleted, so that it is fetched again.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use futures::StreamExt;
use nix::libc;
use tokio_util::io::ReaderStream;

use super::blob::{Digest, Hashing};
use super::fetch::Bytes;
use super::{DOCUMENT_BYTES_MAX, ImageError, Images, blocking};

/// A blob up to this size is verified before it is served. Hashing a larger one would time out the peer's request.
const VERIFIED_FIRST_BYTES_MAX: u64 = 32 << 20;

impl Images {
    /// Returns the exact bytes of the manifest or index that a name refers to.
    pub fn manifest(&self, name: &str) -> Option<Vec<u8>> {
        self.document(&Digest::parse(&self.get(name)?.digest)?)
    }

    /// Verifies a blob and returns its path. Returns `None` if the blob is missing or damaged, or if `digest` is
    /// invalid. Blocks.
    pub fn blob(&self, digest: &str) -> Option<PathBuf> {
        let digest = Digest::parse(digest)?;
        self.verify_blob(&digest).ok()?.then(|| self.blob_file(&digest))
    }

    /// Opens a blob for another peer, and returns its size and content. Returns `None` if the store does not have it.
    #[doc(hidden)]
    pub async fn serve_blob(&self, digest: &str) -> Result<Option<(u64, Bytes)>, ImageError> {
        let Some(digest) = Digest::parse(digest).filter(|digest| self.has_blob(digest)) else { return Ok(None) };
        let path = self.blob_file(&digest);
        let file = tokio::fs::File::open(&path).await?;
        let bytes = file.metadata().await?.len();
        let data = ReaderStream::with_capacity(file, 256 << 10).boxed();
        if bytes > VERIFIED_FIRST_BYTES_MAX {
            return Ok(Some((bytes, self.verifying(digest, data))));
        }
        let images = self.clone();
        match blocking(move || Ok(images.verify_blob(&digest)?)).await? {
            true => Ok(Some((bytes, data))),
            false => Err(lost(&path)),
        }
    }

    /// Wraps the content of a blob. The last chunk is withheld until the digest matches, so a reader never receives a
    /// damaged blob completely.
    pub(super) fn verifying(&self, digest: Digest, data: Bytes) -> Bytes {
        let state = (self.clone(), digest, data, Hashing::new(io::sink()), None::<bytes::Bytes>);
        let chunks = futures::stream::unfold(Some(state), |state| async move {
            let (images, digest, mut data, mut seen, mut withheld) = state?;
            let error = loop {
                match data.next().await {
                    Some(Ok(chunk)) => {
                        let _ = seen.write_all(&chunk);
                        if let Some(previous) = withheld.replace(chunk) {
                            return Some((Ok(previous), Some((images, digest, data, seen, withheld))));
                        }
                    }
                    Some(Err(error)) => break error,
                    None if seen.digest() == digest => return Some((Ok(withheld?), None)),
                    None => break io::Error::other(lost(&images.blob_file(&digest))),
                }
            };
            let _ = blocking(move || Ok(images.verify_blob(&digest)?)).await;
            Some((Err(error), None))
        });
        chunks.boxed()
    }

    /// Reads and verifies a manifest, index or configuration. Returns `None` if it is missing or damaged.
    pub(super) fn document(&self, digest: &Digest) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = File::open(self.blob_file(digest)).ok()?.take(DOCUMENT_BYTES_MAX).read_to_end(&mut bytes);
        if read.is_ok() && Digest::of(&bytes) == *digest {
            return Some(bytes);
        }
        // The blob may also be intact and too large for a document.
        let _ = self.verify_blob(digest);
        None
    }

    /// Returns whether a blob is present and intact. Deletes it if it is damaged.
    pub(super) fn verify_blob(&self, digest: &Digest) -> io::Result<bool> {
        let path = self.blob_file(digest);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            file => file?,
        };
        let mut seen = Hashing::new(io::sink());
        match io::copy(&mut BufReader::with_capacity(256 << 10, &file), &mut seen) {
            Ok(_) if seen.digest() == *digest => return Ok(true),
            Err(error) if !is_media_error(&error) => return Err(error),
            _ => {}
        }
        // Another thread may have replaced the file in the meantime.
        let inode = file.metadata()?.ino();
        if fs::metadata(&path).is_ok_and(|now| now.ino() == inode) && fs::remove_file(&path).is_ok() {
            tracing::warn!(file = %path.display(), "deleted a damaged image blob; it will be fetched again");
            self.0.damage.notify_one();
        }
        Ok(false)
    }
}

/// Returns the error for a file of the store that is damaged, or that was deleted for that reason.
pub(super) fn lost(file: &Path) -> ImageError {
    ImageError::Missing(format!(
        "{} is damaged or missing; unless another machine has the image, restore it with `rialto image pull` or \
         `rialto image import`",
        file.display()
    ))
}

/// Returns whether the disk or the file system reported damage, as opposed to a lack of memory or descriptors.
pub(super) fn is_media_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN))
}
