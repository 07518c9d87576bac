//! The state and resources of one task. The daemon, the shim and `rialtod enter` share this code.
//!
//! | Module | Purpose |
//! |---|---|
//! | `dir` | The task directory and its state files |
//! | `control` | The protocol of the shim's control socket |
//! | `fork_request` | The protocol of the fork server |
//! | `start_gate` | Holds a shim back until the task's network is ready |
//! | `log_file` | The log format |
//! | `mounts`, `volumes` | Bind mounts, volumes and files; the volume store |
//! | `host_image` | The host directories that the image `host` shows |
//! | `devices`, `cdi` | Device assignment; GPUs and their drivers from CDI specifications |
//! | `passwd`, `userns` | Users of an image; user namespace remapping |

pub(super) mod cdi;
pub(super) mod control;
pub mod devices;
pub(super) mod dir;
pub(super) mod fork_request;
pub(super) mod host_image;
pub(super) mod log_file;
pub(super) mod mounts;
pub(super) mod passwd;
pub(super) mod start_gate;
pub mod userns;
pub(super) mod volumes;
