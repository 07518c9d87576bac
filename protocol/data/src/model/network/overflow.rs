//! The overflow range, which provides subnets once the task range has none left.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{PREFIX_MAX, Range, SUBNET_BITS, SUBNET_SIZE, Subnet};

/// The shortest prefix. The subnets of both ranges together must fit the 16 bits of a conntrack zone.
const PREFIX_MIN: u8 = 8;
/// The blocks whose addresses a task cannot have: "this network", loopback, link-local, multicast and broadcast.
const SPECIAL: [Block; 5] = [
    Block::new(Ipv4Addr::UNSPECIFIED, 8),
    Block::new(Ipv4Addr::new(127, 0, 0, 0), 8),
    Block::new(Ipv4Addr::new(169, 254, 0, 0), 16),
    Block::new(Ipv4Addr::new(224, 0, 0, 0), 4),
    Block::new(Ipv4Addr::BROADCAST, 32),
];

/// A block of IPv4 addresses with a common prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Block {
    pub base: Ipv4Addr,
    /// The prefix length.
    pub prefix: u8,
}

/// A range that consists only of subnets. Virtual addresses always come from the task range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct OverflowRange(Range);

/// The value of an `overflow` record. A machine without the record has the default value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OverflowSetting {
    /// The range that is configured on the machine.
    pub range: Option<OverflowRange>,
    /// A network or route of the machine that overlaps the range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<Block>,
}

/// All addresses of the task network: the task range, and an overflow range if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ranges {
    range: Range,
    overflow: Option<OverflowRange>,
}

impl Block {
    pub const fn new(base: Ipv4Addr, prefix: u8) -> Self {
        Self { base, prefix }
    }

    /// Whether the blocks have an address in common.
    pub fn overlaps(&self, other: Block) -> bool {
        (self.base.to_bits() ^ other.base.to_bits()).leading_zeros() >= u32::from(self.prefix.min(other.prefix))
    }

    /// Whether the block contains the address.
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.overlaps(Block::new(address, 32))
    }
}

impl From<Range> for Block {
    fn from(range: Range) -> Self {
        Self::new(Ipv4Addr::from_bits(range.base), range.prefix)
    }
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.base, self.prefix)
    }
}

impl OverflowRange {
    /// The default, which fits 16,384 machines. It is part of the reserved block `240.0.0.0/4`, so it hides neither the
    /// Internet nor a private network. Machines do not publish it, so a change would need a new protocol version.
    pub const DEFAULT: Self = Self(Range { base: u32::from_be_bytes([246, 0, 0, 0]), prefix: 8 });

    /// The range's addresses.
    pub fn block(&self) -> Block {
        self.0.into()
    }

    /// The number of subnets.
    pub fn subnets(&self) -> u32 {
        1 << (SUBNET_BITS - u32::from(self.0.prefix))
    }

    /// The subnet with this index, modulo the number of subnets.
    pub fn subnet(&self, number: u64) -> Subnet {
        Subnet(self.0.base + (number % u64::from(self.subnets())) as u32 * SUBNET_SIZE)
    }

    /// The first and the last subnet.
    #[doc(hidden)]
    pub fn bounds(&self) -> RangeInclusive<Subnet> {
        self.subnet(0)..=self.subnet(u64::from(self.subnets() - 1))
    }
}

impl fmt::Display for OverflowRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for OverflowRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = Range::parse(text, PREFIX_MIN..=PREFIX_MAX)?;
        match SPECIAL.iter().find(|special| special.overlaps(range.into())) {
            Some(special) => Err(format!("{text:?} overlaps {special}, which tasks cannot use; choose another range")),
            None => Ok(Self(range)),
        }
    }
}

impl TryFrom<String> for OverflowRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<OverflowRange> for String {
    fn from(range: OverflowRange) -> Self {
        range.to_string()
    }
}

impl OverflowSetting {
    pub fn new(range: Option<OverflowRange>, conflict: Option<Block>) -> Self {
        Self { range, conflict }
    }
}

impl Default for OverflowSetting {
    fn default() -> Self {
        Self::new(Some(OverflowRange::DEFAULT), None)
    }
}

impl Ranges {
    /// Combines the two ranges. It omits an overflow range that overlaps the task range.
    pub fn new(range: Range, overflow: Option<OverflowRange>) -> Self {
        Self { range, overflow: overflow.filter(|overflow| !overflow.block().overlaps(range.into())) }
    }

    pub fn overflow(&self) -> Option<OverflowRange> {
        self.overflow
    }

    /// The blocks of all addresses, starting with the task range.
    pub fn blocks(&self) -> impl Iterator<Item = Block> + use<> {
        self.with_overflow(self.range.into())
    }

    /// The blocks from which machines take their subnets.
    pub fn tasks(&self) -> impl Iterator<Item = Block> + use<> {
        let (base, prefix) = self.range.tasks();
        self.with_overflow(Block::new(base, prefix))
    }

    /// The block of the virtual addresses, as (address, prefix length).
    pub fn services(&self) -> (Ipv4Addr, u8) {
        self.range.services()
    }

    /// Whether either range contains the address.
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.blocks().any(|block| block.contains(address))
    }

    /// Whether the address is a virtual address.
    pub fn is_service(&self, address: Ipv4Addr) -> bool {
        self.range.is_service(address)
    }

    /// Whether `subnet` is a subnet of either range.
    pub fn has(&self, subnet: Subnet) -> bool {
        self.tasks().any(|block| block.contains(subnet.base()))
    }

    /// The index of a subnet. The subnets of the overflow range follow those of the task range, so its use changes no
    /// index. The result is below 49,152 for any subnet.
    pub fn position(&self, subnet: Subnet) -> u32 {
        let offset = |range: Range| subnet.0.wrapping_sub(range.base) / SUBNET_SIZE;
        match self.overflow.filter(|overflow| overflow.bounds().contains(&subnet)) {
            Some(overflow) => self.range.subnets() + offset(overflow.0),
            None => offset(self.range) % self.range.subnets(),
        }
    }

    fn with_overflow(&self, first: Block) -> impl Iterator<Item = Block> + use<> {
        std::iter::once(first).chain(self.overflow.map(|overflow| overflow.block()))
    }
}

impl From<Range> for Ranges {
    fn from(range: Range) -> Self {
        Self::new(range, None)
    }
}
