//! The simulated network: reachability, delay and message loss.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::wire::{Message, PeerMessage, STREAM_IDLE_MS};

use super::rng::SimRng;

/// TCP's minimum retransmission timeout above the round trip, in µs.
const RETRANSMIT_US: u64 = 200_000;
/// The number of consecutive losses of one segment that the model allows. A fourth is rarer than an outage.
const LOSSES_MAX: u32 = 3;
/// The one-way trips that opening a connection takes: TCP, Noise and the negotiation of protocols.
const DIAL_TRIPS: u32 = 10;

/// A slow TCP path between two machines. Its delay adds to that of the [`NetworkConditions`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Distance {
    pub round_trip_ms: u64,
    /// The probability that a packet is lost, in each direction. TCP sends it again, and later messages wait for it.
    pub loss: f64,
}

impl Distance {
    pub const fn new(round_trip_ms: u64, loss: f64) -> Self {
        Self { round_trip_ms, loss }
    }

    /// The same path through a relay, which crosses the internet twice.
    pub fn relayed(self) -> Self {
        Self::new(2 * self.round_trip_ms, 2.0 * self.loss)
    }

    /// Draws a one-way delay, in µs. The retransmission timeout doubles after each loss.
    pub fn draw_us(self, dice: &mut SimRng) -> u64 {
        let round_trip_us = self.round_trip_ms * 1000;
        let losses = (0..LOSSES_MAX).take_while(|_| dice.chance(self.loss)).count();
        round_trip_us / 2 + (round_trip_us + RETRANSMIT_US) * ((1 << losses) - 1)
    }
}

/// The behaviour of the network, apart from partitions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NetworkConditions {
    /// The minimum delay of a message, in µs.
    pub delay_us: u64,
    /// The mean additional delay, in µs.
    pub jitter_us: u64,
    /// The probability that a message is delayed by up to [`NetworkConditions::spike_ms`].
    pub spike: f64,
    /// The maximum delay spike, in ms.
    pub spike_ms: u64,
    /// The probability that a message is lost.
    pub loss: f64,
    /// The probability that a message is duplicated.
    pub duplicate: f64,
    /// The probability that later messages may overtake a message.
    pub reorder: f64,
}

impl NetworkConditions {
    /// A quiet local network.
    pub const FAIR: NetworkConditions = NetworkConditions {
        delay_us: 100,
        jitter_us: 100,
        spike: 0.0,
        spike_ms: 0,
        loss: 0.0,
        duplicate: 0.0,
        reorder: 0.0,
    };
}

/// The state of the persistent connection between two machines.
#[derive(Clone, Debug, Default)]
pub struct Link {
    /// Counts connections, so that events for an earlier one can be ignored.
    pub epoch: u64,
    pub standing: bool,
    pub dialing: bool,
    /// The number of consecutive failed dials, which sets the backoff.
    pub failures: u32,
    /// The link state last reported to the brains of the lower and the higher machine.
    pub told: [bool; 2],
}

/// The network between all machines.
#[derive(Debug)]
pub struct Network {
    pub weather: NetworkConditions,
    /// The number of active cuts for each direction `(from, to)`.
    cuts: BTreeMap<(usize, usize), u32>,
    /// The arrival time of the last message of each ordered stream, in µs.
    last: BTreeMap<(usize, usize), u64>,
    /// The pairs of machines that are far apart.
    distances: BTreeMap<(usize, usize), Distance>,
    pub links: BTreeMap<(usize, usize), Link>,
    /// The owners whose frames are dropped.
    pub holes: BTreeSet<PeerId>,
    /// If set, the next message that matches this predicate is dropped.
    pub loses: Option<fn(&Message) -> bool>,
    /// The sender and recipient of the message that `loses` dropped.
    pub lost: Option<(usize, usize)>,
    /// If set, every message that is newer than [`Message`] and matches this predicate is dropped.
    pub drops: Option<fn(&PeerMessage) -> bool>,
    /// If set, collects the sent messages that are newer than [`Message`], each after its sender and recipient.
    pub captured: Option<Vec<(usize, usize, PeerMessage)>>,
    pub dice: SimRng,
}

impl Network {
    pub fn new(seed: u64) -> Self {
        Self {
            weather: NetworkConditions::FAIR,
            cuts: BTreeMap::new(),
            last: BTreeMap::new(),
            distances: BTreeMap::new(),
            links: BTreeMap::new(),
            holes: BTreeSet::new(),
            loses: None,
            lost: None,
            drops: None,
            captured: None,
            dice: SimRng::new(seed, "network"),
        }
    }

    /// Sets the distance between two machines.
    pub fn set_distance(&mut self, a: usize, b: usize, distance: Distance) {
        self.distances.insert(Self::pair(a, b), distance);
    }

    /// The longest round trip between two machines, in ms. It is 0 on a LAN.
    pub fn slowest_round_trip_ms(&self) -> u64 {
        self.distances.values().map(|distance| distance.round_trip_ms).max().unwrap_or(0)
    }

    /// Draws the time that the distance between two machines adds to `trips` one-way trips, in µs.
    pub fn distance_us(&mut self, a: usize, b: usize, trips: u32) -> u64 {
        let Some(distance) = self.distances.get(&Self::pair(a, b)).copied() else { return 0 };
        (0..trips).map(|_| distance.draw_us(&mut self.dice)).sum()
    }

    /// Draws the time that the distance between two machines adds to opening a connection, in µs.
    pub fn dial_us(&mut self, a: usize, b: usize) -> u64 {
        self.distance_us(a, b, DIAL_TRIPS)
    }

    /// Blocks traffic from `from` to `to`.
    pub fn cut(&mut self, from: usize, to: usize) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    /// Removes one cut from `from` to `to`.
    pub fn mend(&mut self, from: usize, to: usize) {
        if let Some(count) = self.cuts.get_mut(&(from, to)) {
            *count -= 1;
            if *count == 0 {
                self.cuts.remove(&(from, to));
            }
        }
    }

    /// Removes all cuts and stops dropping frames.
    pub fn mend_all(&mut self) {
        self.cuts.clear();
        self.holes.clear();
    }

    /// Whether traffic flows from `from` to `to`.
    pub fn open(&self, from: usize, to: usize) -> bool {
        !self.cuts.contains_key(&(from, to))
    }

    /// Whether traffic flows both ways, as a handshake requires.
    pub fn open_both(&self, a: usize, b: usize) -> bool {
        self.open(a, b) && self.open(b, a)
    }

    /// Draws whether a packet is lost.
    pub fn draw_loss(&mut self) -> bool {
        self.dice.chance(self.weather.loss)
    }

    /// Draws a one-way delay, in µs.
    pub fn delay(&mut self) -> u64 {
        let NetworkConditions { delay_us, jitter_us, spike, spike_ms, .. } = self.weather;
        let mut delay = delay_us + self.dice.exponential(jitter_us);
        if spike > 0.0 && self.dice.chance(spike) {
            delay += self.dice.below(spike_ms * 1000 + 1);
        }
        delay
    }

    /// Draws the arrival times of a message sent at `now`, in µs. It arrives never, once or twice. `setup` adds the
    /// round trips for opening a connection.
    pub fn fate(&mut self, now: u64, from: usize, to: usize, setup: bool) -> [Option<u64>; 2] {
        let NetworkConditions { loss, duplicate, reorder, .. } = self.weather;
        if loss > 0.0 && self.dice.chance(loss) {
            return [None, None];
        }
        let mut delay = self.delay() + self.distance_us(from, to, 1);
        let is_far = self.distances.contains_key(&Self::pair(from, to));
        if setup && !is_far {
            delay += 6 * self.delay();
        } else if setup {
            // A dial takes so long that it matters whether a recent message has left the connection open.
            let used = [(from, to), (to, from)].iter().filter_map(|way| self.last.get(way)).max().copied();
            if used.is_none_or(|used| used + STREAM_IDLE_MS * 1000 < now) {
                delay += self.dial_us(from, to);
            }
        }
        let mut arrival = now + delay;
        let overtaken = setup && !is_far || reorder > 0.0 && self.dice.chance(reorder);
        if overtaken {
            arrival += self.dice.below(20_000);
        } else {
            let last = self.last.entry((from, to)).or_default();
            arrival = arrival.max(*last + 1);
            *last = arrival;
        }
        let again = duplicate > 0.0 && self.dice.chance(duplicate);
        [Some(arrival), again.then(|| arrival + 1 + self.dice.below(500_000))]
    }

    /// Returns the key of a pair of machines, with the lower index first.
    pub fn pair(a: usize, b: usize) -> (usize, usize) {
        (a.min(b), a.max(b))
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use NetworkConditions as Weather;
