//! The ledger's part of the API's TLS: the listeners of the machines, and the names of the cluster's root certificates.
//!
//! Each root is stored with its private key as a secret, so it reaches new members as any secret does. Its name records
//! the secrets key that was current at its creation. That key is replaced when a member is removed, which marks the
//! root as known to that machine.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::base::ids::KeyId;

/// The name prefix of the secrets that hold roots. No secret of a user can have it.
pub(crate) const ROOT_PREFIX: &str = "@tls/";

/// The value of a `tls listener` record, whose key is empty. Only a machine that serves the API over TLS has one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TlsListener {
    /// Addresses as `IP:PORT`, the most likely first.
    pub addresses: Vec<String>,
    /// Whether the machine presents the operator's certificate instead of one from the cluster's root.
    #[serde(default)]
    pub custom: bool,
}

impl TlsListener {
    pub fn new(addresses: Vec<String>, custom: bool) -> Self {
        Self { addresses, custom }
    }
}

/// Identifies a root. The greatest name is the current root. It is displayed as the name of the root's secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct RootName {
    /// One more than the highest generation that the root's creator knew.
    pub generation: u32,
    /// A random number that distinguishes roots which were created at the same time.
    pub id: u64,
    /// The secrets key that was current when the root was created.
    pub key: KeyId,
}

impl RootName {
    pub fn new(generation: u32, id: u64, key: KeyId) -> Self {
        Self { generation, id, key }
    }

    /// Parses the name of a secret. Returns `None` if the secret is not a root.
    #[doc(hidden)]
    pub fn parse(name: &str) -> Option<Self> {
        let (generation, rest) = name.strip_prefix(ROOT_PREFIX)?.split_once('-')?;
        let (id, key) = rest.split_once('-')?;
        let root = Self::new(generation.parse().ok()?, u64::from_str_radix(id, 16).ok()?, KeyId::from_hex(key)?);
        (root.to_string() == name).then_some(root)
    }

    /// The TLS server name with which a client requests a certificate that this root has signed directly.
    pub fn server_name(&self) -> String {
        format!("r{:016x}.{SERVER_NAME}", self.id)
    }
}

/// A name that every certificate of the cluster is valid for, and the parent of each [`RootName::server_name`].
pub const SERVER_NAME: &str = "api.rialto.internal";

impl fmt::Display for RootName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ROOT_PREFIX}{}-{:016x}-{}", self.generation, self.id, self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::encode;
    use crate::model::secret::name_fault;
    use crate::model::volume::whole_name_fault;

    #[test]
    fn the_stored_forms_are_stable_and_no_user_can_name_a_root() {
        let (root, name) =
            (RootName::new(7, 0xab, KeyId([1; 16])), format!("@tls/7-{:0>16}-{}", "ab", "01".repeat(16)));
        assert_eq!((root.to_string(), RootName::parse(&name)), (name.clone(), Some(root)));
        assert!(name_fault(&name).is_none() && whole_name_fault(&name).is_some());
        for other in ["@tls/", "@tls/7", &name.replace("/7", "/07"), &name.replace("@tls", "tls")] {
            assert_eq!(RootName::parse(other), None, "{other}");
        }
        assert_eq!(encode(&TlsListener::new(vec!["a".into()], true)), b"\xa2\x69addresses\x81\x61a\x66custom\xf5");
    }
}
