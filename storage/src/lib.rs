//! Files that are verified when they are read. The ledger, the lock store and the daemon's state files use them.
//!
//! - [`database`]: a redb file that detects damaged pages and lost commits.
//! - [`state_file`]: a small file with a checksum.
//!
//! Release 0.1.0 can read both kinds of file, and both modules read the files of that release.

pub mod database;
pub mod state_file;
