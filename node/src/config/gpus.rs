//! Adds the GPUs that the machine's CDI specifications describe to its configuration.

use rialto_node_task::cdi::CdiGpus;
use rialto_protocol::model::resources::{GPU_PREFIX, GPU_WHOLE, GPUS};

use super::Config;

impl Config {
    /// Detects the GPUs, unless `gpu` is 0 or a device class describes them. Configured counts and labels stay.
    pub(crate) fn with_detected_gpus(mut self) -> Self {
        if self.gpu_count == Some(0) || self.devices.contains_key(GPUS) {
            return self;
        }
        self.cdi_gpus = CdiGpus::detect(&self.cdi_dirs);
        for number in self.cdi_gpus.numbers().filter(|_| self.gpu_count.is_none()) {
            self.resources.set(format!("{GPU_PREFIX}{number}"), GPU_WHOLE);
        }
        for (name, value) in self.cdi_gpus.labels() {
            self.labels.entry(name.clone()).or_insert_with(|| value.clone());
        }
        self
    }
}
