//! The steward's logic, which compares an app's desired state with the claims in the ledger.
//!
//! It is level-triggered: messages only wake it, and each pass starts from the current state.
//!
//! - [`reconcile`]: plans one service. `slot` evaluates each of its slots, and `surplus` the other claims.
//! - [`rollout`]: rolling updates and drains. `readiness` tells which replacements can start.
//! - [`drain`]: the record of a machine's drains.
//! - `judge`: the result of a deploy, a rollback, a restart or a scaling.
//! - `failures` and `unhealthy`: tasks that keep failing or are unhealthy.
//! - `autoscale`: the size of a service, from its CPU use. `resize`: the size of its tasks.
//! - [`cron`] and [`mod@array`]: schedules and job arrays. `overlap`: requested runs of a schedule.
//!   `last_run`: the result of a schedule's latest run.
//! - `run`: the state and the result of a job's run.
//! - `pipeline`: the jobs that a schedule runs after its own.
//! - `backups`: when the backup of a volume is due, retried or overdue.
//! - [`repository`]: which backup is the latest, which ones go, and what a check reads.
//! - `certificates`: the time, the challenge and the machine of the next order for a certificate.
//! - `cluster_backup`: the time and the machine of the cluster's next backup.
//! - [`floating`]: when a machine takes, keeps or gives up a floating address.
//! - [`snapshots`]: when a volume gets its next snapshot, and which ones go.
//! - [`global`] and `gang`: one task per machine, and all-or-nothing placement. `rounds`: gangs that restart together.
//! - `reopen`: the outcomes that no longer count after a change of the restart policy. `retry`: those that a user
//!   has withdrawn.
//! - [`graph`]: dependencies between services. `ordered`: the order in which replicas start.

pub mod array;
pub(crate) mod autoscale;
pub(crate) mod backups;
pub(crate) mod certificates;
pub(crate) mod cluster_backup;
pub mod cron;
pub mod drain;
pub(crate) mod failures;
pub mod floating;
mod gang;
pub mod global;
pub mod graph;
pub(crate) mod judge;
pub(crate) mod last_run;
pub(crate) mod ordered;
pub(crate) mod overlap;
pub(crate) mod pipeline;
pub(crate) mod readiness;
pub mod reconcile;
mod reopen;
pub mod repository;
pub(crate) mod resize;
pub(crate) mod retry;
pub mod rollout;
mod rounds;
pub(crate) mod run;
pub(crate) mod slot;
pub mod snapshots;
mod surplus;
pub(crate) mod unhealthy;
