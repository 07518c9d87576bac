//! Names the firewall that has dropped a packet, and finds the commands that let such packets pass.

use super::Host;
use super::trace::Dropped;
use crate::rules::PUBLISHED_MARK;
use crate::{firewalld, tap_of};

/// The traffic that a firewall must admit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Everything that the machine forwards from and to tasks.
    Tasks,
    /// The DNS queries of tasks.
    Names,
    /// The port of the dropped packet.
    Port,
    /// The connections of other machines through the tunnel.
    Tunnel,
}

/// The program that manages a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Firewall {
    Peer,
    Firewalld,
    Ufw,
    /// `iptables`, by the name of its program.
    Iptables(&'static str),
    Nftables,
}

/// The family of a [`Dropped`] that stands for the rules of `iptables-legacy`.
pub const LEGACY: &str = "legacy";
const IPTABLES_TABLES: [&str; 5] = ["filter", "raw", "mangle", "nat", "security"];
const IPTABLES_CHAINS: [&str; 5] = ["INPUT", "FORWARD", "OUTPUT", "PREROUTING", "POSTROUTING"];

impl Firewall {
    pub fn of(dropped: &Dropped) -> Self {
        let Dropped { family, table, base_chain, .. } = dropped;
        let is_of_iptables =
            IPTABLES_TABLES.contains(&table.as_str()) && IPTABLES_CHAINS.contains(&base_chain.as_str());
        match family.as_str() {
            _ if table.starts_with("rialto_") || table.starts_with("rialtox-") => Self::Peer,
            _ if table == "firewalld" => Self::Firewalld,
            _ if dropped.is_by_ufw => Self::Ufw,
            "ip" if is_of_iptables => Self::Iptables("iptables"),
            "ip6" if is_of_iptables => Self::Iptables("ip6tables"),
            LEGACY => Self::Iptables("iptables-legacy"),
            _ => Self::Nftables,
        }
    }

    /// The subject of a sentence about the drop.
    pub fn describe(self, Dropped { family, table, chain, .. }: &Dropped) -> String {
        match self {
            Self::Peer => format!("the peer's chain {chain}"),
            Self::Firewalld => "firewalld".into(),
            Self::Ufw => "ufw".into(),
            Self::Iptables(program) => format!("the {program} chain {chain}"),
            Self::Nftables => format!("the nftables chain {family} {table} {chain}"),
        }
    }

    /// What the administrator must know about the commands.
    pub fn note(self) -> Option<&'static str> {
        match self {
            Self::Peer | Self::Ufw => None,
            Self::Firewalld => Some("The reload discards the settings of firewalld that are not permanent."),
            Self::Iptables(_) => Some("Add the rules to your saved iptables rules too, or a reboot removes them."),
            Self::Nftables => Some("Add the rules to /etc/nftables.conf too, or a reload removes them."),
        }
    }

    /// Returns the commands that admit the traffic. There are none if only the administrator can resolve the drop.
    pub fn commands(self, need: Need, dropped: &Dropped, host: &Host) -> Vec<Vec<String>> {
        let names = [&dropped.table, &dropped.base_chain, &dropped.chain, &host.bridge];
        if !names.into_iter().chain(&host.task_ranges).all(|name| is_plain(name)) {
            return Vec::new();
        }
        let lines = match self {
            Self::Peer => Vec::new(),
            Self::Firewalld => for_firewalld(need, dropped, host),
            Self::Ufw => for_ufw(need, dropped, host),
            Self::Iptables(program) => for_iptables(program, need, dropped, host),
            Self::Nftables => for_nftables(need, dropped, host),
        };
        lines.iter().map(|line| line.split_whitespace().map(String::from).collect()).collect()
    }
}

/// Whether a name is one word to a shell and to `nft`.
fn is_plain(name: &str) -> bool {
    !name.starts_with('-') && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./".contains(&byte))
}

impl Dropped {
    pub fn is_forwarded(&self) -> bool {
        self.is_incoming && self.is_outgoing
    }

    pub fn protocol(&self) -> &'static str {
        if self.is_udp { "udp" } else { "tcp" }
    }

    /// Whether its chain, by its name, guards the machine's own ports.
    fn is_input(&self) -> bool {
        self.base_chain.eq_ignore_ascii_case("input")
    }
}

fn for_firewalld(need: Need, dropped: &Dropped, host: &Host) -> Vec<String> {
    // These chains hold rich rules, which come before an open port or a policy's target.
    if dropped.chain.ends_with("_deny") || dropped.chain.ends_with("_pre") {
        return Vec::new();
    }
    let zone = dropped.chain.strip_prefix("filter_IN_").filter(|zone| !zone.starts_with("policy_"));
    let zone = zone.map(|zone| format!("--zone={zone}")).unwrap_or_default();
    match need {
        Need::Tasks | Need::Names | Need::Tunnel => firewalld::commands(&host.bridge),
        Need::Port if dropped.is_outgoing => Vec::new(),
        Need::Port => vec![
            format!("firewall-cmd --permanent {zone} --add-port={}/{}", dropped.port, dropped.protocol()),
            firewalld::RELOAD.into(),
        ],
    }
}

fn for_ufw(need: Need, dropped: &Dropped, host: &Host) -> Vec<String> {
    let direction = if dropped.is_incoming { "in" } else { "out" };
    match need {
        Need::Tasks => {
            let both = |range| ["from", "to"].map(|side| format!("ufw route prepend allow {side} {range}"));
            host.task_ranges.iter().flat_map(both).collect()
        }
        Need::Names => vec![format!("ufw prepend allow {direction} on {} to any port 53", host.bridge)],
        Need::Tunnel => vec![format!("ufw prepend allow {direction} on {}", tap_of(&host.bridge))],
        Need::Port => {
            let rule = format!("allow {direction} {}/{}", dropped.port, dropped.protocol());
            // `prepend` gets ahead of a wider `deny`, but only the plain form replaces a `deny` for the same port.
            let ahead = dropped.chain.contains("-user-").then(|| format!("ufw prepend {rule}"));
            ahead.into_iter().chain([format!("ufw {rule}")]).collect()
        }
    }
}

fn for_iptables(program: &str, need: Need, dropped: &Dropped, host: &Host) -> Vec<String> {
    let (Dropped { table, base_chain, port, .. }, bridge) = (dropped, &host.bridge);
    // Any sender can choose its source port, so a reply must belong to a connection.
    let of_port = |protocol: &str| match dropped.is_reply {
        true => format!("-p {protocol} -m {protocol} --sport {port} -m conntrack --ctstate ESTABLISHED"),
        false => format!("-p {protocol} -m {protocol} --dport {port}"),
    };
    let (link, tasks) = if dropped.is_incoming { ("-i", "-d") } else { ("-o", "-s") };
    let matches: Vec<String> = match need {
        Need::Tasks if dropped.is_forwarded() => vec![
            format!("-i {bridge}"),
            format!("-o {bridge}"),
            format!("-m connmark --mark {PUBLISHED_MARK}/{PUBLISHED_MARK}"),
        ],
        Need::Tasks if dropped.is_input() => vec![format!("{link} {bridge} {}", of_port(dropped.protocol()))],
        Need::Tasks => {
            let ranges = host.task_ranges.iter().map(|range| format!("{tasks} {range}"));
            ranges.chain([format!("{link} {bridge}")]).collect()
        }
        Need::Names => ["udp", "tcp"].map(|protocol| format!("{link} {bridge} {}", of_port(protocol))).into(),
        Need::Port => vec![of_port(dropped.protocol())],
        Need::Tunnel => vec![format!("{link} {}", tap_of(bridge))],
    };
    let table = if table == "filter" { String::new() } else { format!("-t {table}") };
    matches.iter().map(|matched| format!("{program} {table} -I {base_chain} {matched} -j ACCEPT")).collect()
}

fn for_nftables(need: Need, dropped: &Dropped, host: &Host) -> Vec<String> {
    let (Dropped { family, table, base_chain, port, .. }, bridge) = (dropped, &host.bridge);
    let of_port = |protocol: &str| match dropped.is_reply {
        true => format!("{protocol} sport {port} ct state established"),
        false => format!("{protocol} dport {port}"),
    };
    let (link, tasks) = if dropped.is_incoming { ("iifname", "daddr") } else { ("oifname", "saddr") };
    let matches: Vec<String> = match need {
        Need::Tasks if dropped.is_forwarded() => vec![
            format!("iifname {bridge}"),
            format!("oifname {bridge}"),
            format!("ct mark and {PUBLISHED_MARK} eq {PUBLISHED_MARK}"),
        ],
        Need::Tasks if dropped.is_input() => vec![format!("{link} {bridge} {}", of_port(dropped.protocol()))],
        Need::Tasks => {
            let ranges = host.task_ranges.iter().map(|range| format!("ip {tasks} {range}"));
            ranges.chain([format!("{link} {bridge}")]).collect()
        }
        Need::Names => ["udp", "tcp"].map(|protocol| format!("{link} {bridge} {}", of_port(protocol))).into(),
        Need::Port => vec![of_port(dropped.protocol())],
        Need::Tunnel => vec![format!("{link} {}", tap_of(bridge))],
    };
    matches.iter().map(|matched| format!("nft insert rule {family} {table} {base_chain} {matched} accept")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The commands for a packet to port 7400 that `chains` dropped: a family, a table, a base chain and a chain.
    fn cure(need: Need, chains: [&str; 4]) -> String {
        let [family, table, base_chain, chain] = chains.map(String::from);
        let (is_by_ufw, is_outgoing) = (chain.starts_with("ufw"), need == Need::Tasks);
        let packet = Dropped { port: 7400, is_incoming: true, is_outgoing, is_by_ufw, ..Dropped::default() };
        let dropped = Dropped { family, table, base_chain, chain, ..packet };
        let host = Host { bridge: "rialto-0a".into(), task_ranges: vec!["10.208.0.0/13".into()], ..Host::default() };
        let commands = Firewall::of(&dropped).commands(need, &dropped, &host);
        commands.iter().map(|words| words.join(" ")).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn no_cure_trusts_a_source_port_or_a_source_address() {
        let host = Host { bridge: "rialto-0a".into(), task_ranges: vec!["10.208.0.0/13".into()], ..Host::default() };
        let iptables = Firewall::Iptables("iptables");
        for (firewall, need, chain, is_reply, expected) in [
            (iptables, Need::Port, "INPUT", true, "--sport 80 -m conntrack --ctstate ESTABLISHED -j"),
            (iptables, Need::Tasks, "INPUT", false, "INPUT -i rialto-0a -p tcp -m tcp --dport 80 -j"),
            (iptables, Need::Tasks, "PREROUTING", false, "PREROUTING -i rialto-0a -j"),
            (Firewall::Nftables, Need::Port, "input", true, "tcp sport 80 ct state established accept"),
            (Firewall::Nftables, Need::Tasks, "input", false, "input iifname rialto-0a tcp dport 80 accept"),
            (Firewall::Nftables, Need::Tasks, "early", false, "early ip daddr 10.208.0.0/13 accept"),
        ] {
            let packet = Dropped { port: 80, is_reply, is_incoming: true, ..Dropped::default() };
            let dropped = Dropped { table: "filter".into(), base_chain: chain.into(), ..packet };
            let text = firewall.commands(need, &dropped, &host).concat().join(" ");
            assert!(text.contains(expected) && !text.contains(" -s ") && !text.contains("saddr"), "{text}");
        }
    }

    #[test]
    fn each_firewall_is_opened_by_its_own_program() {
        for (chains, expected) in [
            (["inet", "filter", "input", "wan"], "nft insert rule inet filter input tcp dport 7400 accept"),
            (["ip", "filter", "INPUT", "own"], "iptables -I INPUT -p tcp -m tcp --dport 7400 -j ACCEPT"),
            (["ip", "raw", "PREROUTING", "x"], "iptables -t raw -I PREROUTING -p tcp -m tcp --dport 7400 -j ACCEPT"),
            (["ip", "filter", "INPUT", "ufw-reject-input"], "ufw allow in 7400/tcp"),
            (["ip", "filter", "INPUT", "ufw-user-input"], "ufw prepend allow in 7400/tcp; ufw allow in 7400/tcp"),
            (
                ["inet", "firewalld", "filter_INPUT", "filter_IN_work"],
                "firewall-cmd --permanent --zone=work --add-port=7400/tcp; firewall-cmd --reload",
            ),
            (["inet", "firewalld", "filter_INPUT", "filter_IN_work_deny"], ""),
            (["ip", "rialto_0a", "input", "input"], ""),
            (["inet", "a; flush ruleset", "input", "input"], ""),
        ] {
            assert_eq!(cure(Need::Port, chains), expected);
        }
        let firewalld = cure(Need::Tasks, ["inet", "firewalld", "filter_FORWARD", "filter_FWD_public"]);
        assert!(firewalld.contains("--change-interface=rialto-0a") && firewalld.contains("--add-egress-zone=rialto"));
        assert!(!firewalld.contains("trusted"));
    }
}
