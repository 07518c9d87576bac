//! Thin wrappers around Linux interfaces.

pub(super) mod cgroup;
pub(super) mod probe;
pub mod process;
pub(super) mod remove_tree;
pub(super) mod sparse;
pub(super) mod xattr;
