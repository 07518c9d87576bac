//! Undoes the changes that other programs have made to the peer's interfaces.

use std::io;

use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags};

use super::links::describe;
use super::{Mac, Netlink, to_io_error};

impl Netlink {
    /// Sets an interface up, with this MAC address and MTU. Returns its index, if it exists.
    ///
    /// It changes only what differs, because setting a MAC address deletes the interface's neighbours.
    pub async fn restore(&self, name: &str, mac: Mac, mtu: Option<u32>) -> io::Result<Option<u32>> {
        let Some(link) = describe(self.handle.link().get().match_name(name.into())).await? else { return Ok(None) };
        let mut wanted = vec![LinkAttribute::Address(mac.to_vec())];
        wanted.extend(mtu.map(LinkAttribute::Mtu));
        wanted.retain(|attribute| !link.attributes.contains(attribute));
        if !wanted.is_empty() || !link.header.flags.contains(LinkFlags::Up) {
            tracing::warn!(name, "another program has changed a network interface; restoring it");
            let mut change = LinkUnspec::new_with_index(link.header.index).up().build();
            change.attributes.extend(wanted);
            self.handle.link().set(change).execute().await.map_err(to_io_error)?;
        }
        Ok(Some(link.header.index))
    }

    /// Whether an interface of this group is down, or is no port of the bridge.
    pub async fn is_detached(&self, name: &str, bridge: u32, group: u32) -> io::Result<bool> {
        Ok(describe(self.handle.link().get().match_name(name.into())).await?.is_some_and(|link| {
            let is_port = link.attributes.contains(&LinkAttribute::Controller(bridge));
            link.attributes.contains(&LinkAttribute::Group(group))
                && !(is_port && link.header.flags.contains(LinkFlags::Up))
        }))
    }
}
