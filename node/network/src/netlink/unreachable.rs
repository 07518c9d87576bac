//! Manages the routes that keep packets for task addresses from the default route.

use std::io;
use std::net::Ipv4Addr;

use futures::TryStreamExt;
use nix::libc;
use rialto_data::model::network::Block;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteType};

use super::{MADE_HERE, Netlink, allowed, to_io_error};

/// The metric of these routes. With it, they replace no other route to the same block.
const METRIC: u32 = 0x5200;

impl Netlink {
    /// Makes exactly these blocks unreachable, except where another route leads.
    pub async fn set_unreachable(&self, blocks: &[Block]) -> io::Result<()> {
        let message = |block: &Block| {
            let route = RouteMessageBuilder::<Ipv4Addr>::new().protocol(MADE_HERE).kind(RouteType::Unreachable);
            route.destination_prefix(block.base, block.prefix).priority(METRIC).build()
        };
        let mut present = Vec::new();
        let _turn = self.dumping.lock().await;
        let mut routes = self.handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build()).execute();
        while let Some(route) = routes.try_next().await.map_err(to_io_error)? {
            if route.header.protocol == MADE_HERE && route.header.kind == RouteType::Unreachable {
                let prefix = route.header.destination_prefix_length;
                present.extend(route.attributes.iter().find_map(|attribute| match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(base)) => Some(Block::new(*base, prefix)),
                    _ => None,
                }));
            }
        }
        for block in blocks.iter().filter(|block| !present.contains(block)) {
            allowed(self.handle.route().add(message(block)).execute().await, libc::EEXIST)?;
        }
        for block in present.iter().filter(|block| !blocks.contains(block)) {
            allowed(self.handle.route().del(message(block)).execute().await, libc::ESRCH)?;
        }
        Ok(())
    }
}
