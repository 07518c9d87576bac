//! Finds a subnet for a machine, or explains why there is none.

use super::State;
use crate::base::ids::PeerId;
use crate::ledger::index::subnets::OverflowFault;
use crate::model::{Range, Subnet};
use crate::wire::PROTOCOL_SAFETY;

/// The name of the feature in messages about protocol versions.
pub(in crate::brain) const OVERFLOW_FEATURE: &str = "the overflow range";

impl State {
    /// The subnet that `peer` should take. The error gives the cause and the next step.
    pub(crate) fn subnet_for(&self, peer: &PeerId, range: Range) -> Result<Subnet, String> {
        match self.index.free_subnet(peer, range) {
            Ok(subnet) if range.has(subnet) => Ok(subnet),
            found => self
                .checked_overflow(peer, found)
                .map_err(|fault| format!("all {} subnets of {range} are taken, and {fault}", range.subnets())),
        }
    }

    /// The reason why the overflow range of `peer` cannot be used, with the next step.
    pub(crate) fn overflow_fault(&self, peer: &PeerId, range: Range) -> Option<String> {
        self.checked_overflow(peer, self.index.usable_overflow(peer, range)).err()
    }

    /// Fails if a member is too old for an overflow range, and otherwise describes the fault in `found`. An older peer
    /// would treat the range as the outside world.
    #[deny(clippy::wildcard_enum_match_arm)]
    fn checked_overflow<T>(&self, peer: &PeerId, found: Result<T, OverflowFault>) -> Result<T, String> {
        if let Some(refusal) = self.older_members_refusal(PROTOCOL_SAFETY, OVERFLOW_FEATURE) {
            return Err(refusal);
        }
        let setting =
            |peer: &PeerId| self.index.overflow_setting(peer).range.map_or("none".into(), |range| range.to_string());
        let choose_another = "set another --overflow-range on every peer";
        found.map_err(|fault| match fault {
            OverflowFault::Mismatch(others) => format!(
                "--overflow-range is {} on {}, but differs on {}; use the same value on every peer",
                setting(peer),
                self.machine_name(peer),
                self.machine_names(&others)
            ),
            OverflowFault::Disabled => {
                "--overflow-range is none; set it on every peer, or have an administrator free a subnet with `rialto machine rm`".into()
            }
            OverflowFault::Overlap(range) => {
                format!("the overflow range {range} overlaps the task range; {choose_another}")
            }
            OverflowFault::Conflict(range, machine, block) => format!(
                "the overflow range {range} overlaps the network {block} of {}; remove that network, or {choose_another}",
                self.machine_name(&machine)
            ),
            OverflowFault::Full(range) => format!(
                "the overflow range {range} is full; set a larger --overflow-range that contains it on every peer, or \
                 have an administrator free a subnet with `rialto machine rm`"
            ),
            _ => unreachable!(),
        })
    }
}
