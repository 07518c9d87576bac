//! IPv4 addresses for tasks and services, allocated from one cluster-wide range.
//!
//! The lower half of the range is divided into one subnet per machine, for task addresses. The upper half holds the
//! virtual addresses of services. Further machines take their subnets from an [`OverflowRange`].

mod host;
mod overflow;

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[doc(hidden)]
pub use host::HostNetworks;
pub use overflow::{Block, OverflowRange, OverflowSetting, Ranges};

/// The prefix length of a machine's subnet. It has 1,022 addresses, including the machine's own.
pub const SUBNET_BITS: u32 = 22;
const SUBNET_SIZE: u32 = 1 << (32 - SUBNET_BITS);
/// The longest prefix that leaves subnets for two machines.
const PREFIX_MAX: u8 = 20;
const PREFIX_MIN: u8 = 6;

/// The address range for a cluster's tasks and services, such as `10.208.0.0/12`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    base: u32,
    prefix: u8,
}

/// One machine's subnet, identified by its first address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subnet(u32);

/// The task network settings that a machine publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskNetwork {
    /// The range that is configured on the machine.
    pub range: Range,
    /// The machine's subnet. `None` until it has found a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<Subnet>,
}

/// `network_mode`: the network that a service's tasks use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkMode {
    /// Each task has its own network namespace and address.
    #[default]
    Task,
    /// Tasks use the network and the ports of the host.
    Host,
}

/// Where a published port listens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PortMode {
    /// On every machine, forwarding to a task on any machine.
    #[default]
    Ingress,
    /// Only on machines that run a task.
    Host,
}

impl Range {
    /// The default range, which fits 512 machines and half a million services.
    pub const DEFAULT: Range = Range { base: u32::from_be_bytes([10, 208, 0, 0]), prefix: 12 };

    /// The number of subnets.
    pub fn subnets(&self) -> u32 {
        1 << (SUBNET_BITS - u32::from(self.prefix) - 1)
    }

    /// The subnet with this index, modulo the number of subnets.
    pub fn subnet(&self, number: u64) -> Subnet {
        let number = (number % u64::from(self.subnets())) as u32;
        Subnet(self.base + number * SUBNET_SIZE)
    }

    /// Whether `subnet` is one of the range's subnets.
    pub fn has(&self, subnet: Subnet) -> bool {
        subnet.0.is_multiple_of(SUBNET_SIZE) && (self.base..self.services_base()).contains(&subnet.0)
    }

    /// Whether the range contains the address, be it that of a task, a service or a machine.
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        address.to_bits() & self.mask() == self.base
    }

    /// The task half of the range, as (address, prefix length).
    pub fn tasks(&self) -> (Ipv4Addr, u8) {
        (Ipv4Addr::from_bits(self.base), self.prefix + 1)
    }

    /// The service half of the range, as (address, prefix length).
    pub fn services(&self) -> (Ipv4Addr, u8) {
        (Ipv4Addr::from_bits(self.services_base()), self.prefix + 1)
    }

    /// The virtual address with this index, modulo their number. It is never the first or last address of the half.
    pub fn service(&self, number: u64) -> Ipv4Addr {
        let count = (1u64 << (32 - u32::from(self.prefix) - 1)) - 2;
        Ipv4Addr::from_bits(self.services_base() + 1 + (number % count) as u32)
    }

    /// Whether the address is in the service half of the range.
    pub fn is_service(&self, address: Ipv4Addr) -> bool {
        self.contains(address) && address.to_bits() >= self.services_base()
    }

    /// The first and the last subnet.
    #[doc(hidden)]
    pub fn bounds(&self) -> RangeInclusive<Subnet> {
        self.subnet(0)..=self.subnet(u64::from(self.subnets() - 1))
    }

    fn parse(text: &str, prefixes: RangeInclusive<u8>) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not an IPv4 range in CIDR notation, such as {}", Range::DEFAULT);
        let (base, prefix) = text.split_once('/').ok_or_else(wrong)?;
        let base: Ipv4Addr = base.parse().map_err(|_| wrong())?;
        let prefix: u8 = prefix.parse().map_err(|_| wrong())?;
        if !prefixes.contains(&prefix) {
            let (min, max) = prefixes.into_inner();
            return Err(format!("{text:?}: the prefix length must be between {min} and {max}"));
        }
        let range = Self { base: base.to_bits(), prefix };
        if range.base & range.mask() != range.base {
            return Err(format!(
                "{text:?} has host bits set: the range must start at {}",
                Ipv4Addr::from_bits(range.base & range.mask())
            ));
        }
        Ok(range)
    }

    fn mask(&self) -> u32 {
        u32::MAX << (32 - u32::from(self.prefix))
    }

    fn services_base(&self) -> u32 {
        self.base + (1 << (31 - u32::from(self.prefix)))
    }
}

impl Default for Range {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", Ipv4Addr::from_bits(self.base), self.prefix)
    }
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, PREFIX_MIN..=PREFIX_MAX)
    }
}

impl Subnet {
    /// The subnet that contains the address.
    pub fn of(address: Ipv4Addr) -> Self {
        Self(address.to_bits() & !(SUBNET_SIZE - 1))
    }

    /// The first address, which the machine uses as its tunnel endpoint.
    pub fn base(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.0)
    }

    /// The machine's address as the gateway of its tasks.
    pub fn gateway(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.0 + 1)
    }

    /// Whether the subnet contains the address.
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        Self::of(address) == *self
    }

    /// All task addresses, starting after `last` and wrapping around.
    pub fn tasks_after(&self, last: Option<Ipv4Addr>) -> impl Iterator<Item = Ipv4Addr> + use<> {
        let count = Self::tasks() as u32;
        let base = self.0;
        let begin = last.filter(|last| self.contains(*last)).map_or(0, |last| last.to_bits() - base - 1);
        (0..count).map(move |n| Ipv4Addr::from_bits(base + 2 + (begin + n) % count))
    }

    /// The number of task addresses in a subnet.
    pub fn tasks() -> usize {
        SUBNET_SIZE as usize - 3
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{SUBNET_BITS}", self.base())
    }
}

impl FromStr for Subnet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let base = text.strip_suffix(&format!("/{SUBNET_BITS}")).and_then(|base| base.parse().ok());
        let subnet = base.map(Subnet::of).filter(|subnet| Some(subnet.base()) == base);
        subnet.ok_or_else(|| format!("{text:?} is not a valid subnet"))
    }
}

/// A stable hash of `bytes` under a context string. The search for a free subnet or address starts there.
#[doc(hidden)]
pub fn stable_number(context: &str, bytes: &[u8]) -> u64 {
    let mut hash = blake3::Hasher::new_derive_key(context);
    hash.update(bytes);
    let mut first = [0; 8];
    first.copy_from_slice(&hash.finalize().as_bytes()[..8]);
    u64::from_le_bytes(first)
}

macro_rules! written_as_text {
    ($($name:ident),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}
written_as_text!(Range, Subnet);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::{decode, encode};

    #[test]
    fn a_range_has_machines_in_the_lower_half_and_services_in_the_upper() {
        let range = Range::DEFAULT;
        assert_eq!((range.to_string().as_str(), range.subnets()), ("10.208.0.0/12", 512));
        let (first, last) = (range.subnet(0), range.subnet(511));
        assert_eq!(first.to_string(), "10.208.0.0/22");
        assert_eq!(last.gateway(), Ipv4Addr::new(10, 215, 252, 1));
        assert_eq!(range.subnet(512), first);
        assert!(range.has(last) && !range.has(Subnet::of(Ipv4Addr::new(10, 216, 0, 0))));
        assert_eq!(range.service(0), Ipv4Addr::new(10, 216, 0, 1));
        assert_eq!(range.service((1 << 19) - 3), Ipv4Addr::new(10, 223, 255, 254));
        assert!(range.is_service(range.service(77)) && !range.is_service(last.gateway()));
        assert!(range.contains(last.gateway()) && !range.contains(Ipv4Addr::new(10, 224, 0, 0)));
    }

    #[test]
    fn task_addresses_wrap_around() {
        let subnet = Range::DEFAULT.subnet(3);
        let all: Vec<Ipv4Addr> = subnet.tasks_after(None).collect();
        assert_eq!(all.len(), Subnet::tasks());
        assert_eq!(all[0], Ipv4Addr::from_bits(subnet.base().to_bits() + 2));
        assert!(all.iter().all(|address| subnet.contains(*address)));
        assert_eq!(subnet.tasks_after(Some(all[0])).next(), Some(all[1]));
        assert_eq!(subnet.tasks_after(all.last().copied()).next(), Some(all[0]));
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        for bad in ["", "10.0.0.0", "10.0.0.0/24", "10.0.0.0/3", "10.1.0.0/12", "x/12", "10.0.0.0/x"] {
            assert!(bad.parse::<Range>().is_err(), "{bad}");
        }
        assert!("10.0.0.0/8".parse::<Range>().is_ok());
    }

    #[test]
    fn a_record_round_trips() {
        let network = TaskNetwork { range: Range::DEFAULT, subnet: Some(Range::DEFAULT.subnet(9)) };
        assert_eq!(decode::<TaskNetwork>(&encode(&network)).unwrap(), network);
        let address = Some(Ipv4Addr::new(10, 208, 0, 2));
        assert_eq!(decode::<Option<Ipv4Addr>>(&encode(&address)).unwrap(), address);
    }
}
