//! The choice of a free subnet, and the conditions for one from the overflow range.

use std::ops::RangeInclusive;

use super::LedgerIndex;
use crate::base::ids::PeerId;
use crate::model::network::{Block, OverflowRange, OverflowSetting, stable_number};
use crate::model::{Range, Ranges, Subnet};

/// The reason why a machine cannot take a subnet from its overflow range.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OverflowFault {
    /// These machines have a subnet and another setting, so their rules would not cover the range.
    Mismatch(Vec<PeerId>),
    /// The setting is `none`.
    Disabled,
    /// The range overlaps the task range.
    Overlap(OverflowRange),
    /// The range overlaps a network or route of this machine.
    Conflict(OverflowRange, PeerId, Block),
    /// All of its subnets are taken.
    Full(OverflowRange),
}

impl LedgerIndex {
    /// The subnet that `peer` should take: the first free one after a position that depends on its identity. It is from
    /// the overflow range only if `range` has none.
    ///
    /// # Errors
    ///
    /// Fails if `range` is full and the overflow range cannot be used.
    pub fn free_subnet(&self, peer: &PeerId, range: Range) -> Result<Subnet, OverflowFault> {
        let begin = stable_number("rialto subnet 1", &peer.0);
        let numbers = |count: u32| (0..u64::from(count)).map(move |n| begin.wrapping_add(n));
        let is_free = |subnet: &Subnet| self.owner_of(*subnet).is_none_or(|owner| owner == *peer);
        if let Some(subnet) = numbers(range.subnets()).map(|number| range.subnet(number)).find(is_free) {
            return Ok(subnet);
        }
        let overflow = self.usable_overflow(peer, range)?;
        let found = numbers(overflow.subnets()).map(|number| overflow.subnet(number)).find(is_free);
        found.ok_or(OverflowFault::Full(overflow))
    }

    /// The overflow range of `peer`, if it suits that machine and all that have a subnet. Machines without a subnet do
    /// not count, so a misconfigured one does not block the others.
    #[doc(hidden)]
    pub fn usable_overflow(&self, peer: &PeerId, range: Range) -> Result<OverflowRange, OverflowFault> {
        let own = self.overflow_setting(peer).range;
        let holders = || self.subnets.values().flatten();
        let differing: Vec<PeerId> =
            holders().filter(|other| self.overflow_setting(other).range != own).copied().collect();
        if !differing.is_empty() {
            return Err(OverflowFault::Mismatch(differing));
        }
        let own = own.ok_or(OverflowFault::Disabled)?;
        let overflow = Ranges::new(range, Some(own)).overflow().ok_or(OverflowFault::Overlap(own))?;
        let conflicts = self.overflows.iter().filter_map(|(other, setting)| Some((*other, setting.conflict?)));
        let mut relevant = conflicts.filter(|(other, _)| other == peer || self.claims_subnet(other));
        relevant.next().map_or(Ok(overflow), |(other, block)| Err(OverflowFault::Conflict(overflow, other, block)))
    }

    #[doc(hidden)]
    pub fn overflow_setting(&self, peer: &PeerId) -> OverflowSetting {
        self.overflows.get(peer).copied().unwrap_or_default()
    }

    /// The overflow range of `peer`, if any member has a subnet in it.
    #[doc(hidden)]
    pub fn overflow_in_use(&self, peer: &PeerId, range: Range) -> Option<OverflowRange> {
        let overflow = Ranges::new(range, self.overflow_setting(peer).range).overflow();
        overflow.filter(|overflow| self.subnets.range(overflow.bounds()).next().is_some())
    }

    /// The number of subnets within `bounds` that have an owner.
    #[doc(hidden)]
    pub fn subnets_taken(&self, bounds: RangeInclusive<Subnet>) -> usize {
        self.subnets.range(bounds).count()
    }

    fn claims_subnet(&self, peer: &PeerId) -> bool {
        let subnet = self.machines.get(peer).and_then(|machine| machine.network?.subnet);
        subnet.and_then(|subnet| self.subnets.get(&subnet)).is_some_and(|peers| peers.contains(peer))
    }
}
