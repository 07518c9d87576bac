//! The arguments of `rialto ui`.

use clap::Args as Group;

/// Open the dashboard in a browser, signed in.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto ui
  rialto ui --namespace team-a
  rialto ui --no-open --port 7480    # on a server, behind ssh -L 7480:127.0.0.1:7480

The command serves the dashboard on 127.0.0.1 with your credentials, until Ctrl-C. The link that it
prints signs in one browser and expires after 15 minutes.")]
pub struct Ui {
    /// Listen on this port [default: a free port].
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// Only print the link.
    #[arg(long)]
    pub no_open: bool,
}
