//! Wrappers around Linux interfaces.
//!
//! | Module | Purpose |
//! |---|---|
//! | `cgroup` | The cgroup hierarchies |
//! | `delegation` | The cgroup subtree that systemd provides for tasks |
//! | `descriptor` | Reaches files through their descriptors |
//! | `freezer` | Pauses the processes of a cgroup |
//! | `load` | The CPU and the memory that the host's processes use |
//! | `memory` | The memory that tasks can still take |
//! | `spare` | The CPU, I/O and OOM priorities of spare tasks |
//! | `process` | Process identity, pidfds and clocks |
//! | `probe`, `kernel` | Checks that this host can run containers |
//! | `remove_tree`, `tree_size` | Deletes and measures directory trees of any depth |
//! | `sparse`, `xattr` | Copies sparse files and extended attributes |

pub mod cgroup;
pub mod delegation;
pub mod descriptor;
pub mod freezer;
pub mod kernel;
pub mod load;
pub mod memory;
pub mod probe;
pub mod process;
pub mod protection;
pub mod remove_tree;
pub mod spare;
pub mod sparse;
pub mod tree_size;
pub mod xattr;
