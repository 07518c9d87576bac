//! Arguments of `rialto rollout` and `rialto job`.

use std::time::Duration;

use clap::{Args as Group, Subcommand};
use rialto_protocol::compose;

use crate::human;


/// Show, pause, resume or promote a rolling update.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto rollout status shop
  rialto rollout status --watch shop    # refresh until Ctrl-C
  rialto rollout pause shop.web
  rialto rollout resume shop.web        # continue after a pause or a failure
  rialto rollout promote shop.web       # continue past the canaries (x-rialto.canary)

`rialto rollback APP.SERVICE` undoes a rollout.")]
pub enum Rollout {
    /// Show the state of each service's latest rollout.
    #[command(after_help = "Example:\n  rialto rollout status shop")]
    Status(RolloutStatus),
    /// Pause a rollout.
    #[command(after_help = "Example:\n  rialto rollout pause shop.web")]
    Pause(RolloutTarget),
    /// Resume a paused or failed rollout.
    #[command(after_help = "\
Example:
  rialto rollout resume shop.web

A paused rollout continues as before. A failed rollout continues and ignores further failures.")]
    Resume(RolloutTarget),
    /// Continue a rollout past its canaries.
    #[command(after_help = "Example:\n  rialto rollout promote shop.web")]
    Promote(RolloutTarget),
    /// Same as `rialto rollback APP.SERVICE`.
    #[command(hide = true)]
    Rollback(RolloutTarget),
}

#[derive(Debug, Group)]
pub struct RolloutTarget {
    /// App or service; the service is required if several are being updated.
    #[arg(value_name = "APP[.SERVICE]")]
    pub name: String,
}

#[derive(Debug, Group)]
pub struct RolloutStatus {
    #[command(flatten)]
    pub target: RolloutTarget,
    /// Refresh the output on every event, until Ctrl-C.
    #[arg(short, long)]
    pub watch: bool,
}

/// List schedules, and run batch and scheduled services on demand.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto job ls
  rialto job run shop.report")]
pub enum Job {
    /// List the scheduled services with their last result and next run, or with `--since` the runs.
    #[command(
        alias = "list",
        after_help = "\
Examples:
  rialto job ls
  rialto job ls shop -o json
  rialto job ls --since 7d               # the current runs, and those of the last week
  rialto job ls --since 30d --user ada"
    )]
    Ls {
        /// Show only this app or service.
        #[arg(value_name = "APP[.SERVICE]")]
        name: Option<String>,
        /// Show every namespace that you have access to.
        #[arg(short = 'A', long, conflicts_with = "name")]
        all_namespaces: bool,
        /// List the current runs, and those that ended from this time on: an age such as `7d`, RFC 3339 or Unix seconds.
        #[arg(long, value_name = "TIME", value_parser = human::moment)]
        since: Option<human::Moment>,
        /// Show only this user's runs.
        #[arg(long, value_name = "NAME", requires = "since")]
        user: Option<String>,
    },
    /// Run a batch or scheduled service once, now.
    #[command(name = "run", alias = "dispatch", after_help = "Example:\n  rialto job run shop.report --wait")]
    Dispatch(Dispatch),
    /// Download the output directories of a run's tasks, from whichever machines ran them.
    #[command(after_help = "Examples:\n  rialto job fetch sweep\n  rialto job fetch sweep.run.7 results")]
    Fetch(super::batch::Fetch),
    /// Delete the output directories of ended tasks before they expire.
    #[command(after_help = "Example:\n  rialto job discard sweep")]
    Discard {
        /// Run or task. An app or a service stands for all its runs.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Cancel a run, or one of its tasks. A schedule goes on.
    #[command(after_help = "Examples:\n  rialto job cancel sweep\n  rialto job cancel etl.transform.3")]
    Cancel(Cancel),
    /// Run the failed and cancelled tasks of a run again, and wait for its result.
    #[command(after_help = "\
Examples:
  rialto job retry sweep --memory 16g
  rialto job retry etl.transform.3 --deadline 2h --detach

Tasks that have succeeded do not run again. A new limit stays the job's until its next deploy.")]
    Retry(Retry),
}

#[derive(Debug, Group)]
pub struct Retry {
    /// Run or task to retry. An app or a service stands for its latest run.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Memory to reserve for each task, which is also the limit, such as `16g`.
    #[arg(long, value_name = "SIZE", value_parser = compose::memory_limit)]
    pub memory: Option<u64>,
    /// Time after which an attempt is stopped and fails.
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub deadline: Option<Duration>,
    /// Do not wait for the result.
    #[arg(short, long)]
    pub detach: bool,
    /// Maximum time to wait; the tasks keep running afterwards [default: no limit].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub timeout: Option<Duration>,
}

#[derive(Debug, Group)]
pub struct Cancel {
    /// Run or task to cancel. An app or a service stands for its unfinished runs.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Do not wait for the tasks to stop.
    #[arg(short, long)]
    pub detach: bool,
    /// Maximum time to wait.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = crate::human::duration)]
    pub timeout: std::time::Duration,
}

#[derive(Debug, Group)]
pub struct Dispatch {
    /// Service to run.
    #[arg(value_name = "APP.SERVICE")]
    pub name: String,
    #[command(flatten)]
    pub waiting: super::Waiting,
}
