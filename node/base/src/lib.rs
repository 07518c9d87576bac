//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The parts of the daemon that all its other crates share.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`identity`], [`invitation`], [`verify`], [`sealing`] | Keys, join tokens, signatures and secret encryption |
//! | [`sys`] | Linux interfaces: cgroups, pidfds and extended attributes |
//! | [`host`], [`labels`] | The host's name and disks; the rules for a machine's labels |
//! | [`reserve`] | Disk space that is kept for deleting on a full disk |
//! | [`vacated`] | The mark of a block volume whose restore has deleted the old data |
//! | [`pool`], [`json`] | Limited capacity that namespaces share; a bound on untrusted JSON |
//! | [`instruments`] | The counters and histograms behind the metrics |
//! | [`background`] | Starting tokio tasks with little generated code |
//! | [`released`] | The released form of the driver's port for tasks |

pub mod background;
pub mod host;
pub mod identity;
pub mod instruments;
pub mod invitation;
pub mod json;
pub mod labels;
pub mod pool;
pub mod released;
pub mod reserve;
pub mod sealing;
pub mod sys;
pub mod vacated;
pub mod verify;
