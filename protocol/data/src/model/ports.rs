//! The ports of a service and of a task, and the ports of a machine on which they are published.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::limits::{PORT_NUMBERS_MAX, PORTS_MAX, RESERVED_PORTS_MAX};
use super::network::PortMode;
use crate::base::codec::is_default;

/// One entry of `ports:`. It is a single port or a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PortSpec {
    /// The container port from the app file. It is 0 for the implicit port of a service without `ports`.
    pub container: u16,
    /// The fixed host port. If `None`, the machine picks one from 20000–29999, which is open on that machine only.
    #[serde(default)]
    pub host: Option<u16>,
    /// Whether a fixed host port is published on every machine or only on the task's.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mode: PortMode,
    /// `tcp` or `udp`.
    pub protocol: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The only address at which the port is published. `::` means all IPv6 addresses, and `None` all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The number of consecutive ports that follow `container` and `host` in a range.
    #[serde(default, skip_serializing_if = "is_default")]
    pub following: u16,
}

/// One port or port range of a running task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortBinding {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The host port. An `ingress` port is open on every machine.
    pub host: u16,
    /// Whether the port is published on every machine, not only on the task's.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ingress: bool,
    /// The container port from the app file, or 0 if the file has none.
    pub container: u16,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// See [`PortSpec::host_ip`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// See [`PortSpec::following`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub following: u16,
}

/// Consecutive ports of a machine, at one address or at all. Single ports sort before ranges.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct HostPorts {
    /// See [`PortSpec::following`].
    pub following: u16,
    pub first: u16,
    pub protocol: String,
    /// See [`PortSpec::host_ip`].
    pub ip: Option<IpAddr>,
}

/// The port `first` and the `following` ports after it.
pub fn numbers(first: u16, following: u16) -> RangeInclusive<u16> {
    first..=first.saturating_add(following)
}

/// Formats a port as `80`, and a range as `80-90`.
pub fn numbers_text(first: u16, following: u16) -> String {
    match following {
        0 => first.to_string(),
        _ => format!("{first}-{}", first.saturating_add(following)),
    }
}

impl PortSpec {
    /// The entry's ports, one by one.
    pub fn each(&self) -> impl Iterator<Item = PortSpec> {
        (0..=self.following).map(move |offset| PortSpec {
            container: self.container.saturating_add(offset),
            host: self.host.map(|host| host.saturating_add(offset)),
            following: 0,
            ..self.clone()
        })
    }

    /// The fixed host ports, if the entry has any.
    pub fn host_ports(&self) -> Option<HostPorts> {
        Some(HostPorts { ip: self.host_ip, following: self.following, ..HostPorts::one(self.host?, &self.protocol) })
    }

    /// Whether the entry is one port on all addresses, the only form that release 0a461c7 knows.
    #[doc(hidden)]
    pub fn is_plain(&self) -> bool {
        self.host_ip.is_none() && self.following == 0
    }

    /// The number of ports in the entry.
    #[doc(hidden)]
    pub fn count(&self) -> usize {
        usize::from(self.following) + 1
    }

    /// The binding of this entry to the host ports that begin at `host`.
    #[doc(hidden)]
    pub fn bind(&self, host: u16, ingress: bool) -> PortBinding {
        let PortSpec { name, container, protocol, host_ip, following, .. } = self.clone();
        PortBinding { name, host, ingress, container, protocol, host_ip, following }
    }
}

impl PortBinding {
    /// The ports of the machine.
    pub fn host_ports(&self) -> HostPorts {
        HostPorts { ip: self.host_ip, following: self.following, ..HostPorts::one(self.host, &self.protocol) }
    }
}

impl HostPorts {
    /// One port on all addresses.
    pub fn one(number: u16, protocol: &str) -> Self {
        Self { following: 0, first: number, protocol: protocol.into(), ip: None }
    }

    /// The port numbers.
    pub fn numbers(&self) -> RangeInclusive<u16> {
        numbers(self.first, self.following)
    }

    /// Whether one packet could be meant for both.
    pub fn overlaps(&self, other: &HostPorts) -> bool {
        self.protocol == other.protocol
            && self.first.max(other.first) <= *self.numbers().end().min(other.numbers().end())
            && (includes(self.ip, other.ip) || includes(other.ip, self.ip))
    }
}

/// Whether a port at the host address `wide` is also open at `narrow`.
#[doc(hidden)]
pub fn includes(wide: Option<IpAddr>, narrow: Option<IpAddr>) -> bool {
    match (wide, narrow) {
        (None, _) => true,
        (Some(IpAddr::V6(all)), Some(IpAddr::V6(_))) if all.is_unspecified() => true,
        _ => wide == narrow,
    }
}

/// Formats the ports as `80/tcp`, `127.0.0.1:80/tcp` or `[::1]:80-90/udp`.
impl fmt::Display for HostPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip {
            Some(IpAddr::V4(ip)) => write!(f, "{ip}:")?,
            Some(IpAddr::V6(ip)) => write!(f, "[{ip}]:")?,
            None => {}
        }
        write!(f, "{}/{}", numbers_text(self.first, self.following), self.protocol)
    }
}

/// Finds the holder of host ports. It scans only the ranges, because a cluster may publish thousands of single ports.
#[derive(Debug)]
pub struct Holders<T> {
    single: BTreeMap<u16, Vec<(HostPorts, T)>>,
    ranges: Vec<(HostPorts, T)>,
}

impl<T> Default for Holders<T> {
    fn default() -> Self {
        Self { single: BTreeMap::new(), ranges: Vec::new() }
    }
}

impl<T> Holders<T> {
    /// A holder of ports that overlap these.
    pub fn of(&self, ports: &HostPorts) -> Option<&T> {
        let mut near = self.single.range(ports.numbers()).flat_map(|(_, held)| held).chain(&self.ranges);
        near.find(|(held, _)| held.overlaps(ports)).map(|(_, holder)| holder)
    }

    /// Records a holder.
    pub fn add(&mut self, ports: HostPorts, holder: T) {
        match ports.following {
            0 => self.single.entry(ports.first).or_default().push((ports, holder)),
            _ => self.ranges.push((ports, holder)),
        }
    }
}

/// Returns an error message if a port cannot be published at this address.
pub fn address_fault(ip: IpAddr) -> Option<String> {
    let is_unicast = match ip {
        IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast(),
        IpAddr::V6(ip) => !ip.is_multicast() && ip.to_ipv4_mapped().is_none(),
    };
    (!is_unicast).then(|| format!("{ip} cannot be the address of a machine; use one of its own addresses, or none"))
}

/// Returns an error message if a service has too many ports.
pub fn size_fault(ports: &[PortSpec]) -> Option<String> {
    let is_reserved = |port: &&PortSpec| port.host.is_none() || port.mode == PortMode::Host;
    if ports.len() > PORTS_MAX {
        Some(format!("a service may have at most {PORTS_MAX} ports or port ranges"))
    } else if ports.iter().map(PortSpec::count).sum::<usize>() > PORT_NUMBERS_MAX {
        Some(format!("a service may have at most {PORT_NUMBERS_MAX} ports in all its ranges"))
    } else if ports.iter().filter(is_reserved).map(PortSpec::count).sum::<usize>() > RESERVED_PORTS_MAX {
        Some(format!(
            "a service may have at most {RESERVED_PORTS_MAX} ports on its own machine only; publish a larger range as \
             HOST:CONTAINER"
        ))
    } else {
        None
    }
}

/// The host ports that a task reserves on its machine. A task on the host network may have more ports than it reserves.
#[doc(hidden)]
pub fn reserved(ports: impl Iterator<Item = HostPorts>) -> impl Iterator<Item = u16> {
    ports.flat_map(|ports| ports.numbers()).take(RESERVED_PORTS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_overlap_if_they_share_a_number_a_protocol_and_an_address() {
        let at =
            |ip: &str, first, following| HostPorts { ip: ip.parse().ok(), following, ..HostPorts::one(first, "tcp") };
        for (one, other, overlaps) in [
            (at("", 80, 0), at("127.0.0.1", 80, 0), true),
            (at("10.0.0.1", 80, 0), at("127.0.0.1", 80, 0), false),
            (at("::", 80, 0), at("::1", 80, 0), true),
            (at("::", 80, 0), at("127.0.0.1", 80, 0), false),
            (at("", 80, 10), at("", 90, 10), true),
            (at("", 80, 10), at("", 91, 10), false),
            (at("", 80, 0), HostPorts::one(80, "udp"), false),
        ] {
            assert_eq!((one.overlaps(&other), other.overlaps(&one)), (overlaps, overlaps), "{one} {other}");
        }
        assert_eq!(at("::1", 80, 10).to_string(), "[::1]:80-90/tcp");
    }
}
