//! What the members of a gang know about each other, and whether they restart together.

use std::collections::BTreeMap;

use super::{OnLost, ServiceSpec};

/// The variable that lists the members' addresses by rank, separated by commas.
pub const ADDRESSES: &str = "RIALTO_GANG_ADDRESSES";

/// Sets the variables that describe a gang to the member with this rank.
pub fn describe(environment: &mut BTreeMap<String, String>, rank: u32, addresses: &[String]) {
    let variables = [
        ("RIALTO_GANG_RANK", rank.to_string()),
        ("RIALTO_GANG_SIZE", addresses.len().to_string()),
        ("RIALTO_GANG_FIRST_ADDRESS", addresses.first().cloned().unwrap_or_default()),
        (ADDRESSES, addresses.join(",")),
    ];
    environment.extend(variables.map(|(name, value)| (name.to_string(), value)));
}

impl ServiceSpec {
    /// Whether the service is a gang whose tasks all start again when one of them fails or is lost.
    #[doc(hidden)]
    pub fn restarts_together(&self) -> bool {
        self.gang && self.container.options().restart_together
    }

    /// Validates `restart_together`. Returns the invalid field and an error message.
    pub(super) fn gang_fault(&self) -> Option<(&'static str, String)> {
        let message = match self.container.options().restart_together {
            true if !self.gang => "only a gang can restart together; set x-rialto.gang",
            true if self.on_lost != OnLost::Replace => "a gang that restarts together needs on_lost: replace",
            _ => return None,
        };
        Some(("restart_together", message.into()))
    }
}
