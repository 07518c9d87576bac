//! The work for the cluster as a whole.

pub mod scheduled_backups;
