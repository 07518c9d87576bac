//! How far wall clocks are off: this peer measures its neighbours' against its own, and takes for right what most show.
//! How far its own is off from that its vitals tell everybody else.
//!
//! A heartbeat carries its sender's clocks, and returns the last stamp that came from its receiver with
//! the time for which it was kept. So whoever gets it knows how long both ways took together, takes half
//! of that for the way back, and compares. (As NTP does, RFC 5905: of some samples the one whose way was
//! the shortest is the best.)

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::Cluster;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::brain::Brain;
use crate::brain::state::State;
use crate::membership;
use crate::wire::Stamp;

/// The best of so many samples counts.
const SAMPLES: usize = 8;
/// A way that took longer than this tells nothing, ms.
const WAY_MS_MAX: u64 = 10_000;
/// Whoever was not heard for so long counts no more, ms: heartbeats come each second.
const SILENT_MS: u64 = 10_000;
/// Clocks that are no further apart than this agree, ms.
pub(in crate::brain) const ALIKE_WITHIN_MS: u64 = 10_000;
/// What most clocks show, where it differs by less than this, is what one's own shows, ms.
const ALIKE_MS: u64 = 1_000;

/// What is known of one neighbour's clock.
#[derive(Debug, Default)]
struct Clock {
    /// Its monotonic stamp that came last, and when.
    last: Option<(u64, u64)>,
    /// How long both ways took, and how far its clock is ahead of this peer's monotonic one, ms: that one nobody sets.
    samples: VecDeque<(u64, i64)>,
}

impl Clock {
    /// How far it is ahead of a wall clock that is itself so far ahead of this peer's monotonic one, ms.
    fn offset_ms(&self, own_ms: i64) -> Option<i64> {
        // Of equally short ways the last.
        let best = self.samples.iter().rev().min_by_key(|(ways_ms, _)| *ways_ms);
        best.map(|(_, ahead_ms)| ahead_ms.saturating_sub(own_ms))
    }
}

/// The clocks of those with whom heartbeats are exchanged.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    others: BTreeMap<PeerId, Clock>,
    /// When this peer last woke from a pause: silence before that is its own.
    pub woke_ms: u64,
}

impl Clocks {
    /// What a heartbeat to this peer carries. Whoever has fallen silent is forgotten now: not everybody has a link here
    /// whose end would tell of it.
    pub fn stamp(&mut self, now: Now, to: &PeerId) -> Stamp {
        let silent_since = |clock: &Clock| clock.last.map_or(0, |(_, came_ms)| came_ms).max(self.woke_ms);
        self.others.retain(|_, clock| now.ms < silent_since(clock) + SILENT_MS);
        let last = self.others.get(to).and_then(|clock| clock.last);
        Stamp(now.wall, now.ms, last.map(|(stamp, came_ms)| (stamp, now.ms.saturating_sub(came_ms))))
    }

    /// A heartbeat came.
    pub fn heard(&mut self, now: Now, from: PeerId, stamp: &Stamp) {
        let clock = self.others.entry(from).or_default();
        clock.last = Some((stamp.1, now.ms));
        let ways = stamp.2.and_then(|(sent_ms, kept_ms)| ways_ms(now.ms.checked_sub(sent_ms)?, kept_ms));
        if let Some(ways_ms) = ways.filter(|ms| *ms <= WAY_MS_MAX) {
            let there = stamp.0.saturating_add(ways_ms / 2);
            if clock.samples.len() == SAMPLES {
                clock.samples.pop_front();
            }
            clock.samples.push_back((ways_ms, ahead_ms(there, now)));
        }
    }

    /// The link is gone, and what was known over it grows old.
    pub fn forget(&mut self, peer: &PeerId) {
        self.others.remove(peer);
    }

    /// How far a neighbour's wall clock is ahead of this peer's, ms; `None`: it was not measured.
    fn offset_ms(&self, now: Now, of: &PeerId) -> Option<i64> {
        self.others.get(of)?.offset_ms(ahead_ms(now.wall, now))
    }

    /// How far what most neighbours' clocks show is ahead of this peer's, ms: the middle of the most that agree, its own among
    /// them. Clocks that are wrong seldom agree, and so those that are right need not be more than half (Marzullo).
    pub fn majority_ms(&self, now: Now) -> i64 {
        let own_ms = ahead_ms(now.wall, now);
        let mut all: Vec<i64> = self.others.values().filter_map(|clock| clock.offset_ms(own_ms)).chain([0]).collect();
        all.sort_unstable();
        let agree = |first: usize| {
            let count = all[first..].iter().take_while(|offset| offset.abs_diff(all[first]) <= ALIKE_WITHIN_MS).count();
            let (low, high) = (all[first + (count - 1) / 2], all[first + count / 2]);
            (count, low + (high - low) / 2)
        };
        // Of as many the nearest to what this peer's own clock shows: nobody knows who is right.
        let most = (0..all.len()).map(agree).max_by_key(|(count, middle)| (*count, Reverse(middle.unsigned_abs())));
        let offset = most.map_or(0, |(_, middle)| middle);
        if offset.unsigned_abs() < ALIKE_MS { 0 } else { offset }
    }
}

/// How far a wall clock that shows this is ahead of this peer's monotonic one, ms.
fn ahead_ms(wall: u64, now: Now) -> i64 {
    let ms = |time: u64| i64::try_from(time).unwrap_or(i64::MAX);
    ms(wall).saturating_sub(ms(now.ms))
}

/// How long both ways took of all the time since a stamp was sent. Where they take less than a millisecond, the other may have
/// kept it for longer than it was away: its clock is read at other moments, and may run faster. `None`: for much longer.
fn ways_ms(away_ms: u64, kept_ms: u64) -> Option<u64> {
    (kept_ms <= away_ms + away_ms / 50 + 2).then(|| away_ms.saturating_sub(kept_ms))
}

impl Cluster {
    /// The same by the machine's own word. What its clock shows in its vitals does not tell, for others may have kept them
    /// for a while.
    fn told_offset_ms(&self, state: &State, of: &PeerId) -> Option<i64> {
        let heard = state.index().vitals.get(of).filter(|_| self.members.state(of) <= membership::State::Suspect)?;
        heard.signed.vitals.ahead_ms
    }
}

impl Brain {
    /// The time by most neighbours' wall clocks: when something is due must not hang on one clock that is off.
    pub(crate) fn civil_now(&self) -> Now {
        Now {
            wall: self.cx.now().wall.saturating_add_signed(self.cluster.clocks.majority_ms(self.cx.now())),
            ..self.cx.now()
        }
    }

    /// How far a machine's wall clock is ahead of what most neighbours' show, ms; `None`: that cannot be told, or is too
    /// little for one that is no neighbour to tell.
    /// `right_ms`: how far these are ahead of this peer's ([`Clocks::majority_ms`]).
    pub(crate) fn clock_offset_ms(&self, now: Now, of: &PeerId, right_ms: i64) -> Option<i64> {
        let measured = if *of == self.cx.me() { Some(0) } else { self.cluster.clocks.offset_ms(now, of) };
        measured.map(|offset| offset.saturating_sub(right_ms)).or_else(|| self.cluster.told_offset_ms(&self.state, of))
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

    /// Beats go both ways each second and take `there` and `back` ms; the other's clock is `ahead` ms.
    fn measured(ahead: i64, ways: &[(u64, u64)]) -> Option<i64> {
        let one_now = |ms: u64| Now { ms, wall: 1_700_000_000_000 + ms };
        let other_now = |ms: u64| Now { ms: ms + 77_777, wall: (1_700_000_000_000 + ms as i64 + ahead) as u64 };
        let (mut one, mut other) = (Clocks::default(), Clocks::default());
        for (nth, (there, back)) in ways.iter().enumerate() {
            let at = 1000 * nth as u64;
            let stamp = one.stamp(one_now(at), &OTHER);
            other.heard(other_now(at + there), ONE, &stamp);
            let stamp = other.stamp(other_now(at + 500), &ONE);
            one.heard(one_now(at + 500 + back), OTHER, &stamp);
        }
        one.offset_ms(one_now(0), &OTHER)
    }

    #[test]
    fn an_offset_is_found_and_the_ways_are_taken_off() {
        assert_eq!(measured(0, &[(20, 20)]), Some(0));
        assert_eq!(measured(3_600_000, &[(20, 20); 3]), Some(3_600_000));
        assert_eq!(measured(-45_000, &[(1, 1); 20]), Some(-45_000));
    }

    #[test]
    fn a_way_that_was_long_once_does_not_count() {
        assert_eq!(measured(5000, &[(400, 10), (10, 10), (10, 450), (300, 10)]), Some(5000));
    }

    #[test]
    fn a_clock_that_runs_faster_is_measured_over_ways_that_take_no_time() {
        let now = |ms: u64| Now { ms, wall: 1_700_000_000_000 + ms };
        for (kept_ms, offset) in [(1_000, Some(40)), (1_001, Some(40)), (1_010, Some(40)), (1_100, None)] {
            let mut clocks = Clocks::default();
            let stamp = Stamp(now(6_000).wall + 40, 7, Some((5_000, kept_ms)));
            clocks.heard(now(6_000), OTHER, &stamp);
            assert_eq!(clocks.offset_ms(now(6_000), &OTHER), offset, "kept for {kept_ms} ms");
        }
    }

    #[test]
    fn most_clocks_are_right() {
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
                clocks.heard(now, PeerId([nth as u8; 32]), &Stamp(wall(*ahead), 7, Some((1_000, 0))));
            }
            assert_eq!(clocks.majority_ms(now), majority, "{others:?}");
        }
    }

    #[test]
    fn clocks_count_by_what_ones_own_shows_now_and_for_as_long_as_they_are_heard() {
        const HOUR_MS: u64 = 3_600_000;
        let now = |ms: u64, ahead: u64| Now { ms, wall: 1_700_000_000_000 + ms + ahead };
        let mut clocks = Clocks::default();
        for nth in 1..=2 {
            let stamp = Stamp(now(1_000, HOUR_MS).wall, 7, Some((1_000, 0)));
            clocks.heard(now(1_000, 0), PeerId([nth; 32]), &stamp);
        }
        assert_eq!(clocks.majority_ms(now(1_000, 0)), HOUR_MS as i64);
        assert_eq!(clocks.majority_ms(now(2_000, HOUR_MS)), 0, "it was set right");
        // It slept, and what they said meanwhile is still to be read.
        clocks.woke_ms = 60_000;
        for (ms, count) in [(60_000, 2), (69_999, 2), (70_000, 0)] {
            clocks.stamp(now(ms, 0), &ONE);
            assert_eq!(clocks.others.len(), count, "at {ms} ms");
        }
    }

    #[test]
    fn a_clock_that_is_off_is_known_to_those_who_are_no_neighbours() {
        for (ahead_ms, known) in [(0, None), (-900, None), (-2_000, Some(-2_000)), (3_600_000, Some(3_600_000))] {
            let (mut off, mut far) = (founder(), founder());
            off.agent.set_capacity(Resources::of(1_000, 1 << 30));
            off.set_now(Now { ms: off.cx.now().ms + 60_000, ..off.cx.now() });
            let now = off.cx.now();
            for neighbour in [2, 3] {
                let stamp = Stamp(now.wall.saturating_add_signed(-ahead_ms), 7, Some((now.ms, 0)));
                off.cluster.clocks.heard(now, PeerId([neighbour; 32]), &stamp);
            }
            off.vitals_turn();
            let Some(Effect::SignVitals { vitals }) = off.cx.take_effects().pop() else { panic!("they are due") };

            let (id, wall) = (OTHER, now.wall);
            let member = Member { id, rack: None, life: 1, restarting_until: None, wall, draining: false };
            far.members_mut().upsert(now, member);
            let signed = Arc::new(SignedClockReport::new(id, vitals, Signature([0; 64])));
            far.index_mut().vitals.insert(id, ReceivedClockReport { signed, read_ms: now.ms });
            assert_eq!(far.clock_offset_ms(now, &OTHER, 0), known, "{ahead_ms} ms ahead");
        }
    }

    #[test]
    fn what_was_not_measured_has_no_offset() {
        assert_eq!(measured(0, &[]), None);
        let mut one = Clocks::default();
        let now = Now { ms: 5, wall: 5 };
        // Stamps that never were, or of an earlier life of this peer.
        for stamp in [Stamp(u64::MAX, 0, Some((u64::MAX, 0))), Stamp(0, 0, Some((3, 9))), Stamp(1, 1, None)] {
            one.heard(now, OTHER, &stamp);
            assert_eq!(one.offset_ms(now, &OTHER), None);
        }
        one.heard(now, OTHER, &Stamp(u64::MAX, 0, Some((5, 0))));
        one.forget(&OTHER);
        assert_eq!(one.offset_ms(now, &OTHER), None);
    }
}
