//! The spare tier: tasks that run in the CPU and memory that ordinary tasks do not use.
//!
//! A spare task needs two dimensions of its own instead of CPU and memory. The accounting of ordinary tasks therefore
//! never sees it.
//!
//! # Invariants
//!
//! - Limits count spare tasks through `quota_amounts`.

use super::app::{OnLost, ServiceSpec};
use super::format::dimension;
use super::options::Tier;
use super::resources::{CPU_MILLIS, MEMORY_BYTES, Resources, SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES};

/// Each ordinary dimension that can be lent, with its spare counterpart.
pub(crate) const LENT: [(&str, &str); 2] = [(CPU_MILLIS, SPARE_CPU_MILLIS), (MEMORY_BYTES, SPARE_MEMORY_BYTES)];

/// The memory that spare tasks are not placed in, on a machine of this capacity: 15 %.
pub fn memory_margin(capacity: u64) -> u64 {
    capacity / 20 * 3
}

/// The free memory below which such a machine evicts spare tasks: 10 %.
pub fn memory_floor(capacity: u64) -> u64 {
    capacity / 10
}

impl ServiceSpec {
    /// Whether the service's tasks run in spare capacity.
    pub fn is_spare(&self) -> bool {
        self.container.options().tier == Tier::Spare
    }

    pub fn set_tier(&mut self, tier: Tier) {
        let mut options = self.container.options().clone();
        options.tier = tier;
        self.container.set_options(options);
    }

    /// Returns an error message if the service's tier conflicts with its other options.
    pub(super) fn tier_fault(&self) -> Option<String> {
        if let Some((_, name)) = LENT.iter().find(|(_, name)| self.reservations.0.contains_key(*name)) {
            return Some(format!("{name} cannot be reserved; set the tier to spare, and reserve cpus and memory"));
        }
        if !self.is_spare() {
            return None;
        }
        let conflicts = [
            (self.guard().is_some(), "it cannot be a strict singleton or use exactly_once"),
            (self.on_lost == OnLost::Retry(0), "it must be allowed to run again; give the run --retries 1 or more"),
            (self.rollout.max_unavailable.is_some(), "it cannot set max_unavailable"),
            (self.sidecar_of().is_some(), "it cannot be a sidecar"),
        ];
        if let Some((_, message)) = conflicts.into_iter().find(|(is_used, _)| *is_used) {
            return Some(format!("a spare task can be evicted at any time, so {message}"));
        }
        let (name, _) = self.need().without_spare().0.into_iter().find(|(_, amount)| *amount > 0)?;
        Some(format!(
            "a spare task can reserve only cpus and memory, because it would keep {} from ordinary tasks",
            dimension(&name)
        ))
    }
}

impl Resources {
    /// Whether this is the need of a spare task, or a total that includes one.
    pub fn is_spare(&self) -> bool {
        self.0.contains_key(SPARE_MEMORY_BYTES)
    }

    /// This need as that of a spare task.
    #[doc(hidden)]
    pub fn into_spare(mut self) -> Resources {
        for (ordinary, spare) in LENT {
            let amount = self.0.remove(ordinary).unwrap_or(0);
            self.set(spare, amount);
        }
        self
    }

    /// These resources with the spare dimensions counted as CPU and memory.
    pub fn as_ordinary(&self) -> Resources {
        let mut all = self.clone();
        for (ordinary, spare) in LENT {
            if let Some(amount) = all.0.remove(spare) {
                all.set(ordinary, self.get(ordinary).saturating_add(amount));
            }
        }
        all
    }

    /// These resources without the spare dimensions.
    pub fn without_spare(&self) -> Resources {
        let mut rest = self.clone();
        rest.0.retain(|name, _| name != SPARE_CPU_MILLIS && name != SPARE_MEMORY_BYTES);
        rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::resources::{DISK_BYTES, GPUS};
    use crate::model::{NetworkMode, PortSpec, Singleton};

    fn spare() -> ServiceSpec {
        let mut service = ServiceSpec { reservations: Resources::of(500, 900), ..ServiceSpec::default() };
        service.set_tier(Tier::Spare);
        service
    }

    #[test]
    fn a_spare_task_fits_next_to_any_reservation_but_not_into_the_margin() {
        let (need, machine) = (spare().need(), Resources::of(1_000, 2_000));
        assert_eq!(need.as_ordinary(), Resources::of(500, 900));
        assert_eq!(machine.copies(&machine, &need, 9), 1);
        assert_eq!(machine.copies(&need, &machine, 9), 1);
    }

    #[test]
    fn work_that_must_not_be_evicted_or_would_block_others_is_refused() {
        type Change = fn(&mut ServiceSpec);
        let port: Change = |one| {
            one.network_mode = NetworkMode::Host;
            one.ports.push(PortSpec { host: Some(80), container: 80, ..PortSpec::default() });
        };
        let cases: [(Change, &str); 6] = [
            (|one| one.singleton = Singleton::Strict, "strict singleton"),
            (|one| one.on_lost = OnLost::Retry(0), "--retries"),
            (|one| one.reservations.set(GPUS, 1), "GPUs"),
            (|one| one.reservations.set(DISK_BYTES, 1), "disk"),
            (|one| one.reservations.set(SPARE_CPU_MILLIS, 1), "cannot be reserved"),
            (port, "port 80"),
        ];
        assert_eq!(spare().placement_fault(), None);
        for (change, expected) in cases {
            let mut service = spare();
            change(&mut service);
            let (field, message) = service.placement_fault().unwrap();
            assert!(field == "tier" && message.contains(expected), "{message}");
        }
    }
}
