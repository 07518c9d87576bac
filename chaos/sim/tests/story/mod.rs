//! The test modules, one for each area of the brain's behaviour.

mod awards;
mod changes;
mod foresee;
mod forgetting;
mod handover;
mod kinds;
mod losses;
mod market;
mod membership;
mod rebalance;
mod schedules;
mod shutdown;
mod sim;
mod size;
mod spreading;
mod strict;
mod volumes;
