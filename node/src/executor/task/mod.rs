//! The state and resources of one task, shared by the daemon, the shim and `enter`.

pub(super) mod control;
pub mod devices;
pub(super) mod dir;
pub(super) mod log_file;
pub(super) mod mounts;
pub(super) mod passwd;
pub mod userns;
pub(super) mod volumes;
