//! Holds: capacity that machines keep free for a large task or a gang that would otherwise starve.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Resources;
use crate::base::ids::PeerId;

/// How long a service must wait without any placement before it gets a hold, in ms.
pub const HOLD_AFTER_MS: u64 = 180_000;
/// The maximum number of tasks in one hold. It is that of the largest gang.
pub const HELD_TASKS_MAX: u32 = 2_048;

/// The value of a `hold` record. Its key is the app. It applies while its owner is that app's steward.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldRecord {
    pub service: String,
    /// Since when the service has had no task placed, in ms since the Unix epoch. The oldest hold comes first.
    pub since: u64,
    pub priority: i32,
    /// The resources of one task.
    pub need: Resources,
    /// The number of tasks. They count against the limit of the namespace.
    pub count: u32,
    /// Empty while the hold only gathers room under that limit.
    pub machines: BTreeMap<PeerId, HeldMachine>,
}

/// One machine's part of a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldMachine {
    pub copies: u32,
    /// When the deadlines of the running jobs let the tasks start, in ms since the Unix epoch. 0 if no deadline tells.
    pub starts_at: u64,
}

impl HoldRecord {
    pub fn is_valid(&self) -> bool {
        let copies: u64 = self.machines.values().map(|held| u64::from(held.copies)).sum();
        (1..=HELD_TASKS_MAX).contains(&self.count) && (self.machines.is_empty() || copies == u64::from(self.count))
    }
}
