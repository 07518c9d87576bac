//! The test modules, one for each area of the brain's behaviour.

mod autoscale;
mod awards;
mod backup;
mod clones;
mod corruption;
mod disks;
mod foresee;
mod gc;
mod gossip;
mod handover;
mod invitations;
mod kinds;
mod losses;
mod market;
mod membership;
mod overload;
mod rebalance;
mod replacements;
mod rollouts;
mod schedules;
mod secrets;
mod shutdown;
mod sim;
mod size;
mod strict;
mod volumes;
