//! Turns a backup of files into the archive of a volume, whose root is `.`.
//!
//! `restic dump` puts every entry below `data`, the directory that was backed up. That entry has the volume's own owner
//! and mode. Each path gets a prefix of the same length instead, so no size in the archive changes.

use super::contents::Contents;
use super::error::Error;

const OLD_ROOT: &[u8] = b"data";
const NEW_ROOT: &[u8] = b"././";
const BLOCK: usize = 512;
/// The fields of a tar header.
const SIZE: std::ops::Range<usize> = 124..136;
const CHECKSUM: std::ops::Range<usize> = 148..156;
const KIND: usize = 156;
const MAGIC: std::ops::Range<usize> = 257..263;
const PREFIX: usize = 345;
/// The maximum size of an entry's extended attributes and long names.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;

/// Rewrites the output of `restic dump ID /` as it arrives.
#[derive(Default)]
pub struct VolumeArchive {
    /// The part of a header and its extension that has arrived.
    held: Vec<u8>,
    /// The bytes of content that come before the next header.
    content_left: u64,
    /// The size of the next entry, if an extension has set it.
    next_size: Option<u64>,
    seen: Contents,
}

impl VolumeArchive {
    /// The directory that a backup must hold.
    pub const DIRECTORY: &str = "/data";

    /// Returns the bytes of the new archive that these bytes complete.
    ///
    /// # Errors
    ///
    /// Fails if the input is not a tar archive.
    pub fn push(&mut self, mut bytes: &[u8]) -> Result<Vec<u8>, Error> {
        let mut output = Vec::with_capacity(bytes.len());
        while !bytes.is_empty() {
            let wanted = if self.content_left > 0 { self.content_left } else { self.missing()? };
            let (part, rest) = bytes.split_at(bytes.len().min(usize::try_from(wanted).unwrap_or(usize::MAX)));
            bytes = rest;
            if self.content_left > 0 {
                self.content_left -= part.len() as u64;
                output.extend(part);
                continue;
            }
            self.held.extend(part);
            if self.missing()? == 0 {
                self.rewrite().ok_or_else(damaged)?;
                output.append(&mut self.held);
            }
        }
        Ok(output)
    }

    /// Checks that the archive so far is all that restic lists for the backup.
    ///
    /// # Errors
    ///
    /// Fails if an entry is missing or incomplete.
    pub fn verify(&self, listed: Contents) -> Result<(), Error> {
        if self.seen == listed && self.content_left == 0 && self.held.is_empty() {
            return Ok(());
        }
        Err(listed.mismatch(self.seen))
    }

    /// The number of bytes that the header and its extension still lack.
    fn missing(&self) -> Result<u64, Error> {
        let extension = match self.held.get(..BLOCK) {
            Some(header) if matches!(header[KIND], b'x' | b'L') => {
                size(header).filter(|size| *size <= EXTENSION_BYTES_MAX).ok_or_else(damaged)?
            }
            _ => 0,
        };
        Ok(BLOCK as u64 + extension.next_multiple_of(BLOCK as u64) - self.held.len() as u64)
    }

    fn rewrite(&mut self) -> Option<()> {
        let (header, extension) = self.held.split_at_mut(BLOCK);
        match header[KIND] {
            _ if header.iter().all(|byte| *byte == 0) => {}
            b'L' => replace_root(extension),
            b'x' => self.next_size = rewrite_records(extension.get_mut(..usize::try_from(size(header)?).ok()?)?)?,
            kind => {
                let size = if kind == b'K' { None } else { self.next_size.take() }.or_else(|| size(header))?;
                self.content_left = size.checked_next_multiple_of(BLOCK as u64)?;
                if kind != b'K' {
                    self.seen.add(size);
                }
                let start = if header[MAGIC] == *b"ustar\0" && header[PREFIX] != 0 { PREFIX } else { 0 };
                replace_root(&mut header[start..]);
                header[CHECKSUM].fill(b' ');
                let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
                header[CHECKSUM].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
            }
        }
        Some(())
    }
}

/// Rewrites the path among PAX records, which have the form `LENGTH KEY=VALUE\n`. Returns their `size`, if any.
fn rewrite_records(mut records: &mut [u8]) -> Option<Option<u64>> {
    let mut size = None;
    while !records.is_empty() {
        let digits = records.iter().position(|byte| *byte == b' ')?;
        let length: usize = str::from_utf8(&records[..digits]).ok()?.parse().ok()?;
        let (record, rest) = records.split_at_mut_checked(length)?;
        let pair = record.get_mut(digits + 1..)?;
        if pair.starts_with(b"path=") {
            replace_root(&mut pair[b"path=".len()..]);
        } else if let Some(number) = pair.strip_prefix(b"size=") {
            size = Some(str::from_utf8(number).ok()?.trim_end().parse().ok()?);
        }
        records = rest;
    }
    Some(size)
}

fn replace_root(path: &mut [u8]) {
    if path.starts_with(OLD_ROOT) {
        path[..NEW_ROOT.len()].copy_from_slice(NEW_ROOT);
    }
}

/// The size in a header, which is in octal, or in binary if its first bit is set.
fn size(header: &[u8]) -> Option<u64> {
    let field = &header[SIZE];
    if field[0] & 0x80 != 0 {
        return Some(u64::from_be_bytes(field[4..].try_into().ok()?));
    }
    u64::from_str_radix(str::from_utf8(field).ok()?.trim_matches([' ', '\0']), 8).ok()
}

fn damaged() -> Error {
    Error::other("restic did not produce a valid archive; check the repository with `restic check`")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &str, kind: u8, size: usize) -> Vec<u8> {
        let mut header = vec![0; BLOCK];
        header[..name.len()].copy_from_slice(name.as_bytes());
        header[SIZE].copy_from_slice(format!("{size:011o}\0").as_bytes());
        header[KIND] = kind;
        header
    }

    fn padded(text: &str) -> Vec<u8> {
        let mut bytes = text.as_bytes().to_vec();
        bytes.resize(text.len().next_multiple_of(BLOCK), 0);
        bytes
    }

    #[test]
    fn content_that_looks_like_a_header_is_unchanged() {
        // The size of a file above 8 GiB is only in its extension.
        let (records, content) = ("12 size=512\n15 path=data/a\n", header("data/inner", b'0', 0));
        let parts = [header("x", b'x', records.len()), padded(records), header("data/a", b'0', 0), content.clone()];
        let input = [parts.concat(), header("data/b", b'0', 0), vec![0; 2 * BLOCK]].concat();
        for step in [1, 500, input.len()] {
            let mut archive = VolumeArchive::default();
            let output: Vec<u8> = input.chunks(step).flat_map(|part| archive.push(part).unwrap()).collect();
            let blocks: Vec<&[u8]> = output.chunks(BLOCK).collect();
            assert_eq!((output.len(), blocks[3]), (input.len(), &content[..]));
            assert_eq!(blocks[1], padded("12 size=512\n15 path=././/a\n"));
            assert!(blocks[2].starts_with(b"././/a") && blocks[4].starts_with(b"././/b"));
        }
        assert!(VolumeArchive::default().push(&[b'z'; BLOCK]).is_err());
    }
}
