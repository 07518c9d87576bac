//! Endpoints for the cluster and for this peer.
//!
//! `machines` serves status and membership changes, and `rebalance` moves tasks between machines.
//! `events` and `doctor` report on this peer, `fitness` on what it can run, and `disk` checks its disks.
//! `backup` writes backups, and `scheduled_backups` stores them at a target.
//! `hardware` confirms a machine's new hardware, and `invitations` manages join tokens.
//! `tls` serves the root certificate, and `labels` changes a machine's labels. `probe` tests the task network.
//! `addresses` manages the floating addresses, and `paths` describes the paths to other machines.
//! `workers` reports on the background work, and `tolerance` sets how long the cluster waits for a silent machine.

pub mod addresses;
pub mod backup;
mod backup_files;
pub(super) mod disk;
pub mod doctor;
pub mod events;
mod fitness;
pub(crate) mod hardware;
pub mod invitations;
pub mod labels;
pub mod machines;
pub(crate) mod paths;
pub mod probe;
pub mod rebalance;
pub mod scheduled_backups;
pub mod tls;
pub mod tolerance;
pub mod workers;
