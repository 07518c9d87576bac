//! Generates the nftables rules that lead the tasks' DNS queries to the peer's server, which does not bind port 53.
//!
//! A DNS server of the host, such as dnsmasq, binds port 53 on all addresses. It and the peer could not both start.
//!
//! The rules rewrite the port of a query after all filters, and that of a response before them. Conntrack and the host's
//! firewall therefore see only port 53. With DNAT, a firewall that admits port 53 from tasks would drop the queries.

use rialto_data::model::Subnet;

/// The port at which the peer serves DNS to its tasks, on the gateway address. No common service uses it, and an
/// unprivileged program cannot take it while the peer restarts.
pub const DNS_PORT: u16 = 335;

/// Returns the script that adds the fixed rules to the main table.
pub fn table(name: &str, subnet: Subnet) -> String {
    let gateway = subnet.gateway();
    format!(
        "table ip {name} {{
  chain dns_queries {{
    type filter hook input priority 10000; policy accept;
    ip daddr {gateway} udp dport 53 udp dport set {DNS_PORT}
    ip daddr {gateway} tcp dport 53 tcp dport set {DNS_PORT}
  }}
  chain dns_responses {{
    type filter hook output priority -450; policy accept;
    ip saddr {gateway} udp sport {DNS_PORT} udp sport set 53
    ip saddr {gateway} tcp sport {DNS_PORT} tcp sport set 53
  }}
}}
"
    )
}
