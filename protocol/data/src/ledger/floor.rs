//! The record that keeps older peers out of a cluster that uses a newer feature.

use serde::{Deserialize, Serialize};

/// The value of a `floor` record, whose key is empty. The highest floor of any owner applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProtocolFloor {
    /// The lowest protocol version that a joining peer must support.
    pub protocol: u32,
    /// The feature whose first use raised the floor.
    pub feature: String,
}
