//! The slow links of a group that spans several sites. A loss holds up a link's later messages, as in TCP.

use std::collections::BTreeMap;

use rialto_sim::SimRng;
use rialto_sim::network::Distance;

use super::Settings;

/// The share of the seeds whose machines are in several sites.
const SHARE: f64 = 0.125;
const SITES: u64 = 3;

/// The links between machines of different sites. A LAN has none.
pub(super) struct Distances {
    /// For each direction, its distance and the arrival of its last message, in µs.
    ways: BTreeMap<(usize, usize), (Distance, u64)>,
    rng: SimRng,
}

impl Distances {
    /// Puts the machines of some seeds in several sites. The round trips leave time to use a lease of three seconds.
    pub fn draw(settings: Settings) -> Self {
        let mut rng = SimRng::new(settings.seed, "sites");
        let count = if rng.chance(SHARE) && settings.only.is_none() { SITES } else { 1 };
        let sites: Vec<usize> = (0..settings.nodes).map(|_| rng.below(count) as usize).collect();
        // The sum of two different sites identifies their pair.
        let by_sum = [0, 1, 2, 3].map(|_| Distance::new(rng.between(15, 150), 0.02 * rng.unit()));
        Self::of(settings, |a, b| (sites[a] != sites[b]).then(|| by_sum[sites[a] + sites[b]]))
    }

    /// Puts the same distance between all machines.
    pub fn uniform(settings: Settings, distance: Distance) -> Self {
        Self::of(settings, |a, b| (a != b).then_some(distance))
    }

    fn of(settings: Settings, between: impl Fn(usize, usize) -> Option<Distance>) -> Self {
        let pairs = (0..settings.nodes).flat_map(|a| (0..settings.nodes).map(move |b| (a, b)));
        let ways = pairs.filter_map(|(a, b)| Some(((a, b), (between(a, b)?, 0)))).collect();
        Self { ways, rng: SimRng::new(settings.seed, "retransmissions") }
    }

    /// The longest round trip that a machine measures, in ms.
    pub fn longest_ms(&self, node: usize) -> u64 {
        let own = self.ways.range((node, 0)..(node + 1, 0));
        own.map(|(_, (distance, _))| distance.round_trip_ms).max().unwrap_or(0)
    }

    /// Converts a time on a LAN to one on these links. Each 100 ms of round trip add it once more.
    pub fn stretched(&self, lan: u64) -> u64 {
        lan + lan * self.ways.values().map(|(distance, _)| distance.round_trip_ms).max().unwrap_or(0) / 100
    }

    /// Draws the arrival of a message that would arrive at `on_lan` on a LAN, in µs.
    pub fn arrival(&mut self, from: usize, to: usize, on_lan: u64) -> u64 {
        let Some((distance, last)) = self.ways.get_mut(&(from, to)) else { return on_lan };
        *last = (on_lan + distance.draw_us(&mut self.rng)).max(*last);
        *last
    }
}
