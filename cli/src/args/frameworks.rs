//! Arguments of `rialto framework`.

use clap::Subcommand;

/// Inspect and remove frameworks: programs that manage their own tasks.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto framework ls
  rialto framework inspect spark
  rialto ps spark")]
pub enum Framework {
    /// List the open frameworks.
    #[command(visible_alias = "list", after_help = "Example:\n  rialto framework ls")]
    Ls,
    /// Show a framework's settings, groups and unacknowledged tasks.
    #[command(after_help = "Example:\n  rialto framework inspect spark")]
    Inspect {
        /// Name of the framework.
        name: String,
    },
    /// Close frameworks and stop their tasks.
    #[command(visible_alias = "remove", after_help = "Example:\n  rialto framework rm spark")]
    Rm {
        /// Names of the frameworks.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
}
