//! Clusters over several sites: the label `site`, and the distance between machines of different sites.

use rialto_protocol::model::Machine;

use crate::faults::{Plan, Step};
use crate::network::Distance;
use crate::rng::SimRng;
use crate::world::World;

/// The share of the seeds whose cluster spans several sites.
const SHARE: f64 = 0.125;
const NAMES: [&str; 4] = ["cloud", "office", "home", "lab"];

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

    /// In some seeds, spreads the machines over two to four sites. Each pair of sites gets its own distance, and a pair
    /// without the first site may be relayed. The other seeds draw nothing from the simulation's other streams.
    pub(super) fn draw_sites(&mut self, seed: u64, plan: &mut Plan) {
        let mut rng = SimRng::new(seed, "spans several sites");
        if !rng.chance(SHARE) {
            return;
        }
        let count = rng.between(2, NAMES.len() as u64) as usize;
        let sites: Vec<usize> =
            (0..self.machines.len()).map(|at| if at < 2 { at } else { rng.below(count as u64) as usize }).collect();
        self.place_in_sites(&sites.iter().map(|site| NAMES[*site]).collect::<Vec<_>>(), Distance::default());
        for (one, other) in (0..count).flat_map(|other| (0..other).map(move |one| (one, other))) {
            let direct = Distance::new(rng.between(15, 300), 0.02 * rng.unit());
            let distance = if one > 0 && rng.chance(0.3) { direct.relayed() } else { direct };
            self.trace.line(self.now_us, || format!("{} and {} are {distance:?} apart", NAMES[one], NAMES[other]));
            let of = |site: usize| (0..sites.len()).filter(|at| sites[*at] == site).collect::<Vec<_>>();
            for a in of(one) {
                of(other).into_iter().for_each(|b| self.network.set_distance(a, b, distance));
            }
        }
        // The survivors must do without the others until their probe is due.
        for (_, step) in &plan.steps {
            if let Step::Probe { within_ms } = step {
                plan.faults_ms += self.stretched(*within_ms) - within_ms;
            }
        }
    }

    /// Whether any two machines are far apart.
    pub(super) fn spans_sites(&self) -> bool {
        self.network.slowest_round_trip_ms() > 0
    }

    /// Converts a deadline on a LAN to one on this world's links, in ms. Each 100 ms of round trip add it once more.
    pub(super) fn stretched(&self, lan_ms: u64) -> u64 {
        lan_ms + lan_ms * self.network.slowest_round_trip_ms() / 100
    }
}
