//! Who is silent: a peer may live, as news say, while its part in the group has failed. The leader notices, and has
//! others take the place of whoever is silent for too long.

use std::collections::BTreeMap;

use crate::consensus::TICK_MS;
use crate::voters::{Candidate, GRACE_MS, Standing};

/// Whoever was silent for too long is passed over for so long, ms; then it may try again.
const PASSED_OVER_MS: u64 = 600_000;

/// What a leader has noticed since it began to lead.
#[derive(Debug, Default)]
pub struct Silence {
    /// For how many ticks each member has been silent. A leader that stood still itself has missed nothing.
    ticks: BTreeMap<u64, u64>,
    /// Who is passed over, and until when.
    passed_over: BTreeMap<u64, u64>,
}

impl Silence {
    /// With every tick: the members, and whether each does its part.
    pub fn listen(&mut self, members: impl IntoIterator<Item = (u64, bool)>, now_ms: u64) {
        let mut ticks = BTreeMap::new();
        for (node, does) in members {
            if does {
                self.passed_over.remove(&node);
                continue;
            }
            let silent = self.ticks.get(&node).map_or(1, |ticks| ticks + 1);
            ticks.insert(node, silent);
            if silent * TICK_MS >= GRACE_MS {
                self.passed_over.insert(node, now_ms + PASSED_OVER_MS);
            }
        }
        self.ticks = ticks;
        self.passed_over.retain(|_, until_ms| *until_ms > now_ms);
    }

    /// Whoever is away by the news, too, may take part again as soon as it is back.
    pub fn forgive(&mut self, candidates: &[Candidate]) {
        for one in candidates {
            if matches!(one.standing, Standing::Down(_) | Standing::Departed) {
                self.passed_over.remove(&one.node);
            }
        }
    }

    /// Whoever is passed over counts as down, whatever news say.
    pub fn tell_of(&self, candidates: &mut [Candidate]) {
        let silent = candidates.iter_mut().filter(|one| self.passed_over.contains_key(&one.node));
        for one in silent.filter(|one| one.standing != Standing::Departed) {
            one.standing = Standing::Down(GRACE_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_is_silent_for_too_long_is_passed_over_for_a_while() {
        let alive = Standing::Alive(99_000);
        let news = |standing| [Candidate { node: 2, standing, since_ms: 2, rack: None }];
        let standing = |silence: &Silence| {
            let mut news = news(alive);
            silence.tell_of(&mut news);
            news[0].standing
        };
        let mut silence = Silence::default();
        (1..GRACE_MS / TICK_MS).for_each(|_| silence.listen([(2, false)], 0));
        assert_eq!(standing(&silence), alive);
        silence.listen([(2, false)], 0);
        assert_eq!(standing(&silence), Standing::Down(GRACE_MS));
        silence.listen([(2, true)], 0);
        assert_eq!(standing(&silence), alive, "it was heard again");

        (0..GRACE_MS / TICK_MS).for_each(|_| silence.listen([(2, false)], 0));
        // It belongs to the group no more.
        silence.listen([], PASSED_OVER_MS - 1);
        assert_eq!(standing(&silence), Standing::Down(GRACE_MS));
        silence.listen([], PASSED_OVER_MS);
        assert_eq!(standing(&silence), alive, "it may try again");
        silence.listen([(2, false)], PASSED_OVER_MS);
        assert_eq!(standing(&silence), alive, "and has its whole time");

        (0..GRACE_MS / TICK_MS).for_each(|_| silence.listen([(2, false)], 0));
        silence.forgive(&news(alive));
        assert_eq!(standing(&silence), Standing::Down(GRACE_MS));
        silence.forgive(&news(Standing::Down(0)));
        assert_eq!(standing(&silence), alive, "its whole machine was away, and is back");
    }
}
