//! Estimates wall-clock offsets. This peer measures its neighbours' clocks against its own and takes the majority as
//! correct. It publishes its own offset from that majority in its clock report.
//!
//! A heartbeat carries the sender's clocks. It also echoes the receiver's last timestamp, with the time for which the
//! sender held it. The receiver computes the round-trip time from these, and takes half of it as the one-way delay. As
//! in NTP (RFC 5905), the sample with the shortest round trip is the best.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::Env;
use super::peers::Peers;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::brain::state::State;
use crate::membership;
use crate::wire::Stamp;

/// Number of recent samples from which the best is chosen.
const SAMPLES: usize = 8;
/// Samples with a longer round trip are discarded, in ms.
const ROUND_TRIP_MS_MAX: u64 = 10_000;
/// A neighbour that is silent for this long is dropped, in ms. Heartbeats arrive every second.
const SILENT_MS: u64 = 10_000;
/// Clocks within this distance of each other agree, in ms.
pub(in crate::brain) const CLOCKS_AGREE_MS: u64 = 10_000;
/// A majority offset below this is treated as zero, in ms.
const OFFSET_MIN_MS: u64 = 1_000;

/// Measurements of one neighbour's clock.
#[derive(Debug, Default)]
struct Clock {
    /// The neighbour's last monotonic timestamp, and the time at which it arrived.
    last: Option<(u64, u64)>,
    /// Round-trip time and offset, in ms. The offset is relative to this peer's monotonic clock, which is never set.
    samples: VecDeque<(u64, i64)>,
}

impl Clock {
    /// The offset from a wall clock that is `own_ms` ahead of this peer's monotonic clock, in ms.
    fn offset_ms(&self, own_ms: i64) -> Option<i64> {
        // Among equal round trips, use the latest.
        let best = self.samples.iter().rev().min_by_key(|(round_trip_ms, _)| *round_trip_ms);
        best.map(|(_, ahead_ms)| ahead_ms.saturating_sub(own_ms))
    }
}

/// The clocks of the peers with which this peer exchanges heartbeats.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    others: BTreeMap<PeerId, Clock>,
    /// When this peer last resumed from a pause. Silence before that time is not held against other peers.
    pub woke_ms: u64,
}

impl Clocks {
    /// Builds the timestamps for a heartbeat to `to`. Also drops silent neighbours, because not every neighbour has a
    /// link whose loss would be reported.
    pub fn stamp(&mut self, now: Now, to: &PeerId) -> Stamp {
        let silent_since = |clock: &Clock| clock.last.map_or(0, |(_, came_ms)| came_ms).max(self.woke_ms);
        self.others.retain(|_, clock| now.ms < silent_since(clock) + SILENT_MS);
        let last = self.others.get(to).and_then(|clock| clock.last);
        Stamp(now.wall, now.ms, last.map(|(stamp, came_ms)| (stamp, now.ms.saturating_sub(came_ms))))
    }

    /// Records a heartbeat. Returns the round trip that it shows, in ms.
    pub fn record(&mut self, now: Now, from: PeerId, stamp: &Stamp) -> Option<u64> {
        let clock = self.others.entry(from).or_default();
        clock.last = Some((stamp.1, now.ms));
        let ways = stamp.2.and_then(|(sent_ms, kept_ms)| round_trip_ms(now.ms.checked_sub(sent_ms)?, kept_ms));
        if let Some(round_trip_ms) = ways.filter(|ms| *ms <= ROUND_TRIP_MS_MAX) {
            let there = stamp.0.saturating_add(round_trip_ms / 2);
            if clock.samples.len() == SAMPLES {
                clock.samples.pop_front();
            }
            clock.samples.push_back((round_trip_ms, ahead_ms(there, now)));
        }
        ways
    }

    /// Drops the samples of a peer whose link went down.
    pub fn forget(&mut self, peer: &PeerId) {
        self.others.remove(peer);
    }

    /// How far a neighbour's wall clock is ahead of this peer's, in ms. `None` if it has not been measured.
    fn offset_ms(&self, now: Now, of: &PeerId) -> Option<i64> {
        self.others.get(of)?.offset_ms(ahead_ms(now.wall, now))
    }

    /// How far the majority of clocks is ahead of this peer's, in ms. This is the median of the largest group of
    /// agreeing clocks, including this peer's own. Wrong clocks rarely agree, so the group need not be more than half
    /// (Marzullo's algorithm).
    pub fn majority_ms(&self, now: Now) -> i64 {
        let own_ms = ahead_ms(now.wall, now);
        let mut all: Vec<i64> = self.others.values().filter_map(|clock| clock.offset_ms(own_ms)).chain([0]).collect();
        all.sort_unstable();
        let agree = |first: usize| {
            let count = all[first..].iter().take_while(|offset| offset.abs_diff(all[first]) <= CLOCKS_AGREE_MS).count();
            let (low, high) = (all[first + (count - 1) / 2], all[first + count / 2]);
            (count, low + (high - low) / 2)
        };
        // Among groups of equal size, prefer the one closest to this peer's clock.
        let most = (0..all.len()).map(agree).max_by_key(|(count, middle)| (*count, Reverse(middle.unsigned_abs())));
        let offset = most.map_or(0, |(_, middle)| middle);
        if offset.unsigned_abs() < OFFSET_MIN_MS { 0 } else { offset }
    }
}

/// How far the wall-clock time `wall` is ahead of this peer's monotonic clock, in ms.
fn ahead_ms(wall: u64, now: Now) -> i64 {
    let ms = |time: u64| i64::try_from(time).unwrap_or(i64::MAX);
    ms(wall).saturating_sub(ms(now.ms))
}

/// The round-trip time: the time since a timestamp was sent, minus the time for which the other peer held it. On a link
/// faster than a millisecond the hold time can appear longer, because the other clock is read at other moments and may
/// run faster. Returns `None` if it is much longer.
fn round_trip_ms(away_ms: u64, kept_ms: u64) -> Option<u64> {
    (kept_ms <= away_ms + away_ms / 50 + 2).then(|| away_ms.saturating_sub(kept_ms))
}

impl Peers {
    /// The clock offset that a machine reports for itself. The timestamp in its clock report cannot be used for this,
    /// because other peers may have delayed it.
    fn reported_offset_ms(&self, state: &State, of: &PeerId) -> Option<i64> {
        let report = state.index().vitals.get(of).filter(|_| self.members.state(of) <= membership::State::Suspect)?;
        report.signed.vitals.ahead_ms
    }
}

impl Env {
    /// The current time by the majority of neighbouring wall clocks. Schedules use it so that they do not depend on one
    /// wrong clock.
    pub(crate) fn majority_now(&self) -> Now {
        Now {
            wall: self.cx.now().wall.saturating_add_signed(self.peers.clocks.majority_ms(self.cx.now())),
            ..self.cx.now()
        }
    }

    /// How far a machine's wall clock is ahead of the majority, in ms. `None` if the offset is unknown, or if the
    /// machine is not a neighbour and the offset is too small to be reported. `majority_ms` is the majority's offset
    /// from this peer's clock.
    pub(crate) fn clock_offset_ms(&self, now: Now, of: &PeerId, majority_ms: i64) -> Option<i64> {
        let measured = if *of == self.cx.me() { Some(0) } else { self.peers.clocks.offset_ms(now, of) };
        measured
            .map(|offset| offset.saturating_sub(majority_ms))
            .or_else(|| self.peers.reported_offset_ms(&self.state, of))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::brain::test_support::founder;
    use crate::effect::Effect;
    use crate::ledger::clock_report::SignedClockReport;
    use crate::ledger::index::ReceivedClockReport;
    use crate::ledger::record::Signature;
    use crate::membership::Member;
    use crate::model::Resources;

    const ONE: PeerId = PeerId([1; 32]);
    const OTHER: PeerId = PeerId([2; 32]);

    /// Exchanges heartbeats every second with the one-way delays in `ways`. The other clock is `ahead` ms ahead.
    fn measured(ahead: i64, ways: &[(u64, u64)]) -> Option<i64> {
        let one_now = |ms: u64| Now { ms, wall: 1_700_000_000_000 + ms };
        let other_now = |ms: u64| Now { ms: ms + 77_777, wall: (1_700_000_000_000 + ms as i64 + ahead) as u64 };
        let (mut one, mut other) = (Clocks::default(), Clocks::default());
        for (nth, (there, back)) in ways.iter().enumerate() {
            let at = 1000 * nth as u64;
            let stamp = one.stamp(one_now(at), &OTHER);
            other.record(other_now(at + there), ONE, &stamp);
            let stamp = other.stamp(other_now(at + 500), &ONE);
            one.record(one_now(at + 500 + back), OTHER, &stamp);
        }
        one.offset_ms(one_now(0), &OTHER)
    }

    #[test]
    fn offset_is_corrected_for_network_delay() {
        assert_eq!(measured(0, &[(20, 20)]), Some(0));
        assert_eq!(measured(3_600_000, &[(20, 20); 3]), Some(3_600_000));
        assert_eq!(measured(-45_000, &[(1, 1); 20]), Some(-45_000));
    }

    #[test]
    fn slow_round_trips_are_ignored() {
        assert_eq!(measured(5000, &[(400, 10), (10, 10), (10, 450), (300, 10)]), Some(5000));
    }

    #[test]
    fn faster_clock_is_measured_over_an_instant_link() {
        let now = |ms: u64| Now { ms, wall: 1_700_000_000_000 + ms };
        for (kept_ms, offset) in [(1_000, Some(40)), (1_001, Some(40)), (1_010, Some(40)), (1_100, None)] {
            let mut clocks = Clocks::default();
            let stamp = Stamp(now(6_000).wall + 40, 7, Some((5_000, kept_ms)));
            clocks.record(now(6_000), OTHER, &stamp);
            assert_eq!(clocks.offset_ms(now(6_000), &OTHER), offset, "kept for {kept_ms} ms");
        }
    }

    #[test]
    fn majority_of_clocks_defines_the_correct_time() {
        let wall = |ahead: i64| (1_700_000_000_000 + ahead) as u64;
        for (others, majority) in [
            (vec![], 0),
            (vec![3_600_000], 0),
            (vec![3_600_000, 3_600_200], 3_600_100),
            (vec![-54_600, -54_600, -54_600, -17_200, -18_500], -54_600),
            (vec![3_600_000, 10], 0),
            (vec![-90_000, -90_000, -90_000, 5], -90_000),
            (vec![400, 600, 700], 0),
            (vec![700, 3_100, 4_500], 1_900),
            (vec![-700, 2_500, 3_900], 1_250),
            (vec![700, 3_600_000, 3_600_000], 0),
        ] {
            let (mut clocks, now) = (Clocks::default(), Now { ms: 1_000, wall: wall(0) });
            for (nth, ahead) in others.iter().enumerate() {
                clocks.record(now, PeerId([nth as u8; 32]), &Stamp(wall(*ahead), 7, Some((1_000, 0))));
            }
            assert_eq!(clocks.majority_ms(now), majority, "{others:?}");
        }
    }

    #[test]
    fn offsets_follow_the_local_clock_and_expire_with_silence() {
        const HOUR_MS: u64 = 3_600_000;
        let now = |ms: u64, ahead: u64| Now { ms, wall: 1_700_000_000_000 + ms + ahead };
        let mut clocks = Clocks::default();
        for nth in 1..=2 {
            let stamp = Stamp(now(1_000, HOUR_MS).wall, 7, Some((1_000, 0)));
            clocks.record(now(1_000, 0), PeerId([nth; 32]), &stamp);
        }
        assert_eq!(clocks.majority_ms(now(1_000, 0)), HOUR_MS as i64);
        assert_eq!(clocks.majority_ms(now(2_000, HOUR_MS)), 0, "the local clock was corrected");
        // This peer was paused, and the heartbeats sent meanwhile are still unread.
        clocks.woke_ms = 60_000;
        for (ms, count) in [(60_000, 2), (69_999, 2), (70_000, 0)] {
            clocks.stamp(now(ms, 0), &ONE);
            assert_eq!(clocks.others.len(), count, "at {ms} ms");
        }
    }

    #[test]
    fn clock_offset_reaches_peers_that_are_not_neighbours() {
        for (ahead_ms, known) in [(0, None), (-900, None), (-2_000, Some(-2_000)), (3_600_000, Some(3_600_000))] {
            let (mut off, mut far) = (founder(), founder());
            off.agent.set_capacity(Resources::of(1_000, 1 << 30));
            off.set_now(Now { ms: off.env.cx.now().ms + 60_000, ..off.env.cx.now() });
            let now = off.env.cx.now();
            for neighbour in [2, 3] {
                let stamp = Stamp(now.wall.saturating_add_signed(-ahead_ms), 7, Some((now.ms, 0)));
                off.env.peers.clocks.record(now, PeerId([neighbour; 32]), &stamp);
            }
            off.gossip.clock_report_tick(&mut off.env, &off.agent);
            let Some(Effect::SignVitals { vitals }) = off.env.cx.take_effects().pop() else {
                panic!("a clock report should be due")
            };

            let (id, wall) = (OTHER, now.wall);
            let member = Member { id, rack: None, life: 1, restarting_until: None, wall, draining: false };
            far.members_mut().upsert(now, member);
            let signed = Arc::new(SignedClockReport::new(id, vitals, Signature([0; 64])));
            far.index_mut().vitals.insert(id, ReceivedClockReport { signed, read_ms: now.ms });
            assert_eq!(far.env.clock_offset_ms(now, &OTHER, 0), known, "{ahead_ms} ms ahead");
        }
    }

    #[test]
    fn unmeasured_clock_has_no_offset() {
        assert_eq!(measured(0, &[]), None);
        let mut one = Clocks::default();
        let now = Now { ms: 5, wall: 5 };
        // Timestamps that this peer never sent, or sent before a restart.
        for stamp in [Stamp(u64::MAX, 0, Some((u64::MAX, 0))), Stamp(0, 0, Some((3, 9))), Stamp(1, 1, None)] {
            one.record(now, OTHER, &stamp);
            assert_eq!(one.offset_ms(now, &OTHER), None);
        }
        one.record(now, OTHER, &Stamp(u64::MAX, 0, Some((5, 0))));
        one.forget(&OTHER);
        assert_eq!(one.offset_ms(now, &OTHER), None);
    }
}
