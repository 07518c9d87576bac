//! Estimates the round trip to every member, so that each wait for another machine can follow it.
//!
//! Heartbeats measure only neighbours. The measurement is the shortest of the last few samples, because a busy host, a
//! pause or a retransmission lengthens only some of them. Other members are estimated from their site.
//!
//! # Invariants
//!
//! - A wait for another machine follows the measured round trip, between a minimum and a maximum. Lease times do not.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Env;
use crate::base::ids::PeerId;
use crate::base::time::{ROUND_TRIP_MS_MAX, wait_ms};
use crate::ledger::index::LedgerIndex;
use crate::membership::{Membership, State};
use crate::model::Machine;

/// The number of samples of which the shortest counts.
const SAMPLES: usize = 8;
/// A member of this site counts as the slowest only with this many samples. The first ones may have waited for a daemon
/// that was starting.
const SAMPLES_MIN: usize = 3;
/// Heartbeats that arrive within this many ms of each other were held up together, and give one sample.
const BURST_MS: u64 = 500;
/// A round trip up to this many ms counts as zero.
const LAN_MS: u64 = 10;
/// A site whose typical round trip is below this many ms is a LAN, if a busy one.
const NEAR_MS: u64 = 40;
/// The assumed round trip to a site of which no member is measured, in ms.
const UNKNOWN_MS: u64 = 300;
/// A measurement is dropped this long after its last sample, in ms.
const KEPT_MS: u64 = 600_000;

/// A member of another site is near with a round trip up to the first of these, and distant above the second, in ms.
const SHARING_MS: (u64, u64) = (5, 15);

/// What a measured round trip means for sharing load with a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::brain) enum Closeness {
    Near,
    /// The earlier verdict stays, so that a busy host does not make it flap.
    Unclear,
    /// It is too far for a member of another site.
    Distant,
    /// It is too far even for a member of this site.
    Remote,
}

/// The recent samples of one neighbour.
#[derive(Debug, Default)]
struct Samples {
    round_trips_ms: VecDeque<u64>,
    /// When the newest sample began, in monotonic ms.
    newest_ms: u64,
}

impl Samples {
    fn add(&mut self, now_ms: u64, round_trip_ms: u64) {
        match self.round_trips_ms.back_mut() {
            Some(last) if now_ms < self.newest_ms + BURST_MS => *last = round_trip_ms.min(*last),
            _ => {
                if self.round_trips_ms.len() == SAMPLES {
                    self.round_trips_ms.pop_front();
                }
                self.round_trips_ms.push_back(round_trip_ms);
                self.newest_ms = now_ms;
            }
        }
    }

    fn is_settled(&self) -> bool {
        self.round_trips_ms.len() >= SAMPLES_MIN
    }

    /// One short sample proves nearness, but a long one may have waited for a busy daemon.
    fn closeness(&self) -> Option<Closeness> {
        Some(match *self.round_trips_ms.iter().min()? {
            ms if ms <= SHARING_MS.0 => Closeness::Near,
            ms if ms <= SHARING_MS.1 || !self.is_settled() => Closeness::Unclear,
            ms if ms < NEAR_MS => Closeness::Distant,
            _ => Closeness::Remote,
        })
    }

    fn shortest_ms(&self) -> Option<u64> {
        let shortest = *self.round_trips_ms.iter().min()?;
        Some(if shortest <= LAN_MS { 0 } else { shortest.min(ROUND_TRIP_MS_MAX) })
    }
}

/// The measured round trips, and the estimates that follow from them.
#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    measured: BTreeMap<PeerId, Samples>,
    /// This machine's site, once its record is known.
    site: Option<String>,
    /// The members of other sites.
    foreign: BTreeSet<PeerId>,
    /// The lower median of the live members of this site, which one slow machine does not raise.
    own_site_ms: u64,
    /// The longest measurement of a live member in each other site.
    other_sites_ms: BTreeMap<String, u64>,
    /// The longest measurement of a live member, or the assumption while no other site is measured.
    worst_ms: u64,
    /// The same without this site if it is a LAN, so that one slow machine does not slow down the others.
    slowest_ms: u64,
    /// That value when the daemon was last told of a change.
    announced_ms: u64,
    /// Whether the closeness of a member has changed since the last [`Env::take_closeness_change`].
    has_new_closeness: bool,
}

impl RoundTrips {
    /// Records a sample. Returns whether the neighbour's measurement changed.
    pub fn record(&mut self, now_ms: u64, from: PeerId, round_trip_ms: u64) -> bool {
        let count = self.measured.len();
        self.measured.retain(|_, samples| now_ms < samples.newest_ms + KEPT_MS);
        let has_dropped = self.measured.len() < count;
        let samples = self.measured.entry(from).or_default();
        let before = (samples.shortest_ms(), samples.is_settled());
        let closeness = samples.closeness();
        samples.add(now_ms, round_trip_ms);
        self.has_new_closeness |= has_dropped || samples.closeness() != closeness;
        has_dropped || (samples.shortest_ms(), samples.is_settled()) != before
    }

    /// Follows a change of a machine's record, which may have moved it to another site.
    pub fn machine_changed(&mut self, index: &LedgerIndex, me: &PeerId, peer: &PeerId) {
        let Some(own) = index.machines.get(me).map(|machine| machine.site()) else { return };
        if self.site.as_deref() != Some(own) {
            self.site = Some(own.to_owned());
            self.foreign = index.machines.iter().filter(|(_, other)| other.site() != own).map(|(id, _)| *id).collect();
        } else if index.machines.get(peer).is_some_and(|other| other.site() != own) {
            self.foreign.insert(*peer);
        } else {
            self.foreign.remove(peer);
        }
    }

    /// Derives the estimates after a change of measurements, sites or liveness, and gives them to the detector.
    pub fn refresh(&mut self, index: &LedgerIndex, members: &mut Membership) {
        let is_live = |peer: &PeerId| members.state(peer) <= State::Suspect;
        let (mut own_site, mut settled) = (Vec::new(), Vec::new());
        self.other_sites_ms.clear();
        for (peer, ms) in self.measurements().filter(|(peer, _)| is_live(peer)).collect::<Vec<_>>() {
            match index.machines.get(&peer).filter(|_| self.foreign.contains(&peer)) {
                Some(machine) => {
                    let longest = self.other_sites_ms.entry(machine.site().to_owned()).or_default();
                    *longest = ms.max(*longest);
                }
                None => {
                    own_site.push(ms);
                    settled.extend(self.measured[&peer].is_settled().then_some(ms));
                }
            }
        }
        own_site.sort_unstable();
        self.own_site_ms = own_site.get(own_site.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        let assumed = (self.other_sites_ms.is_empty() && self.foreign.iter().any(is_live)).then_some(UNKNOWN_MS);
        let other_ms = self.other_sites_ms.values().copied().chain(assumed).max().unwrap_or(0);
        self.worst_ms = settled.into_iter().fold(other_ms, u64::max);
        self.slowest_ms = if self.own_site_ms < NEAR_MS { other_ms } else { self.worst_ms };
        members.set_round_trips(self.measurements(), self.slowest_ms);
    }

    /// Whether the round trips have changed by so much that the timeouts which the daemon keeps are out of date.
    pub fn take_change(&mut self) -> bool {
        let is_large = self.slowest_ms.abs_diff(self.announced_ms) > NEAR_MS.max(self.announced_ms / 3);
        if is_large {
            self.announced_ms = self.slowest_ms;
        }
        is_large
    }

    fn measurements(&self) -> impl Iterator<Item = (PeerId, u64)> {
        self.measured.iter().filter_map(|(peer, samples)| Some((*peer, samples.shortest_ms()?)))
    }

    /// The measurement, or else the estimate. The path to an unmeasured member of another site may be relayed, which
    /// doubles the round trip.
    fn to(&self, peer: &PeerId, machine: Option<&Machine>) -> u64 {
        if let Some(measured) = self.measured.get(peer).and_then(Samples::shortest_ms) {
            return measured;
        }
        let Some(machine) = machine else { return self.slowest_ms };
        if !self.foreign.contains(peer) {
            return self.own_site_ms;
        }
        let of_site = self.other_sites_ms.get(machine.site()).map(|ms| 2 * ms);
        of_site.unwrap_or(UNKNOWN_MS.max(2 * self.slowest_ms)).min(ROUND_TRIP_MS_MAX)
    }
}

impl Env {
    /// Notifies the daemon's watchers if the round trips have changed much.
    pub(in crate::brain) fn announce_round_trips(&mut self) {
        if self.peers.round_trips.take_change() {
            self.dirty.notify_machines();
        }
    }

    /// The closeness of each member that heartbeats measure.
    pub(in crate::brain) fn closeness(&self) -> BTreeMap<PeerId, Closeness> {
        let measured = self.peers.round_trips.measured.iter();
        measured.filter_map(|(peer, samples)| Some((*peer, samples.closeness()?))).collect()
    }

    pub(in crate::brain) fn take_closeness_change(&mut self) -> bool {
        std::mem::take(&mut self.peers.round_trips.has_new_closeness)
    }

    /// A safe estimate of the round trip to a member, in ms. It is 0 on a LAN.
    pub(crate) fn round_trip_ms(&self, peer: &PeerId) -> u64 {
        if *peer == self.cx.me() {
            return 0;
        }
        self.peers.round_trips.to(peer, self.state.index().machines.get(peer).map(|machine| &**machine))
    }

    /// Like [`Env::round_trip_ms`], but 0 for all machines of this site if it is a LAN, even for a slow one.
    pub(crate) fn distance_ms(&self, peer: &PeerId) -> u64 {
        let trips = &self.peers.round_trips;
        let is_near = trips.own_site_ms < NEAR_MS && !trips.foreign.contains(peer);
        if is_near { 0 } else { self.round_trip_ms(peer) }
    }

    /// The longest known round trip to a live member, in ms.
    pub(crate) fn worst_round_trip_ms(&self) -> u64 {
        self.peers.round_trips.worst_ms
    }

    /// The same for waits that concern the whole cluster. It is 0 on a LAN, even if one machine is slow.
    pub(crate) fn slowest_round_trip_ms(&self) -> u64 {
        self.peers.round_trips.slowest_ms
    }

    /// How long to wait for a member: `round_trips` round trips, and at least `least_ms`.
    pub(crate) fn wait_for_ms(&self, peer: &PeerId, least_ms: u64, round_trips: u64) -> u64 {
        wait_ms(least_ms, round_trips, self.round_trip_ms(peer))
    }

    /// Like [`Env::wait_for_ms`], for something that any member may have to send or relay.
    pub(crate) fn wait_for_all_ms(&self, least_ms: u64, round_trips: u64) -> u64 {
        wait_ms(least_ms, round_trips, self.slowest_round_trip_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_delay_counts() {
        let mut samples = Samples::default();
        // A busy host delays most heartbeats.
        for (second, ms) in [900, 3, 250, 4_000, 70].into_iter().enumerate() {
            samples.add(1_000 * second as u64, ms);
        }
        assert_eq!(samples.shortest_ms(), Some(0));
        // The heartbeats of a long pause arrive together.
        (1..=60).rev().for_each(|second| samples.add(65_000, 1_000 * second));
        assert_eq!(samples.shortest_ms(), Some(0));
        (66..66 + SAMPLES as u64).for_each(|second| samples.add(1_000 * second, 300 + second));
        assert_eq!(samples.shortest_ms(), Some(366));
        (80..80 + SAMPLES as u64).for_each(|second| samples.add(1_000 * second, u64::MAX));
        assert_eq!(samples.shortest_ms(), Some(ROUND_TRIP_MS_MAX));
    }
}
