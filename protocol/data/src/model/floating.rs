//! Floating addresses: the administrator's list, and each machine's report about each address.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

/// The subject of the error in a cluster with older peers.
#[doc(hidden)]
pub const FEATURE: &str = "a floating address";
/// The maximum number of floating addresses.
#[doc(hidden)]
pub const ADDRESSES_MAX: usize = 16;
/// Ends the label of a floating address in the kernel, as in `eth0:rf`.
pub const LABEL_SUFFIX: &str = ":rf";

/// Whether the kernel's label of an address marks it as floating. Such an address is never one of the machine's own.
pub fn is_floating_label(label: &str) -> bool {
    label.ends_with(LABEL_SUFFIX)
}

/// Parses an address that a user has given.
///
/// # Errors
///
/// Fails with a message for users if the text is not an IPv4 address that a host can have.
pub fn parse_address(text: &str) -> Result<Ipv4Addr, String> {
    let address = text.parse().map_err(|_| match text.parse::<std::net::Ipv6Addr>() {
        Ok(_) => "floating addresses must be IPv4 addresses; IPv6 is not supported".to_string(),
        Err(_) => format!("{text:?} is not an IPv4 address; write it like 192.0.2.10, without a prefix length"),
    })?;
    address_fault(address).map_or(Ok(address), Err)
}

/// Why no cluster can use this address.
#[doc(hidden)]
pub fn address_fault(address: Ipv4Addr) -> Option<String> {
    let kind = match address.octets() {
        [127, ..] => "a loopback",
        [169, 254, ..] => "a link-local",
        [224..=239, ..] => "a multicast",
        [0 | 240..=255, ..] => "a reserved",
        _ => return None,
    };
    Some(format!("{address} is {kind} address; choose an unused address of the machines' network"))
}

/// The value of a `floating address` record, whose key is the address. The highest version wins, then the highest owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Listing {
    pub version: u64,
    pub removed: bool,
}

/// One machine's part in holding an address. It is the value of a `floating report` record, whose key is the address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct Report {
    /// A machine raises its term above all others whenever it may have drawn the address's traffic to itself. Of two
    /// holders, the one with the higher term stays. A holder that sees a term above its own takes the address again.
    #[doc(hidden)]
    pub term: u64,
    #[doc(hidden)]
    pub holds: bool,
    /// Whether this holder has recently reached fewer than half of the machines.
    #[doc(hidden)]
    pub outnumbered: bool,
    /// Why the machine cannot hold the address.
    #[doc(hidden)]
    pub obstacle: Option<String>,
    /// Why the machine should hold the address only if no other can.
    #[doc(hidden)]
    pub ailment: Option<String>,
    /// The MAC address of another host that answers for the address.
    #[doc(hidden)]
    pub answered_by: Option<String>,
    /// The number of consecutive failures to take the address, and the last one's message.
    #[doc(hidden)]
    pub failures: u32,
    #[doc(hidden)]
    pub failure: Option<String>,
}

/// A change that the API or the daemon makes to these records.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum FloatingChange {
    /// Gives the cluster the address.
    Add { user: String },
    /// Takes the address from the cluster.
    Remove { user: String },
    /// Replaces or deletes this machine's report. The reply does not wait for the disk.
    Report(Option<Report>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ipv4_address_of_a_host_is_accepted() {
        assert_eq!(parse_address("192.0.2.10"), Ok(Ipv4Addr::new(192, 0, 2, 10)));
        for (text, expected) in [
            ("2001:db8::1", "IPv6 is not supported"),
            ("192.0.2.10/24", "without a prefix length"),
            ("192.0.2.010", "not an IPv4 address"),
            ("127.0.0.2", "loopback"),
            ("169.254.1.1", "link-local"),
            ("239.1.1.1", "multicast"),
            ("0.0.0.0", "reserved"),
            ("255.255.255.255", "reserved"),
        ] {
            assert!(parse_address(text).is_err_and(|error| error.contains(expected)), "{text}");
        }
    }
}
