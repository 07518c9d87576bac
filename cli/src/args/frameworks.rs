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
    #[command(alias = "list", after_help = "Example:\n  rialto framework ls")]
    Ls {
        /// Show the frameworks of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show a framework's settings, groups and unacknowledged tasks.
    #[command(after_help = "Example:\n  rialto framework inspect spark")]
    Inspect {
        /// Name of the framework.
        name: String,
    },
    /// Close frameworks and stop their tasks.
    #[command(alias = "remove", after_help = "Example:\n  rialto framework rm spark")]
    Rm {
        /// Names of the frameworks.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
}
