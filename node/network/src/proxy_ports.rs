//! Opens the host's firewall for the proxy's listeners and the tunnel's port, as far as it is open for published ports.
//!
//! A default policy of `iptables` or `ufw` closes none of them, and an explicit rule does. Other firewalls get a warning
//! with the commands that open them.

use std::net::SocketAddrV4;

use super::firewall::{self, signed};
use super::{firewalld, nft};

/// Makes the peer's rules in `listed`, the output of `iptables -S`, admit exactly `sockets` and `tunnel_port`.
/// Returns a warning for each firewall that still blocks a socket. The tunnel works without an open port.
pub async fn open(bridge: &str, listed: &str, sockets: &[SocketAddrV4], tunnel_port: Option<u16>) -> Vec<String> {
    let sockets: Vec<&SocketAddrV4> = sockets.iter().filter(|socket| !socket.ip().is_loopback()).collect();
    let of_tunnel = tunnel_port.map(|port| format!("-p udp -m udp --dport {port} -j ACCEPT"));
    let rules: Vec<String> = sockets.iter().map(|socket| rule(socket)).chain(of_tunnel.clone()).collect();
    let wanted: Vec<String> = rules.iter().map(|rule| signed(rule, bridge)).collect();
    for stale in own_rules(bridge, listed).filter(|own| !wanted.iter().any(|wanted| wanted == own)) {
        if let Err(error) = firewall::change("-D", "INPUT", stale).await {
            tracing::warn!(%error, "cannot close a former port of the proxy");
        }
    }
    let mut commands = Vec::new();
    for (rule, own) in rules.iter().zip(&wanted) {
        let passes = match (position(listed, own), firewall::accepts(listed, "INPUT", &[rule, own])) {
            (Some(position), _) => firewall::insert(listed, "INPUT", position, own).await,
            (None, Some(passes)) => passes,
            (None, None) => !firewall::has(listed, "-P INPUT DROP") || firewall::append("INPUT", own).await,
        };
        commands.extend((!passes && of_tunnel.as_ref() != Some(rule)).then(|| format!("iptables -I INPUT {rule}")));
    }
    if sockets.is_empty() {
        return Vec::new();
    }
    let closed = |table: Option<String>| -> Vec<u16> {
        let is_closed = |port: &u16| table.as_ref().is_some_and(|table| !mentions(table, *port));
        sockets.iter().map(|socket| socket.port()).filter(is_closed).collect()
    };
    let ports = closed(nft::shown("inet", "firewalld").await);
    commands.extend(ports.iter().map(|port| format!("firewall-cmd --permanent --add-port={port}/tcp")));
    commands.extend(ports.first().map(|_| firewalld::RELOAD.to_owned()));
    let chains = firewall::list_chains().await;
    for [family, table, chain, _] in firewall::closed(&chains).into_iter().filter(|[.., hook]| *hook == "input") {
        let ports = closed(nft::shown(family, table).await).into_iter();
        commands.extend(ports.map(|port| format!("nft insert rule {family} {table} {chain} tcp dport {port} accept")));
    }
    let hint = commands.join("; ");
    Vec::from_iter(
        (!hint.is_empty()).then(|| format!("a firewall blocks the proxy on this machine; to open it, run: {hint}")),
    )
}

/// The rule for one socket, in the syntax of `iptables -S`.
fn rule(socket: &SocketAddrV4) -> String {
    let address = if socket.ip().is_unspecified() { String::new() } else { format!("-d {}/32 ", socket.ip()) };
    format!("{address}-p tcp -m tcp --dport {} -j ACCEPT", socket.port())
}

fn input_rules(listed: &str) -> impl Iterator<Item = &str> {
    listed.lines().filter_map(|line| line.strip_prefix("-A INPUT "))
}

/// The rules that the peer has added for ports. Its other rules name the bridge as their interface.
fn own_rules<'a>(bridge: &str, listed: &'a str) -> impl Iterator<Item = &'a str> + use<'a> {
    let end = signed(" -j ACCEPT", bridge);
    input_rules(listed).filter(move |rule| rule.ends_with(&end) && !rule.contains("-i "))
}

/// Returns the position between the rules of `ufw` and its default policy, unless `own` is there or `ufw` is absent.
fn position(listed: &str, own: &str) -> Option<usize> {
    let among_others = |jump: &str| input_rules(listed).filter(|rule| *rule != own).position(|rule| rule == jump);
    let (rules, policy) = (among_others("-j ufw-before-input")?, among_others("-j ufw-after-input")?);
    let is_between = input_rules(listed).position(|rule| rule == own).is_some_and(|at| rules < at && at <= policy);
    (!is_between).then_some(policy + 1)
}

/// Whether an nftables table has a rule about the port. Its author has then decided.
pub fn mentions(table: &str, port: u16) -> bool {
    let lists = table.lines().filter_map(|line| line.split_once("dport ").or_else(|| line.split_once("elements = ")));
    lists.flat_map(|(_, rest)| rest.split([' ', ','])).any(|word| {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        first.parse().is_ok_and(|first: u16| first <= port) && last.parse().is_ok_and(|last: u16| port <= last)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(rules: &[&str]) -> String {
        rules.iter().map(|rule| format!("-A INPUT {rule}\n")).collect()
    }

    #[test]
    fn the_rule_goes_between_the_rules_of_ufw_and_its_policy() {
        let (before, after) = ("-j ufw-before-input", "-j ufw-after-input");
        for (rules, expected) in [
            (&["other"][..], None),
            (&["other", before, after], Some(3)),
            (&["own", before, after], Some(2)),
            (&[before, after, "own"], Some(2)),
            (&[before, "own", "other", after], None),
        ] {
            assert_eq!(position(&listed(rules), "own"), expected, "{rules:?}");
        }
    }

    #[test]
    fn only_the_peers_rules_for_the_proxy_are_its_own() {
        let plain = rule(&"192.0.2.1:80".parse().unwrap());
        let (own, dns) = (signed(&plain, "rialto-a"), signed("-i rialto-a -p tcp --dport 53 -j ACCEPT", "rialto-a"));
        let listed = listed(&[&plain, &own, &dns, &signed(&plain, "rialto-b")]);
        assert_eq!(own_rules("rialto-a", &listed).collect::<Vec<_>>(), [own.as_str()]);
    }

    #[test]
    fn a_port_is_found_alone_in_a_list_and_in_a_range() {
        for (rule, expected) in [
            ("tcp dport 80 accept", true),
            ("tcp dport { 22, 80 } accept", true),
            ("tcp dport 1-1024 accept", true),
            ("tcp dport 8080 accept", false),
            ("ip6 daddr fe80::/64 udp dport 546 accept", false),
        ] {
            assert_eq!(mentions(rule, 80), expected, "{rule}");
        }
    }
}
