//! Stand-ins for other hosts: network namespaces that are linked to this machine, but not to its bridge.
//!
//! With them, a machine can test what reaches it from outside, and whether it forwards between its networks.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use super::plan::Plan;
use crate::namespace::Namespace;
use crate::netlink::Route;
use crate::{Network, is_peers_link, nft};

/// The interfaces of programs that need forwarding for themselves.
const FORWARDING_LINKS: [&str; 14] = [
    "docker",
    "podman",
    "cni",
    "flannel",
    "cali",
    "cilium",
    "virbr",
    "lxc",
    "lxd",
    "incus",
    "tailscale",
    "wg",
    "tun",
    "zt",
];
/// The directories whose files set kernel parameters at boot (sysctl.d(5)).
const SYSCTL_DIRECTORIES: [&str; 4] =
    ["/etc/sysctl.d", "/run/sysctl.d", "/usr/local/lib/sysctl.d", "/usr/lib/sysctl.d"];
/// The other files that set them. `ufw` applies its own when it starts.
const SYSCTL_FILES: [&str; 2] = ["/etc/sysctl.conf", "/etc/ufw/sysctl.conf"];

/// Creates a stand-in with this address.
pub async fn create(network: &Network, plan: &Plan, address: Ipv4Addr) -> io::Result<Namespace> {
    let (name, gateway, machine) = (link_of(plan, address), plan.neighbourhood().gateway, &network.0.machine);
    let namespace = Namespace::with_link(machine, &name, address, gateway).await?;
    let connected = machine.configure(async move |host| {
        let link = host.set_up(&name).await?;
        host.address(link, gateway, 32).await?;
        host.route(Route { to: address, prefix: 32, via: None, link: Some(link), on_link: false, mtu: None }).await
    });
    connected.await.map(|()| namespace)
}

/// Removes the links of a run's stand-ins. The kernel also removes them with their namespaces, but only after a delay.
pub async fn remove(network: &Network, plan: &Plan) {
    let neighbours = plan.neighbourhood();
    let addresses = [neighbours.client, neighbours.server].into_iter().chain(plan.remote_task);
    let names: Vec<String> = addresses.map(|address| link_of(plan, address)).collect();
    let removed = network.0.machine.configure(async move |host| {
        for name in names {
            host.delete(&name).await?;
        }
        Ok(())
    });
    if let Err(error) = removed.await {
        tracing::debug!(%error, "cannot remove the network interfaces of a probe");
    }
}

/// The name has the form of a task's link, which the peer does not take for a new network of the host.
fn link_of(plan: &Plan, address: Ipv4Addr) -> String {
    format!("rt{}", crate::rules::digest(&format!("{} {address}", plan.run)))
}

/// Whether the machine has several networks, and nothing but the peer has a reason to forward between them.
pub async fn should_not_route(network: &Network) -> bool {
    let netlink = &network.0.netlink;
    let (Ok(links), Ok(addresses)) = (netlink.links().await, netlink.addresses().await) else { return false };
    if links.iter().any(|link| FORWARDING_LINKS.iter().any(|prefix| link.name.starts_with(prefix))) {
        return false;
    }
    let is_routed = |ip: IpAddr| matches!(ip, IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_link_local());
    let addressed: BTreeSet<u32> = addresses.iter().filter(|own| is_routed(own.ip)).map(|own| own.link).collect();
    let foreign = links.iter().filter(|link| !is_peers_link(&link.name));
    foreign.filter(|link| addressed.contains(&link.index)).count() > 1
        && !is_configured_router()
        && !nft::ruleset().await.is_some_and(|rules| translates_sources(&rules))
}

/// Whether another program's table translates IPv4 source addresses, as a router's does.
fn translates_sources(ruleset: &str) -> bool {
    let mut is_foreign = false;
    ruleset.lines().any(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        if let ["table", family, name, ..] = words[..] {
            is_foreign = matches!(family, "ip" | "inet") && !name.starts_with("rialto");
        }
        // `nft` shows a rule of `iptables` that it cannot translate as `xt target "MASQUERADE"`.
        let is_verb = |word: &&str| matches!(word.trim_matches('"'), "masquerade" | "MASQUERADE" | "snat" | "SNAT");
        is_foreign && words.iter().any(is_verb)
    })
}

fn is_configured_router() -> bool {
    let listed = SYSCTL_DIRECTORIES.into_iter().filter_map(|directory| fs::read_dir(directory).ok()).flatten();
    let files = listed.flatten().map(|entry| entry.path()).chain(SYSCTL_FILES.map(PathBuf::from));
    files.filter_map(|file| fs::read_to_string(file).ok()).any(|text| enables_forwarding(&text))
}

fn enables_forwarding(settings: &str) -> bool {
    settings.lines().filter_map(|line| line.split_once('=')).any(|(name, value)| {
        let name = name.trim().trim_start_matches('-').replace('/', ".");
        matches!(name.as_str(), "net.ipv4.ip_forward" | "net.ipv4.conf.all.forwarding") && value.trim() == "1"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_programs_translation_makes_a_machine_a_router() {
        for (table, rule, is_router) in [
            ("inet firewalld", "oifname != \"lo\" masquerade", true),
            ("ip nat", "counter xt target \"MASQUERADE\"", true),
            ("ip nat", "snat to 192.0.2.1", true),
            ("ip nat", "dnat to 192.0.2.1", false),
            ("ip6 nat", "masquerade", false),
            ("ip rialto_0a", "masquerade", false),
        ] {
            let ruleset = format!("table ip filter {{\n}}\ntable {table} {{\n\tchain out {{\n\t\t{rule}\n\t}}\n}}\n");
            assert_eq!(translates_sources(&ruleset), is_router, "{ruleset}");
        }
    }

    #[test]
    fn only_an_active_setting_makes_a_machine_a_router() {
        assert!(enables_forwarding("vm.swappiness=1\n net.ipv4.ip_forward = 1\n"));
        assert!(enables_forwarding("-net/ipv4/conf/all/forwarding=1"));
        assert!(!enables_forwarding("#net.ipv4.ip_forward=1\nnet.ipv4.ip_forward=0\nnet.ipv6.conf.all.forwarding=1"));
    }
}
