//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Child processes that outlive the daemon: the proxy, the tunnel and the copies of block volumes.
//!
//! | Module | Runs in | Purpose |
//! |---|---|---|
//! | [`launch`] | The daemon | The command line, the control socket and the program's identity |
//! | [`child`] | The daemon | Starts, adopts and ends a process whose socket is named after its ID |
//! | [`inside`] | The child | Detaches it, passes on its log and ends it |
//! | [`confinement`] | The child | Gives up all privileges |
//! | [`framing`] | Both | Messages and their descriptors |
//! | [`pidfd`] | Both | Signals a process and waits for it |
//!
//! # Invariants
//!
//! - A daemon adopts the processes of older and newer releases. The command lines, the sockets' names and the framing
//!   therefore never change.
//! - Dropping a value of this crate signals no process. A supervisor can always adopt its process again.
//! - This crate uses no other Rialto crate.

pub mod child;
pub mod confinement;
pub mod framing;
pub mod inside;
pub mod launch;
pub mod pidfd;
#[cfg(test)]
mod tests;
