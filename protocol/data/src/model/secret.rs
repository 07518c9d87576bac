//! Secrets as the ledger stores them: encrypted ("sealed"). Only admitted peers can decrypt them. The brain treats the
//! ciphertext as opaque bytes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::base::ids::{KeyId, PeerId};
use crate::model::namespace::stored_fault;
use crate::model::tls::RootName;
use crate::model::volume::{SECRET_BYTES_MAX, STAMP_MS_MAX, whole_name_fault};
use crate::model::{certificate, cluster_backup};

/// The maximum size of an encrypted secret, in bytes.
const SEALED_BYTES_MAX: usize = SECRET_BYTES_MAX + 256;
/// The maximum size of an encrypted key, in bytes.
const KEY_BYTES_MAX: usize = 256;
/// The maximum number of recipients for which one peer encrypts a key, limited by the record size. The next peer that
/// holds the key serves the rest.
pub const SEALED_TO_MAX: usize = 1_500;

/// The value of a `secret` record. Its key is the secret's name.
///
/// Among several records for one name, the latest timestamp wins, then the newer key, then the higher owner ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub name: String,
    /// When a user set or removed the secret, in ms since the Unix epoch. Re-encryption does not change it.
    pub at: u64,
    /// The key that encrypts the secret.
    pub key: KeyId,
    /// The ciphertext. `None` if the secret was removed.
    #[serde(with = "serde_bytes")]
    pub sealed: Option<Vec<u8>>,
}

impl Secret {
    /// Returns an error message if the record is invalid. Records from every peer are checked.
    pub fn fault(&self) -> Option<String> {
        let is_long = self.sealed.as_ref().is_some_and(|sealed| sealed.len() > SEALED_BYTES_MAX);
        let too_long = is_long.then(|| "the secret is too long".into());
        stored_fault(&self.name, name_fault).or(too_long).or_else(|| stamp_fault(self.at))
    }
}

/// The value of a `seal` record: a key, encrypted separately for each listed peer. The record's key is the key's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    pub key: KeyId,
    /// When the key was created, in ms since the Unix epoch. The newest key is the current one; ties go to the highest
    /// ID.
    pub at: u64,
    pub sealed: BTreeMap<PeerId, Sealed>,
}

impl Seal {
    /// Returns an error message if the record is invalid. Records from every peer are checked.
    pub fn fault(&self) -> Option<String> {
        let is_long = self.sealed.values().any(|sealed| sealed.0.len() > KEY_BYTES_MAX);
        let too_long = is_long.then(|| "an encrypted key is too long".into());
        too_long.or_else(|| stamp_fault(self.at))
    }
}

fn stamp_fault(at: u64) -> Option<String> {
    (at > STAMP_MS_MAX).then(|| "the timestamp is out of range".into())
}

/// A key that is encrypted for one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sealed(#[serde(with = "serde_bytes")] pub Vec<u8>);

/// The key maintenance that a peer must perform for the cluster. The fields are independent of each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyMaintenance {
    /// Create a new key, encrypt it for these peers, and re-encrypt all secrets with it. This is needed when a departed
    /// peer knows the current key, or when the first secret is set.
    pub new_key: Option<Vec<PeerId>>,
    /// Also encrypt the current key for these peers, which were admitted after it was created.
    pub newcomers: Vec<PeerId>,
    /// Secrets that must be re-encrypted with the current key.
    pub stale: Vec<Secret>,
}

impl KeyMaintenance {
    /// Whether there is nothing to do.
    pub fn is_none(&self) -> bool {
        *self == KeyMaintenance::default()
    }
}

/// The name prefix of registry credentials. No app secret can have it.
const LOGIN: &str = "@registry/";
/// The name prefix of the credentials of a setting. Up to four names follow, separated by slashes. No app can name such a
/// secret, and it does not keep a namespace from being removed.
pub const SETTING_PREFIX: &str = "@setting/";
/// The maximum length of a registry name, in bytes.
const REGISTRY_BYTES_MAX: usize = 255;

/// The name of Docker Hub in image references. Its aliases follow.
const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_TOO: [&str; 3] = ["index.docker.io", "registry-1.docker.io", "registry.hub.docker.com"];

/// The name of the secret that holds the credentials for a registry (`HOST[:PORT]`).
pub fn login_name(registry: &str) -> String {
    format!("{LOGIN}{}", canonical_registry(registry))
}

/// The canonical name of a registry, which is the one used in image references.
pub fn canonical_registry(registry: &str) -> &str {
    if DOCKER_HUB_TOO.contains(&registry) { DOCKER_HUB } else { registry }
}

/// Returns an error message if the registry cannot have cluster-wide credentials.
pub fn login_fault(registry: &str) -> Option<String> {
    let host = match registry.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((inside, _)) => inside,
        None => registry.rsplit_once(':').map_or(registry, |(host, _)| host),
    };
    let is_loopback = host == "localhost"
        || host.ends_with(".localhost")
        || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback());
    let message = || {
        format!(
            "{registry} is a loopback address, which is a different registry on each machine, so it cannot have a \
             cluster-wide login"
        )
    };
    registry_fault(registry).or_else(|| is_loopback.then(message))
}

/// The registry whose credentials this secret holds, if any.
pub fn registry_of(name: &str) -> Option<&str> {
    name.strip_prefix(LOGIN)
}

/// Returns an error message if `name` is not a valid secret name.
pub fn name_fault(name: &str) -> Option<String> {
    if RootName::parse(name).is_some() || name == cluster_backup::SECRET || certificate::is_secret_name(name) {
        return None;
    }
    if let Some(path) = name.strip_prefix(SETTING_PREFIX) {
        return path.splitn(4, '/').find_map(super::volume::name_fault);
    }
    match registry_of(name) {
        Some(registry) => registry_fault(registry),
        None => whole_name_fault(name),
    }
}

/// Returns an error message if `registry` is not a valid registry name.
pub fn registry_fault(registry: &str) -> Option<String> {
    let is_known = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || ".-:[]".contains(c);
    let is_one = !registry.is_empty() && registry.len() <= REGISTRY_BYTES_MAX && registry.chars().all(is_known);
    (!is_one)
        .then(|| format!("invalid registry '{}': use HOST or HOST:PORT", registry.chars().take(99).collect::<String>()))
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{KeyMaintenance as Duty, canonical_registry as registry_asked};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apps_cannot_name_registry_credentials() {
        assert_eq!(registry_of(&login_name("r.example:5000")), Some("r.example:5000"));
        assert!(whole_name_fault(&login_name("r.example")).is_some());
        assert!(whole_name_fault(cluster_backup::SECRET).is_some());
        for (name, is_one) in [
            ("@registry/r.example:5000", true),
            ("@registry/[::1]:5000", true),
            ("shop/password", true),
            ("@registry/", false),
            ("@registry/https://r.example", false),
            ("@registry/R.example", false),
            ("@other/r.example", false),
            ("@backup", true),
        ] {
            assert_eq!(name_fault(name).is_none(), is_one, "{name}");
        }
    }

    #[test]
    fn a_login_uses_the_canonical_registry_name_and_rejects_loopback() {
        for name in ["docker.io", "index.docker.io", "registry-1.docker.io"] {
            assert_eq!(login_name(name), "@registry/docker.io");
        }
        assert_eq!(login_name("r.example:5000"), "@registry/r.example:5000");
        for (registry, is_one) in [
            ("r.example", true),
            ("r.example:5000", true),
            ("192.0.2.1:5000", true),
            ("[2001:db8::1]:5000", true),
            ("localhost.example", true),
            ("localhost", false),
            ("localhost:5000", false),
            ("hub.localhost", false),
            ("127.0.0.1:5000", false),
            ("127.1.2.3", false),
            ("[::1]:5000", false),
            ("[::ffff:127.0.0.1]", false),
            ("https://r.example", false),
        ] {
            assert_eq!(login_fault(registry).is_none(), is_one, "{registry}");
        }
    }

    #[test]
    fn invalid_secret_records_are_rejected() {
        let secret =
            |name: &str, at, bytes| Secret { name: name.into(), at, key: KeyId([1; 16]), sealed: Some(vec![0; bytes]) };
        for (secret, is_sound) in [
            (secret("shop/key", 1, 10), true),
            (secret("shop/key", STAMP_MS_MAX, SEALED_BYTES_MAX), true),
            (secret("shop/key", STAMP_MS_MAX + 1, 10), false),
            (secret("shop/key", u64::MAX, 10), false),
            (secret("shop/key", 1, SEALED_BYTES_MAX + 1), false),
            (secret("../key", 1, 10), false),
            (secret("shop/a/b", 1, 10), false),
        ] {
            assert_eq!(secret.fault().is_none(), is_sound, "{} {}", secret.name, secret.at);
        }
        let seal = |at, bytes| Seal {
            key: KeyId([1; 16]),
            at,
            sealed: BTreeMap::from([(PeerId([1; 32]), Sealed(vec![0; bytes]))]),
        };
        assert!(seal(1, 80).fault().is_none());
        assert!(seal(u64::MAX, 80).fault().is_some() && seal(1, KEY_BYTES_MAX + 1).fault().is_some());
    }
}
