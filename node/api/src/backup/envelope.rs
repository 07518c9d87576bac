//! The encryption of a backup file. No other module uses Argon2.
//!
//! | Bytes | Contents; numbers are big-endian |
//! |---|---|
//! | 8 | `RIALTOBK` |
//! | 2 | The format version |
//! | 12 | The Argon2id costs: memory in KiB, passes and lanes (RFC 9106) |
//! | 16 | The salt |
//! | 24 | The nonce |
//! | 8 | The length of the ciphertext |
//! | n | The XChaCha20-Poly1305 ciphertext, with all bytes above as associated data |
//! | 32 | The BLAKE3 hash of all bytes above |
//!
//! The cipher alone cannot tell a damaged file from a wrong passphrase. The hash does, and it identifies the backup.

use argon2::{Algorithm, Argon2, Block, Params, Version};
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use rialto_node_base::identity::random;

use super::BackupError;

/// The maximum size of a backup file, and of its contents before compression.
pub const FILE_BYTES_MAX: u64 = 1 << 30;

const MAGIC: &[u8; 8] = b"RIALTOBK";
const FORMAT: u16 = 1;
const HEADER_BYTES: usize = 70;
const TAG_BYTES: usize = 16;
const HASH_BYTES: usize = 32;

/// The Argon2id costs: memory in KiB, passes and lanes.
type Costs = [u32; 3];
/// The costs of a new backup: the second recommendation of RFC 9106, section 4.
const COSTS: Costs = [64 << 10, 3, 4];
/// The highest costs that a file may demand.
const COSTS_MAX: Costs = [1 << 20, 16, 64];

/// A key that encrypts one backup.
pub struct Key {
    costs: Costs,
    salt: [u8; 16],
    cipher: XChaCha20Poly1305,
}

impl Key {
    /// Derives a key with a new salt. This blocks for a fraction of a second.
    pub fn new(passphrase: &[u8]) -> Result<Self, BackupError> {
        Self::derive(passphrase, COSTS, random()?)
    }

    /// Like [`Key::new`], with the lowest costs. It is for tests only.
    #[doc(hidden)]
    pub fn weak(passphrase: &[u8]) -> Self {
        Self::derive(passphrase, [8, 1, 1], random().unwrap()).unwrap()
    }

    fn derive(passphrase: &[u8], costs: Costs, salt: [u8; 16]) -> Result<Self, BackupError> {
        let invalid = |error: argon2::Error| BackupError::Damaged(format!("invalid key derivation: {error}"));
        let [memory_kib, passes, lanes] = costs;
        let params = Params::new(memory_kib, passes, lanes, None).map_err(invalid)?;
        let (memory, mut key) = (vec![Block::new(); params.block_count()], [0; 32]);
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon2.hash_password_into_with_memory(passphrase, &salt, &mut key, memory).map_err(invalid)?;
        Ok(Self { costs, salt, cipher: XChaCha20Poly1305::new(&key.into()) })
    }

    /// Encrypts `plaintext` and returns the whole file.
    pub(super) fn seal(self, plaintext: &[u8]) -> Result<Vec<u8>, BackupError> {
        let (nonce, length): ([u8; 24], _) = (random()?, plaintext.len() + TAG_BYTES);
        if (HEADER_BYTES + length + HASH_BYTES) as u64 > FILE_BYTES_MAX {
            return Err(BackupError::TooLarge);
        }
        let mut file = MAGIC.to_vec();
        file.extend(FORMAT.to_be_bytes());
        file.extend(self.costs.iter().flat_map(|cost| cost.to_be_bytes()));
        file.extend(self.salt);
        file.extend(nonce);
        file.extend((length as u64).to_be_bytes());
        let ciphertext = self.cipher.encrypt(XNonce::from_slice(&nonce), Payload { msg: plaintext, aad: &file });
        file.extend(ciphertext.map_err(|_| BackupError::TooLarge)?);
        let hash = blake3::hash(&file);
        file.extend(hash.as_bytes());
        Ok(file)
    }
}

/// A backup file that is complete and undamaged, but still encrypted.
pub struct Envelope<'a> {
    costs: Costs,
    salt: [u8; 16],
    nonce: [u8; 24],
    header: &'a [u8],
    ciphertext: &'a [u8],
    hash: blake3::Hash,
}

impl<'a> Envelope<'a> {
    /// Checks everything that needs no passphrase.
    pub fn parse(file: &'a [u8]) -> Result<Self, BackupError> {
        if !file.starts_with(MAGIC) {
            return Err(BackupError::NotABackup);
        }
        let truncated = |expected: u64| BackupError::Truncated { found: file.len() as u64, expected };
        let mut rest = &file[MAGIC.len()..];
        let short = || BackupError::Damaged("it is truncated within its header".into());
        let format = u16::from_be_bytes(take(&mut rest).ok_or_else(short)?);
        if format != FORMAT {
            return Err(BackupError::Format(format));
        }
        let mut costs = [0; 3];
        for cost in &mut costs {
            *cost = u32::from_be_bytes(take(&mut rest).ok_or_else(short)?);
        }
        let (salt, nonce) = (take(&mut rest).ok_or_else(short)?, take(&mut rest).ok_or_else(short)?);
        let length = u64::from_be_bytes(take(&mut rest).ok_or_else(short)?);
        let expected = length.saturating_add((HEADER_BYTES + HASH_BYTES) as u64);
        if (file.len() as u64) < expected {
            return Err(truncated(expected));
        }
        let (covered, stored_hash) = file.split_at(file.len() - HASH_BYTES);
        let hash = blake3::hash(covered);
        if file.len() as u64 != expected || hash.as_bytes() != stored_hash {
            return Err(BackupError::Damaged("its checksum does not match".into()));
        }
        if costs.iter().zip(COSTS_MAX).any(|(cost, most)| *cost > most) {
            return Err(BackupError::Damaged("its key derivation exceeds the limits".into()));
        }
        let (header, ciphertext) = covered.split_at(HEADER_BYTES);
        Ok(Self { costs, salt, nonce, header, ciphertext, hash })
    }

    /// An identifier that only copies of this backup share.
    pub fn id(&self) -> String {
        self.hash.to_hex().to_string()
    }

    pub(super) fn open(&self, passphrase: &[u8]) -> Result<Vec<u8>, BackupError> {
        let key = Key::derive(passphrase, self.costs, self.salt)?;
        let payload = Payload { msg: self.ciphertext, aad: self.header };
        key.cipher.decrypt(XNonce::from_slice(&self.nonce), payload).map_err(|_| BackupError::Passphrase)
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(file: &[u8], passphrase: &[u8]) -> Result<Vec<u8>, BackupError> {
        Envelope::parse(file)?.open(passphrase)
    }

    /// Replaces the hash, as someone who modifies the file on purpose would.
    fn rehashed(mut file: Vec<u8>) -> Vec<u8> {
        file.truncate(file.len() - HASH_BYTES);
        let hash = blake3::hash(&file);
        [&file[..], hash.as_bytes()].concat()
    }

    #[test]
    fn only_the_passphrase_opens_a_backup() {
        let file = Key::weak(b"right").seal(b"the plaintext").unwrap();
        assert_eq!(open(&file, b"right").unwrap(), b"the plaintext");
        assert!(matches!(open(&file, b"wrong"), Err(BackupError::Passphrase)));
        assert!(!file.windows(9).any(|part| part == b"plaintext"));
    }

    #[test]
    fn no_damage_is_accepted_or_blamed_on_the_passphrase() {
        let file = Key::weak(b"right").seal(b"the plaintext").unwrap();
        let flipped = (0..file.len() * 8).map(|bit| {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            damaged
        });
        let cut = (0..file.len()).map(|length| file[..length].to_vec());
        for damaged in flipped.chain(cut).chain([[&file[..], b"\n"].concat()]) {
            assert!(!matches!(open(&damaged, b"right"), Ok(_) | Err(BackupError::Passphrase)), "{damaged:?}");
        }
        assert!(matches!(open(&file[..file.len() - 1], b"right"), Err(BackupError::Truncated { .. })));
    }

    #[test]
    fn a_modified_file_with_a_matching_hash_is_rejected() {
        let file = Key::weak(b"right").seal(b"the plaintext").unwrap();
        let changed = |at: usize, byte: u8| {
            let mut file = file.clone();
            file[at] ^= byte;
            open(&rehashed(file), b"right")
        };
        assert!(matches!(changed(HEADER_BYTES, 1), Err(BackupError::Passphrase)));
        assert!(matches!(changed(MAGIC.len() + 1, 3), Err(BackupError::Format(2))));
        assert!(matches!(changed(MAGIC.len() + 2, 0xff), Err(BackupError::Damaged(_))), "terabytes of memory");
    }
}
