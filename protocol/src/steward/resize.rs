//! Decides the size of the tasks of a service with `resources: auto`.
//!
//! Every new size is a change in the app's history, so the size follows only differences that matter, and not often.

use crate::model::auto_resources::{AppliedSize, SIZED, with_headroom};
use crate::model::resources::MEMORY_BYTES;
use crate::model::{Resources, ServiceSpec};

const DAY_MS: u64 = 86_400_000;
/// A dimension grows if the recommendation exceeds it by this percentage.
const GROW_PERCENT: u64 = 5;
/// It shrinks if the recommendation is below it by this percentage.
const SHRINK_PERCENT: u64 = 15;
/// The time from a change until the size may grow again, in ms. A kill does not wait for it.
const GROW_AFTER_MS: u64 = 60_000;
/// The time from a change until the size may shrink, in ms.
const SHRINK_AFTER_MS: u64 = 3_600_000;
/// Nothing shrinks until a service has been measured for this long, in ms. Until it has been measured through a daily
/// cycle, one step at most halves a dimension.
const WARM_UP_MS: u64 = 300_000;
/// Memory does not shrink for this long after a kill, in ms. The peak that caused it may lie between two measurements.
const KILL_MEMORY_MS: u64 = 7 * DAY_MS;
/// Nothing grows for this long after a size was withdrawn, in ms.
const WITHDRAWN_MS: u64 = 600_000;

/// What the steward knows about a service.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    /// In ms since the Unix epoch.
    pub wall: u64,
    /// The memory that a task of the current size had when it was killed, in bytes.
    pub killed_with: Option<u64>,
    /// The size that the tasks last had, if they have been unable to start for a while.
    pub last_placed: Option<Resources>,
    /// The recommendation, and the time for which the service has been measured, in ms.
    pub recommended: Option<(Resources, u64)>,
    /// Whether tasks or their replacements wait for capacity. Larger ones would only wait longer.
    pub is_blocked: bool,
    /// Whether a rollout is unfinished. The use of the new revision is not known yet.
    pub is_rolling: bool,
}

/// The reason for a new size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Killed,
    Withdrawn,
    Recommended,
}

impl Cause {
    pub fn words(self) -> &'static str {
        match self {
            Cause::Killed => "a task was killed for memory",
            Cause::Withdrawn => "the larger size fits nowhere",
            Cause::Recommended => "measured use",
        }
    }
}

/// The next size, or `None` if the current one stays. `ceiling` gives the most of a dimension that a task could ever get.
pub(crate) fn decide(
    service: &ServiceSpec,
    facts: &Facts,
    ceiling: impl Fn(&str) -> u64,
) -> Option<(AppliedSize, Cause)> {
    let (last, wall) = (&service.auto_resources()?.applied, facts.wall);
    // A time from a clock that was far ahead must not hold the size for ever.
    let is_recent = |at: u64, ms: u64| at > 0 && wall.abs_diff(at) < ms;
    let may_grow = !is_recent(last.withdrawn_at, WITHDRAWN_MS);
    let grown = |name: &str, amount: u64| service.bounded(name, amount.min(ceiling(name))).max(service.reserved(name));
    let changed = |amount_of: &dyn Fn(&str) -> Option<u64>| {
        let mut size = last.size.clone();
        for name in SIZED.into_iter().filter(|name| service.is_auto_sized(name)) {
            if let Some(amount) = amount_of(name).filter(|amount| *amount != service.reserved(name)) {
                size.set(name, amount);
            }
        }
        (size != last.size).then(|| AppliedSize { size, changed_at: wall, ..last.clone() })
    };

    let raised = |name: &str| {
        facts.killed_with.filter(|_| may_grow && name == MEMORY_BYTES).map(|bytes| grown(name, with_headroom(bytes)))
    };
    if let Some(next) = changed(&raised) {
        return Some((AppliedSize { killed_at: wall, ..next }, Cause::Killed));
    }
    // What the app file states is never withdrawn.
    let withdrawn = |name: &str| {
        let placed = facts.last_placed.as_ref().filter(|_| last.size.get(name) > 0)?.get(name);
        (placed > 0).then(|| service.bounded(name, placed).min(service.reserved(name)))
    };
    if let Some(next) = changed(&withdrawn) {
        return Some((AppliedSize { withdrawn_at: wall, ..next }, Cause::Withdrawn));
    }
    let recommended = |name: &str| {
        let ((size, observed_ms), current) = (facts.recommended.as_ref()?, service.reserved(name));
        let least = match *observed_ms {
            ..WARM_UP_MS => current,
            WARM_UP_MS..DAY_MS => current / 2,
            _ => 0,
        };
        let wanted = service.bounded(name, size.get(name).max(least));
        if wanted > current {
            let is_due = may_grow && !facts.is_blocked && !is_recent(last.changed_at, GROW_AFTER_MS);
            is_due.then(|| grown(name, wanted)).filter(|amount| amount * 100 >= current * (100 + GROW_PERCENT))
        } else {
            let is_held = name == MEMORY_BYTES && is_recent(last.killed_at, KILL_MEMORY_MS);
            let is_due = !is_held && !facts.is_rolling && !is_recent(last.changed_at, SHRINK_AFTER_MS);
            (is_due && wanted * 100 <= current * (100 - SHRINK_PERCENT)).then_some(wanted)
        }
    };
    changed(&recommended).map(|next| (next, Cause::Recommended))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::auto_resources::AutoResources;

    const HOUR_MS: u64 = 3_600_000;

    fn service() -> ServiceSpec {
        let mut service = ServiceSpec { replicas: 1, reservations: Resources::of(500, 1_000), ..Default::default() };
        let mut options = service.options().clone();
        options.resources = Some(AutoResources::new(Resources::default(), Resources::of(0, 8_000)));
        service.set_options(options);
        service.set_applied_size(AppliedSize::default());
        service
    }

    fn recommend(wall: u64, cpu: u64, memory: u64) -> Facts {
        Facts { wall, recommended: Some((Resources::of(cpu, memory), DAY_MS)), ..Facts::default() }
    }

    fn kill(wall: u64, bytes: u64) -> Facts {
        Facts { wall, killed_with: Some(bytes), ..Facts::default() }
    }

    /// Applies a decision on machines with 4,000 millicores and 10,000 bytes. Returns the new size.
    fn step(service: &mut ServiceSpec, facts: Facts) -> Option<(u64, u64)> {
        let (applied, _) = decide(service, &facts, |name| Resources::of(4_000, 10_000).get(name))?;
        service.set_applied_size(applied);
        Some(SIZED.map(|name| service.reserved(name)).into())
    }

    #[test]
    fn the_size_follows_differences_that_matter() {
        let service = &mut service();
        assert_eq!(step(service, recommend(1, 520, 900)), None);
        assert_eq!(step(service, Facts { is_rolling: true, ..recommend(1, 100, 900) }), None);
        assert_eq!(step(service, recommend(1, 100, 900)), Some((100, 1_000)));
        assert_eq!(step(service, recommend(30_000, 200, 500)), None);
        assert_eq!(step(service, Facts { is_blocked: true, ..recommend(70_000, 200, 500) }), None);
        assert_eq!(step(service, recommend(70_000, 200, 500)), Some((200, 1_000)));
        assert_eq!(step(service, recommend(2 * HOUR_MS, 200, 500)), Some((200, 500)));
        assert_eq!(step(service, recommend(3 * HOUR_MS, 9_000, 9_000)), Some((4_000, 8_000)));
        assert_eq!(step(service, recommend(9 * HOUR_MS, 9_000, 9_000)), None);
    }

    #[test]
    fn a_new_service_shrinks_gradually() {
        let service = &mut service();
        let young = |wall| Facts { wall, recommended: Some((Resources::of(10, 10), wall)), ..Facts::default() };
        assert_eq!(step(service, young(60_000)), None);
        assert_eq!(step(service, young(WARM_UP_MS)), Some((250, 500)));
        assert_eq!(step(service, young(2 * HOUR_MS)), Some((125, 250)));
        assert_eq!(step(service, young(DAY_MS)), Some((10, 10)));
    }

    #[test]
    fn a_kill_raises_memory_at_once_and_for_a_week() {
        let service = &mut service();
        assert_eq!(step(service, kill(1, 2_000)), Some((500, 3_000)));
        assert_eq!(step(service, kill(2, 6_000)), Some((500, 8_000)));
        assert_eq!(step(service, kill(3, 8_000)), None);
        assert_eq!(step(service, recommend(6 * 24 * HOUR_MS, 100, 100)), Some((100, 8_000)));
        assert_eq!(step(service, recommend(8 * 24 * HOUR_MS, 100, 100)), Some((100, 100)));
    }

    #[test]
    fn a_size_that_fits_nowhere_is_withdrawn_and_tried_again_later() {
        let service = &mut service();
        let stuck = |wall| Facts { wall, last_placed: Some(Resources::of(100, 1_000)), ..Facts::default() };
        assert_eq!(step(service, stuck(1)), None, "the stated size stays");
        assert_eq!(step(service, kill(1, 2_000)), Some((500, 3_000)));
        assert_eq!(step(service, stuck(30_000)), Some((500, 1_000)));
        assert_eq!(step(service, kill(40_000, 2_000)), None);
        assert_eq!(step(service, kill(HOUR_MS, 2_000)), Some((500, 3_000)));
    }

    #[test]
    fn an_oscillating_recommendation_cannot_fill_the_history() {
        let service = &mut service();
        let facts = |half_minute: u64| recommend(half_minute * 30_000, 500, 1_000 << (half_minute % 2));
        let steps = (1..=2_880).filter_map(|at| step(service, facts(at))).count();
        assert!((40..=48).contains(&steps), "{steps} changes in a day");
    }
}
