//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Snapshots of volumes, and backups to restic repositories.

pub mod restic;
pub mod snapshots;
