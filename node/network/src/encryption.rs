//! Connects the task network to the tunnel: its device, and the rules that keep encrypted traffic from every other path.
//!
//! A subnet is *sealed* if its packets may pass only through the device. Two independent measures enforce that. The
//! rules drop such packets on other interfaces, and an `unreachable` route over all task addresses keeps them from the
//! default route, even if the rules are flushed or the subnet is not known yet.
//!
//! # Invariants
//!
//! - While any pair is not plain, no packet for a task address follows the default route. An encrypted pair's route
//!   stays when the tunnel's process is gone, and an upgraded pair never switches back.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use rialto_data::model::Subnet;
use rialto_data::model::network::SUBNET_BITS;
use rialto_node_tunnel::client::{MTU, Tunnel, create_device};
use tokio::sync::watch;

use super::client_address::{FORWARDED_MARK, FORWARDED_MASK, mark_of};
use super::internal::SET as INTERNAL;
use super::netlink::{Address, Link};
use super::overflow::any_of;
use super::pairs::Findings;
use super::path::mac;
use super::rules::{Desired, PUBLISHED_MARK};
use super::ruleset::Ruleset;
use super::{DNS_PORT, Names, Network, TAP, TUNNEL, take_name};

const SUBNET_MASK: Ipv4Addr = Ipv4Addr::from_bits(u32::MAX << (32 - SUBNET_BITS));
/// The bits that are zero in the base and the gateway address of a subnet, and in no task's address.
pub const TASK_BITS: Ipv4Addr = Ipv4Addr::from_bits(!SUBNET_MASK.to_bits() & !1);
/// The source ports that a task gets instead of the tunnel's.
const OTHER_PORTS: &str = "32768-60999";
const CHAINS: [&str; 4] = ["sealed_in", "sealed_out", "from_tunnel", "tunnel_port"];

/// The tunnel, and the ports at which other machines reach this one through it.
pub struct Attached {
    pub tunnel: Tunnel,
    /// The port of the mesh over TCP, and of the tunnel over UDP.
    pub port: u16,
    pub volume_port: u16,
}

impl Network {
    /// Returns the name of the tunnel's device.
    #[doc(hidden)]
    pub fn tunnel_device(&self) -> &str {
        &self.0.names.tap
    }

    /// Lets encrypted pairs use the tunnel. Only the first call counts.
    #[doc(hidden)]
    pub fn attach_tunnel(&self, tunnel: Tunnel, port: u16, volume_port: u16) {
        let _ = self.0.tunnel.set(Attached { tunnel, port, volume_port });
    }

    #[doc(hidden)]
    pub fn tunnel(&self) -> Option<&Tunnel> {
        self.0.tunnel.get().map(|attached| &attached.tunnel)
    }

    /// Waits until no packet for a task address can follow the default route. Cancel-safe.
    #[doc(hidden)]
    pub async fn fenced(&self) {
        let _ = self.0.is_fenced.subscribe().wait_for(|is_fenced| *is_fenced).await;
    }

    /// Returns the findings that the routes follow. The caller stores them, and adds the pairs that have switched.
    #[doc(hidden)]
    pub fn findings(&self) -> &watch::Sender<Findings> {
        &self.0.findings
    }

    /// Prepares the device for routes, and returns its index. It creates a missing device only if `is_needed`.
    pub(super) async fn set_up_tap(&self, subnet: Subnet, own: &[Address], is_needed: bool) -> io::Result<Option<u32>> {
        let (netlink, name) = (&self.0.netlink, &self.0.names.tap);
        let mut index = netlink.index(name).await?;
        let is_stale =
            |one: &Address| Some(one.link) == index && one.ip.is_ipv4() && one.ip != IpAddr::V4(subnet.base());
        if own.iter().any(is_stale) {
            // The machine has lost its subnet.
            netlink.delete(name).await?;
            index = None;
        }
        if index.is_none() {
            if !is_needed {
                return Ok(None);
            }
            self.remove_abandoned_taps().await?;
            create_device(name, mac(&self.0.settings.me))?;
        }
        // The tunnel authenticates the sender. A strict reverse path filter would drop the packets of clients, and those
        // of a machine that has switched to the tunnel first.
        let settings = [("ipv4", "rp_filter", "2"), ("ipv4", "send_redirects", "0"), ("ipv6", "disable_ipv6", "1")];
        for (family, setting, value) in settings {
            let path = format!("/proc/sys/net/{family}/conf/{name}/{setting}");
            if fs::read_to_string(&path).is_ok_and(|present| present.trim() != value) {
                let _ = fs::write(path, value);
            }
        }
        let index = netlink.restore(name, mac(&self.0.settings.me), Some(MTU)).await?.ok_or(io::ErrorKind::NotFound)?;
        netlink.address(index, subnet.base(), 32).await?;
        Ok(Some(index))
    }

    /// Removes the devices whose peer and tunnel have both ended. Their routes would capture packets.
    async fn remove_abandoned_taps(&self) -> io::Result<()> {
        let is_abandoned = |link: &&Link| {
            let id = link.name.strip_prefix(TAP).filter(|_| !link.has_carrier);
            id.is_some_and(|id| take_name(&format!("{TUNNEL}{id}")).is_ok())
        };
        for link in self.0.netlink.host_links().await?.iter().filter(is_abandoned) {
            self.0.netlink.delete(&link.name).await?;
        }
        Ok(())
    }
}

/// Returns the script that adds the fixed rules to the main table.
///
/// Even a machine that is a router does not route between its networks and the tunnel. A task with only internal
/// networks reaches no other host through the tunnel.
pub fn table(names: &Names) -> String {
    let Names { table, bridge, tap, .. } = names;
    let unpublished = format!("ct mark and {PUBLISHED_MARK} != {PUBLISHED_MARK}");
    let to_host = format!("ip saddr @{INTERNAL} ip daddr & {TASK_BITS} == 0.0.0.0 ct direction original");
    let chains: String = CHAINS.map(|name| format!("  chain {name} {{\n  }}\n")).concat();
    format!(
        r#"table ip {table} {{
{chains}}}
insert rule ip {table} ingress_zones jump sealed_in
insert rule ip {table} transit jump sealed_out
insert rule ip {table} postrouting jump tunnel_port
insert rule ip {table} input iifname "{tap}" goto from_tunnel
insert rule ip {table} forward iifname "{tap}" oifname != "{bridge}" {unpublished} drop
insert rule ip {table} forward oifname "{tap}" iifname != "{bridge}" {unpublished} drop
insert rule ip {table} forward oifname "{tap}" {to_host} reject with icmp type net-unreachable
"#
    )
}

/// The input of the rules for the tunnel.
pub struct Encryption<'a> {
    pub bridge: &'a str,
    pub tap: &'a str,
    pub sealed: &'a BTreeSet<Subnet>,
    /// The tunnel's UDP port, while its device exists.
    pub udp_port: Option<u16>,
    /// The TCP ports that other machines may reach through the tunnel.
    pub tcp_ports: Vec<u16>,
    /// Whether a local task uses the host network. It may listen on any port, and its name leads to the gateway address.
    pub serves_on_host: bool,
}

impl Encryption<'_> {
    /// Adds the content of the chains that [`table`] declares.
    pub fn add_rules(&self, desired: &Desired<'_>, rules: &mut Ruleset) {
        let (Self { bridge, tap, .. }, subnet, tasks) = (self, desired.subnet, any_of(desired.range.tasks()));
        let (mut incoming, mut outgoing) = (Vec::new(), Vec::new());
        if !self.sealed.is_empty() {
            let bases = self.sealed.iter().map(|subnet| subnet.base().to_string()).collect();
            let marks = self.sealed.iter().map(|subnet| format!("{:#x}", mark_of(desired.range, *subnet))).collect();
            rules.sets.extend([("sealed".into(), ("ipv4_addr", bases)), ("sealed_marks".into(), ("mark", marks))]);
            // The machine may route or bridge the plain packets of two others.
            incoming = vec![
                format!("iifname \"{tap}\" return"),
                format!("ip daddr {tasks} ip daddr != {subnet} return"),
                format!("ip saddr {subnet} iifname != {{ \"lo\", \"{bridge}\" }} drop"),
                format!("ip saddr & {SUBNET_MASK} @sealed drop"),
            ];
            outgoing = vec![
                format!("oifname \"{tap}\" return"),
                // These are the replies to the clients of a sealed machine's published ports.
                format!("ip saddr {subnet} meta mark @sealed_marks drop"),
                format!("ip saddr {tasks} ip saddr != {subnet} return"),
                format!("ip daddr & {SUBNET_MASK} @sealed drop"),
            ];
        }
        let from_machine = format!("ip saddr {tasks} ip saddr & {TASK_BITS} == 0.0.0.0 ip daddr {subnet}");
        let mut input = vec![
            "ct state established,related accept".into(),
            format!("{from_machine} icmp type echo-request accept"),
            // This is the probe of the return path.
            format!("icmp type echo-request ct mark and {FORWARDED_MASK:#x} == {FORWARDED_MARK:#x} accept"),
        ];
        input.extend(self.tcp_ports.iter().map(|port| format!("{from_machine} tcp dport {port} accept")));
        if self.serves_on_host {
            // As on a LAN, the sender's machine confines its tasks, and the host's firewall applies.
            let (gateway, ports) = (subnet.gateway(), format!("th dport != {{ 53, {DNS_PORT} }}"));
            input.push(format!("ip saddr {tasks} ip daddr {gateway} meta l4proto {{ tcp, udp }} {ports} accept"));
        }
        input.push("drop".into());
        // With the tunnel's port as its translated source, a task would receive the tunnel's packets.
        let range = any_of(desired.range.blocks());
        let other_port =
            |port| format!("ip saddr {subnet} ip daddr != {range} udp sport {port} masquerade to :{OTHER_PORTS}");
        let contents = [incoming, outgoing, input, Vec::from_iter(self.udp_port.map(other_port))];
        rules.chains.extend(CHAINS.map(String::from).into_iter().zip(contents));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rialto_data::model::Range;

    use super::*;

    fn rules_of(sealed: &BTreeSet<Subnet>, udp_port: Option<u16>) -> Ruleset {
        let (range, mut rules) = (Range::DEFAULT, Ruleset::default());
        let desired = Desired {
            range: range.into(),
            subnet: range.subnet(1),
            machines: &[],
            apps: &BTreeMap::new(),
            held: &BTreeSet::new(),
            own: &[],
            sealed,
            twins: &BTreeSet::new(),
            separation: None,
        };
        Encryption {
            bridge: "b",
            tap: "t",
            sealed,
            udp_port,
            tcp_ports: udp_port.into_iter().collect(),
            serves_on_host: false,
        }
        .add_rules(&desired, &mut rules);
        rules
    }

    #[test]
    fn a_subnet_is_sealed_even_without_a_device_and_a_plain_cluster_checks_nothing() {
        let plain = rules_of(&BTreeSet::new(), None);
        assert!(plain.sets.is_empty() && plain.chains["sealed_in"].is_empty() && plain.chains["sealed_out"].is_empty());
        let sealed = rules_of(&[Range::DEFAULT.subnet(2)].into(), None);
        assert_eq!(Vec::from_iter(&sealed.sets["sealed"].1), ["10.208.8.0"]);
        assert_eq!(Vec::from_iter(&sealed.sets["sealed_marks"].1), ["0x53000003"]);
        assert_eq!(sealed.chains["sealed_in"].last().unwrap(), "ip saddr & 255.255.252.0 @sealed drop");
        assert_eq!(sealed.chains["sealed_out"].last().unwrap(), "ip daddr & 255.255.252.0 @sealed drop");
    }

    #[test]
    fn only_machines_reach_the_listed_ports_through_the_tunnel() {
        let subnet = Range::DEFAULT.subnet(2);
        let is_machine = |address: Ipv4Addr| (address & TASK_BITS).is_unspecified();
        assert!(is_machine(subnet.base()) && is_machine(subnet.gateway()) && !subnet.tasks_after(None).any(is_machine));
        let input = &rules_of(&BTreeSet::new(), Some(7400)).chains["from_tunnel"];
        let port =
            "ip saddr 10.208.0.0/13 ip saddr & 0.0.3.254 == 0.0.0.0 ip daddr 10.208.4.0/22 tcp dport 7400 accept";
        assert_eq!(input[input.len() - 2..], [port, "drop"]);
    }
}
