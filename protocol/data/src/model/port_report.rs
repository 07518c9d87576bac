//! A machine's report on a published port: whether it could bind the port.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::ports::{HostPorts, numbers_text};
use super::setting::{CLUSTER, Topic, key};

/// The most ports of a range that a report lists as missing.
pub const MISSING_MAX: usize = 32;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortState {
    Bound,
    /// The port is published at an address that the machine does not have.
    Absent,
    #[default]
    Blocked,
}

/// The report on one port or range. Its name is [`name_of`] the ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortReport {
    pub state: PortState,
    /// Why the port is blocked, or what is missing although it is bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The first of the ports that are blocked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<u16>,
    /// The addresses at which another program keeps the port.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ceded: Vec<IpAddr>,
}

impl Topic for PortReport {
    const NAME: &'static str = "port";
    const MAX: usize = 32_768;
}

/// The name of the reports on these ports, such as `udp-53` or `tcp-80-90_10.0.0.1`.
pub fn name_of(ports: &HostPorts) -> String {
    let address = ports.ip.map(|ip| format!("_{ip}").replace(':', "-")).unwrap_or_default();
    format!("{}-{}{address}", ports.protocol, numbers_text(ports.first, ports.following))
}

/// The key of the reports on these ports.
pub fn key_of(ports: &HostPorts) -> String {
    key(PortReport::NAME, CLUSTER, &name_of(ports))
}

/// Whether a report's key belongs to this topic.
pub fn is_key(key: &str) -> bool {
    key.split_once('/').is_some_and(|(topic, _)| topic == PortReport::NAME)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::name_fault;

    #[test]
    fn the_longest_name_is_valid() {
        let ip = "2001:1db8:1111:2222:3333:4444:5555:6666".parse().ok();
        let ports = HostPorts { ip, following: 9_999, ..HostPorts::one(10_000, "udp") };
        assert_eq!(name_fault(&name_of(&ports)), None);
        assert!(is_key(&key_of(&ports)));
    }
}
