//! Backups of volumes to restic repositories.
//!
//! - `schedule`: starts the backups that are due on this machine.
//! - `job`: takes one backup and records its outcome.
//! - `source`: takes the snapshots that backups read.
//! - `dump`: stores the output of a command.
//! - `read`: lists the backups of a volume and reads one, on any machine.
//! - `staging`: reads a backup through a directory, which is faster.
//! - `manifests`: the repository with the revisions of a whole app.
//! - `choice`: finds the backup that an ID or `latest` stands for.
//! - `task`: starts the task in which restic runs.
//! - `trial`: tries a new value of a secret on its repositories. `rotation` changes their password.
//! - `upkeep`: checks a repository after a backup, and deletes old backups.

pub(crate) mod choice;
mod dump;
pub mod job;
pub mod manifests;
pub mod read;
pub mod rotation;
mod schedule;
mod source;
mod staging;
mod task;
pub mod trial;
pub(crate) mod upkeep;

pub(crate) use schedule::start;
