//! SHA-256 digests, and verification of blobs while they are written to disk.

use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use rialto_data::base::ids::{hex, unhex};
// Unlike `sha2`, `ring` uses vector instructions on processors without SHA instructions.
use ring::digest::{self, Context, SHA256};

use super::ImageError;

/// The size of the buffer through which a blob is received.
const COPY_BYTES: usize = 256 << 10;

/// A SHA-256 digest. Its text form is `sha256:` followed by 64 hexadecimal digits.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest([u8; 32]);

impl Digest {
    /// Parses `sha256:HEX`. Returns `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        Self::from_hex(text.strip_prefix("sha256:")?)
    }

    /// Parses 64 hexadecimal digits. Only lower case is accepted, so that each digest has one spelling.
    pub fn from_hex(text: &str) -> Option<Self> {
        let lower = !text.bytes().any(|byte| byte.is_ascii_uppercase());
        lower.then(|| unhex(text)?.try_into().ok().map(Self)).flatten()
    }

    /// Computes the digest of `bytes`.
    pub fn of(bytes: &[u8]) -> Self {
        Self::computed(digest::digest(&SHA256, bytes))
    }

    fn computed(digest: digest::Digest) -> Self {
        Self(digest.as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
    }

    /// Returns the digest's position on the hash ring: its first eight bytes.
    pub fn ring(&self) -> u64 {
        self.0.iter().take(8).fold(0, |ring, byte| ring << 8 | u64::from(*byte))
    }

    /// Returns the 64 hexadecimal digits.
    pub fn hex(&self) -> String {
        hex(&self.0)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", &self.hex()[..12])
    }
}

/// Counts and hashes the bytes that are read or written through it.
pub struct Hashing<T> {
    pub inner: T,
    hash: Context,
    pub bytes: u64,
}

impl<T> Hashing<T> {
    pub fn new(inner: T) -> Self {
        Self { inner, hash: Context::new(&SHA256), bytes: 0 }
    }

    /// Returns the digest of all bytes so far.
    pub fn digest(&self) -> Digest {
        Digest::computed(self.hash.clone().finish())
    }
}

impl<T: Read> Read for Hashing<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hash.update(&buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }
}

impl<T: Write> Write for Hashing<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(buffer)?;
        self.hash.update(&buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Copies at most `bytes_max` bytes into a new file and verifies their digest. Returns the number of bytes.
pub fn receive(from: &mut dyn Read, to: &Path, digest: &Digest, bytes_max: u64) -> Result<u64, ImageError> {
    let mut file = Hashing::new(File::create(to)?);
    io::copy(&mut BufReader::with_capacity(COPY_BYTES, from.take(bytes_max.saturating_add(1))), &mut file)?;
    check(&file, digest, bytes_max)?;
    file.inner.sync_all()?;
    Ok(file.bytes)
}

/// Verifies the size and digest of the received bytes.
pub fn check<T>(file: &Hashing<T>, digest: &Digest, bytes_max: u64) -> Result<(), ImageError> {
    if file.bytes > bytes_max {
        return Err(ImageError::Invalid(format!("blob {digest} is larger than its limit of {bytes_max} bytes")));
    }
    let found = file.digest();
    if found != *digest {
        return Err(ImageError::Invalid(format!("blob {digest} is corrupt: its content has the digest {found}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_has_one_spelling() {
        let digest = Digest::of(b"");
        assert_eq!(digest.hex(), "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
        assert_eq!(Digest::parse(&digest.to_string()), Some(digest.clone()));
        for bad in ["", "sha256:", "sha512:00", "sha256:../../x", &digest.to_string().to_uppercase(), &digest.hex()] {
            assert_eq!(Digest::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_wrong_digest_or_size_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("blob");
        assert_eq!(receive(&mut &b"abc"[..], &to, &Digest::of(b"abc"), 3).unwrap(), 3);
        assert!(receive(&mut &b"abd"[..], &to, &Digest::of(b"abc"), 3).is_err());
        assert!(receive(&mut &b"abc"[..], &to, &Digest::of(b"abc"), 2).is_err());
    }
}
