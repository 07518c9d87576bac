//! The mass-failure guard: decides whether the tasks of machines that are down may be replaced.
//!
//! A *loss* begins when a member goes down. Its *reference set* is the members that were up just before, and it
//! survives a restart. A peer may itself be partitioned away if it sees less than half of the reference set, or exactly
//! half without the lowest ID. It then holds back replacements until half are visible again, a timeout expires, or a
//! user overrides the guard.
//!
//! A loss ends when no further member goes down for a while. The next loss is measured against the members that remain.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Loss, Tuning};
use crate::base::ids::PeerId;

/// A mass failure is the loss of over a fifth of a reference set that has at least this many members.
const MASS_FAILURE_MIN: u32 = 10;

/// The state of the guard while it holds back replacements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// The number of members of the reference set that are not down, including this peer.
    pub sees: u32,
    /// The size of the reference set: the members that were up when the loss began.
    pub of: u32,
    /// The end of the hold, in monotonic ms. `None` holds indefinitely.
    pub until_ms: Option<u64>,
}

/// The pacing of replacements after a mass failure, which delays them even without a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// The required quiet period without further failures, in ms. `None` once it has passed and replacements are being
    /// staggered.
    pub quiet_ms: Option<u64>,
    /// The earliest end of the quiet period, or the end of the staggering, in monotonic ms.
    pub until_ms: u64,
}

/// The membership state that survives a restart.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SavedState {
    /// The reference set of an unfinished loss.
    #[serde(default)]
    pub reference: Option<BTreeSet<PeerId>>,
    /// The members that were down, each with the suspected incarnation.
    #[serde(default)]
    pub down: Vec<(PeerId, u64)>,
}

/// How much of the reference set this peer can see.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Visibility {
    pub sees: u32,
    pub of: u32,
    /// Whether the member with the lowest ID is visible.
    pub lowest: bool,
    /// The number of members that went down within the last minute.
    pub lost_lately: u32,
}

impl Visibility {
    fn is_minority(&self) -> bool {
        2 * self.sees < self.of || (2 * self.sees == self.of && !self.lowest)
    }

    fn is_mass_failure(&self) -> bool {
        self.of >= MASS_FAILURE_MIN && 5 * self.lost_lately > self.of
    }
}

#[derive(Debug)]
struct ActiveLoss {
    reference: BTreeSet<PeerId>,
    last_loss_ms: u64,
    visibility: Visibility,
    /// The end of the hold, if there is one. `Some(None)` holds indefinitely.
    hold: Option<Option<u64>>,
}

#[derive(Debug)]
pub(super) struct MassFailureGuard {
    hold_ms: Option<u64>,
    loss_ms: u64,
    quiet_ms: u64,
    spread_ms: u64,
    active: Option<ActiveLoss>,
    /// After a mass failure, the time at which staggered replacement begins.
    paced_from: Option<u64>,
}

impl MassFailureGuard {
    /// `reference` is the reference set of a loss that was unfinished at shutdown. A starting peer sees no other member
    /// yet, so the full hold starts again.
    pub fn new(tuning: &Tuning, reference: Option<BTreeSet<PeerId>>, now_ms: u64) -> Self {
        Self {
            hold_ms: tuning.minority_hold_ms,
            loss_ms: tuning.loss_ms,
            quiet_ms: tuning.quiet_ms,
            spread_ms: tuning.spread_ms.max(1),
            active: reference.map(|reference| ActiveLoss::new(reference, now_ms)),
            paced_from: None,
        }
    }

    pub fn reference(&self) -> Option<&BTreeSet<PeerId>> {
        self.active.as_ref().map(|active| &active.reference)
    }

    /// Records that members went down. `before` returns the members that were up until now.
    pub fn lose(&mut self, now_ms: u64, before: impl FnOnce() -> BTreeSet<PeerId>) {
        let active = self.active.get_or_insert_with(|| ActiveLoss::new(before(), now_ms));
        active.last_loss_ms = now_ms;
    }

    /// Removes planned absences from the reference set: members that departed, or drained before they went down.
    pub fn plan(&mut self, planned: impl Fn(&PeerId) -> bool) {
        if let Some(active) = &mut self.active {
            active.reference.retain(|id| !planned(id));
        }
    }

    /// Starts or ends the hold, depending on how much of the reference set is visible.
    pub fn review(&mut self, now_ms: u64, visibility: Visibility) {
        if let Some(active) = &mut self.active {
            active.visibility = visibility;
            if visibility.is_mass_failure() {
                self.paced_from = Some(active.last_loss_ms + self.quiet_ms);
            }
            if visibility.is_minority() {
                let until = active.hold.get_or_insert(self.hold_ms.map(|ms| now_ms + ms));
                if until.is_some_and(|until| until <= now_ms) {
                    self.active = None;
                    self.paced_from = self.paced_from.map(|from| from.max(now_ms));
                }
            } else {
                active.hold = None;
                if now_ms >= active.last_loss_ms + self.loss_ms {
                    self.active = None;
                }
            }
        }
        if self.active.is_none() {
            self.paced_from = self.paced_from.filter(|from| now_ms <= from + self.spread_ms);
        }
    }

    /// Extends all deadlines by the length of a pause, during which this peer could receive nothing.
    pub fn slept(&mut self, gap_ms: u64) {
        if let Some(active) = &mut self.active {
            active.last_loss_ms += gap_ms;
            active.hold = active.hold.map(|until| until.map(|ms| ms + gap_ms));
        }
        self.paced_from = self.paced_from.map(|from| from + gap_ms);
    }

    /// Applies a user's override. After a mass failure, the first override skips the quiet period and the second skips
    /// the staggering.
    pub fn open(&mut self, now_ms: u64) {
        self.active = None;
        self.paced_from = self.paced_from.filter(|from| now_ms < *from).map(|_| now_ms);
    }

    /// Decides whether the tasks of a member that has been down long enough are replaced now. Its ring position `ring`
    /// determines its slot in the staggering.
    pub fn loss(&self, now_ms: u64, ring: u64) -> Loss {
        if let Some(held) = self.held(now_ms) {
            return Loss::Held { until_ms: held.until_ms };
        }
        match self.paced_from.map(|from| from + ring % self.spread_ms) {
            Some(until_ms) if now_ms < until_ms => Loss::Waits { until_ms },
            _ => Loss::Lost,
        }
    }

    pub fn held(&self, now_ms: u64) -> Option<Held> {
        let active = self.active.as_ref()?;
        let until_ms = active.hold?;
        let Visibility { sees, of, .. } = active.visibility;
        until_ms.is_none_or(|until| now_ms < until).then_some(Held { sees, of, until_ms })
    }

    pub fn pace(&self, now_ms: u64) -> Option<Pace> {
        let from = self.paced_from?;
        let pace = if now_ms < from {
            Pace { quiet_ms: Some(self.quiet_ms), until_ms: from }
        } else {
            Pace { quiet_ms: None, until_ms: from + self.spread_ms }
        };
        (now_ms < pace.until_ms).then_some(pace)
    }

    /// The time of the next review if nothing changes.
    pub fn deadline(&self) -> Option<u64> {
        let paced = self.paced_from.map(|from| from + self.spread_ms + 1);
        match &self.active {
            Some(ActiveLoss { hold: Some(until), .. }) => *until,
            Some(active) => Some(active.last_loss_ms + self.loss_ms),
            None => paced,
        }
    }
}

impl ActiveLoss {
    fn new(reference: BTreeSet<PeerId>, now_ms: u64) -> Self {
        Self { reference, last_loss_ms: now_ms, visibility: Visibility::default(), hold: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_override_skips_one_stage_of_pacing() {
        let mut guard = MassFailureGuard::new(&Tuning::default(), None, 0);
        guard.lose(1_000, BTreeSet::new);
        guard.review(1_000, Visibility { sees: 9, of: 12, lowest: true, lost_lately: 3 });
        assert_eq!(guard.pace(2_000), Some(Pace { quiet_ms: Some(10_000), until_ms: 11_000 }));
        guard.open(2_000);
        assert_eq!(guard.pace(2_000), Some(Pace { quiet_ms: None, until_ms: 12_000 }));
        assert_eq!(guard.loss(3_000, 9_999), Loss::Waits { until_ms: 11_999 });
        guard.open(3_000);
        assert_eq!((guard.pace(3_000), guard.loss(3_000, 9_999)), (None, Loss::Lost));
    }
}
