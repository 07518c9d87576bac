//! Small files that end with a checksum, which detects damage and corrects a single flipped bit.
//!
//! The checksum is a CRC-64/XZ of the content. It follows the content as a newline, 64 characters that are a space for
//! 0 and a tab for 1, and another newline. A JSON file therefore stays valid for programs that know nothing of the
//! checksum, such as the running shims of release 0a461c7.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use crate::atomic_file::{self, Durability};

/// The number of bytes that the checksum adds to a file.
pub const CHECKSUM_BYTES: usize = 66;
/// The maximum size of a state file.
const BYTES_MAX: u64 = 64 << 20;
/// Only the owner may read a state file.
const MODE: u32 = 0o600;
/// The polynomial of CRC-64/XZ, in reflected form.
const POLYNOMIAL: u64 = 0xc96c_5795_d787_0f42;

/// The condition in which a readable file was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Integrity {
    /// The content matches its checksum.
    Intact,
    /// One bit of the file is wrong. The returned content is the original.
    Corrected,
    /// The file has no checksum.
    Unchecked,
}

/// Appends the checksum to a file's content.
pub fn with_checksum(mut content: Vec<u8>) -> Vec<u8> {
    content.extend(encode(crc(&content)));
    content
}

/// Replaces a file atomically and durably with `content` and its checksum. The file gets mode 0600.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    write_plain(path, &with_checksum(content.to_vec()))
}

/// Like [`write()`], but adds no checksum. It is for files whose format allows none.
pub fn write_plain(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let file = File::options().write(true).create(true).truncate(true).mode(MODE).open(&temporary)?;
    // A temporary file left by a crash would otherwise keep its old mode.
    file.set_permissions(Permissions::from_mode(MODE))?;
    atomic_file::finish(file, path, temporary.as_ref(), bytes, Durability::Durable)
}

/// Reads the content of a file that must have a checksum. Damage is an error of the kind
/// [`InvalidData`](io::ErrorKind::InvalidData) that names the file.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    match inspect(path)? {
        (_, Integrity::Unchecked) => Err(damaged(path, "it does not end with a checksum")),
        (content, _) => Ok(content),
    }
}

/// Like [`read`], but returns a file without a checksum as it is. The caller must parse the content strictly, because a
/// truncated file has no checksum either.
pub fn read_or_legacy(path: &Path) -> io::Result<Vec<u8>> {
    inspect(path).map(|(content, _)| content)
}

/// Like [`read_or_legacy`], and also returns the file's condition.
pub fn inspect(path: &Path) -> io::Result<(Vec<u8>, Integrity)> {
    // Most files fit, so they need one read.
    let mut bytes = Vec::with_capacity(4 << 10);
    File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(damaged(path, "it exceeds the size limit of 64 MiB"));
    }
    verify(bytes).ok_or_else(|| damaged(path, "its content does not match its checksum"))
}

/// Returns the error for a damaged file.
pub fn damaged(path: &Path, cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged: {cause}", path.display()))
}

/// Finds the value that differs from `bytes` in one bit and satisfies `is_original`. It tries every bit, so it suits
/// only short values.
pub fn correct_one_bit(bytes: &[u8], is_original: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let flipped = |bit: usize| {
        let mut candidate = bytes.to_vec();
        candidate[bit / 8] ^= 1 << (bit % 8);
        candidate
    };
    (0..bytes.len() * 8).map(flipped).find(|candidate| is_original(candidate))
}

/// Removes and checks the checksum. Returns `None` if the damage cannot be corrected.
fn verify(mut bytes: Vec<u8>) -> Option<(Vec<u8>, Integrity)> {
    let Some(length) = bytes.len().checked_sub(CHECKSUM_BYTES) else { return Some((bytes, Integrity::Unchecked)) };
    let (content, stored) = bytes.split_at_mut(length);
    let actual = crc(content);
    let integrity = match encode(actual).iter().zip(&*stored).filter(|(one, other)| one != other).count() {
        0 => Integrity::Intact,
        // The damage is in the checksum itself.
        1 => Integrity::Corrected,
        _ => {
            let Some(stored) = decode(stored) else { return Some((bytes, Integrity::Unchecked)) };
            let bit = flipped_bit(actual ^ stored, length * 8)?;
            content[bit / 8] ^= 1 << (bit % 8);
            Integrity::Corrected
        }
    };
    bytes.truncate(length);
    Some((bytes, integrity))
}

/// Locates the one bit, out of `bits`, whose flip changes the CRC by `difference`. A flip of the last bit changes the
/// CRC by the polynomial, and a flip of each earlier bit by one more shift of that value.
fn flipped_bit(difference: u64, bits: usize) -> Option<usize> {
    let differences = std::iter::successors(Some(POLYNOMIAL), |register| Some(shift(*register)));
    (0..bits).rev().zip(differences).find(|(_, caused)| *caused == difference).map(|(bit, _)| bit)
}

const fn shift(register: u64) -> u64 {
    (register >> 1) ^ if register & 1 == 1 { POLYNOMIAL } else { 0 }
}

fn crc(bytes: &[u8]) -> u64 {
    /// The result of eight shifts of each byte value.
    static TABLE: [u64; 256] = {
        let mut table = [0; 256];
        let mut byte = 0;
        while byte < table.len() {
            table[byte] = shift(shift(shift(shift(shift(shift(shift(shift(byte as u64))))))));
            byte += 1;
        }
        table
    };
    !bytes.iter().fold(u64::MAX, |register, byte| TABLE[usize::from(register as u8 ^ byte)] ^ (register >> 8))
}

fn encode(crc: u64) -> [u8; CHECKSUM_BYTES] {
    std::array::from_fn(|at| match at {
        1..=64 if (crc >> (64 - at)) & 1 == 1 => b'\t',
        1..=64 => b' ',
        _ => b'\n',
    })
}

fn decode(text: &[u8]) -> Option<u64> {
    let [b'\n', digits @ .., b'\n'] = text else { return None };
    digits.iter().try_fold(0, |crc, digit| matches!(digit, b' ' | b'\t').then(|| crc << 1 | u64::from(*digit == b'\t')))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const CONTENT: &[u8] = br#"{"version":1,"exit_code":0,"ended_at":1750000000000}"#;

    #[test]
    fn the_format_is_fixed() {
        assert_eq!(crc(b"123456789"), 0x995d_c9bb_df19_39fa, "the check value of CRC-64/XZ");
        let digits = format!("{:064b}", 0x995d_c9bb_df19_39fa_u64).replace('0', " ").replace('1', "\t");
        assert_eq!(with_checksum(b"123456789".to_vec()), format!("123456789\n{digits}\n").as_bytes());
    }

    #[test]
    fn every_single_flip_is_corrected() {
        let file = with_checksum(CONTENT.to_vec());
        assert_eq!(verify(file.clone()), Some((CONTENT.to_vec(), Integrity::Intact)));
        for bit in 0..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(verify(damaged), Some((CONTENT.to_vec(), Integrity::Corrected)), "bit {bit}");
        }
    }

    #[test]
    fn greater_damage_is_an_error_that_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        write(&path, CONTENT).unwrap();
        assert_eq!(read(&path).unwrap(), CONTENT);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, MODE);
        let good = fs::read(&path).unwrap();
        let mut two_flips = good.clone();
        two_flips[11] ^= 1;
        two_flips[25] ^= 1;
        for bytes in [&two_flips[..], &good[..good.len() - 1], &good[..20], &[0; 200], &[]] {
            fs::write(&path, bytes).unwrap();
            let error = read(&path).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            assert!(error.to_string().contains("state.json is damaged"), "{error}");
        }
    }

    #[test]
    fn files_of_the_release_are_returned_as_they_are() {
        let mut padded = CONTENT.to_vec();
        padded.resize(4_096, b' ');
        for file in [CONTENT.to_vec(), padded] {
            assert_eq!(verify(file.clone()), Some((file, Integrity::Unchecked)));
        }
    }
}
