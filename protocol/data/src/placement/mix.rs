//! The workload mix: the distribution of typical task sizes, against which GPU fragmentation is measured.
//!
//! Only tasks that request GPUs are counted, because only they are affected by stranded GPUs. A new cluster has seen
//! few tasks, so the mix starts from a prior. The prior consists of common GPU shares and counts, each with half of the
//! cluster's CPU per GPU. It weighs as much as ten tasks, so it fades as claims arrive.

use std::collections::BTreeMap;

use super::scarcity::Scarcity;
use super::score::Demand;
use crate::base::order::OrderBy;
use crate::model::Resources;
use crate::model::resources::{GPU_WHOLE, GPUS_MAX};

/// The maximum number of task classes in a mix. The most frequent are kept.
pub const CLASSES_MAX: usize = 64;
/// The maximum number of task classes that are counted. Further classes are ignored.
pub const COUNTED_MAX: usize = 1_024;
/// The weight of one task, on the scale of [`PRIOR`].
const TASK: u64 = 20;
/// The prior, as (whole GPUs, thousandths of one more GPU, weight). A weight of [`TASK`] equals one task.
const PRIOR: [(u64, u64, u64); 7] =
    [(0, 250, 30), (0, 500, 30), (0, 750, 20), (1, 0, 80), (2, 0, 20), (4, 0, 10), (8, 0, 10)];

/// The number of tasks in each class, updated as claims start and end.
#[derive(Clone, Debug, Default)]
pub struct Needs {
    classes: BTreeMap<Demand, u64>,
    /// The number of tasks added or removed since the mix was last computed.
    changes: u64,
    tasks: u64,
}

impl Needs {
    /// Adds `count` tasks with this request, whether or not it is bound to specific GPUs.
    pub fn add(&mut self, need: &Resources, count: u64) {
        let demand = Demand::of(need);
        if count == 0 || !demand.wants_gpus() {
            return;
        }
        if self.classes.len() < COUNTED_MAX || self.classes.contains_key(&demand) {
            *self.classes.entry(demand).or_default() += count;
            self.tasks += count;
            self.changes += count;
        }
    }

    /// Removes `count` tasks with this request.
    pub fn sub(&mut self, need: &Resources, count: u64) {
        let demand = Demand::of(need);
        if !demand.wants_gpus() {
            return;
        }
        let Some(held) = self.classes.get_mut(&demand) else { return };
        let gone = count.min(*held);
        *held -= gone;
        if *held == 0 {
            self.classes.remove(&demand);
        }
        self.tasks -= gone;
        self.changes += gone;
    }

    /// Whether more than about 3 % of the tasks have changed since the mix was last computed.
    pub fn is_other(&self) -> bool {
        self.changes > self.tasks / 32
    }

    /// Computes the mix for a cluster with these totals.
    pub fn mix(&mut self, cluster: &Cluster) -> Mix {
        self.changes = 0;
        Mix::new(&self.classes, cluster)
    }
}

/// The total resources of the machines that have GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub gpus: u64,
}

impl Cluster {
    /// Adds a machine if it has GPUs.
    pub fn add(&mut self, capacity: &Resources) {
        let gpus = capacity.gpus(&Resources::default()).count() as u64;
        if gpus > 0 {
            let demand = Demand::of(capacity);
            self.cpu_millis = self.cpu_millis.saturating_add(demand.cpu_millis);
            self.memory_bytes = self.memory_bytes.saturating_add(demand.memory_bytes);
            self.gpus += gpus;
        }
    }
}

/// Typical task sizes and their weights, and the machines that constrained tasks compete for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mix {
    pub(super) classes: Vec<(Demand, u64)>,
    /// The sum of the weights.
    pub(super) weight: u64,
    /// The cluster's CPU per GPU. `memory_bytes` is its memory per GPU.
    pub(super) cpu_millis: u64,
    pub(super) memory_bytes: u64,
    scarcity: Scarcity,
}

impl Mix {
    fn new(counted: &BTreeMap<Demand, u64>, cluster: &Cluster) -> Self {
        let (cpu_millis, memory_bytes) =
            (cluster.cpu_millis / cluster.gpus.max(1), cluster.memory_bytes / cluster.gpus.max(1));
        let prior = PRIOR.iter().map(|(whole, share, weight)| {
            let cpu = (cpu_millis / 2).saturating_mul(whole * 1000 + share) / 1000;
            (Demand { cpu_millis: cpu, memory_bytes: 0, whole: *whole, share: *share }, *weight)
        });
        let counted = counted.iter().map(|(demand, count)| (demand.clone(), count.saturating_mul(TASK)));
        let mut classes: Vec<(Demand, u64)> = counted.chain(prior).collect();
        classes.order_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
        classes.truncate(CLASSES_MAX);
        let weight = classes.iter().map(|(_, weight)| weight).sum();
        Self { classes, weight, cpu_millis, memory_bytes, scarcity: Scarcity::default() }
    }

    pub(crate) fn with(self, scarcity: Scarcity) -> Self {
        Self { scarcity, ..self }
    }

    /// The cost of taking a task's GPUs away from constrained tasks on one machine, in millionths of a GPU. It adds to
    /// the cost of a [`Placement`](super::score::Placement).
    #[doc(hidden)]
    pub fn scarcity_cost(&self, demand: &Demand, name: &str, labels: &BTreeMap<String, String>) -> i64 {
        // No machine has more GPUs, so the product cannot overflow.
        let taken = demand.gpu_milli().min(GPUS_MAX as u64 * GPU_WHOLE);
        (taken * self.scarcity.price(name, labels)) as i64
    }
}
