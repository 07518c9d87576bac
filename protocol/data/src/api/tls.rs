//! The response that describes how clients reach the cluster over TLS.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /v1/tls`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct TlsInfo {
    /// The cluster's current root certificate in PEM format, if it has one.
    pub root: Option<String>,
    /// The server name that a client which trusts `root` sends and verifies.
    pub server_name: Option<String>,
    /// Peers that present the cluster's certificates, as `https://IP:PORT`. Those that are up come first.
    pub addresses: Vec<String>,
    /// Peers that present the operator's certificates.
    pub custom_addresses: Vec<String>,
}
