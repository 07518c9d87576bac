//! Arguments of the commands that show usage and recommend reservations, and that explain, simulate and rebalance placement.

use std::path::PathBuf;

use clap::{ArgAction, Args as Group, Subcommand, ValueEnum};

/// Show each namespace's allocation, measured use, quota and share.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto usage                    # every namespace that you may see
  rialto usage --namespace lab
  rialto usage -o json
  rialto usage --since 30d --by user

ALLOCATED is what the tasks have reserved, and USED is what their machines measure. SHARE is the
allocation as a part of the cluster; * marks the dominant share. Machines that give no measurement
are named on stderr.")]
pub struct Usage {
    /// Show the reserved CPU, memory and GPU hours from this time on: an age such as `30d`, RFC 3339 or Unix seconds.
    #[arg(long, value_name = "TIME", value_parser = crate::human::moment)]
    pub since: Option<crate::human::Moment>,
    /// Sum the hours of each user or of each namespace [default: each user in each namespace].
    #[arg(long, value_enum, requires = "since")]
    pub by: Option<HoursBy>,
}

/// How `rialto usage` groups hours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum HoursBy {
    User,
    Namespace,
}

/// Recommend reservations from measured use.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto advise                              # every service of the namespace
  rialto advise shop --patch > sizes.yaml    # then deploy with -f compose.yaml -f sizes.yaml
  rialto advise --trace usage.csv -o json    # needs no cluster

Amounts are those of one task. USED is the week's peak for memory, and the use at busy times for
CPU. A recommendation is provisional, with wider margins, until the service has run for a day.")]
pub struct Advise {
    /// App to advise on [default: all apps of the namespace].
    pub app: Option<String>,
    /// Print a Compose override file that applies the recommendations.
    #[arg(long)]
    pub patch: bool,
    /// Score the recommendation on recorded use.
    ///
    /// Each row of the file has a job's ID, `cpu` or `memory`, and the mean use in each five minutes as a percentage
    /// of the job's reservation. The file is CSV as spreadsheets save it, with commas, semicolons or tabs.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["app", "patch"])]
    pub trace: Option<PathBuf>,
}

/// Explain why tasks are pending.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto explain shop          # every service of an app
  rialto explain shop.web      # one service
  rialto explain shop.web.3    # one task
  rialto explain shop -o json

The app's steward reports why each machine declined the tasks. If the steward is unreachable, the
connected peer reports from its own copy of the ledger.")]
pub struct Explain {
    /// App, service or task.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub name: String,
}

/// Simulate machine failures, deploys or new machines.
#[derive(Debug, Group)]
#[command(
    group = clap::ArgGroup::new("questions").multiple(true).required(true).args(["lose", "lose_site", "deploy", "add"]),
    after_help = "\
Examples:
  rialto simulate --lose m3                       # which tasks move or stay pending, and how soon
  rialto simulate --lose m2 m3                    # lose both at once
  rialto simulate --lose-site home                # lose all machines of a site
  rialto simulate --deploy shop.yaml --lose m3    # whether the app fits and survives the loss
  rialto simulate --deploy big.yaml --add 2 --like m1
  rialto simulate --lose m3 -o json

The command copies the ledger and runs the scheduler of every machine in a local simulation. It
does not change the cluster. At one simulated moment, new machines join, then apps are deployed,
then machines are lost. Running tasks are assumed to keep running."
)]
pub struct Foresee {
    /// Simulate a power loss of these machines.
    #[arg(long, value_name = "MACHINE", num_args = 1.., action = ArgAction::Append)]
    pub lose: Vec<String>,
    /// Simulate a power loss of all machines of these sites.
    #[arg(long, value_name = "SITE", num_args = 1.., action = ArgAction::Append)]
    pub lose_site: Vec<String>,
    /// Simulate a deploy of this Compose file.
    #[arg(long, value_name = "FILE", action = ArgAction::Append)]
    pub deploy: Vec<PathBuf>,
    /// Simulate N new machines, 1 to 200; each `--add` needs its own `--like`.
    #[arg(long, value_name = "N", action = ArgAction::Append, requires = "like", value_parser = clap::value_parser!(u16).range(1..=200))]
    pub add: Vec<u16>,
    /// Machine whose CPUs, memory, other resources and labels the new machines copy.
    #[arg(long, value_name = "MACHINE", action = ArgAction::Append, requires = "add")]
    pub like: Vec<String>,
    /// Random seed of the simulation.
    ///
    /// The same ledger and seed give the same result. Another seed may choose differently between equally good
    /// machines.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// Show what the loss of any one machine or rack would leave down.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto forecast status     # the answer that rialto status shows too
  rialto forecast disable

One peer simulates each loss after the cluster has changed. A cluster administrator sees all
namespaces, and other users see their own.")]
pub struct Forecast {
    #[command(subcommand)]
    action: Option<ForecastAction>,
    /// The released spelling of the subcommands.
    #[arg(hide = true, value_name = "MODE", value_parser = ["on", "off", "auto"])]
    mode: Option<String>,
}

impl Forecast {
    pub fn into_action(self) -> ForecastAction {
        self.action.unwrap_or(match self.mode.as_deref() {
            None => ForecastAction::Status,
            Some("off") => ForecastAction::Disable,
            Some(mode) => ForecastAction::Enable { auto: mode == "auto" },
        })
    }
}

#[derive(Debug, Subcommand)]
pub enum ForecastAction {
    /// Show the result of the latest checks.
    #[command(after_help = "Example:\n  rialto forecast status -o json")]
    Status,
    /// Run the checks in a cluster of any size.
    #[command(after_help = "Examples:\n  rialto forecast enable\n  rialto forecast enable --auto")]
    Enable {
        /// Run them only while the cluster has up to 50 machines; this is the initial setting.
        #[arg(long)]
        auto: bool,
    },
    /// Stop the checks in the whole cluster.
    #[command(after_help = "Example:\n  rialto forecast disable")]
    Disable,
}

/// Move tasks to even out load or to free whole GPUs.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto rebalance --dry-run    # show the moves and the resulting load
  rialto rebalance              # move tasks, one per app at a time

A task moves only if the gain exceeds the cost of a restart. The GAIN column shows the net gain, in
thousandths of a machine or of a GPU. The replacement starts before the old task stops; if it does
not fit, the task stays. Batch tasks are never moved.

The command also spreads the primaries of mirrors. Their tasks pause for the switchover.")]
pub struct Rebalance {
    /// Show the moves without making them.
    #[arg(long)]
    pub dry_run: bool,
}
