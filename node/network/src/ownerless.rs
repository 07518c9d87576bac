//! The task networks on this host whose peers do not run.

use std::io;

use rialto_data::base::ids::PeerId;
use rialto_data::model::Range;

use super::netlink::Netlink;
use super::{BRIDGE, Network, Overlay, Settings, TUNNEL, take_name};

/// The network of a peer that has stopped, for a moment or for good.
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct OwnerlessNetwork {
    pub bridge: String,
    /// Whether the bridge has ports.
    pub has_tasks: bool,
    /// The start of the peer's ID, which is all that the names of its kernel objects use, and then zeros.
    peer: PeerId,
}

impl OwnerlessNetwork {
    pub async fn list() -> io::Result<Vec<Self>> {
        let netlink = Netlink::open()?;
        let mut found = Vec::new();
        for link in netlink.host_links().await? {
            let Some(peer) = owner_of(&link.name) else { continue };
            if link.is_bridge && take_name(&format!("{TUNNEL}{}", &peer.hex()[..7])).is_ok() {
                let has_tasks = netlink.links().await?.iter().any(|port| port.bridge == Some(link.index));
                found.push(Self { bridge: link.name, has_tasks, peer });
            }
        }
        Ok(found)
    }

    /// Whether it is the network of the peer whose ID starts with `id`.
    pub fn belongs_to(&self, id: &str) -> bool {
        id.starts_with(&self.bridge[BRIDGE.len()..])
    }

    /// Removes its interfaces, routes and rules.
    pub async fn dismantle(&self) -> io::Result<()> {
        // The removal depends only on the names.
        Network::open(Settings { me: self.peer, range: Range::DEFAULT, overlay: Overlay::Auto })?.remove().await;
        Ok(())
    }
}

fn owner_of(bridge: &str) -> Option<PeerId> {
    let id = bridge.strip_prefix(BRIDGE).filter(|id| id.len() == 8)?;
    PeerId::from_hex(&format!("{id:0<64}"))
}
