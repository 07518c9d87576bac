//! Placement algorithms: pure functions of machines, tasks and their resources.
//!
//! - [`score`] rates a machine by the GPU fragmentation that a task would cause, given the workload [`mix`].
//! - `scarcity` prices the GPUs that constrained tasks compete for.
//! - [`spread`] counts a service's tasks per machine and failure domain.
//! - [`preemption`] chooses the tasks to stop for work of a higher priority.
//! - [`rebalance`] plans moves that even out the load.
//! - `shares` accounts for quotas, and orders namespaces by guarantee and fair share.
//! - `reclaim` chooses the tasks that give way to another namespace.
//! - `eviction` chooses the spare tasks that a machine evicts.
//! - `holds` estimates when a machine comes free for a starving task, and what fair share lets it hold.

#[doc(hidden)]
pub mod eviction;
#[doc(hidden)]
pub mod holds;
pub mod mix;
pub mod preemption;
pub mod rebalance;
#[doc(hidden)]
pub mod reclaim;
#[doc(hidden)]
pub mod scarcity;
pub mod score;
#[doc(hidden)]
pub mod shares;
pub mod spread;
