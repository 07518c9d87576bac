//! Decides which addresses a peer may connect to on behalf of a namespace, and resolves the cluster's own names.
//!
//! A scope is a namespace, or the empty string for the cluster. A namespace reaches what its tasks could reach.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rialto_protocol::model::Subnet;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::policy::MACHINE_ADDRESSES;
use rialto_protocol::view::View;

const ZONE: &str = ".rialto.internal";

/// Checks an address for a scope. `own` lists the addresses of this machine's interfaces.
///
/// # Errors
///
/// Fails with the reason if the scope may not connect to the address.
pub fn check(view: &View<'_>, scope: &str, address: IpAddr, own: &[IpAddr]) -> Result<(), String> {
    if scope.is_empty() {
        return Ok(());
    }
    let namespace = view.namespace(scope).ok_or_else(|| format!("namespace {scope} does not exist"))?;
    let address = destination(address);
    let of_machine = || (own.contains(&address) || is_machine(view, address)).then_some("a machine address");
    match special_kind(address).or_else(of_machine) {
        Some(_) if namespace.policy.allows(MACHINE_ADDRESSES) => Ok(()),
        Some(kind) => Err(format!(
            "{address} is {kind}, which namespace {scope} reaches only if its policy allows {MACHINE_ADDRESSES}"
        )),
        None if is_in_task_network(view, address) && view.in_namespace(scope).whose(address).is_none() => {
            Err(format!("{address} is in the task network, and no task or service of namespace {scope} has it"))
        }
        None => Ok(()),
    }
}

/// The IPv4 address that an IPv6 address stands for: a mapped one, or one behind NAT64 (RFC 6052).
fn destination(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(v6) if v6.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0] => embedded(v6).into(),
        _ => address.to_canonical(),
    }
}

fn embedded(address: Ipv6Addr) -> Ipv4Addr {
    let [.., a, b, c, d] = address.octets();
    Ipv4Addr::new(a, b, c, d)
}

/// Names the kind of an address that leads to the machine itself or to its link.
fn special_kind(address: IpAddr) -> Option<&'static str> {
    match address {
        _ if address.is_loopback() || address.is_unspecified() => Some("a loopback address"),
        _ if address.is_multicast() => Some("a multicast address"),
        IpAddr::V4(v4) if v4.octets()[0] == 0 => Some("a loopback address"),
        IpAddr::V4(v4) if v4.is_link_local() || v4.is_broadcast() => Some("a link-local address"),
        IpAddr::V6(v6) if v6.is_unicast_link_local() => Some("a link-local address"),
        // Machines do not report all their IPv6 addresses, and some clouds serve their metadata in this range.
        IpAddr::V6(v6) if v6.is_unique_local() => Some("a private IPv6 address"),
        _ => None,
    }
}

fn is_machine(view: &View<'_>, address: IpAddr) -> bool {
    let (up, down) = view.members_by_state();
    let mut advertised = up.iter().chain(&down).flat_map(|peer| view.machine_addresses(peer));
    let is_listed = |v4: Ipv4Addr| {
        let machines = view.network_machines();
        let is_gateway = machines.ranges().is_some_and(|ranges| ranges.contains(v4) && !ranges.is_service(v4))
            && Subnet::of(v4).gateway() == v4;
        is_gateway || machines.addresses.values().flatten().chain(&view.floating_addresses()).any(|one| *one == v4)
    };
    advertised.any(|one| one.ip().to_canonical() == address) || matches!(address, IpAddr::V4(v4) if is_listed(v4))
}

fn is_in_task_network(view: &View<'_>, address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if view.network_machines().ranges().is_some_and(|ranges| ranges.contains(v4)))
}

/// Whether a host name is in the cluster's zone.
pub fn is_cluster_name(host: &str) -> bool {
    host.trim_end_matches('.').to_ascii_lowercase().ends_with(ZONE)
}

/// The addresses of `SERVICE.APP`, `SERVICE.APP.NAMESPACE.ns` or `NAME.machine` in the cluster's zone. A namespace
/// resolves only its own services. The cluster's short names are those of the default namespace.
pub fn resolve(view: &View<'_>, scope: &str, host: &str) -> Vec<IpAddr> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let labels: Vec<&str> = host.strip_suffix(ZONE).unwrap_or_default().split('.').collect();
    let (service, app, namespace) = match labels[..] {
        [name, "machine"] => return view.machine_address(name).and_then(|one| one.parse().ok()).into_iter().collect(),
        [service, app] => (service, app, if scope.is_empty() { NAMESPACE } else { scope }),
        [service, app, namespace, "ns"] if scope.is_empty() || scope == namespace => (service, app, namespace),
        _ => return Vec::new(),
    };
    let tasks = view.in_namespace(namespace).near_endpoints(app, service).unwrap_or_default().tasks;
    tasks.iter().filter_map(|task| task.address.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_the_machine_and_its_link_are_special_in_every_form() {
        let kind = |text: &str| special_kind(destination(text.parse().unwrap()));
        for text in ["127.0.0.1", "127.9.9.9", "0.0.0.0", "0.1.2.3", "::", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(kind(text), Some("a loopback address"), "{text}");
        }
        for text in ["169.254.1.2", "::ffff:169.254.1.2", "64:ff9b::169.254.1.2", "fe80::1", "255.255.255.255"] {
            assert_eq!(kind(text), Some("a link-local address"), "{text}");
        }
        assert!(kind("fd00::1").is_some() && kind("224.0.0.1").is_some());
        for text in ["192.0.2.1", "10.0.0.1", "2001:db8::1", "::ffff:192.0.2.1", "64:ff9b::192.0.2.1"] {
            assert_eq!(kind(text), None, "{text}");
        }
    }
}
