//! Clusters over several sites: the label `site`, and the distance between machines of different sites.

use rialto_protocol::model::Machine;

use crate::network::Distance;
use crate::world::World;

impl World {
    /// Gives each machine the site at its index, and puts `distance` between all machines of different sites. A daemon
    /// publishes its label when it starts. [`Network::set_distance`](crate::network::Network::set_distance) changes
    /// single pairs.
    pub fn place_in_sites(&mut self, sites: &[&str], distance: Distance) {
        for (at, site) in sites.iter().enumerate() {
            self.machines[at].labels.insert(Machine::SITE_LABEL.into(), (*site).into());
            for other in (0..at).filter(|other| sites[*other] != *site) {
                self.network.set_distance(at, other, distance);
            }
        }
    }
}
