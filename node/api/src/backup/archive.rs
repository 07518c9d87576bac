//! The tar archive that a scheduled backup stores. It is written and read as a stream.
//!
//! | Entry, in this order | Contents |
//! |---|---|
//! | `index.json` | The [`Index`], with the archive's format version |
//! | `cluster.backup` | A backup file without shipped content |
//! | `images/NAMESPACE/HEX` | The blobs of images and of shipped content, named by their SHA-256 digests |
//!
//! The repository encrypts the archive. The blobs are unchanged and sorted, so that it stores each of them once.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};

use super::{BackupError, FILE_BYTES_MAX};

/// The archive's name in a repository.
pub const NAME: &str = "cluster.tar";
/// The end of an archive.
pub const END: [u8; 2 * BLOCK] = [0; 2 * BLOCK];

const FORMAT: u16 = 1;
const INDEX: &str = "index.json";
const STATE: &str = "cluster.backup";
const BLOCK: usize = 512;
const INDEX_BYTES_MAX: u64 = 64 << 20;

/// The images in an archive.
#[derive(Debug, Serialize, Deserialize)]
pub struct Index {
    format: u16,
    #[serde(default)]
    pub images: Vec<Image>,
    /// The total size of their blobs.
    #[serde(default)]
    pub bytes: u64,
}

/// One image, or one version of shipped content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub namespace: String,
    pub name: String,
    pub digest: String,
}

/// The entries before the blobs, without the content of `cluster.backup`, which has `state_bytes`.
pub fn head(images: Vec<Image>, bytes: u64, state_bytes: u64) -> io::Result<Vec<u8>> {
    let index = serde_json::to_vec(&Index { format: FORMAT, images, bytes })?;
    let length = index.len() as u64;
    Ok([header(INDEX, length)?, index, padding(length), header(STATE, state_bytes)?].concat())
}

/// The start of a blob's entry.
pub fn blob_header(namespace: &str, digest: &str, bytes: u64) -> io::Result<Vec<u8>> {
    header(&format!("images/{namespace}/{}", digest.trim_start_matches("sha256:")), bytes)
}

/// What follows the content of an entry of this size.
pub fn padding(bytes: u64) -> Vec<u8> {
    vec![0; (BLOCK - (bytes % BLOCK as u64) as usize) % BLOCK]
}

fn header(path: &str, bytes: u64) -> io::Result<Vec<u8>> {
    let mut header = tar::Header::new_ustar();
    header.set_path(path)?;
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(bytes);
    header.set_cksum();
    Ok(header.as_bytes().to_vec())
}

/// Whether a file with these first bytes is such an archive.
pub fn is_archive(start: &[u8]) -> bool {
    start.starts_with(INDEX.as_bytes())
}

/// Reads an archive.
pub struct Reader<R> {
    input: R,
    pub index: Index,
}

impl<R: Read> Reader<R> {
    /// Reads up to the blobs. Also returns the backup file.
    pub fn open(mut input: R) -> Result<(Self, Vec<u8>), BackupError> {
        let index = serde_json::from_slice::<Index>(&whole(&mut input, INDEX, INDEX_BYTES_MAX)?);
        let index = index.map_err(|_| BackupError::Damaged("cannot parse its index".into()))?;
        if index.format != FORMAT {
            return Err(BackupError::Format(index.format));
        }
        let state = whole(&mut input, STATE, FILE_BYTES_MAX)?;
        Ok((Self { input, index }, state))
    }

    /// Passes the next blob to `store`, with its namespace and its digest. Returns `None` at the end of the archive.
    pub fn next_blob<T>(
        &mut self,
        store: impl FnOnce(&str, &str, &mut dyn Read) -> T,
    ) -> Result<Option<T>, BackupError> {
        let Some((path, bytes)) = next_header(&mut self.input)? else {
            // The source reports its last errors at its own end.
            io::copy(&mut self.input, &mut io::sink())?;
            return Ok(None);
        };
        let named = path.strip_prefix("images/").and_then(|rest| rest.split_once('/'));
        let (namespace, hex) = named.ok_or_else(|| BackupError::Damaged("it has an unknown entry".into()))?;
        let mut content = self.input.by_ref().take(bytes);
        let stored = store(namespace, &format!("sha256:{hex}"), &mut content);
        io::copy(&mut content, &mut io::sink())?;
        fill(&mut self.input, &mut padding(bytes))?;
        Ok(Some(stored))
    }
}

/// Reads the next entry, which must have this name.
fn whole(input: &mut impl Read, name: &str, bytes_max: u64) -> Result<Vec<u8>, BackupError> {
    let found = next_header(input)?.filter(|(path, bytes)| path == name && *bytes <= bytes_max);
    let (_, bytes) = found.ok_or_else(|| BackupError::Damaged(format!("it lacks {name}")))?;
    let mut content = vec![0; bytes as usize];
    fill(input, &mut content)?;
    fill(input, &mut padding(bytes))?;
    Ok(content)
}

/// The path and the size of the next entry, or `None` at the end.
fn next_header(input: &mut impl Read) -> Result<Option<(String, u64)>, BackupError> {
    let mut block = [0; BLOCK];
    fill(input, &mut block)?;
    if block == [0; BLOCK] {
        return Ok(None);
    }
    let header = tar::Header::from_byte_slice(&block);
    let bytes = header.entry_size().map_err(|_| BackupError::Damaged("it is not a tar archive".into()))?;
    Ok(Some((String::from_utf8_lossy(&header.path_bytes()).into_owned(), bytes)))
}

fn fill(input: &mut impl Read, buffer: &mut [u8]) -> Result<(), BackupError> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => BackupError::Damaged("it is truncated".into()),
        _ => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blobs_of(archive: &[u8]) -> Result<Vec<(String, u64)>, BackupError> {
        let (mut reader, state) = Reader::open(archive)?;
        assert_eq!((&state[..], reader.index.bytes), (&b"state"[..], 1_024));
        let mut blobs = Vec::new();
        // A blob that is read only in part does not disturb the next one.
        let store = |namespace: &str, digest: &str, content: &mut dyn Read| {
            (format!("{namespace} {digest}"), io::copy(&mut content.take(600), &mut io::sink()).unwrap())
        };
        while let Some(blob) = reader.next_blob(store)? {
            blobs.push(blob);
        }
        Ok(blobs)
    }

    #[test]
    fn an_archive_is_read_only_if_it_is_complete() {
        let (namespace, digest) = ("n".repeat(63), format!("sha256:{}", "a".repeat(64)));
        let mut archive = [head(Vec::new(), 1_024, 5).unwrap(), b"state".to_vec(), padding(5)].concat();
        for bytes in [1_024, 7] {
            let header = blob_header(&namespace, &digest, bytes).unwrap();
            archive.extend([header, vec![1; bytes as usize], padding(bytes)].concat());
        }
        let entries = archive.len();
        archive.extend(END);
        let name = format!("{namespace} {digest}");
        assert!(is_archive(&archive));
        assert_eq!(blobs_of(&archive).unwrap(), [(name.clone(), 600), (name, 7)]);
        assert_eq!(tar::Archive::new(&archive[..]).entries().unwrap().map(Result::unwrap).count(), 4);
        for length in (0..=entries).step_by(128) {
            assert!(matches!(blobs_of(&archive[..length]), Err(BackupError::Damaged(_))), "{length}");
        }
        archive[BLOCK + br#"{"format":"#.len()] = b'2';
        assert!(matches!(blobs_of(&archive), Err(BackupError::Format(2))));
    }
}
