//! Keeps the tasks that have only internal networks from connecting to the outside.
//!
//! Such a task has no default route, so the restriction holds from its start and while the rules are missing. The rules
//! enforce it for a task that may change its routes.

use std::io;
use std::net::Ipv4Addr;

use rialto_data::model::desired_network::INTERNAL;
use rialto_data::model::{Ranges, Subnet};

use super::namespace::Namespace;
use super::netlink::{Netlink, Route, TASK_LINK};
use super::overflow::any_of;
use super::rules::Desired;
use super::ruleset::Ruleset;

/// The set of the local tasks that have only internal networks.
pub const SET: &str = "internal";

/// Replaces a task's default route with routes to the task network.
pub async fn restrict_routes(namespace: &Namespace, range: Ranges, address: Ipv4Addr) -> io::Result<()> {
    let inside = namespace.within(Netlink::open).await?;
    let (via, link) = (Some(Subnet::of(address).gateway()), Some(TASK_LINK));
    let route = |(to, prefix): (Ipv4Addr, u8)| Route { to, prefix, via, link, on_link: true, mtu: None };
    for block in range.tasks() {
        inside.route(route((block.base, block.prefix))).await?;
    }
    inside.route(route(range.services())).await?;
    inside.no_route(route((Ipv4Addr::UNSPECIFIED, 0))).await
}

/// Returns the script that adds the fixed rules to the main table.
///
/// Such a task cannot reply to another machine's address, so it sees that machine's connections at its own gateway.
pub fn table(name: &str, range: Ranges) -> String {
    let range = any_of(range.blocks());
    let deny =
        format!("ip saddr @{SET} ip daddr != {range} ct direction original reject with icmp type net-unreachable");
    format!(
        "table ip {name} {{
  set {SET} {{ type ipv4_addr; }}
  chain internal_input {{
    type filter hook input priority -5; policy accept;
    {deny}
  }}
  chain internal_forward {{
    type filter hook forward priority -5; policy accept;
    {deny}
  }}
  chain internal_clients {{
    type nat hook postrouting priority 99; policy accept;
    ip daddr @{SET} ip saddr != {range} masquerade
  }}
}}
"
    )
}

/// Lists the tasks in the set.
pub fn add(desired: &Desired<'_>, rules: &mut Ruleset) {
    let here = desired.apps.values().flat_map(|app| &app.here);
    let internal = here.filter(|task| task.networks.iter().any(|network| network == INTERNAL));
    rules.sets.insert(SET.into(), ("ipv4_addr", internal.map(|task| task.address.to_string()).collect()));
}
