//! The packages on this machine's disk, each named by its SHA-512.

use std::cmp::Reverse;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use rialto_operations::upgrade::{PACKAGE_BYTES_MAX, PACKAGES_MAX};
use sha2::{Digest, Sha512};
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio::time::timeout;

/// A further file displaces the oldest.
const FILES_MAX: usize = 2 * PACKAGES_MAX;
/// How long an upload may wait for its upgrade.
const UNUSED_MAX: Duration = Duration::from_secs(3_600);
/// The longest pause in a transfer.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The directory of the packages. It exists only after the first upload.
#[derive(Debug)]
pub struct Store(PathBuf);

impl Store {
    pub fn of(data: &Path) -> Self {
        Self(crate::trial::directory(data).join("packages"))
    }

    /// The path of a stored package.
    pub fn find(&self, digest: &str) -> Option<PathBuf> {
        let is_digest = digest.len() == 128 && digest.bytes().all(|digit| digit.is_ascii_hexdigit());
        is_digest.then(|| self.0.join(digest)).filter(|path| path.is_file())
    }

    /// Stores a file durably, and returns its digest. It stores nothing if that differs from `expected`.
    pub async fn add(
        &self,
        chunks: impl Stream<Item = io::Result<Bytes>>,
        expected: Option<&str>,
    ) -> io::Result<String> {
        fs::create_dir_all(&self.0)?;
        self.files().iter().skip(FILES_MAX - 1).for_each(|(_, path)| drop(fs::remove_file(path)));
        let (file, temporary) = tempfile::NamedTempFile::new_in(&self.0)?.into_parts();
        let mut file = BufWriter::with_capacity(1 << 20, tokio::fs::File::from_std(file));
        let (mut chunks, mut hash, mut length) = (pin!(chunks), Sha512::new(), 0);
        while let Some(chunk) = timeout(SILENCE_MAX, chunks.next()).await? {
            let chunk = chunk?;
            length += chunk.len() as u64;
            if length > PACKAGE_BYTES_MAX {
                let message = format!("it is larger than {} GiB", PACKAGE_BYTES_MAX >> 30);
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            hash.update(&chunk);
            file.write_all(&chunk).await?;
        }
        let digest = format!("{:x}", hash.finalize());
        if expected.is_some_and(|expected| expected != digest) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its content does not match its digest"));
        }
        file.flush().await?;
        file.get_ref().sync_all().await?;
        temporary.persist(self.0.join(&digest))?;
        Ok(digest)
    }

    /// Deletes old uploads and the packages of an upgrade that has `ended`, unless they are `needed`. A package that was
    /// written after `used_until` belongs to the next upgrade.
    pub fn sweep(&self, ended: &[String], used_until: SystemTime, needed: &[String]) {
        for (Reverse(written), path) in self.files() {
            let is_among = |digests: &[String]| digests.iter().any(|digest| path.ends_with(digest));
            let has_served = is_among(ended) && written <= used_until;
            if !is_among(needed) && (has_served || written.elapsed().is_ok_and(|age| age > UNUSED_MAX)) {
                let _ = fs::remove_file(&path);
            }
        }
    }

    /// All files, the newest first.
    fn files(&self) -> Vec<(Reverse<SystemTime>, PathBuf)> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let dated = |entry: fs::DirEntry| Some((Reverse(entry.metadata().ok()?.modified().ok()?), entry.path()));
        let mut files: Vec<_> = entries.filter_map(dated).collect();
        files.sort();
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn add(store: &Store, text: &str, expected: Option<&str>) -> io::Result<String> {
        store.add(futures::stream::iter(text.bytes().map(|byte| Ok(Bytes::from(vec![byte])))), expected).await
    }

    #[tokio::test]
    async fn a_package_is_stored_under_its_digest_until_its_upgrade_ends() {
        let data = tempfile::tempdir().unwrap();
        let store = Store::of(data.path());
        let digests = [add(&store, "abc", None).await.unwrap(), add(&store, "other", None).await.unwrap()];
        assert!(digests[0].starts_with("ddaf35a193617aba"), "the example of FIPS 180");
        assert!(add(&store, "abd", Some(&digests[0])).await.is_err());
        assert_eq!(fs::read(store.find(&digests[0]).unwrap()).unwrap(), b"abc");
        assert_eq!(store.find(&format!("../packages/{}", digests[0])), None);
        store.sweep(&digests, SystemTime::UNIX_EPOCH, &[]);
        assert_eq!(store.files().len(), 2, "a new upload waits for its upgrade");
        store.sweep(&digests, SystemTime::now(), &digests[1..]);
        assert_eq!(digests.map(|digest| store.find(&digest).is_some()), [false, true]);
        for number in 0..2 * FILES_MAX {
            add(&store, &number.to_string(), None).await.unwrap();
        }
        assert_eq!(store.files().len(), FILES_MAX);
    }
}
