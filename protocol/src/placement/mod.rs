//! Placement algorithms: pure functions of machines, tasks and their resources.

pub mod mix;
pub mod preemption;
pub mod rebalance;
pub mod score;
pub mod spread;
