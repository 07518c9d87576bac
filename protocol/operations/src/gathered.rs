//! Responses that a peer gathers from many machines.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Adds the missing machines to a released response, whose name and description it has in the API's schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{T}", description = "")]
#[non_exhaustive]
pub struct Gathered<T> {
    #[serde(flatten)]
    pub found: T,
    /// The machines that are down or failed to answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<String>,
}

impl<T> Gathered<T> {
    pub fn new(found: T, unanswered: Vec<String>) -> Self {
        Self { found, unanswered }
    }
}
