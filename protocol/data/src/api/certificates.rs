//! The bodies and responses of `/v1/routes/acme`, `/v1/routes/renew` and `/v1/routes/root`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::certificate::AcmePolicy;

/// The body of `PUT /v1/routes/acme`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AcmeBody {
    pub policy: AcmePolicy,
    /// The administrator's consent to the directory's terms of service. It must be true.
    pub agree_terms: bool,
    /// For an authority that requires an external account binding. Without it, the same directory keeps its binding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_account: Option<ExternalAccount>,
}

impl AcmeBody {
    pub fn new(policy: AcmePolicy, agree_terms: bool) -> Self {
        Self { policy, agree_terms, external_account: None }
    }
}

/// The credentials that an authority gives out for an external account binding. No response contains them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ExternalAccount {
    pub key_id: String,
    /// In base64.
    pub hmac_key: String,
}

impl ExternalAccount {
    pub fn new(key_id: String, hmac_key: String) -> Self {
        Self { key_id, hmac_key }
    }
}

impl std::fmt::Debug for ExternalAccount {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ExternalAccount").field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

/// The body and the response of `POST /v1/routes/renew`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CertificateRenewal {
    /// The hosts whose certificates are replaced. In a request, an empty list means all of the namespace.
    pub hosts: Vec<String>,
}

impl CertificateRenewal {
    pub fn new(hosts: Vec<String>) -> Self {
        Self { hosts }
    }
}

/// The cluster's ACME setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct AcmeStatus {
    /// `null` while ACME is off.
    pub policy: Option<AcmePolicy>,
    /// The live machines that can answer each type of challenge: `HTTP-01`, `TLS-ALPN-01` and `DNS-01`.
    pub challenges: BTreeMap<String, Vec<String>>,
}

/// The cluster's authority for private names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RouteRoot {
    /// Its certificate in PEM format.
    pub certificate: String,
}

impl RouteRoot {
    pub fn new(certificate: String) -> Self {
        Self { certificate }
    }
}
