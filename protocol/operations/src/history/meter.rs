//! Turns the reservations of one machine's tasks into charges.
//!
//! # Invariants
//!
//! - No instant is charged twice. A charge begins no earlier than the last one ended, also after a restart, so the
//!   meter may be told of a reservation any number of times.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::facts::{Owner, Reservation, Size};

use super::{Charge, Hours};

const HOUR_MS: f64 = 3_600_000.0;
/// A query treats a charge as evenly spread over its period. Tasks therefore share a charge only if both its ends are in
/// the same intervals of this length.
const RESOLUTION_MS: u64 = 300_000;

#[derive(Debug, Default)]
pub struct Meter {
    /// The tasks that run, and those that have ended since the last charges.
    tasks: BTreeMap<ClaimId, (Owner, Reservation)>,
    /// The earlier sizes of the tasks that were resized since then.
    resized: Vec<(Owner, Reservation)>,
    /// The time of the last charges.
    charged_until: u64,
    /// By namespace, the end of the last charge of an earlier process. It counts until this one has charged.
    stored_until: BTreeMap<String, u64>,
}

impl Meter {
    pub fn resume(stored_until: BTreeMap<String, u64>) -> Self {
        Self { stored_until, ..Self::default() }
    }

    /// The number of tasks that the meter holds.
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    pub fn observe(&mut self, owner: Owner, new: Reservation) {
        let Some((owner, known)) = self.tasks.get_mut(&new.claim) else {
            // A task that was killed together with the daemon has not run for the whole outage.
            if !new.was_killed {
                self.tasks.insert(new.claim, (owner, new));
            }
            return;
        };

        // The machine may learn the user only after the start, and forgets it when the app is removed.
        known.user = known.user.take().or(new.user);
        known.ended_at = known.ended_at.or(new.ended_at);

        if new.size != known.size && known.ended_at.is_none() {
            self.resized.push((owner.clone(), Reservation { ended_at: Some(new.as_of), ..known.clone() }));
            known.size = new.size;
            known.started_at = known.started_at.max(new.as_of);
        }
    }

    /// Forgets the tasks that run, because their ends may have been missed.
    pub fn forget_running(&mut self) {
        self.tasks.retain(|_, (_, task)| task.ended_at.is_some());
    }

    /// The charges that have accrued until `now`, in the order of their ends.
    pub fn accrued(&self, now: u64) -> Vec<(Owner, Charge)> {
        let mut charges = BTreeMap::new();
        for (owner, task) in self.tasks.values().chain(&self.resized) {
            let stored_until = self.stored_until.get(&owner.0).copied().unwrap_or(0);
            let from = task.started_at.max(self.charged_until).max(stored_until);
            let to = task.ended_at.unwrap_or(now).min(now);
            if to <= from {
                continue;
            }

            let key = (owner, &task.user, from / RESOLUTION_MS, to / RESOLUTION_MS);
            let empty = || Charge { from, to, user: task.user.clone(), hours: Hours::default() };
            let charge = charges.entry(key).or_insert_with(empty);
            charge.from = charge.from.min(from);
            charge.to = charge.to.max(to);
            charge.hours.add_scaled(one_hour_of(task.size), (to - from) as f64 / HOUR_MS);
        }

        // A restart takes the end of the last line for that of all.
        let mut charges: Vec<(Owner, Charge)> =
            charges.into_iter().map(|(key, charge)| (key.0.clone(), charge)).collect();
        charges.sort_by_key(|(_, charge)| charge.to);
        charges
    }

    /// Returns the accrued charges, and begins the next period.
    pub fn charge(&mut self, now: u64) -> Vec<(Owner, Charge)> {
        let charges = self.accrued(now);
        self.tasks.retain(|_, (_, task)| task.ended_at.is_none());
        self.resized.clear();
        self.stored_until.clear();

        // This may be earlier than before. A clock that was set back would otherwise stop the meter.
        self.charged_until = now;
        charges
    }
}

fn one_hour_of(size: Size) -> Hours {
    Hours {
        cpu_hours: size.cpu_millis as f64 / 1_000.0,
        memory_gib_hours: size.memory_bytes as f64 / (1u64 << 30) as f64,
        gpu_hours: size.gpu_milli as f64 / 1_000.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    /// Tells the meter of a task of `cpus` cores that started at hour 0.
    fn tell(meter: &mut Meter, cpus: u64, as_of: u64, ended_at: Option<u64>) {
        let size = Size { cpu_millis: cpus * 1_000, memory_bytes: 2 << 30, gpu_milli: 500 };
        meter.observe(("lab".into(), 0), Reservation { size, as_of, ended_at, ..Reservation::default() });
    }

    fn cpu_hours(charges: &[(Owner, Charge)]) -> Vec<f64> {
        charges.iter().map(|(_, charge)| charge.hours.cpu_hours).collect()
    }

    #[test]
    fn a_repeated_reservation_is_charged_once() {
        let mut meter = Meter::default();
        tell(&mut meter, 3, 0, None);
        tell(&mut meter, 3, HOUR / 2, None);
        let first = meter.charge(HOUR);
        assert_eq!(first[0].1.hours, Hours { cpu_hours: 3.0, memory_gib_hours: 2.0, gpu_hours: 0.5 });

        tell(&mut meter, 3, 3 * HOUR, Some(3 * HOUR));
        assert_eq!(cpu_hours(&meter.charge(4 * HOUR)), [6.0]);
        tell(&mut meter, 3, 4 * HOUR, Some(3 * HOUR));
        assert!(meter.charge(5 * HOUR).is_empty() && meter.task_count() == 0);
    }

    #[test]
    fn a_restart_continues_after_the_stored_charges() {
        let mut meter = Meter::resume([("lab".to_string(), HOUR)].into());
        tell(&mut meter, 1, 5 * HOUR, Some(3 * HOUR));
        assert_eq!(cpu_hours(&meter.charge(5 * HOUR)), [2.0]);
    }

    #[test]
    fn a_killed_task_counts_only_if_it_was_seen_running() {
        let size = Size { cpu_millis: 1_000, ..Size::default() };
        let killed = Reservation { size, ended_at: Some(HOUR), was_killed: true, ..Reservation::default() };

        let mut restarted = Meter::default();
        restarted.observe(("lab".into(), 0), killed.clone());
        assert!(restarted.charge(HOUR).is_empty());

        let mut meter = Meter::default();
        tell(&mut meter, 1, 0, None);
        meter.observe(("lab".into(), 0), killed);
        assert_eq!(cpu_hours(&meter.charge(2 * HOUR)), [1.0]);
    }

    #[test]
    fn a_new_size_counts_from_its_time() {
        let mut meter = Meter::default();
        tell(&mut meter, 1, 0, None);
        tell(&mut meter, 4, HOUR, None);
        assert_eq!(cpu_hours(&meter.charge(3 * HOUR)), [1.0, 8.0]);
    }
}
