//! Finds the networks and routes that other programs have configured.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use futures::TryStreamExt;
use rialto_data::model::network::{Block, HostNetworks};
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteProtocol};

use super::{MADE_HERE, Netlink, to_io_error};

impl Netlink {
    /// Returns the destinations of the routes in all tables. `is_own` selects interfaces to skip.
    pub async fn foreign_networks(&self, is_own: impl Fn(&str) -> bool) -> io::Result<HostNetworks> {
        let mut found = Vec::new();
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
            if message.header.protocol != MADE_HERE {
                found.push((to, link, message.header.protocol == RouteProtocol::Kernel));
            }
        }
        drop(turn);
        let links = self.links_among(found.iter().filter_map(|(_, link, _)| *link).collect()).await?;
        let own: BTreeSet<u32> = links.iter().filter(|link| is_own(&link.name)).map(|link| link.index).collect();
        let mut networks = HostNetworks::default();
        for (to, _, is_attached) in
            found.into_iter().filter(|(_, link, _)| !link.is_some_and(|link| own.contains(&link)))
        {
            if is_attached { networks.attached.push(to) } else { networks.routed.push(to) }
        }
        Ok(networks)
    }
}
