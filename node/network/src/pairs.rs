//! Says which machines are reached in plain text and which only through the tunnel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use rialto_data::base::ids::PeerId;
use rialto_data::model::Subnet;
use rialto_data::model::desired_network::Machines;
use rialto_data::model::desired_network::Pair as Member;
use rialto_data::model::place::PairMode;
use serde::{Deserialize, Serialize};

use super::rules::ip_of;

/// This machine's relation to each member, including those that are down. A member that is absent is plain.
pub type Pairs = BTreeMap<PeerId, Pair>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    pub mode: PairMode,
    pub subnet: Option<Subnet>,
    /// The member's addresses on shared segments. Plain packets go to one of them, if there are any.
    pub neighbour_at: Vec<IpAddr>,
    /// The member's addresses that belong to other hosts on this machine's segments.
    pub twins: Vec<IpAddr>,
}

/// Converts the view's pairs. A neighbour that advertises only other addresses, as behind 1:1 NAT, gets those on the
/// shared segments added in `machines`.
pub fn of(members: Vec<Member>, machines: &mut Machines) -> Pairs {
    let convert = |member: Member| {
        let Member { mode, subnet, neighbour_at, elsewhere_at: twins, .. } = member;
        (member.peer, Pair { mode, subnet, neighbour_at, twins })
    };
    let mut pairs: Pairs = members.into_iter().map(convert).collect();
    for machine in &mut machines.others {
        let Some(Pair { neighbour_at, .. }) = pairs.get_mut(&machine.peer) else { continue };
        let is_advertised = |ip: &IpAddr| machine.addresses.iter().any(|address| ip_of(address) == Some(*ip));
        if neighbour_at.iter().any(is_advertised) {
            neighbour_at.retain(is_advertised);
        } else {
            // Only the addresses matter here.
            machine.addresses.extend(neighbour_at.iter().map(|ip| SocketAddr::new(*ip, 0).to_string()));
        }
    }
    pairs
}

/// What probes have shown about other machines. It outlasts a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// The switching pairs that have moved to the tunnel. They never move back.
    pub switched: BTreeSet<PeerId>,
    /// The address for VXLAN of each machine whose first address is unreachable.
    pub addresses: BTreeMap<PeerId, IpAddr>,
}

impl Findings {
    /// Returns the pairs with those that have switched as encrypted ones.
    pub(crate) fn apply_to(&self, pairs: &Pairs) -> Pairs {
        let mut pairs = pairs.clone();
        for (_, pair) in pairs.iter_mut().filter(|(peer, _)| self.switched.contains(peer)) {
            if pair.mode == PairMode::Switching {
                pair.mode = PairMode::Encrypted;
            }
        }
        pairs
    }
}
