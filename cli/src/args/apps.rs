//! Arguments of the commands that deploy apps from Compose files and wait for them.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args as Group, ValueEnum};

use super::app;
use super::changes::app_to_remove;
use crate::human;

/// The Compose files of an app and the options for loading them.
#[derive(Clone, Debug, Default, Group)]
pub struct AppFiles {
    /// Compose file, or `-` for stdin; repeat to override earlier files.
    ///
    /// The default is the files in `COMPOSE_FILE`. Without that variable, it is the first of `compose.yaml`,
    /// `compose.yml`, `docker-compose.yml` and `docker-compose.yaml` in the current directory or the nearest one above it,
    /// plus an override file and `compose.rialto.yaml` if they exist.
    #[arg(short, long, value_name = "FILE", action = ArgAction::Append)]
    pub file: Vec<PathBuf>,
    /// Name of the app.
    ///
    /// The default is `COMPOSE_PROJECT_NAME`, then the file's `name:`, then the name of the file's directory converted
    /// to a DNS label.
    #[arg(long, value_name = "NAME", value_parser = app)]
    pub app: Option<String>,
    /// Also run the services of this profile; `*` selects all [default: `COMPOSE_PROFILES`].
    #[arg(long, value_name = "NAME", action = ArgAction::Append)]
    pub profile: Vec<String>,
    /// Read variables from this file instead of the `.env` next to the Compose file.
    #[arg(long, value_name = "FILE", action = ArgAction::Append)]
    pub env_file: Vec<PathBuf>,
    /// Treat warnings about the file as errors.
    #[arg(long)]
    pub strict: bool,
}

/// Create or update an app from its Compose file.
#[derive(Debug, Group)]
#[command(
    alias = "up",
    after_help = "\
Examples:
  rialto deploy                              # the Compose file in the current directory
  rialto deploy -f shop.yaml --app shop
  rialto deploy -f base.yaml -f more.yaml    # the second file overrides the first
  rialto deploy web worker                   # only these services
  rialto deploy --profile debug
  generate | rialto deploy -f - --app shop --detach

On a terminal, the command shows the plan and asks for confirmation, unless nothing changes. It
then waits until every replica has stayed ready for update_config.monitor, by default 5 s. Without
update_config, a passing health check is enough. With canaries, it waits only for the canaries.

The exit code is 1 if the change fails, or is rolled back, superseded, cancelled or paused. It is 6
on timeout, and 7 if no known machine could ever run the app. A deploy that is refused changes
nothing."
)]
pub struct Deploy {
    /// Update only these services, and create those that they depend on [default: all].
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
    #[command(flatten)]
    pub files: AppFiles,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Deploy although the app loses the mirrors, backups, drills or routes from `compose.rialto.yaml`.
    #[arg(long)]
    pub drop_protection: bool,
    /// Do not wait for the app to run.
    #[arg(short, long)]
    pub detach: bool,
    /// Resolve image tags again instead of keeping the digests that the app already uses.
    #[arg(long)]
    pub resolve: bool,
    /// Build every service that has `build`, even if its `image` is available.
    #[arg(long, conflicts_with = "no_build")]
    pub build: bool,
    /// Build nothing; services keep the images that an earlier deploy built.
    #[arg(long)]
    pub no_build: bool,
    /// Show values that look like credentials in the plan instead of masking them.
    #[arg(long)]
    pub show_secrets: bool,
    /// Maximum time to wait; the cluster keeps trying afterwards.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = human::duration)]
    pub timeout: Duration,
}

/// Show the changes that a deploy would make.
#[derive(Debug, Group)]
#[command(
    alias = "diff",
    after_help = "\
Examples:
  rialto plan                           # compare the Compose file here with the deployed app
  rialto plan -f shop.yaml -o json
  rialto plan --offline -f shop.yaml    # validate the file without a peer
  rialto plan --offline --strict        # also reject keys that would be ignored

The plan marks each service and field as created (`+`), changed (`~`) or removed (`-`), and counts
the tasks that restart, start and stop. With `-o json`, the field `app` holds the app after
variables, overrides and `extends` have been applied.

If the peer would refuse the deploy, the command shows the plan and then fails as the deploy would.

An invalid file gives exit code 4, with the line, column and cause of each error. With `-o json`,
stdout then holds `mistakes`, a list of `{file, line, column, key, message, hint}`."
)]
pub struct Plan {
    /// Plan a deploy of only these services [default: all].
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
    #[command(flatten)]
    pub files: AppFiles,
    /// Validate the file without contacting a peer.
    ///
    /// Settings that a machine has to allow are reported as warnings.
    #[arg(long)]
    pub offline: bool,
    /// Resolve image tags again, like `deploy --resolve`.
    #[arg(long)]
    pub resolve: bool,
    /// Show values that look like credentials in the plan instead of masking them.
    #[arg(long)]
    pub show_secrets: bool,
}

/// Print an app's Compose files as one file.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto config                              # the files that a deploy would read here
  rialto config -f base.yaml -f more.yaml
  rialto config --profile debug >whole.yaml

The command needs no peer. It resolves overrides, `include`, `extends`, profiles, variables and
`env_file`. Saved beside the first Compose file, the output deploys the same app.

The output has the values of variables, which may be passwords. It names the source of each secret,
and never has its content.")]
pub struct Config {
    #[command(flatten)]
    pub files: AppFiles,
}

/// Remove an app, by default the one in the local Compose file.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto down               # the app of the Compose file in the current directory
  rialto down shop --yes    # same as rialto rm shop --yes")]
pub struct Down {
    /// Apps to remove [default: the app of the Compose file].
    #[arg(value_name = "APP", value_parser = app_to_remove)]
    pub apps: Vec<String>,
    #[command(flatten)]
    pub files: AppFiles,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}

/// Restart the tasks of apps or services, or single tasks.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto restart web worker    # two services of the Compose file in the current directory
  rialto restart shop          # every service
  rialto restart shop.web.2    # one task, which may start on another machine
  rialto restart shop --detach

A service is restarted by a rollout, as if it had been changed. The command waits until the new
tasks are ready. A job's task that has ended runs again alone.

With several names, a wrong one restarts nothing. Services restart side by side, and single tasks
one after another. The exit code is 0 only if every restart succeeds, and `-o json` prints a list.")]
pub struct Restart {
    /// Apps, services or tasks, or the claim ID of one copy of a task [default: the app of the Compose file here].
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub names: Vec<String>,
    /// Do not wait for the new tasks to run.
    #[arg(short, long)]
    pub detach: bool,
    /// Maximum time to wait; the cluster keeps trying afterwards.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = human::duration)]
    pub timeout: Duration,
}

/// Start an app or a service again after `stop`.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto start shop        # every stopped service of the app
  rialto start shop.web

Each service gets the replicas that it had before, and its schedule or autoscaling resumes. A service
that was scaled to 0 before the stop starts only if you name it. The command waits until the tasks
are ready.")]
pub struct Start {
    /// Apps or services to start [default: the app of the Compose file in the current directory].
    #[arg(value_name = "APP[.SERVICE]")]
    pub names: Vec<String>,
    /// Do not wait for the tasks to run.
    #[arg(short, long)]
    pub detach: bool,
    /// Maximum time to wait; the cluster keeps trying afterwards.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = human::duration)]
    pub timeout: Duration,
}

/// Wait until an app, service or task is running or finished.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto wait shop                           # until every replica is running
  rialto wait shop.web                       # the same for one service
  rialto wait shop.web.1 --until finished    # until one task has finished
  rialto wait job --timeout 1h               # until an app of batch services has finished
  rialto wait shop --change 5f3a09c2d1       # until a change has its result

The exit code is 6 on timeout. It is 1 if a job's latest run has failed or was cancelled, if the
named task failed instead of running, or if a service depends on a job that has failed. With
--change, the exit code is that of the command that made the change.")]
pub struct Wait {
    /// App, service, run or task.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]", required_unless_present = "change")]
    pub name: Option<String>,
    /// Wait for the result of this change; with APP, the ID's last digits are enough.
    #[arg(long, value_name = "ID", conflicts_with = "until")]
    pub change: Option<String>,
    /// State to wait for [default: finished for batch services, otherwise running].
    #[arg(long, value_enum)]
    pub until: Option<Until>,
    /// Maximum time to wait; the cluster keeps trying afterwards.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = human::duration)]
    pub timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Until {
    Running,
    Finished,
}
