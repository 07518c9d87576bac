//! Services that sleep: which services can, and the record that says which do.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{AppSpec, ServiceSpec};

/// The value of a `sleep` record. Its key is the app.
///
/// Each steward overwrites its own record, and the app's document never changes, so sleep leaves no history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SleepRecord {
    /// Increases with each change. The record with the highest turn applies.
    pub turn: u64,
    /// The sleeping services, each with its revision. A service with another revision is awake.
    pub services: BTreeMap<String, u64>,
}

impl ServiceSpec {
    /// Whether the service sleeps while it is idle. A stopped service does not, so nothing can wake it.
    pub(crate) fn can_sleep(&self) -> bool {
        self.replicas > 0 && self.autoscale.is_some_and(|policy| policy.min == 0)
    }
}

impl AppSpec {
    /// The service whose size a service follows: the owner of a sidecar, or else the service itself.
    pub(crate) fn leader<'a>(&'a self, name: &'a str) -> &'a str {
        self.services.get(name).and_then(ServiceSpec::sidecar_of).unwrap_or(name)
    }

    /// Whether a service can sleep, alone or with its owner.
    pub(crate) fn can_sleep(&self, name: &str) -> bool {
        self.services.get(self.leader(name)).is_some_and(ServiceSpec::can_sleep)
    }
}
