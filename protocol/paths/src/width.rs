//! Finds the size of the packets that a route carries, without relying on ICMP or on fragments.
//!
//! Small probes choose the route. While large packets use it, padded probes measure it in the same direction. The peer
//! answers them like any other probe, so it may run an older version.

use std::ops::RangeInclusive;

use crate::pair::Pair;
use crate::probe::Probe;
use crate::{Action, Id, Micros, Paths, SECOND};

/// The sizes that are tried. A *level* is an index into this list. With all headers, the second size fits a path of 1,280
/// bytes, and the last one a path of 576.
const SIZES: [usize; 4] = [1_280, 1_184, 864, 480];
/// The interval between rounds of probes while large packets are sent.
const INTERVAL: Micros = SECOND;
/// A size is given up after this many rounds without an answer, if a smaller one has had an answer.
const MISSES_MAX: u32 = 3;
/// In the route number of a padded probe, the bits from here on hold its level plus one.
pub(crate) const LEVEL_SHIFT: u32 = 29;

/// What is known about the size of one route's packets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Width {
    level: usize,
    /// Whether a large packet has left since the last round.
    is_used: bool,
    probed: Option<Micros>,
    /// The rounds since the last answer at `level`.
    misses: u32,
    /// The largest of the smaller sizes that have had an answer since then.
    fallback: Option<usize>,
}

impl Width {
    /// Nearly every path carries the second size.
    pub const UNTRIED: Width = Width { level: 1, is_used: false, probed: None, misses: 0, fallback: None };

    /// When the next round is due. A sender that loses its packets falls silent, so doubt is settled without traffic.
    pub fn due_at(&self, retry: Micros) -> Option<Micros> {
        match self.probed {
            Some(probed) if (1..=MISSES_MAX).contains(&self.misses) => Some(probed + retry),
            probed => self.is_used.then(|| probed.map_or(0, |probed| probed + INTERVAL)),
        }
    }

    /// Begins a round, and returns the levels to probe.
    fn begin_round(&mut self, now: Micros) -> RangeInclusive<usize> {
        if let Some(level) = self.fallback.take_if(|_| self.misses >= MISSES_MAX) {
            (self.level, self.misses) = (level, 0);
        }
        let last = if self.misses == 0 { self.level } else { SIZES.len() - 1 };
        (self.is_used, self.probed, self.misses) = (false, Some(now), self.misses.saturating_add(1));
        0..=last
    }

    fn answered(&mut self, level: usize) {
        if level <= self.level {
            (self.level, self.misses, self.fallback) = (level, 0, None);
        } else if level < SIZES.len() {
            self.fallback = Some(self.fallback.map_or(level, |other| other.min(level)));
        }
    }
}

impl Pair {
    /// Notes an answer with this route number, if it belongs to a padded probe.
    pub fn measured(&mut self, number: u32) {
        let Some(level) = (number >> LEVEL_SHIFT).checked_sub(1) else { return };
        if let Some(route) = self.routes.iter_mut().find(|route| route.number == number % (1 << LEVEL_SHIFT)) {
            route.width.answered(level as usize);
        }
    }
}

impl Paths {
    /// Limits the packets and the probes on every route to `bytes`, before encryption.
    pub fn limit_packets(&mut self, bytes: usize) {
        self.packet_limit = Some(bytes);
    }

    /// The size to which packets of `length` bytes must be cut for the hop of [`Paths::send`]. It is at most `length`.
    pub fn fit(&mut self, peer: Id, length: usize, now: Micros) -> usize {
        if length <= SIZES[SIZES.len() - 1] {
            return length;
        }
        let current = self.pairs.get_mut(&peer).and_then(|pair| {
            let via = pair.current?;
            pair.routes.iter_mut().find(|route| route.via == via)
        });
        let Some(route) = current else { return length };
        let level = route.width.level;
        if !std::mem::replace(&mut route.width.is_used, true) {
            self.change(peer, now, |_| ());
        }
        length.min(self.size(level))
    }

    fn size(&self, level: usize) -> usize {
        SIZES[level].min(self.packet_limit.unwrap_or(usize::MAX))
    }

    /// Sends a round of padded probes on the current route, the largest first.
    pub(crate) fn measure(&mut self, peer: Id, pair: &mut Pair, now: Micros) {
        let Some(route) = pair.routes.iter_mut().find(|route| Some(route.via) == pair.current) else { return };
        let levels = route.width.begin_round(now);
        let Some(hop) = self.resolve(route.via) else { return };
        for level in levels {
            let number = route.number | ((level as u32 + 1) << LEVEL_SHIFT);
            let payload = Probe { route: number, sent: now, ..Probe::default() }.padded(self.size(level));
            self.actions.push_back(Action::Probe { peer, hop, payload });
        }
    }
}
