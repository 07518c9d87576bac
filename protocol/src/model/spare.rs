//! The spare tier: tasks that run in the CPU and memory that ordinary tasks do not use.
//!
//! A spare task needs two dimensions of its own instead of CPU and memory. The accounting of ordinary tasks therefore
//! never sees it.

use super::app::ServiceSpec;
use super::options::Tier;
use super::resources::{CPU_MILLIS, MEMORY_BYTES, Resources, SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES};

/// Each ordinary dimension that can be lent, with its spare counterpart.
pub(crate) const LENT: [(&str, &str); 2] = [(CPU_MILLIS, SPARE_CPU_MILLIS), (MEMORY_BYTES, SPARE_MEMORY_BYTES)];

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
}

impl Resources {
    /// Whether this is the need of a spare task, or a total that includes one.
    pub fn is_spare(&self) -> bool {
        self.0.contains_key(SPARE_MEMORY_BYTES)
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
