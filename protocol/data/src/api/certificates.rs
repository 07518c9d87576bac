//! The bodies and responses of `/v1/routes/acme` and `/v1/routes/root`.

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
}

impl AcmeBody {
    pub fn new(policy: AcmePolicy, agree_terms: bool) -> Self {
        Self { policy, agree_terms }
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
