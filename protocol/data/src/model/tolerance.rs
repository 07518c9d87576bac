//! How long the cluster tolerates a silent machine before it reacts in a way that harms the machine's tasks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::setting::Topic;
use super::{OnLost, ServiceSpec};

/// The body and the response of `/v1/tolerance`. Times count from the moment at which a machine falls silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Tolerance {
    /// The time before a mirror fails over, connections are reset or a task is killed, in ms. At most an hour.
    pub machine_ms: u64,
    /// The time before a floating address moves, in ms. From 2 s to an hour.
    pub floating_address_ms: u64,
}

impl Default for Tolerance {
    fn default() -> Self {
        Self { machine_ms: 10_000, floating_address_ms: Self::FLOATING_ADDRESS_MS_MIN }
    }
}

impl Topic for Tolerance {
    const NAME: &'static str = "tolerance";
    const MAX: usize = 1;
}

impl Tolerance {
    /// The name of the setting.
    pub const SETTING: &str = "outages";
    /// The time in which another machine finds out that an address is free, in ms.
    pub const FLOATING_ADDRESS_MS_MIN: u64 = 2_000;
    const MS_MAX: u64 = 3_600_000;

    /// Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(&'static str, &'static str)> {
        if self.machine_ms > Self::MS_MAX {
            return Some(("machine_ms", "the tolerance is at most an hour"));
        }
        let is_valid = (Self::FLOATING_ADDRESS_MS_MIN..=Self::MS_MAX).contains(&self.floating_address_ms);
        (!is_valid).then_some(("floating_address_ms", "the tolerance of floating addresses is from 2 s to an hour"))
    }
}

impl ServiceSpec {
    /// Whether the replacement of a task does harm if the task's machine returns, so that it waits for the tolerance.
    #[doc(hidden)]
    pub fn awaits_tolerance(&self) -> bool {
        let mounts = &self.container.mounts;
        let has_local_data =
            mounts.host_data().next().is_some() || mounts.volumes.iter().any(|volume| volume.name.is_none());
        let loses_work = self.gang || self.is_batch() || self.schedule.is_some() || self.on_lost != OnLost::Replace;
        self.lost_after_ms.is_none() && (has_local_data || loses_work)
    }
}
