//! Generates the nftables table that binds each bridge port to its task's addresses.
//!
//! A task can send only IPv4 to the machine and ARP, from its own addresses, and receives only packets for its own
//! address. A port without a task carries nothing. This holds whatever capabilities the task has.

use std::collections::BTreeSet;

use super::netlink::mac_of;
use super::rules::Desired;
use super::ruleset::Ruleset;
use super::{Names, link_of};

/// Returns the script that removes the table, if it exists.
pub fn removal(names: &Names) -> String {
    format!("table bridge {0}\ndelete table bridge {0}\n", names.table)
}

/// Returns the script that replaces the table with an empty one.
///
/// The table sees all bridges of the host, and recognises this peer's ports by their interface group. Frames for the
/// reserved addresses `01:80:c2:00:00:0X` skip the hook `prerouting`.
pub fn table(names: &Names) -> String {
    let (removal, Names { table, group, .. }) = (removal(names), names);
    format!(
        "{removal}table bridge {table} {{
  set addresses {{ type ifname . ipv4_addr; }}
  set macs {{ type ifname . ether_addr; }}

  chain prerouting {{
    type filter hook prerouting priority -300; policy accept;
    iifgroup != {group} accept
    iifname . ether saddr != @macs drop
    ether type ip meta pkttype host iifname . ip saddr @addresses accept
    ether type arp iifname . arp saddr ip @addresses iifname . arp saddr ether @macs accept
    drop
  }}
  chain input {{
    type filter hook input priority -300; policy accept;
    iifgroup {group} ether daddr & ff:ff:ff:ff:ff:f0 == 01:80:c2:00:00:00 drop
  }}
  chain forward {{
    type filter hook forward priority -300; policy accept;
    iifgroup {group} ether type != ip drop
  }}
  chain postrouting {{
    type filter hook postrouting priority -300; policy accept;
    oifgroup != {group} accept
    meta protocol ip oifname . ip daddr @addresses accept
    meta protocol arp oifname . arp daddr ip @addresses accept
    drop
  }}
}}
"
    )
}

/// Returns the content of the table.
pub fn rules(desired: &Desired<'_>) -> Ruleset {
    let (mut addresses, mut macs) = (BTreeSet::new(), BTreeSet::new());
    for task in desired.apps.values().flat_map(|app| &app.here) {
        let (link, mac) = (link_of(task.claim), mac_of(task.address).map(|byte| format!("{byte:02x}")).join(":"));
        addresses.insert(format!("\"{link}\" . {}", task.address));
        macs.insert(format!("\"{link}\" . {mac}"));
    }
    let mut rules = Ruleset::default();
    rules.sets.insert("addresses".into(), ("ifname . ipv4_addr", addresses));
    rules.sets.insert("macs".into(), ("ifname . ether_addr", macs));
    rules
}
