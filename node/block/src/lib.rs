//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Block volumes on a real machine: the process of each copy, and the daemon's access to those processes.
//!
//! | Module | Runs in | Purpose |
//! |---|---|---|
//! | `copies` | The daemon | Starts, adopts and replaces the processes, and accepts their connections |
//! | `process` | `rialtod volume` | Drives the state machine of `rialto-node-mirror` |
//! | [`frontend`] | `rialtod volume` | Shows the volume as a mounted file system |
//! | [`disk`] | `rialtod volume` | The files of the store |
//! | `export` | `rialtod export-copy` | Reads the files of a copy that has no process |
//! | `trial` | `rialtod try-volume` | Tries whether this machine can store and mount a volume |
//! | `superseded` | The daemon | The copies that a forced promotion has set aside |
//! | `control`, `greeting` | Both | The protocol between the two, and the first bytes on the network |
//! | `layout`, `tasks` | Both | A copy's directory, and the tasks that use its volume |
//!
//! # Invariants
//!
//! - A copy's process outlives upgrades, so `rialtod volume` and version 1 of its control protocol are stable. It
//!   touches its own mount only from threads without `/dev/fuse`, which keeps it killable.

mod control;
mod copies;
pub mod disk;
mod export;
pub mod frontend;
mod greeting;
mod layout;
mod process;
mod superseded;
mod tasks;
mod trial;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use copies::{Copies, Daemon, MountedSnapshot, Settings, end_orphans, unmount_lost_copy};
pub use export::export_main;
pub use process::volume_main;
pub use superseded::SupersededCopies;
pub use trial::{Trial, trial_main};

/// A panic ends a copy's process, and the daemon's values are valid after each statement.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
