//! The API types of floating addresses.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /v1/addresses`, and of a change to the addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct FloatingAddresses {
    pub addresses: Vec<FloatingAddressRow>,
}

/// A floating address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct FloatingAddressRow {
    pub address: String,
    /// The machine that holds the address, if one does.
    pub machine: Option<String>,
    /// The number of other healthy machines that could take it.
    pub standby: u32,
    /// What keeps machines from holding it, one sentence each.
    pub problems: Vec<String>,
}
