//! Arguments of the commands that show an app's tasks and their output.

use clap::Args as Group;

use crate::human;

/// List the tasks that run, wait or have failed.
#[derive(Debug, Group)]
#[command(
    alias = "ls",
    after_help = "\
Examples:
  rialto ps                 # the app of the Compose file here, or else all apps
  rialto ps web db          # two services of that file
  rialto ps shop            # one app
  rialto ps shop.web -a     # one service, with its history
  rialto ps --watch shop    # refresh until Ctrl-C
  rialto ps -o json         # for scripts

The table leaves out tasks that were replaced, were stopped or have succeeded. It shows a build or
a system task only if it waits or has failed. A name without such tasks shows how its last ones ended.

JSON has the live tasks and the last 100 finished ones. Without a name, it has those of all apps,
also in a project's directory."
)]
pub struct Ps {
    /// Show only these apps, services or tasks.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub names: Vec<String>,
    /// Also show builds, system tasks and all finished tasks that are retained (for one hour).
    #[arg(short, long)]
    pub all: bool,
    /// Show all apps of every namespace that you have access to.
    #[arg(short = 'A', long, conflicts_with = "names")]
    pub all_namespaces: bool,
    /// Refresh the list on every event, until Ctrl-C.
    #[arg(short, long)]
    pub watch: bool,
}

/// Print the output of tasks, services or apps.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto logs                        # the app of the Compose file in the current directory
  rialto logs web worker             # two services of that file
  rialto logs shop.web.1             # one task
  rialto logs -f shop.web            # follow all tasks of a service
  rialto logs --tail 20 shop         # the last 20 lines of each task
  rialto logs --since 10m -t shop    # the last ten minutes, with timestamps
  rialto logs --previous shop.web.1  # the attempt before the last restart
  rialto logs --since 2026-11-22T10:00:00Z --until 2026-11-22T10:05:00Z shop
  rialto logs -i --grep 'timeout|refused' shop  # search a week of output on all machines

Past output of several tasks is merged by timestamp. With `-f`, new output is printed as it arrives.
With `--all`, `--grep`, `--since` or `--until`, the output includes earlier attempts, replaced
tasks and removed apps. With `-f` or `--previous`, `--grep` filters what they would print.")]
pub struct Logs {
    /// Keep printing new output while the tasks run.
    #[arg(short, long)]
    pub follow: bool,
    /// Show the attempt before the current one, such as one that crashed.
    #[arg(short, long, conflicts_with = "follow")]
    pub previous: bool,
    /// Show all output that the machines have kept, including that of replaced tasks.
    #[arg(short, long, conflicts_with_all = ["follow", "previous"])]
    pub all: bool,
    /// Show only the lines that match this regular expression.
    #[arg(short, long, value_name = "PATTERN", allow_hyphen_values = true)]
    pub grep: Option<String>,
    /// Let `--grep` ignore case.
    #[arg(short, long, requires = "grep")]
    pub ignore_case: bool,
    /// Start this many lines before the end of each task's output.
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<u32>,
    /// Show output from this time on: an age such as `10m`, RFC 3339 or Unix seconds.
    #[arg(long, value_name = "TIME", value_parser = human::moment)]
    pub since: Option<human::Moment>,
    /// Show output before this time: an age such as `10m`, RFC 3339 or Unix seconds.
    #[arg(long, value_name = "TIME", value_parser = human::moment)]
    pub until: Option<human::Moment>,
    /// Prefix each line with its timestamp.
    #[arg(short, long)]
    pub timestamps: bool,
    /// Apps, services or tasks [default: the app of the Compose file here].
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub names: Vec<String>,
}
