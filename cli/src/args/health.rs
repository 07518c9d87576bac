//! Arguments of the commands that report on the peer and its cluster.

use clap::Args as Group;

/// Show a summary of the cluster as the peer sees it.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto status
  rialto status --watch
  rialto status -o json")]
pub struct Status {
    /// Refresh the output on every event, until Ctrl-C.
    #[arg(short, long)]
    pub watch: bool,
}

/// Show the events of an app or of the connected peer.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto events shop           # changes, placements, exits, missed runs and duplicates
  rialto events shop -f
  rialto events shop.web.1     # one task
  rialto events                # everything that the connected peer has seen
  rialto events -f
  rialto events --after 120    # events after the one with ID 120

For an app, the list holds the last 100 events that each peer recorded. Without an app, it holds
only the connected peer's events since its start.")]
pub struct Events {
    /// Show only this app, service or task.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub name: Option<String>,
    /// Keep printing new events, until Ctrl-C.
    #[arg(short, long)]
    pub follow: bool,
    /// Start after this event ID.
    ///
    /// For an app, pass the `next` field of the last event that you received with `-o json`.
    #[arg(long, value_name = "ID")]
    pub after: Option<String>,
}

/// Check the peer's machine, and test the cluster's network with probe tasks.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto doctor
  rialto doctor -o json
  sudo rialto doctor --fix

The exit code is 1 if a check fails.")]
pub struct Doctor {
    /// Show the commands that open this machine's firewall, run them, and test again.
    #[arg(long)]
    pub fix: bool,
    /// Do not ask for confirmation. Without a terminal, `--fix` needs this flag.
    #[arg(short, long, requires = "fix")]
    pub yes: bool,
    /// Check only the peer's machine, and start no probe.
    #[arg(long, conflicts_with = "fix")]
    pub no_probe: bool,
    /// List only the peer's background workers, with the last success and error of each.
    #[arg(long, conflicts_with = "fix")]
    pub workers: bool,
}

/// Print the versions of this program and of the peer.
#[derive(Debug, Group)]
#[command(after_help = "Example:\n  rialto version -o json")]
pub struct Version {}
