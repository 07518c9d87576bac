//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The verification and installation of a package on this machine.
//!
//! The new version runs on trial before anything is installed, so a crash or a reboot brings back the old one. The
//! peer's process keeps its ID throughout, and a service manager notices nothing:
//!
//! 1. The peer copies the new program beside its own, stops, and executes `rialtod supervise` of its own version.
//! 2. The supervisor runs the new program as its child, and judges the readings of that peer's health.
//! 3. It installs the new program if that has passed, stops the child, and executes the installed program.
//!
//! | Module | Purpose |
//! |---|---|
//! | `signature` | Checks a package's signature against this machine's keys |
//! | `store` | The packages on this machine's disk |
//! | `installation` | This process's program, and the preparation of its successor |
//! | `program` | The files of the old and the new program |
//! | `debian` | The commands of dpkg and apt |
//! | `trial` | The files through which the two versions communicate |
//! | `supervisor` | The process `rialtod supervise` |
//! | `children` | Reaps the processes that an earlier program of this process started |
//!
//! Most errors are messages for the machine's report.
//!
//! # Invariants
//!
//! - A machine runs a package only if a key in its own settings has signed it. It restarts only after every earlier
//!   machine of the plan has reported that it is done.

mod children;
mod debian;
mod installation;
mod program;
mod signature;
mod store;
mod supervisor;
mod trial;

pub use installation::{Installation, is_on_trial};
pub use store::Store;
pub use supervisor::supervise;
pub use trial::{Outcome, Trial};
