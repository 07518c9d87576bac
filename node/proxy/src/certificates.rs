//! The certificates and the answers to ACME challenges that the daemon sends to the proxy.
//!
//! They travel apart from the [`table`](crate::table), which changes far more often. Its rules for versions apply.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Everything that the proxy needs for handshakes and validations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Certificates {
    /// By [`Route::host`](crate::table::Route::host). The entry of a wildcard serves only names without a route of their
    /// own.
    pub hosts: BTreeMap<String, Certificate>,
    /// The known challenges. The proxy asks the daemon about any other.
    pub answers: Vec<Answer>,
}

/// A certificate chain and its private key, both in PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Certificate {
    pub chain: String,
    pub key: String,
}

impl Certificate {
    pub fn new(chain: String, key: String) -> Self {
        Self { chain, key }
    }
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Certificate").finish_non_exhaustive()
    }
}

/// The answer to a challenge for one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Answer {
    pub host: String,
    /// For HTTP-01, the body `TOKEN.THUMBPRINT`.
    pub key_authorization: Option<String>,
    /// For TLS-ALPN-01, the certificate of RFC 8737.
    pub certificate: Option<Certificate>,
}

impl Answer {
    pub fn new(host: String, key_authorization: Option<String>, certificate: Option<Certificate>) -> Self {
        Self { host, key_authorization, certificate }
    }
}
