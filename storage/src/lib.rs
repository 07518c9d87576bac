//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Files that are verified when they are read. The ledger, the lock store and the daemon's state files use them.
//!
//! - [`database`]: a redb file that detects damaged pages and lost commits.
//! - [`state_file`]: a small file with a checksum.
//! - [`write_ahead_log`]: a log that makes small writes durable before they reach a database.
//!
//! Release 0a461c7 can read the first two kinds of file, and their modules read the files of that release.
//!
//! [`atomic_file`] replaces a file of any format, with the durability that the caller needs.

pub mod atomic_file;
pub mod database;
pub mod state_file;
pub mod write_ahead_log;

use std::io;

/// Treats `NotFound` as success.
pub fn unless_absent(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
