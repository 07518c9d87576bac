//! The timeouts of links that cross a partition.

use rialto_foresee::engine::Links;
use rialto_foresee::engine::links::LINK_TIMEOUT_US;

use crate::network::{Link, Network};
use crate::world::{SimEvent, World};

impl World {
    /// Schedules a timeout for every link that crosses a partition.
    pub fn notice_cuts(&mut self) {
        let cut = |network: &Network, (pair, link): (&(usize, usize), &Link)| {
            (link.standing && !network.open_both(pair.0, pair.1)).then_some((*pair, link.epoch))
        };
        let doomed: Vec<_> = self.network.links.iter().filter_map(|link| cut(&self.network, link)).collect();
        for (pair, epoch) in doomed {
            let at_us = self.now_us + self.rng.between(LINK_TIMEOUT_US.0, LINK_TIMEOUT_US.1);
            self.schedule(at_us, SimEvent::Broken { pair, epoch });
        }
    }

    /// Times out a connection across a partition, unless the partition has healed.
    pub(super) fn broken(&mut self, pair: (usize, usize), epoch: u64) {
        let mended = self.network.open_both(pair.0, pair.1);
        let Some(link) = self.network.links.get_mut(&pair) else { return };
        if link.epoch != epoch || !link.standing || mended {
            return;
        }
        self.end_link(pair);
        self.consider_soon(pair.0, pair.1);
    }
}
