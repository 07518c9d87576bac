//! Arguments of `rialto rollout` and `rialto job`.

use clap::{Args as Group, Subcommand};

/// Show, pause, resume, promote or roll back a rolling update.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto rollout status shop
  rialto rollout status --watch shop    # refresh until Ctrl-C
  rialto rollout pause shop.web
  rialto rollout resume shop.web        # continue after a pause or a failure
  rialto rollout promote shop.web       # continue past the canaries (x-rialto.canary)
  rialto rollout rollback shop.web      # return to the previous revision")]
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
    /// Return a service to its previous revision.
    #[command(after_help = "Example:\n  rialto rollout rollback shop.web")]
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
  rialto job dispatch shop.report")]
pub enum Job {
    /// List the scheduled services with their last result and next run.
    #[command(visible_alias = "list", after_help = "Examples:\n  rialto job ls\n  rialto job ls shop -o json")]
    Ls {
        /// Show only this app or service.
        #[arg(value_name = "APP[.SERVICE]")]
        name: Option<String>,
    },
    /// Run a batch or scheduled service once, now.
    #[command(after_help = "Example:\n  rialto job dispatch shop.report")]
    Dispatch(Dispatch),
}

#[derive(Debug, Group)]
pub struct Dispatch {
    /// Service to run.
    #[arg(value_name = "APP.SERVICE")]
    pub name: String,
}
