//! `x-rialto.resources: auto`: the bounds of a service's tasks, and the size that its steward has chosen for them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::app::{DEFAULT_CPU_MILLIS, DEFAULT_MEMORY_BYTES, ServiceSpec};
use super::format::{amount, dimension};
use super::resources::{CPU_MILLIS, MEMORY_BYTES, Resources};
use super::task::Claim;
use crate::base::codec::is_default;

/// The dimensions that make up the size of a task.
#[doc(hidden)]
pub const SIZED: [&str; 2] = [CPU_MILLIS, MEMORY_BYTES];
/// The largest bound. It exceeds the capacity of any machine.
const BOUND_MAX: u64 = 1 << 50;

/// `x-rialto.resources`: the steward sets the CPU and memory that each task reserves from the measured use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct AutoResources {
    pub mode: ResourceMode,
    /// The smallest reservation, in `cpu_millis` and `memory_bytes`.
    #[serde(skip_serializing_if = "is_default")]
    pub min: Resources,
    /// The largest reservation. A raised memory limit does not exceed it either.
    #[serde(skip_serializing_if = "is_default")]
    pub max: Resources,
    /// A document stores it apart from the service, and a deploy cannot set it.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(skip)]
    #[doc(hidden)]
    pub applied: AppliedSize,
}

/// How the size of a service's tasks is chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ResourceMode {
    /// The steward applies the recommendation.
    #[default]
    Auto,
}

/// A steward's last decision. Times are in ms since the Unix epoch, and 0 means never.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct AppliedSize {
    /// A dimension that is absent has the amount that the app file states.
    pub size: Resources,
    pub changed_at: u64,
    /// When a task that was killed for memory last raised the size.
    #[serde(skip_serializing_if = "is_default")]
    pub killed_at: u64,
    /// When a size was last withdrawn because it fit nowhere.
    #[serde(skip_serializing_if = "is_default")]
    pub withdrawn_at: u64,
}

impl AutoResources {
    /// Creates a policy. A dimension that is absent has no bound.
    pub fn new(min: Resources, max: Resources) -> Self {
        Self { min, max, ..Self::default() }
    }

    fn capped(&self, name: &str, amount: u64) -> u64 {
        match self.max.get(name) {
            0 => amount,
            max => amount.min(max),
        }
    }

    fn fault(&self) -> Option<String> {
        let mut bounds = self.min.0.iter().chain(&self.max.0);
        if bounds.clone().any(|(name, _)| !SIZED.contains(&name.as_str())) {
            return Some("min and max apply only to CPU and memory".into());
        }
        if bounds.any(|(_, bound)| *bound > BOUND_MAX) {
            return Some("a bound exceeds the capacity of any machine".into());
        }
        let name = SIZED.into_iter().find(|name| self.capped(name, self.min.get(name)) < self.min.get(name))?;
        let [min, max] = [&self.min, &self.max].map(|bound| amount(name, bound.get(name)));
        Some(format!("the max of {} ({max}) must not be less than its min ({min})", dimension(name)))
    }
}

/// One and a half times an amount. It is both the raise after a kill and the room between a reservation and its limit.
#[doc(hidden)]
pub fn with_headroom(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 2)
}

impl ServiceSpec {
    #[doc(hidden)]
    pub fn auto_resources(&self) -> Option<&AutoResources> {
        self.options().resources.as_ref()
    }

    /// Whether the steward sets this dimension. An autoscaling target is a share of the reserved CPU, so a reservation
    /// that followed the use would cancel it.
    #[doc(hidden)]
    pub fn is_auto_sized(&self, name: &str) -> bool {
        let scales_by_cpu = self.autoscale.is_some_and(|policy| policy.cpu_percent > 0 && policy.max > 1);
        self.auto_resources().is_some() && !(name == CPU_MILLIS && scales_by_cpu)
    }

    /// The CPU or memory in the reservations, else in the limits, else the default.
    fn stated(&self, name: &str) -> u64 {
        let default = if name == CPU_MILLIS { DEFAULT_CPU_MILLIS } else { DEFAULT_MEMORY_BYTES };
        [&self.reservations, &self.limits].into_iter().map(|all| all.get(name)).find(|one| *one > 0).unwrap_or(default)
    }

    /// The CPU or memory that a task reserves.
    #[doc(hidden)]
    pub fn reserved(&self, name: &str) -> u64 {
        let applied =
            self.auto_resources().filter(|_| self.is_auto_sized(name)).map(|auto| auto.applied.size.get(name));
        match applied {
            None => self.stated(name),
            Some(0) => self.bounded(name, self.stated(name)),
            Some(amount) => self.bounded(name, amount),
        }
    }

    /// The nearest amount within the bounds. A task cannot use more CPU than its limit, which is never raised.
    #[doc(hidden)]
    pub fn bounded(&self, name: &str, amount: u64) -> u64 {
        let Some(auto) = self.auto_resources() else { return amount };
        let usable = match self.limits.get(name) {
            limit @ 1.. if name == CPU_MILLIS => limit.max(self.stated(name)),
            _ => BOUND_MAX,
        };
        auto.capped(name, amount.min(usable)).max(auto.min.get(name)).max(1)
    }

    /// Raises a memory limit above the reservation, which covers only the usual peaks. A task without a limit gets none.
    #[doc(hidden)]
    pub fn with_raised_limit(&self, mut limits: Resources) -> Resources {
        let Some(auto) = self.auto_resources().filter(|_| limits.get(MEMORY_BYTES) > 0) else { return limits };
        let least = match auto.applied.size.get(MEMORY_BYTES) {
            0 => auto.min.get(MEMORY_BYTES),
            _ => auto.capped(MEMORY_BYTES, with_headroom(self.reserved(MEMORY_BYTES))),
        };
        limits.set(MEMORY_BYTES, limits.get(MEMORY_BYTES).max(least));
        limits
    }

    /// Whether a claim of this service has less CPU or memory than a new task would get.
    #[doc(hidden)]
    pub fn outgrows(&self, claim: &Claim) -> bool {
        SIZED.into_iter().any(|name| (1..self.reserved(name)).contains(&claim.need.get(name)))
    }

    /// Sets the steward's decision, if the service has `resources: auto`.
    #[doc(hidden)]
    pub fn set_applied_size(&mut self, applied: AppliedSize) {
        if let Some(auto) = &mut self.metadata.options.resources {
            auto.applied = applied;
        }
    }

    /// Returns an error message if the bounds are invalid or another option conflicts with them.
    #[doc(hidden)]
    pub fn auto_resources_fault(&self) -> Option<String> {
        let auto = self.auto_resources()?;
        let has_cpu_bound = auto.min.get(CPU_MILLIS) > 0 || auto.max.get(CPU_MILLIS) > 0;
        let conflicts = [
            (self.is_spare(), "a spare task reserves nothing, so it cannot be resized"),
            (self.sidecar_of().is_some(), "the owner of a sidecar holds its reservation; set resources there"),
            (
                has_cpu_bound && !self.is_auto_sized(CPU_MILLIS),
                "a service that autoscales by CPU keeps its CPU reservation; remove cpus from min and max",
            ),
        ];
        let conflict = conflicts.into_iter().find(|(applies, _)| *applies);
        conflict.map(|(_, message)| message.to_string()).or_else(|| auto.fault())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::autoscale::Autoscale;

    /// A service that states 500 millicores and 1,000 bytes.
    pub(crate) fn auto_service(min: Resources, max: Resources, applied: Resources) -> ServiceSpec {
        let mut service = ServiceSpec { replicas: 1, reservations: Resources::of(500, 1_000), ..Default::default() };
        service.metadata.options.resources = Some(AutoResources::new(min, max));
        service.set_applied_size(AppliedSize { size: applied, ..AppliedSize::default() });
        service
    }

    #[test]
    fn a_task_reserves_the_applied_size_within_the_bounds() {
        let of = |(cpu, memory)| Resources::of(cpu, memory);
        let plain = ServiceSpec { reservations: of((500, 1_000)), ..ServiceSpec::default() };
        for (min, max, applied, expected) in [
            ((0, 0), (0, 0), (0, 0), (500, 1_000)),
            ((0, 2_000), (300, 0), (0, 0), (300, 2_000)),
            ((0, 0), (0, 0), (0, 70), (500, 70)),
            ((50, 0), (0, 4_000), (20, u64::MAX), (50, 4_000)),
        ] {
            let service = auto_service(of(min), of(max), of(applied));
            assert_eq!((service.need(), service.revision()), (of(expected), plain.revision()));
        }
    }

    #[test]
    fn a_cpu_limit_or_a_cpu_target_holds_the_cpu_reservation() {
        let mut service = auto_service(Resources::default(), Resources::default(), Resources::of(900, 70));
        service.limits = Resources::of(600, 0);
        assert_eq!(service.need(), Resources::of(600, 70));
        service.autoscale = Some(Autoscale::new(0, 1, 80));
        assert_eq!(service.need(), Resources::of(600, 70), "a service that only sleeps has no use for its target");
        service.autoscale = Some(Autoscale::new(1, 4, 80));
        assert_eq!(service.need(), Resources::of(500, 70));
    }

    #[test]
    fn a_memory_limit_only_rises() {
        for (limit, max, applied, expected) in [
            (0, 0, 4_000, 0),
            (1_000, 0, 0, 1_000),
            (1_000, 0, 100, 1_000),
            (1_000, 0, 900, 1_350),
            (1_000, 1_200, 900, 1_200),
        ] {
            let service = auto_service(Resources::default(), Resources::of(0, max), Resources::of(0, applied));
            assert_eq!(service.with_raised_limit(Resources::of(7, limit)), Resources::of(7, expected));
        }
    }
}
