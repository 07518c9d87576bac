//! What the members of a gang know about each other, and whether they restart and end together.

use std::collections::BTreeMap;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{OnLost, ServiceSpec};

/// The variable that lists the members' addresses by rank, separated by commas.
pub const ADDRESSES: &str = "RIALTO_GANG_ADDRESSES";

/// The tasks whose success ends a gang.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum EndsWith {
    /// Every task must succeed.
    #[default]
    All,
    /// The success of rank 0 is that of the job, and the other tasks are then stopped.
    First,
}

impl FromStr for EndsWith {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "all" => Ok(Self::All),
            "first" => Ok(Self::First),
            _ => Err("expected all or first"),
        }
    }
}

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
        (self.gang && self.container.options().restart_together) || self.ends_with_first()
    }

    /// Whether the service is a gang that has succeeded when its first task has. Such a gang restarts together.
    #[doc(hidden)]
    pub fn ends_with_first(&self) -> bool {
        self.gang && self.container.options().ends_with == EndsWith::First
    }

    /// Validates `restart_together` and `ends_with`. Returns the invalid field and an error message.
    pub(super) fn gang_fault(&self) -> Option<(&'static str, String)> {
        self.restart_together_fault().or_else(|| self.ends_with_fault())
    }

    fn ends_with_fault(&self) -> Option<(&'static str, String)> {
        let message = match self.container.options().ends_with {
            EndsWith::First if !self.gang => "only a gang can end with its first task; set x-rialto.gang",
            EndsWith::First if !self.may_end() => "only a job can end; set restart: no or on-failure",
            EndsWith::First if self.on_lost != OnLost::Replace => "ends_with: first needs on_lost: replace",
            _ => return None,
        };
        Some(("ends_with", message.into()))
    }

    fn restart_together_fault(&self) -> Option<(&'static str, String)> {
        let message = match self.container.options().restart_together {
            true if !self.gang => "only a gang can restart together; set x-rialto.gang",
            true if self.on_lost != OnLost::Replace => "a gang that restarts together needs on_lost: replace",
            _ => return None,
        };
        Some(("restart_together", message.into()))
    }
}
