//! Backups of volumes to restic repositories.
//!
//! - `schedule`: starts the backups that are due on this machine.
//! - `job`: takes one backup and records its outcome.
//! - `dump`: stores the output of a command.
//! - `read`: lists the backups of a volume and reads one, on any machine.
//! - `task`: starts the task in which restic runs.

mod dump;
pub mod job;
pub mod read;
mod schedule;
mod task;

pub(crate) use schedule::start;
