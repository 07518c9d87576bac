//! Snapshots of volumes, and backups to restic repositories.

pub mod restic;
pub mod snapshots;
