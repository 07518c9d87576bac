//! Measurements of the CPU and the memory that a machine's tasks use.

use crate::base::ids::ClaimId;

/// One measurement of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MachineSample {
    /// The running tasks. A task that has just started may be absent.
    pub tasks: Vec<TaskSample>,
    /// The bytes that tasks could still take before the kernel would have to stall or kill one of them. `None` if it
    /// is unknown.
    pub memory_available: Option<u64>,
}

/// One measurement of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskSample {
    pub claim: ClaimId,
    /// The mean since the previous measurement, in thousandths of a core.
    pub cpu_millis: u64,
    /// The memory that the task needs, which excludes the cache that the kernel can reclaim.
    pub memory_bytes: u64,
    /// The processes that the kernel has killed for memory since the previous measurement.
    pub oom_kills: u64,
}

impl MachineSample {
    pub fn new(tasks: Vec<TaskSample>, memory_available: Option<u64>) -> Self {
        Self { tasks, memory_available }
    }
}

impl TaskSample {
    pub fn new(claim: ClaimId, cpu_millis: u64, memory_bytes: u64) -> Self {
        Self { claim, cpu_millis, memory_bytes, oom_kills: 0 }
    }
}
