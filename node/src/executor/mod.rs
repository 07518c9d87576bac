//! Runs tasks in containers.
//!
//! Each container belongs to a *shim*: a small process that keeps running when the daemon stops. The daemon never calls
//! the container library itself.
//!
//! # Usage
//!
//! [`Executor::container`] creates the executor and adopts the tasks of earlier runs. [`Executor::null`] creates one
//! that only simulates tasks. [`probe()`] checks whether this process can run containers.
//!
//! [`Executor::order`] submits a [`Command`] without waiting, and repeating a command is harmless. The executor reports
//! [`ExecutorEvent`]s: first the adopted tasks, then [`ExecutorEvent::Found`], then every change.
//!
//! - `Start` for a known task, or `Stop` for an ended one, repeats the task's last report.
//! - `Stop` for an unknown task reports `Failed`.
//! - An ended task keeps its log until `Forget`.
//! - [`Executor::stop_all`] stops every task. Dropping the executor stops none.
//!
//! # Modules
//!
//! The code runs in three processes, all started from the `rialtod` binary. Each module imports only modules that are
//! listed above it, and the three process modules do not import each other.
//!
//! | Module | Runs in | Purpose |
//! |---|---|---|
//! | `sys` | all | Linux interfaces: cgroups, pidfds, extended attributes |
//! | `task` | all | The task directory, control protocol, log format, mounts and users |
//! | [`images`] | daemon | The image store; `enter` shares its tar reader |
//! | [`network`] | daemon | Namespaces, routes, firewall rules and published ports |
//! | `transfer` | daemon | Copies a volume to another machine |
//! | `oci` | shim | Creates the container; `enter` shares its limits, filters and init loop |
//! | `shim` | `rialtod shim` | Owns one container; see [`shim_main`]. A fork server starts these processes |
//! | `enter` | `rialtod enter` | Serves one exec or copy session; see [`enter_main`] |
//! | `daemon` | daemon | Supervises shims; implements [`Executor`] |
//!
//! # Files in `DATA/executor`
//!
//! | Path | Content |
//! |---|---|
//! | `tasks/CLAIM/` | The plan, state, log and control socket of one task |
//! | `images/` | The image store |
//! | `etc/` | The copy of the host's `/etc` for tasks of the image `host` |
//! | `bench/` | An empty mount point for each shim's private staging directory |

mod daemon;
mod enter;
pub mod images;
pub mod network;
mod oci;
mod shim;
mod sys;
mod task;
pub(crate) mod transfer;

pub use daemon::config::{Config, HostResources, Unseal};
pub use daemon::messages::{Command, ExecutorEvent};
pub use daemon::sessions::Sessions;
pub use daemon::stats::Usage;
pub(crate) use daemon::stats::UsageSample;
pub(crate) use daemon::workload::{WorkloadApi, WorkloadSocket};
pub use daemon::{Executor, deadlines, logs};
pub use enter::enter_main;
pub use shim::shim_main;
pub(crate) use sys::delegation::parent_cgroup;
pub(crate) use sys::kernel::check_kernel;
pub use sys::probe::probe;
pub(crate) use sys::process;
pub use task::cdi::CdiGpus;
pub(crate) use task::cdi::DIRECTORIES as CDI_DIRECTORIES;
pub(crate) use task::host_image::exposed_directory;
pub(crate) use task::volumes::VolumeStore;
pub use task::{devices, userns};

// Names of release 0.1.0.
#[doc(hidden)]
pub use self::{Command as Order, ExecutorEvent as Told, HostResources as Provisions};
