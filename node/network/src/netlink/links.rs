//! Reads the network interfaces.
//!
//! Each task has an interface, and decoding one takes long. Periodic checks therefore ask only for the interfaces that
//! they need.

use std::collections::BTreeSet;
use std::{fs, io};

use futures::TryStreamExt;
use nix::libc;
use rtnetlink::LinkGetRequest;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};

use super::{Netlink, to_io_error};
use crate::forwarding::SETTINGS;
use crate::is_task_link;

/// A network interface of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// The index of the bridge that it is a port of.
    pub bridge: Option<u32>,
    /// Whether a neighbour on this link can be a next hop. Links that route by destination address, such as WireGuard,
    /// drop packets for the tasks behind the neighbour.
    pub has_hops: bool,
    pub is_bridge: bool,
    pub has_carrier: bool,
}

impl Link {
    fn of(message: LinkMessage) -> Option<Self> {
        let (mut name, mut bridge, mut is_bridge) = (None, None, false);
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(text) => name = Some(text),
                LinkAttribute::Controller(index) => bridge = Some(index).filter(|index| *index > 0),
                LinkAttribute::LinkInfo(info) => is_bridge = info.contains(&LinkInfo::Kind(InfoKind::Bridge)),
                _ => {}
            }
        }
        let (index, flags) = (message.header.index, message.header.flags);
        let has_hops = !flags.intersects(LinkFlags::Pointopoint | LinkFlags::Noarp);
        let has_carrier = flags.contains(LinkFlags::LowerUp);
        name.map(|name| Self { index, name, bridge, has_hops, is_bridge, has_carrier })
    }
}

impl Netlink {
    /// Returns all interfaces.
    pub async fn links(&self) -> io::Result<Vec<Link>> {
        let _turn = self.dumping.lock().await;
        let links = self.handle.link().get().execute().try_filter_map(async |message| Ok(Link::of(message)));
        links.try_collect().await.map_err(to_io_error)
    }

    /// Returns the interfaces that belong to no task, sorted by index. The connection must be to the current thread's
    /// namespace.
    pub async fn host_links(&self) -> io::Result<Vec<Link>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(SETTINGS)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            // A name grows if it is not UTF-8, and the kernel would reject the request.
            if !is_task_link(&name) && name.len() < libc::IFNAMSIZ {
                found.extend(one(self.handle.link().get().match_name(name)).await?);
            }
        }
        found.sort_unstable_by_key(|link| link.index);
        Ok(found)
    }

    /// Returns the interfaces with these indexes that exist.
    pub async fn links_among(&self, indexes: BTreeSet<u32>) -> io::Result<Vec<Link>> {
        let mut found = Vec::new();
        for index in indexes {
            found.extend(one(self.handle.link().get().match_index(index)).await?);
        }
        Ok(found)
    }

    /// Returns the index of the interface with this name.
    pub async fn index(&self, name: &str) -> io::Result<Option<u32>> {
        Ok(one(self.handle.link().get().match_name(name.into())).await?.map(|link| link.index))
    }
}

async fn one(request: LinkGetRequest) -> io::Result<Option<Link>> {
    Ok(describe(request).await?.and_then(Link::of))
}

/// Returns all that the kernel says about an interface, if it exists.
pub(super) async fn describe(request: LinkGetRequest) -> io::Result<Option<LinkMessage>> {
    match request.execute().try_next().await.map_err(to_io_error) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        found => found,
    }
}
