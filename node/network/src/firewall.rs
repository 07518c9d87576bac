//! Lets task traffic through the host's firewall.
//!
//! Other rules can drop a packet that Rialto's rules accept. Docker and `ufw`, for example, set the `iptables`
//! forwarding policy to drop. In that case this module appends accept rules after all others, so the administrator's
//! own deny rules still apply. [`ufw::position`] has the exceptions. The module does not change `firewalld` or other
//! nftables tables; it returns warnings with the commands to run.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use super::encryption::TASK_BITS;
use super::rules::PUBLISHED_MARK;
use super::{TAP, firewalld, nft, proxy_ports, tap_of, ufw};

/// How many seconds to wait for the `iptables` lock.
const LOCKED_S_MAX: &str = "5";
/// The wildcard that matches the bridge of any peer in a user's rules.
const ANY_BRIDGE: &str = "rialto-*";
/// The timeout for an external program.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the rules of `iptables`, which are empty if it is not installed. Returns `None` if they are unknown.
pub async fn list() -> Option<String> {
    match iptables(&["-S"]).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Some(String::new()),
        listed => listed.inspect_err(|error| tracing::debug!(%error, "cannot list the iptables rules")).ok(),
    }
}

/// Opens the host's firewall for task traffic, given the result of [`list`]. Returns a warning with instructions for
/// each firewall that still blocks it. `tunnel_port` is present while the tunnel's device exists.
pub async fn open(bridge: &str, listed: &str, tunnel_port: Option<u16>) -> Vec<String> {
    let (iptables, firewalld, nftables) =
        tokio::join!(open_iptables(bridge, listed), firewalld::check(bridge), check_nftables(bridge));
    let mut warnings: Vec<String> = iptables.into_iter().chain(firewalld).chain(nftables).collect();
    if let Some(port) = tunnel_port {
        warnings.extend(open_tunnel(bridge, port).await);
    }
    warnings
}

/// Lets other machines reach this one through the tunnel. The peer's own rules select the ports.
async fn open_tunnel(bridge: &str, port: u16) -> Option<String> {
    let (chain, rule) = tunnel_rule(bridge);
    admit(bridge, &list().await.unwrap_or_default(), chain, &rule).await;
    let hint = tunnel_cure(bridge, port).await.join("; ");
    (!hint.is_empty())
        .then(|| format!("a firewall blocks what arrives through the tunnel on this machine; to allow it, run: {hint}"))
}

/// Returns the commands that open the firewalls which block the tunnel's device. `port` is that of the mesh.
pub async fn tunnel_cure(bridge: &str, port: u16) -> Vec<String> {
    let (listed, tap, (chain, rule)) = (list().await.unwrap_or_default(), tap_of(bridge), tunnel_rule(bridge));
    let is_closed = |rules: &str| !admits_tunnel(rules, port);
    let mut commands = Vec::new();
    if !accepts(&listed, chain, &[]).unwrap_or(!has(&listed, "-P INPUT DROP")) && is_closed(&listed) {
        commands.push(format!("iptables -I {chain} {rule}"));
    }
    if nft::shown("inet", "firewalld").await.is_some_and(|table| is_closed(&table)) {
        commands.extend(firewalld::commands(bridge));
    }
    let chains = list_chains().await;
    for [family, table, chain, _] in closed(&chains).into_iter().filter(|[.., hook]| *hook == "input") {
        if nft::shown(family, table).await.is_some_and(|table| is_closed(&table)) {
            commands.push(format!("nft insert rule {family} {table} {chain} iifname {tap} accept"));
        }
    }
    commands
}

/// Whether a firewall has a rule for the tunnel's device, or rules for the mesh's port and for the probes.
fn admits_tunnel(rules: &str, port: u16) -> bool {
    let accepts_icmp = |line: &str| {
        line.split([' ', '\t', ',']).any(|word| word == "icmp") && line.to_ascii_lowercase().ends_with("accept")
    };
    rules.contains(TAP)
        || rules.contains("\"rialto*")
        || proxy_ports::mentions(rules, port) && rules.lines().any(accepts_icmp)
}

/// Returns the rule that accepts what other machines, but not their tasks, send through the tunnel.
fn tunnel_rule(bridge: &str) -> (&'static str, String) {
    ("INPUT", format!("-s 0.0.0.0/{TASK_BITS} -i {} -j ACCEPT", tap_of(bridge)))
}

/// Removes the rules that [`open`] added, and those for the proxy.
pub async fn close(bridge: &str) -> io::Result<()> {
    let listed = match iptables(&["-S"]).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        listed => listed?,
    };
    for (chain, rule) in rules(bridge).into_iter().chain([tunnel_rule(bridge)]) {
        let own = signed(&rule, bridge);
        if has(&listed, &format!("-A {chain} {own}")) {
            change("-D", chain, &own).await?;
        }
    }
    proxy_ports::open(bridge, &listed, &[], None).await;
    Ok(())
}

/// Returns the required rules with their chains, in the syntax of `iptables -S`.
///
/// They accept all traffic from and to tasks, published-port traffic that is forwarded to another machine, and DNS
/// queries from tasks to the host.
fn rules(bridge: &str) -> [(&'static str, String); 5] {
    [
        ("FORWARD", format!("-i {bridge} -j ACCEPT")),
        ("FORWARD", format!("-o {bridge} -j ACCEPT")),
        ("FORWARD", format!("-m connmark --mark {PUBLISHED_MARK}/{PUBLISHED_MARK} -j ACCEPT")),
        ("INPUT", format!("-i {bridge} -p udp -m udp --dport 53 -j ACCEPT")),
        ("INPUT", format!("-i {bridge} -p tcp -m tcp --dport 53 -j ACCEPT")),
    ]
}

/// Tags a rule with a comment, so that cleanup leaves an identical rule of the administrator in place.
pub fn signed(rule: &str, bridge: &str) -> String {
    rule.replace(" -j ACCEPT", &format!(" -m comment --comment {bridge} -j ACCEPT"))
}

async fn open_iptables(bridge: &str, listed: &str) -> Option<String> {
    let mut firewall_warnings = Vec::new();
    for (chain, rule) in rules(bridge) {
        if !admit(bridge, listed, chain, &rule).await {
            firewall_warnings.push(format!("iptables -I {chain} {rule}"));
        }
    }
    let hint = firewall_warnings.join("; ");
    (!firewall_warnings.is_empty())
        .then(|| format!("iptables blocks the traffic of tasks on this machine; to allow it, run: {hint}"))
}

/// Adds a rule if only a default policy would drop its packets. Returns whether they pass.
async fn admit(bridge: &str, listed: &str, chain: &str, rule: &str) -> bool {
    let own = signed(rule, bridge);
    if let Some(position) = ufw::position(listed, chain, &own)
        && insert(listed, chain, position, &own).await
    {
        return true;
    }
    match accepts(listed, chain, &[rule, &own]) {
        Some(passes) => passes,
        None => !has(listed, &format!("-P {chain} DROP")) || append(chain, &own).await,
    }
}

/// Returns whether a chain accepts a packet that matches only the rules `wanted` and unconditional rules. Returns
/// `None` if the chain's policy decides.
pub fn accepts(listed: &str, chain: &str, wanted: &[&str]) -> Option<bool> {
    // Every packet in INPUT has a local destination, so the second rule always matches too.
    const LEAVES: [&str; 2] = ["-j RETURN", "-m addrtype --dst-type LOCAL -j RETURN"];
    let rules = listed.lines().filter_map(|line| line.strip_prefix("-A ")?.strip_prefix(chain)?.strip_prefix(' '));
    rules.take_while(|rule| !LEAVES.contains(rule)).find_map(|rule| {
        if wanted.contains(&rule) {
            return Some(true);
        }
        // Only an unconditional rule starts with its target.
        match rule.strip_prefix("-j ")?.split(' ').next()? {
            "ACCEPT" => Some(true),
            "DROP" | "REJECT" => Some(false),
            next => accepts(listed, next, wanted),
        }
    })
}

pub fn has(listed: &str, wanted: &str) -> bool {
    listed.lines().any(|line| line == wanted)
}

/// Appends a rule. Returns whether the rule is now present.
pub async fn append(chain: &str, rule: &str) -> bool {
    // Check first: another `iptables` version may print the rule differently, and it must not be added repeatedly.
    if change("-C", chain, rule).await.is_ok() {
        return true;
    }
    let added = change("-A", chain, rule).await;
    if let Err(error) = &added {
        tracing::debug!(%error, chain, rule, "cannot add an iptables rule");
    }
    added.is_ok()
}

/// Inserts a rule, or moves it there from a later position. Returns whether the rule is now present.
pub async fn insert(listed: &str, chain: &str, position: usize, rule: &str) -> bool {
    let inserted = async {
        if has(listed, &format!("-A {chain} {rule}")) {
            change("-D", chain, rule).await?;
        } else if change("-C", chain, rule).await.is_ok() {
            return Ok(());
        }
        change("-I", chain, &format!("{position} {rule}")).await
    };
    inserted.await.inspect_err(|error| tracing::debug!(%error, chain, rule, "cannot insert an iptables rule")).is_ok()
}

pub async fn change(how: &str, chain: &str, rule: &str) -> io::Result<()> {
    let words: Vec<&str> = [how, chain].into_iter().chain(rule.split(' ')).collect();
    iptables(&words).await.map(drop)
}

async fn iptables(arguments: &[&str]) -> io::Result<String> {
    run("iptables", &[&["-w", LOCKED_S_MAX], arguments].concat()).await
}

/// Runs a program and returns its standard output if it succeeds.
async fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("{program} timed out"));
    let output = timeout(COMMAND_TIMEOUT, command.output()).await.map_err(late)??;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

pub async fn list_chains() -> String {
    run("nft", &["list", "chains"]).await.unwrap_or_default()
}

/// Warns about each chain with a drop policy that does not mention the bridge, such as one from `/etc/nftables.conf`.
async fn check_nftables(bridge: &str) -> Vec<String> {
    let chains = list_chains().await;
    let mut firewall_warnings = Vec::new();
    for chain in closed(&chains) {
        let [family, table, name, _] = chain;
        let mentions_bridge = |rules: String| rules.contains(bridge) || rules.contains(ANY_BRIDGE);
        if run("nft", &["list", "chain", family, table, name]).await.is_ok_and(|rules| !mentions_bridge(rules)) {
            firewall_warnings.push(nftables_warning(chain, bridge));
        }
    }
    firewall_warnings
}

/// Returns the family, table, name and hook of each input or forward chain with a drop policy.
///
/// Tasks use only IPv4, so IPv6 chains are skipped. The chains of `iptables` and `firewalld` are checked separately.
pub fn closed(listed: &str) -> Vec<[&str; 4]> {
    let (mut family, mut table, mut chain) = ("", "", "");
    let mut closed = Vec::new();
    for line in listed.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["table", of, name, ..] => (family, table) = (of, name),
            ["chain", name, ..] => chain = name,
            ["type", "filter", "hook", hook @ ("input" | "forward"), .., "policy", "drop;"] => {
                let is_of_iptables = matches!((family, table, chain), ("ip", "filter", "INPUT" | "FORWARD"));
                if matches!(family, "ip" | "inet") && !is_of_iptables && !table.starts_with("firewalld") {
                    closed.push([family, table, chain, hook]);
                }
            }
            _ => {}
        }
    }
    closed
}

/// Builds the warning for an nftables chain, with the equivalent of [`rules()`] as commands.
fn nftables_warning([family, table, chain, hook]: [&str; 4], bridge: &str) -> String {
    let rules = match hook {
        "input" => vec![format!("iifname {bridge} meta l4proto {{ tcp, udp }} th dport 53 accept")],
        _ => vec![
            format!("iifname {bridge} accept"),
            format!("oifname {bridge} accept"),
            format!("ct mark and {PUBLISHED_MARK} eq {PUBLISHED_MARK} accept"),
        ],
    };
    let added = rules.iter().map(|rule| format!("nft insert rule {family} {table} {chain} {rule}"));
    let hint = added.collect::<Vec<_>>().join("; ");
    let chain = format!("the nftables chain {family} {table} {chain}");
    format!("{chain} blocks the traffic of tasks on this machine; to allow it, run: {hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unconditional_rules_decide_before_the_policy() {
        let docker = "\
-P INPUT ACCEPT
-P FORWARD DROP
-N DOCKER-USER
-N DOCKER-FORWARD
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-FORWARD
-A DOCKER-FORWARD -i docker0 -j ACCEPT
-A DOCKER-USER -j RETURN
-A DOCKER-USER -j DROP";
        let ufw = |refuses: &str| {
            let jumps = "-A FORWARD -j ufw-before-forward\n-A FORWARD -j ufw-reject-forward";
            format!("-P FORWARD DROP\n{jumps}\n-A ufw-before-forward -p icmp -j ACCEPT\n{refuses}")
        };
        let wanted = &rules("rialto-0a0b0c0d")[0].1;
        let let_in = format!("-A FORWARD {wanted}\n-A FORWARD -j REJECT --reject-with icmp-host-prohibited");
        for (listed, expected) in [
            ("-P FORWARD ACCEPT".to_owned(), None),
            (docker.to_owned(), None),
            (format!("{docker}\n-A FORWARD {wanted}"), Some(true)),
            (docker.replace("-j RETURN", "-j ACCEPT"), Some(true)),
            (ufw(""), None),
            (ufw("-A ufw-reject-forward -j REJECT --reject-with icmp-port-unreachable"), Some(false)),
            ("-A FORWARD -j REJECT --reject-with icmp-host-prohibited".to_owned(), Some(false)),
            (let_in, Some(true)),
            // A different chain with the same name prefix.
            ("-A FORWARD-X -j DROP".to_owned(), None),
        ] {
            assert_eq!(accepts(&listed, "FORWARD", &[wanted]), expected, "{listed}");
        }
        let ufw = "\
-P INPUT DROP
-A INPUT -j ufw-before-input
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -j ufw-not-local
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP";
        assert_eq!(accepts(ufw, "INPUT", &[&rules("rialto-0a0b0c0d")[3].1]), None);
    }

    #[test]
    fn the_tunnel_needs_its_device_or_both_its_port_and_icmp() {
        for (rules, expected) in [
            ("iifname \"rialto-*\" accept", false),
            ("iifname \"rialtow-*\" accept", true),
            ("tcp dport 7400 accept\nicmpv6 type echo-request accept\nreject with icmp port-unreachable", false),
            ("tcp dport 7400 accept\nmeta l4proto { icmp, ipv6-icmp } accept", true),
            ("-A INPUT -p icmp -j ACCEPT\n-A INPUT -p tcp -m tcp --dport 7400 -j ACCEPT", true),
            ("-A INPUT -p icmp -j ACCEPT", false),
        ] {
            assert_eq!(admits_tunnel(rules, 7400), expected, "{rules}");
        }
    }

    #[test]
    fn chains_with_a_drop_policy_get_a_warning() {
        let listed = "\
table inet filter {
  chain input {
    type filter hook input priority filter; policy drop;
  }
  chain forward {
    type filter hook forward priority filter; policy drop;
  }
  chain output {
    type filter hook output priority filter; policy drop;
  }
}
table ip rialto_0a0b0c0d {
  chain forward {
    type filter hook forward priority filter; policy accept;
  }
}
table ip filter {
  chain FORWARD {
    type filter hook forward priority filter; policy drop;
  }
  chain DOCKER {
  }
}
table ip6 filter {
  chain forward {
    type filter hook forward priority filter; policy drop;
  }
}
table inet firewalld_policy_drop {
  chain filter_forward {
    type filter hook forward priority filter; policy drop;
  }
}";
        let found = closed(listed);
        assert_eq!(found, [["inet", "filter", "input", "input"], ["inet", "filter", "forward", "forward"]]);
        let warning = nftables_warning(found[1], "rialto-0a0b0c0d");
        assert!(
            warning.contains(": nft insert rule inet filter forward iifname rialto-0a0b0c0d accept; nft "),
            "{warning}"
        );
    }
}
