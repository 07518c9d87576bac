//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The state and resources of one task. The daemon, the shim and `rialtod enter` share this code.
//!
//! | Module | Purpose |
//! |---|---|
//! | `dir` | The task directory and its state files |
//! | `limits`, `eviction` | Changes the limits of a running task; kills a spare task for its machine's memory |
//! | `control` | The protocol of the shim's control socket |
//! | `fork_request` | The protocol of the fork server |
//! | `start_gate` | Holds a shim back until the task's network is ready |
//! | `log_file` | The log format |
//! | `forwarding` | Keeps the log of a removed task until it is forwarded |
//! | `mounts`, `volumes` | Bind mounts, volumes and files; the volume store |
//! | `secret_variables` | The variables that come from secrets |
//! | `presence`, `anonymous` | Detects missing volumes; keeps the anonymous volumes of replicas |
//! | `block` | Tells block volumes from plain ones |
//! | `caches` | Keeps and evicts the caches of tasks |
//! | `outputs` | Keeps the output directories of jobs |
//! | `backup_source` | Shows a snapshot to the task that backs it up |
//! | `disk_use` | Measures the disk space of tasks and volumes |
//! | `host_image` | The host directories that the image `host` shows |
//! | `devices`, `cdi` | Device assignment; GPUs and their drivers from CDI specifications |
//! | `passwd`, `userns` | Users of an image; user namespace remapping |
//! | `transfer` | Copies a volume to another machine or directory |
//! | `snapshots`, `freeze` | The snapshots of plain volumes; pauses their tasks for the last pass |

pub mod anonymous;
pub mod backup_source;
pub mod block;
pub mod caches;
pub mod cdi;
pub mod control;
pub mod devices;
pub mod dir;
pub mod disk_use;
pub mod eviction;
pub mod fork_request;
pub mod forwarding;
pub mod freeze;
pub mod host_image;
pub mod limits;
pub mod log_file;
pub mod mounts;
pub mod outputs;
pub mod passwd;
pub mod presence;
pub mod reservation;
pub mod secret_variables;
pub mod snapshots;
pub mod start_gate;
pub mod transfer;
pub mod userns;
pub mod volumes;
