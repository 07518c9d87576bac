//! Makes the explicit rules of `ufw` apply to published ports.
//!
//! `ufw` filters what is addressed to the host, and never sees a connection that was translated to a task. The peer
//! therefore does not translate a connection whose first matching rule is `deny`, `reject` or `limit`. The connection
//! then meets that rule, which also counts and logs it. If the rule admits it, the peer's proxy carries it. A connection
//! that matches no rule is translated, so the default policy closes no port.
//!
//! No rule of the peer jumps to a chain of `ufw`: `ufw reload` fails if it cannot delete its chains.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::ruleset::Ruleset;

/// The chain of the main table that ends the translation of the connections that `ufw` must see.
pub const CHAIN: &str = "ufw";
/// The rule that is present while `ufw` is active, in the syntax of `iptables -S`.
const ACTIVE: &str = "-A ufw-before-input -j ufw-user-input";
/// How long the rules outlast `ufw`. They must be in place when a reload ends.
const RELOAD_MAX: Duration = Duration::from_secs(15);
/// The longest name of an interface.
const INTERFACE_MAX: usize = 15;

/// The content of [`CHAIN`].
#[derive(Default)]
pub struct Ufw {
    rules: Vec<String>,
    inactive_since: Option<Instant>,
}

impl Ufw {
    /// Takes the rules from the output of `iptables -S`.
    pub fn update(&mut self, listed: &str, now: Instant) {
        if is_active(listed) {
            let rules = listed.lines().filter_map(|line| line.strip_prefix("-A ufw-user-input "));
            let mut rules: Vec<String> = rules.filter_map(translate).collect();
            while rules.last().is_some_and(|rule| rule.ends_with("return")) {
                rules.pop();
            }
            *self = Self { rules, inactive_since: None };
        } else if now.duration_since(*self.inactive_since.get_or_insert(now)) >= RELOAD_MAX {
            self.rules.clear();
        }
    }

    pub fn add_rules(&self, rules: &mut Ruleset) {
        rules.chains.insert(CHAIN.into(), self.rules.clone());
    }
}

fn is_active(listed: &str) -> bool {
    listed.lines().any(|line| line == ACTIVE)
}

/// Returns the position in an `iptables` chain that the peer's `rule` needs to get ahead of `ufw`, unless it is ahead.
///
/// DNS queries of tasks go before all rules of `ufw`, because `ufw deny 53` is meant for another server. Forwarded
/// traffic goes after its rules, but before a default policy of `reject`.
pub fn position(listed: &str, chain: &str, rule: &str) -> Option<usize> {
    let jump = match chain {
        "INPUT" if is_active(listed) => "-j ufw-before-input",
        "FORWARD" if listed.contains("\n-A ufw-reject-forward ") => "-j ufw-reject-forward",
        _ => return None,
    };
    let rules = listed.lines().filter_map(|line| line.strip_prefix("-A ")?.strip_prefix(chain)?.strip_prefix(' '));
    rules.take_while(|listed| *listed != rule).position(|listed| listed == jump).map(|index| index + 1)
}

/// Translates a rule from the syntax of `iptables -S`. Returns `None` if it only logs or counts, or if it concerns
/// neither TCP nor UDP.
fn translate(rule: &str) -> Option<String> {
    let (mut words, mut parts) = (rule.split(' '), Vec::new());
    loop {
        match (words.next()?, words.next()?) {
            ("-m", "tcp" | "udp" | "multiport" | "comment") | ("--comment", _) => {}
            ("-p", protocol @ ("tcp" | "udp")) => parts.push(format!("meta l4proto {protocol}")),
            ("-s", network) => parts.push(format!("ip saddr {}", addresses(network)?)),
            ("-d", network) => parts.push(format!("ip daddr {}", addresses(network)?)),
            ("-i", name) => parts.push(format!("iifname \"{}\"", interface(name)?)),
            ("--sport" | "--sports", list) => parts.push(format!("th sport {}", ports(list)?)),
            ("--dport" | "--dports", list) => parts.push(format!("th dport {}", ports(list)?)),
            ("-j", target) => {
                parts.push(match target {
                    "ACCEPT" => "return".into(),
                    "DROP" | "REJECT" | "ufw-user-limit-accept" => "accept".into(),
                    _ => return None,
                });
                return Some(parts.join(" "));
            }
            _ => return None,
        }
    }
}

/// Translates an address with a prefix length or a mask.
fn addresses(network: &str) -> Option<String> {
    let (address, mask) = network.split_once('/')?;
    let address: Ipv4Addr = address.parse().ok()?;
    match mask.parse::<u8>() {
        Ok(prefix) => (prefix <= 32).then(|| format!("{address}/{prefix}")),
        Err(_) => Some(format!("& {} == {address}", mask.parse::<Ipv4Addr>().ok()?)),
    }
}

/// Translates the name of an interface, in which a final `+` is a wildcard.
fn interface(name: &str) -> Option<String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.+,=%@".contains(&byte));
    let pattern = name.strip_suffix('+').map_or_else(|| name.to_owned(), |start| format!("{start}*"));
    (is_plain && pattern != "*" && (1..=INTERFACE_MAX).contains(&name.len())).then_some(pattern)
}

/// Translates a list of ports and ranges. It merges those that overlap, which some versions of `nft` reject.
fn ports(list: &str) -> Option<String> {
    let range = |text: &str| {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        Some((first.parse::<u16>().ok()?, last.parse::<u16>().ok()?)).filter(|(first, last)| first <= last)
    };
    let mut ranges: Vec<(u16, u16)> = list.split(',').map(range).collect::<Option<_>>()?;
    ranges.sort_unstable();
    ranges.dedup_by(|next, kept| {
        let overlaps = next.0 <= kept.1;
        if overlaps {
            kept.1 = kept.1.max(next.1);
        }
        overlaps
    });
    let text = |(first, last): (u16, u16)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    Some(format!("{{ {} }}", ranges.into_iter().map(text).collect::<Vec<_>>().join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_rule_is_translated_or_skipped() {
        for (rule, expected) in [
            ("-p tcp -m tcp --dport 80 -j DROP", Some("meta l4proto tcp th dport { 80 } accept")),
            ("-s 192.0.2.0/24 -j REJECT --reject-with icmp-port-unreachable", Some("ip saddr 192.0.2.0/24 accept")),
            ("-d 10.0.0.1/255.0.0.255 -j DROP", Some("ip daddr & 255.0.0.255 == 10.0.0.1 accept")),
            ("-i wg+ -j ACCEPT", Some("iifname \"wg*\" return")),
            (
                r#"-p udp -m multiport --dports 9,3:7,1:4,5 -m comment --comment "\'dapp_A%20B\'" -j DROP"#,
                Some("meta l4proto udp th dport { 1-7, 9 } accept"),
            ),
            ("-p tcp -m tcp --sport 9 -j ufw-user-limit-accept", Some("meta l4proto tcp th sport { 9 } accept")),
            ("-p tcp -m tcp --dport 22 -m conntrack --ctstate NEW -m recent --set --name DEFAULT", None),
            ("-p tcp -m tcp --dport 80 -j ufw-user-logging-input", None),
            ("-p esp -j DROP", None),
            ("-i a\";drop -j DROP", None),
            ("-p tcp -m tcp --dport 9:1 -j DROP", None),
            ("! -s 192.0.2.1/32 -j DROP", None),
        ] {
            assert_eq!(translate(rule).as_deref(), expected, "{rule}");
        }
    }

    #[test]
    fn the_rules_keep_their_order_and_outlast_a_reload() {
        let rules = ["-s 192.0.2.1/32 -j ACCEPT", "-i eth0 -j DROP", "-j ACCEPT"];
        let listed = rules.iter().fold(ACTIVE.to_owned(), |all, rule| format!("{all}\n-A ufw-user-input {rule}"));
        let (mut ufw, start) = (Ufw::default(), Instant::now());
        ufw.update(&listed, start);
        ufw.update("", start + RELOAD_MAX);
        assert_eq!(ufw.rules, ["ip saddr 192.0.2.1/32 return", "iifname \"eth0\" accept"]);
        ufw.update("", start + 2 * RELOAD_MAX);
        assert!(ufw.rules.is_empty());
    }

    #[test]
    fn a_rule_of_the_peer_moves_ahead_once() {
        let listed = |rules: [&str; 3]| format!("-A INPUT {}\n{ACTIVE}", rules.join("\n-A INPUT "));
        assert_eq!(position(&listed(["other", "-j ufw-before-input", "own"]), "INPUT", "own"), Some(2));
        assert_eq!(position(&listed(["other", "own", "-j ufw-before-input"]), "INPUT", "own"), None);
        let forward = "-A FORWARD -j ufw-before-forward\n-A FORWARD -j ufw-reject-forward";
        assert_eq!(position(forward, "FORWARD", "own"), None);
        assert_eq!(position(&format!("{forward}\n-A ufw-reject-forward -j REJECT"), "FORWARD", "own"), Some(2));
    }
}
