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
    /// Show or change the cluster's settings for routes.
    #[command(after_help = "Examples:\n  rialto route config\n  rialto route config --domain apps.example.com")]
    Config(RouteConfig),
}

#[derive(Debug, clap::Args)]
pub struct RouteConfig {
    /// Cluster domain, below which `routes: [auto]` gets its name; `none` removes it.
    #[arg(long, value_name = "DOMAIN")]
    pub domain: Option<String>,
    /// Addresses and ranges of the proxies whose `X-Forwarded-*` headers are trusted, or `none`.
    #[arg(long, value_name = "CIDR,…", value_delimiter = ',')]
    pub trust: Option<Vec<String>>,
    /// Log every request.
    #[arg(long)]
    pub access_log: bool,
    /// Log no request; this is the initial setting.
    #[arg(long, conflicts_with = "access_log")]
    pub no_access_log: bool,
}
