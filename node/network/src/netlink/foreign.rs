//! Finds the networks and routes that other programs have configured.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use futures::TryStreamExt;
use rialto_data::model::network::Block;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteProtocol};

use super::{MADE_HERE, Netlink, to_io_error};

impl Netlink {
    /// Returns the destination of a route in any table that lies within `block`, or the network of an interface that
    /// overlaps it. A wider route, such as the default route, does not count. `is_own` selects interfaces to skip.
    pub async fn foreign_route(&self, block: Block, is_own: impl Fn(&str) -> bool) -> io::Result<Option<Block>> {
        // The widest match on each interface.
        let mut found: BTreeMap<Option<u32>, Block> = BTreeMap::new();
        let turn = self.dumping.lock().await;
        let mut routes = self.handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build()).execute();
        while let Some(message) = routes.try_next().await.map_err(to_io_error)? {
            let (mut to, mut link) =
                (Block::new(Ipv4Addr::UNSPECIFIED, message.header.destination_prefix_length), None);
            for attribute in message.attributes {
                match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(address)) => to.base = address,
                    RouteAttribute::Oif(index) => link = Some(index),
                    _ => {}
                }
            }
            let protocol = message.header.protocol;
            let is_specific = to.prefix >= block.prefix || protocol == RouteProtocol::Kernel && to.prefix > 0;
            let is_widest = found.get(&link).is_none_or(|other| to.prefix < other.prefix);
            if protocol != MADE_HERE && is_specific && is_widest && to.overlaps(block) {
                found.insert(link, to);
            }
        }
        drop(turn);
        if !found.is_empty() {
            for link in self
                .links_among(found.keys().flatten().copied().collect())
                .await?
                .iter()
                .filter(|link| is_own(&link.name))
            {
                found.remove(&Some(link.index));
            }
        }
        Ok(found.into_values().next())
    }
}
