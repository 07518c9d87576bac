//! Arguments of `rialto route`.

use clap::Subcommand;

/// List routes, and manage their settings and certificates.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto route ls")]
pub enum Route {
    /// List the routes with their certificates and their traffic in the last minute.
    #[command(visible_alias = "list", after_help = "Examples:\n  rialto route ls\n  rialto route ls -A -o json")]
    Ls {
        /// Show the routes of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
}
