//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Runs tasks in containers.
//!
//! Each container belongs to a *shim*: a small process that keeps running when the daemon stops. The daemon never calls
//! the container library itself.
//!
//! # Usage
//!
//! [`Executor::container`] creates the executor and adopts the tasks of earlier runs. [`Executor::null`] creates one
//! that only simulates tasks.
//!
//! [`Executor::order`] submits a [`Command`] without waiting, and repeating a command is harmless. The executor reports
//! [`ExecutorEvent`]s: first the adopted tasks, then [`ExecutorEvent::Found`], then every change.
//!
//! - `Start` for a known task, or `Stop` for an ended one, repeats the task's last report. `Start` also applies its
//!   limits to a task that still runs.
//! - A start that fails through the machine's fault is repeated for a while before it reports `Failed`.
//! - `Stop` for an unknown task reports `Failed`.
//! - An ended task keeps its log until `Forget`, which moves it to the archive if there is one.
//! - [`Executor::stop_all`] stops every task. Dropping the executor stops none.
//!
//! # Modules
//!
//! The code runs in three processes, all started from the `rialtod` binary. The three process modules do not import each
//! other. The task directory, the image store and the task network are crates of their own.
//!
//! | Module | Runs in | Purpose |
//! |---|---|---|
//! | `oci` | shim | Creates the container; `enter` shares its limits, filters and init loop |
//! | `shim` | `rialtod shim` | Owns one container; see [`shim_main`]. A fork server starts these processes |
//! | `enter` | `rialtod enter` | Serves one exec or copy session; see [`enter_main`] |
//! | `daemon` | daemon | Supervises shims; implements [`Executor`] |
//! | `start_fault` | shim, daemon | Tells a machine's faults from a task's own |
//! | `released` | daemon | Implements the released form of the driver's port for tasks |
//!
//! # Files in `DATA/executor`
//!
//! | Path | Content |
//! |---|---|
//! | `tasks/CLAIM/` | The plan, state, log and control socket of one task |
//! | `tasks/trial-ID/` | The files of a test container, while it runs |
//! | `volumes/ID/` | The anonymous volumes of one replica |
//! | `images/` | The image store |
//! | `etc/` | The copy of the host's `/etc` for tasks of the image `host` |
//! | `bench/` | An empty mount point for each shim's private staging directory |
//!
//! # Invariants
//!
//! - The daemon never creates a container, because libcontainer forks and changes the working directory.

mod daemon;
mod enter;
mod oci;
mod released;
mod shim;
mod start_fault;

pub use daemon::block_volumes::BlockVolumes;
pub use daemon::config::{Config, HostResources, Unseal};
pub use daemon::messages::{Command, ExecutorEvent};
pub use daemon::sessions::Sessions;
pub use daemon::stats::Usage;
pub use daemon::stats::UsageSample;
pub use daemon::workload::{WorkloadApi, WorkloadSocket};
pub use daemon::{Executor, deadlines, logs};
pub use enter::enter_main;
pub use shim::shim_main;
