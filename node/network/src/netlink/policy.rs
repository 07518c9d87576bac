//! Reads the neighbour table, and manages the policy routing of `client_address`.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use futures::TryStreamExt;
use nix::libc;
use rialto_data::model::Subnet;
use rialto_data::model::network::SUBNET_BITS;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{NeighbourAddress, NeighbourAttribute};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use rtnetlink::{IpVersion, RouteMessageBuilder};

use super::{MADE_HERE, Mac, Netlink, Route, allowed, message, to_io_error};

/// The priorities of the policy rules. The first lets unmarked packets skip the rules of all machines, and the last is
/// the target of that jump.
const SKIP: u32 = 82;
const LOOKUP: u32 = 83;
const END: u32 = 84;

impl Netlink {
    /// Returns the interface index and the MAC address of each resolved IPv4 neighbour.
    pub async fn neighbours(&self) -> io::Result<BTreeMap<Ipv4Addr, (u32, Mac)>> {
        let mut found = BTreeMap::new();
        let _turn = self.dumping.lock().await;
        let mut neighbours = self.handle.neighbours().get().set_family(IpVersion::V4).execute();
        while let Some(message) = neighbours.try_next().await.map_err(to_io_error)? {
            let (mut address, mut mac) = (None, None);
            for attribute in message.attributes {
                match attribute {
                    NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => address = Some(ip),
                    NeighbourAttribute::LinkLocalAddress(bytes) => mac = Mac::try_from(bytes).ok(),
                    _ => {}
                }
            }
            found.extend(address.zip(mac.map(|mac| (message.header.ifindex, mac))));
        }
        Ok(found)
    }

    /// Routes the marked packets from `subnet`, and removes all other return paths.
    ///
    /// Each key of `tables` is a packet mark and the number of a table. The table's default route has the next hop of
    /// the key's route. All keys match `mark` under `mask`.
    pub async fn set_return_paths(
        &self,
        subnet: Subnet,
        (mark, mask): (u32, u32),
        tables: &BTreeMap<u32, Route>,
    ) -> io::Result<()> {
        let marked = |mut rule: RuleMessage, mark: u32, mask: u32| {
            rule.header.src_len = SUBNET_BITS as u8;
            let source = RuleAttribute::Source(subnet.base().into());
            rule.attributes.extend([source, RuleAttribute::FwMark(mark), RuleAttribute::FwMask(mask)]);
            rule
        };
        let mut wanted = Vec::new();
        if !tables.is_empty() {
            let mut skip = marked(rule(SKIP, RuleAction::Goto, Some(RuleAttribute::Goto(END))), mark, mask);
            skip.header.flags = RuleFlags::Invert;
            wanted.extend([rule(END, RuleAction::Nop, None), skip]);
        }
        for (table, route) in tables {
            let added = self.handle.route().add(default_route(*table, *route)).replace().execute().await;
            added.map_err(to_io_error)?;
            let lookup = rule(LOOKUP, RuleAction::ToTable, Some(RuleAttribute::Table(*table)));
            wanted.push(marked(lookup, *table, u32::MAX));
        }
        self.set_rules(wanted).await
    }

    /// Removes all return paths.
    pub async fn remove_return_paths(&self) -> io::Result<()> {
        self.set_rules(Vec::new()).await
    }

    /// Makes Rialto's policy rules equal to `wanted`. The table of a removed rule is emptied.
    async fn set_rules(&self, mut wanted: Vec<RuleMessage>) -> io::Result<()> {
        let _turn = self.dumping.lock().await;
        let mut present: Vec<RuleMessage> =
            self.handle.rule().get(IpVersion::V4).execute().try_collect().await.map_err(to_io_error)?;
        present.retain(|rule| rule.attributes.contains(&RuleAttribute::Protocol(MADE_HERE)));
        let tables: Vec<u32> = wanted.iter().filter_map(table_of).collect();
        for rule in present {
            // The kernel reports more attributes than it was given.
            let is_it = |wanted: &RuleMessage| wanted.attributes.iter().all(|one| rule.attributes.contains(one));
            if let Some(at) = wanted.iter().position(is_it) {
                wanted.remove(at);
                continue;
            }
            if let Some(table) = table_of(&rule).filter(|table| !tables.contains(table)) {
                let route = RouteMessageBuilder::<Ipv4Addr>::new().protocol(MADE_HERE).table_id(table).build();
                allowed(self.handle.route().del(route).execute().await, libc::ESRCH)?;
            }
            allowed(self.handle.rule().del(rule).execute().await, libc::ENOENT)?;
        }
        for rule in wanted {
            let mut request = self.handle.rule().add();
            *request.message_mut() = rule;
            allowed(request.execute().await, libc::EEXIST)?;
        }
        Ok(())
    }
}

fn rule(priority: u32, action: RuleAction, target: Option<RuleAttribute>) -> RuleMessage {
    let mut rule = RuleMessage::default();
    (rule.header.family, rule.header.action) = (AddressFamily::Inet, action);
    rule.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::Protocol(MADE_HERE)];
    rule.attributes.extend(target);
    rule
}

fn table_of(rule: &RuleMessage) -> Option<u32> {
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Table(table) if rule.header.action == RuleAction::ToTable => Some(*table),
        _ => None,
    })
}

fn default_route(table: u32, route: Route) -> RouteMessage {
    let mut route = message(Route { to: Ipv4Addr::UNSPECIFIED, prefix: 0, ..route });
    route.attributes.push(RouteAttribute::Table(table));
    route
}
