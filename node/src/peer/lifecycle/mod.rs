//! The steps of starting and stopping a peer, in order.
//!
//! 1. `membership_file` waits for the data directory of an installed machine, and `data_dir` locks it.
//!    `restore` fills it from a backup if that is requested.
//!    `integrity` verifies and repairs its files.
//! 2. `bootstrap` decides whether to resume, create or join a cluster, and `join` requests admission.
//!    `discovery` finds members at the bootstrap addresses. `task_range` settles the range of task addresses.
//!    `join_only` ends after this step. `remains` ends what an earlier identity has left running.
//! 3. `listeners` binds the API, DNS and etcd sockets.
//! 4. `executor` starts the executor.
//! 5. `shutdown` announces a restart or stops the tasks, and `unmount` then ends the copies of block volumes.
//!    `service_manager` gets the time for that from systemd.
//!
//! `progress` logs a step of the start that takes long. `permissions` sets the umask and the socket's group.
//! `watchdog` lets systemd restart a running peer that hangs.

pub mod bootstrap;
pub mod data_dir;
pub mod discovery;
pub mod executor;
pub mod integrity;
pub mod join;
pub mod join_only;
pub mod listeners;
pub mod membership_file;
pub mod permissions;
pub mod progress;
pub mod remains;
pub mod restore;
mod service_manager;
pub mod shutdown;
pub mod task_range;
pub mod unmount;
pub mod watchdog;
