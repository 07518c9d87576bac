//! This peer's key pair and cluster membership. Both are stored only in the data directory.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use rialto_data::base::ids::{ClusterId, PeerId};
use rialto_data::ledger::record::{Signature, Stored};
use rialto_data::wire;
use rialto_storage::state_file;
use serde::{Deserialize, Serialize};

pub const KEY_FILE: &str = "identity.key";
pub const CLUSTER_FILE: &str = "cluster.cbor";

/// The reason why an identity could not be loaded or created.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{0}: {1}")]
    Io(PathBuf, #[source] io::Error),
    #[error("{0} is not a valid identity key: it has {1} bytes instead of 32")]
    Length(PathBuf, usize),
    #[error("cannot parse {0}: {1}")]
    Unreadable(PathBuf, String),
}

/// A peer's ed25519 key pair.
#[derive(Clone)]
pub struct Identity {
    key: SigningKey,
    peer: PeerId,
}

impl Identity {
    /// Derives the identity from a 32-byte secret key.
    pub fn from_secret(secret: [u8; 32]) -> Self {
        let key = SigningKey::from_bytes(&secret);
        let peer = PeerId(key.verifying_key().to_bytes());
        Self { key, peer }
    }

    /// Loads `identity.key` from the data directory, creating it if it is missing.
    pub fn load_or_create(data: &Path) -> Result<Self, IdentityError> {
        let path = data.join(KEY_FILE);
        let failed = |error| IdentityError::Io(path.clone(), error);
        let mut file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let secret = random().map_err(failed)?;
                state_file::write_plain(&path, &secret).map_err(failed)?;
                return Ok(Self::from_secret(secret));
            }
            Err(error) => return Err(failed(error)),
        };
        let mode = file.metadata().map_err(failed)?.permissions().mode();
        if mode & 0o077 != 0 {
            tracing::warn!(path = %path.display(), "the identity key was accessible to other users; setting its mode to 0600");
            file.set_permissions(fs::Permissions::from_mode(0o600)).map_err(failed)?;
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(failed)?;
        let secret = bytes.as_slice().try_into().map_err(|_| IdentityError::Length(path, bytes.len()))?;
        Ok(Self::from_secret(secret))
    }

    /// Returns the public key, which is the peer's id.
    pub fn peer(&self) -> PeerId {
        self.peer
    }

    /// Signs a hash.
    pub fn sign(&self, hash: &[u8; 32]) -> Signature {
        Signature(self.key.sign(hash).to_bytes())
    }

    /// Whether `peer` signed `hash`. Weak keys and malleable signatures are rejected, so that all peers agree on the
    /// result (RFC 8032 leaves this open).
    pub fn verify(peer: &PeerId, hash: &[u8; 32], signature: &Signature) -> bool {
        let signature = ed25519_dalek::Signature::from_bytes(&signature.0);
        VerifyingKey::from_bytes(&peer.0).is_ok_and(|key| key.verify_strict(hash, &signature).is_ok())
    }

    /// Returns this key in X25519 form, for opening sealed boxes.
    pub(crate) fn agreement_key(&self) -> crypto_box::SecretKey {
        crypto_box::SecretKey::from(self.key.to_scalar_bytes())
    }

    /// Returns a peer's public key in X25519 form, or `None` if its id is not a valid key.
    pub(crate) fn agreement_key_of(peer: &PeerId) -> Option<crypto_box::PublicKey> {
        let key = VerifyingKey::from_bytes(&peer.0).ok()?;
        Some(crypto_box::PublicKey::from(key.to_montgomery().to_bytes()))
    }

    /// Returns the secret key, for the mesh handshake.
    #[doc(hidden)]
    pub fn secret(&self) -> [u8; 32] {
        self.key.to_bytes()
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "identity of {:?}", self.peer)
    }
}

/// The contents of `cluster.cbor`: the cluster that the data directory belongs to, and the proof of membership.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClusterMembership {
    pub cluster: ClusterId,
    /// Set on the founder only: the nonce that, with its key, derives the cluster id.
    #[serde(default)]
    pub founding: Option<[u8; 16]>,
    /// Set on a machine that joined: the chain of admissions from the founder's to its own.
    #[serde(default)]
    pub chain: Vec<Arc<Stored>>,
}

impl ClusterMembership {
    /// Creates a new cluster with `founder` as its first member.
    pub fn found(founder: &PeerId) -> io::Result<Self> {
        let nonce = random()?;
        Ok(Self { cluster: ClusterId::of_founder(founder, &nonce), founding: Some(nonce), chain: Vec::new() })
    }

    /// Loads the file from the data directory. Returns `None` if it does not exist.
    pub fn load(data: &Path) -> Result<Option<Self>, IdentityError> {
        let path = data.join(CLUSTER_FILE);
        match fs::read(&path) {
            Ok(bytes) => match wire::decode(&bytes) {
                Ok(membership) => Ok(Some(membership)),
                Err(error) => Err(IdentityError::Unreadable(path, error.to_string())),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(IdentityError::Io(path, error)),
        }
    }

    /// Writes the file atomically and durably.
    pub fn save(&self, data: &Path) -> Result<(), IdentityError> {
        let path = data.join(CLUSTER_FILE);
        state_file::write_plain(&path, &wire::encode(self)).map_err(|error| IdentityError::Io(path, error))
    }
}

/// Returns cryptographically secure random bytes from the kernel.
pub fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_created_once_with_mode_0600() {
        let data = tempfile::tempdir().unwrap();
        let made = Identity::load_or_create(data.path()).unwrap();
        let read = Identity::load_or_create(data.path()).unwrap();
        assert_eq!(made.peer(), read.peer());
        let path = data.path().join(KEY_FILE);
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o600);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        Identity::load_or_create(data.path()).unwrap();
        assert_eq!(mode(), 0o600, "the mode of a readable key is tightened");
        fs::write(&path, b"short").unwrap();
        assert!(matches!(Identity::load_or_create(data.path()), Err(IdentityError::Length(_, 5))));
    }

    #[test]
    fn signature_is_bound_to_key_and_hash() {
        let one = Identity::from_secret([1; 32]);
        let other = Identity::from_secret([2; 32]);
        let signature = one.sign(&[7; 32]);
        assert!(Identity::verify(&one.peer(), &[7; 32], &signature));
        assert!(!Identity::verify(&one.peer(), &[8; 32], &signature));
        assert!(!Identity::verify(&other.peer(), &[7; 32], &signature));
        assert!(!Identity::verify(&PeerId([0xff; 32]), &[7; 32], &signature), "no point of the curve");
        assert!(!Identity::verify(&PeerId([0; 32]), &[7; 32], &Signature([0; 64])), "a point of small order");
    }

    #[test]
    fn membership_round_trips_and_corruption_is_reported() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(ClusterMembership::load(data.path()).unwrap(), None);
        let founder = Identity::from_secret([1; 32]).peer();
        let membership = ClusterMembership::found(&founder).unwrap();
        assert_eq!(membership.cluster, ClusterId::of_founder(&founder, &membership.founding.unwrap()));
        membership.save(data.path()).unwrap();
        assert_eq!(ClusterMembership::load(data.path()).unwrap(), Some(membership));
        fs::write(data.path().join(CLUSTER_FILE), [0xff]).unwrap();
        assert!(matches!(ClusterMembership::load(data.path()), Err(IdentityError::Unreadable(..))));
    }
}
