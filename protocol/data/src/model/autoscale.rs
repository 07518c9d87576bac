//! The autoscaling policy of a service, and the rules for the size of such a service across deploys.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::limits::REPLICAS_MAX;
use super::placement::TIME_MS_MAX;
use super::resources::CPU_MILLIS;
use super::{AppSpec, Mode, ServiceSpec, Singleton};

/// The default target, as a percentage of the reserved CPU.
#[doc(hidden)]
pub const CPU_PERCENT_DEFAULT: u32 = 80;
/// The highest target. A task without a CPU limit can use more than it has reserved.
#[doc(hidden)]
pub const CPU_PERCENT_MAX: u32 = 1_000;
/// The highest target for the concurrent requests of a task.
#[doc(hidden)]
pub const REQUESTS_MAX: u32 = 1_000_000;
/// The size stays as it is while the load is within this percentage of the target.
#[doc(hidden)]
pub const TOLERANCE_PERCENT: u64 = 10;
/// The default time for which the load must stay low before a service shrinks, in ms.
const SCALE_DOWN_DELAY_MS: u64 = 300_000;
/// The longest such time, in ms.
#[doc(hidden)]
pub const SCALE_DOWN_DELAY_MS_MAX: u64 = 86_400_000;

/// `x-rialto.autoscale`: the steward sets the number of replicas from the measured CPU use or requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Autoscale {
    /// The smallest number of replicas. With 0, the service sleeps while it is idle.
    pub min: u32,
    /// The largest number of replicas.
    pub max: u32,
    /// The target for the tasks' average CPU use, as a percentage of their reservation. With `requests`, 0 means none.
    pub cpu_percent: u32,
    /// The time for which the load must stay low before the service shrinks, in ms. Default: 5 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_down_delay_ms: Option<u64>,
    /// For the owner of sidecars, its CPU reservation without theirs, in thousandths of a core. The target refers to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_cpu_millis: Option<u64>,
    /// The target for the number of concurrent requests of each task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<u32>,
    /// The time without use after which a service with `min: 0` sleeps, in ms. Default: 10 minutes, or 0 without a route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_ms: Option<u64>,
}

impl Autoscale {
    /// Creates a policy with the default scale-down delay.
    pub fn new(min: u32, max: u32, cpu_percent: u32) -> Self {
        Self { min, max, cpu_percent, scale_down_delay_ms: None, own_cpu_millis: None, requests: None, idle_ms: None }
    }

    /// The time for which the load must stay low before the service shrinks, in ms.
    #[doc(hidden)]
    pub fn down_delay_ms(&self) -> u64 {
        self.scale_down_delay_ms.unwrap_or(SCALE_DOWN_DELAY_MS)
    }

    /// The nearest size within the bounds. Unlike `clamp`, it accepts the invalid bounds that concurrent edits can
    /// produce. A size of 0 would mean that a user has stopped the service, so a sleeping service keeps its size.
    #[doc(hidden)]
    pub fn bound(&self, replicas: u32) -> u32 {
        replicas.max(self.min.max(1)).min(self.max)
    }

    /// Returns an error message if the policy is invalid.
    fn fault(&self) -> Option<String> {
        let Self { min, max, cpu_percent, requests, .. } = *self;
        Some(if max == 0 {
            "max must be at least 1".into()
        } else if max < min {
            format!("max ({max}) must not be less than min ({min})")
        } else if max > REPLICAS_MAX {
            format!("max ({max}) exceeds the limit of {REPLICAS_MAX} replicas")
        } else if cpu_percent > CPU_PERCENT_MAX || cpu_percent == 0 && requests.is_none() {
            format!("the CPU target ({cpu_percent}%) must be from 1% to {CPU_PERCENT_MAX}%")
        } else if requests.is_some_and(|requests| !(1..=REQUESTS_MAX).contains(&requests)) {
            format!("the target for requests must be from 1 to {REQUESTS_MAX}")
        } else if self.idle_ms.is_some() && min > 0 {
            "idle applies only to a service that sleeps; set min: 0".into()
        } else if self.idle_ms.is_some_and(|ms| ms > TIME_MS_MAX) {
            "the idle time cannot exceed 30 days".into()
        } else if self.down_delay_ms() > SCALE_DOWN_DELAY_MS_MAX {
            "the scale-down delay cannot exceed one day".into()
        } else {
            return None;
        })
    }
}

impl ServiceSpec {
    /// The largest number of replicas that the service can reach without a request from a user.
    pub fn most_replicas(&self) -> u32 {
        self.autoscale.map_or(self.replicas, |policy| policy.max)
    }

    /// The part of a task's reserved CPU that its own container accounts for, in thousandths of a core. A service
    /// that an older version parsed does not record that part, but it cannot exceed the container's limit.
    #[doc(hidden)]
    pub fn own_cpu_millis(&self, reserved: u64) -> u64 {
        let recorded = self.autoscale.and_then(|policy| policy.own_cpu_millis);
        let bounds = recorded.into_iter().chain([self.limits.get(CPU_MILLIS)]);
        bounds.filter(|millis| *millis > 0).fold(reserved, u64::min).max(1)
    }

    /// Returns an error message if the autoscaling policy is invalid or conflicts with another option.
    #[doc(hidden)]
    pub fn autoscale_fault(&self) -> Option<String> {
        let policy = self.autoscale?;
        let conflicts = [
            (
                self.looks_like_job(),
                "a job cannot autoscale, because its tasks run to completion; a server needs a port, a route, a health \
                 check or restart: always",
            ),
            (self.mode == Mode::Global, "a global service cannot autoscale, because it has one task on each machine"),
            (self.gang, "a gang cannot autoscale, because its tasks start together"),
            (
                self.singleton != Singleton::No && (policy.min, policy.max) != (0, 1),
                "a strict singleton cannot autoscale, because it has only one task; to let it sleep, set min: 0 and max: 1",
            ),
        ];
        let conflict = conflicts.into_iter().find(|(applies, _)| *applies);
        conflict.map(|(_, message)| message.to_string()).or_else(|| policy.fault())
    }

    /// Gives an autoscaled service the size of its `deployed` version, within the new bounds. A new or stopped service
    /// starts from its own replica count, and a count of 0 stops it. The size of the tasks under `resources: auto` is
    /// kept too.
    #[doc(hidden)]
    pub fn keep_size(&mut self, deployed: Option<&ServiceSpec>) {
        let applied = deployed.and_then(ServiceSpec::auto_resources).map(|auto| auto.applied.clone());
        self.set_applied_size(applied.unwrap_or_default());
        let Some(policy) = self.autoscale.filter(|_| self.replicas > 0) else { return };
        let running = deployed.filter(|old| old.replicas > 0 && old.mode == Mode::Replicated && !old.is_batch());
        self.replicas = policy.bound(running.map_or(self.replicas, |old| old.replicas));
    }
}

impl AppSpec {
    /// Gives each autoscaled service the size that it has in the `deployed` spec, within its new bounds. Sidecars
    /// follow their owners.
    pub fn keep_sizes(&mut self, deployed: Option<&AppSpec>) {
        for (name, service) in &mut self.services {
            service.keep_size(deployed.and_then(|deployed| deployed.services.get(name)));
        }
        self.size_sidecars();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Restart;

    fn web(replicas: u32, min: u32, max: u32) -> ServiceSpec {
        ServiceSpec { replicas, autoscale: Some(Autoscale::new(min, max, 70)), ..ServiceSpec::default() }
    }

    #[test]
    fn a_deploy_keeps_the_size_within_the_new_bounds() {
        let fixed = ServiceSpec { replicas: 5, ..ServiceSpec::default() };
        let job = ServiceSpec { restart: Restart::No, ..fixed.clone() };
        for (deployed, mut new, expected) in [
            (None, web(1, 2, 9), 2),
            (None, web(4, 2, 9), 4),
            (Some(web(7, 2, 9)), web(1, 2, 9), 7),
            (Some(web(7, 2, 9)), web(1, 2, 4), 4),
            (Some(web(3, 2, 9)), web(1, 6, 9), 6),
            (Some(web(0, 2, 9)), web(1, 2, 9), 2),
            (Some(web(7, 2, 9)), web(0, 2, 9), 0),
            (Some(web(7, 2, 9)), fixed.clone(), 5),
            (Some(fixed), web(1, 2, 9), 5),
            (Some(job), web(1, 2, 9), 2),
        ] {
            new.keep_size(deployed.as_ref());
            assert_eq!(new.replicas, expected, "{deployed:?}");
        }
    }

    #[test]
    fn the_policy_is_not_part_of_the_revision() {
        assert_eq!(web(3, 2, 9).revision(), ServiceSpec::default().revision());
    }
}
