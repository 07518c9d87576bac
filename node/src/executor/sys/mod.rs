//! Wrappers around Linux interfaces. They do not depend on the rest of the executor.
//!
//! | Module | Purpose |
//! |---|---|
//! | `cgroup` | The cgroup hierarchies |
//! | `delegation` | The cgroup subtree that systemd provides for tasks |
//! | `process` | Process identity, pidfds and clocks |
//! | `probe`, `kernel` | Checks that this host can run containers |
//! | `remove_tree` | Deletes directory trees of any depth |
//! | `sparse`, `xattr` | Copies sparse files and extended attributes |

pub(super) mod cgroup;
pub(super) mod delegation;
pub(super) mod kernel;
pub(super) mod probe;
pub mod process;
pub(super) mod remove_tree;
pub(super) mod sparse;
pub(super) mod xattr;
