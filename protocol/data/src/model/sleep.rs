//! Services that sleep: which services can, and the record that says which do.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{AppSpec, ServiceSpec};

/// The default time without requests after which a routed service sleeps, in ms.
const IDLE_MS: u64 = 600_000;
/// The shortest such time, in ms. Proxies are sampled only once a second.
const IDLE_MS_MIN: u64 = 3_000;

/// The value of a `sleep` record. Its key is the app.
///
/// Each steward overwrites its own record, and the app's document never changes, so sleep leaves no history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepRecord {
    /// Increases with each change. The record with the highest turn applies.
    pub turn: u64,
    /// The sleeping services, each with its revision. A service with another revision is awake.
    pub services: BTreeMap<String, u64>,
}

impl ServiceSpec {
    /// Whether the service sleeps while it is idle. A stopped service does not, so nothing can wake it.
    #[doc(hidden)]
    pub fn can_sleep(&self) -> bool {
        self.replicas > 0 && self.scales_to_zero()
    }

    pub(crate) fn scales_to_zero(&self) -> bool {
        self.autoscale.is_some_and(|policy| policy.min == 0)
    }

    /// The time without use after which the service sleeps, in ms.
    #[doc(hidden)]
    pub fn idle_ms(&self, is_routed: bool) -> u64 {
        let idle_ms = self.autoscale.and_then(|policy| policy.idle_ms);
        if is_routed { idle_ms.unwrap_or(IDLE_MS).max(IDLE_MS_MIN) } else { idle_ms.unwrap_or(0) }
    }
}

impl AppSpec {
    /// The service whose size a service follows: the owner of a sidecar, or else the service itself.
    #[doc(hidden)]
    pub fn leader<'a>(&'a self, name: &'a str) -> &'a str {
        self.services.get(name).and_then(ServiceSpec::sidecar_of).unwrap_or(name)
    }

    /// Whether a service can sleep, alone or with its owner.
    #[doc(hidden)]
    pub fn can_sleep(&self, name: &str) -> bool {
        self.services.get(self.leader(name)).is_some_and(ServiceSpec::can_sleep)
    }

    /// The services that get requests, themselves or through a sidecar.
    #[doc(hidden)]
    pub fn routed_leaders(&self) -> BTreeSet<&str> {
        self.services.iter().filter(|(_, service)| service.gets_requests()).map(|(name, _)| self.leader(name)).collect()
    }

    /// The services that `dependents` need, directly or through others, each with one such dependent. A service and its
    /// sidecars count as one.
    #[doc(hidden)]
    pub fn needed_by<'a>(&'a self, dependents: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, &'a str> {
        let mut needs: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, service) in &self.services {
            let (leader, others) = (self.leader(name), &service.container.network.shared_with);
            let needed = service.depends_on.keys().chain(others).map(|other| self.leader(other));
            needs.entry(leader).or_default().extend(needed.filter(|other| *other != leader));
        }
        let mut open: Vec<(&str, &str)> = dependents.map(|name| (self.leader(name), name)).collect();
        let mut found = BTreeMap::new();
        while let Some((name, dependent)) = open.pop() {
            for needed in needs.remove(name).into_iter().flatten() {
                found.entry(needed).or_insert(dependent);
                open.push((needed, dependent));
            }
        }
        found
    }

    /// Finds a service with `min: 0` that nothing could wake, or that could never sleep. Returns it and an error message.
    pub(super) fn sleep_fault(&self, routed: &BTreeSet<&str>) -> Option<(&str, String)> {
        let names = || self.services.keys().map(String::as_str);
        let is_sleeper = |name: &str| self.services.get(self.leader(name)).is_some_and(ServiceSpec::scales_to_zero);
        let mut unrouted =
            names().filter(|name| self.services[*name].scales_to_zero() && !routed.contains(name)).peekable();
        unrouted.peek()?;
        let always = self.needed_by(names().filter(|name| !is_sleeper(name) && !self.services[*name].may_end()));
        let at_times = self.needed_by(names());
        unrouted.find_map(|name| match always.get(name) {
            Some(dependent) => Some((name, format!("{name} could never sleep, because {dependent} depends on it and never sleeps"))),
            None if at_times.contains_key(name) => None,
            None => {
                let message = "min: 0 needs a route, because only a request wakes a service; add x-rialto.routes, or name \
                               the service in depends_on of one that sleeps";
                Some((name, message.into()))
            }
        })
    }
}
