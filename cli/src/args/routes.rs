//! Arguments of `rialto route`.

use std::path::PathBuf;

use clap::{Args as Group, Subcommand};

/// List routes, and manage their settings and certificates.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto route ls")]
pub enum Route {
    /// List the routes with their certificates and their traffic in the last minute.
    #[command(alias = "list", after_help = "Examples:\n  rialto route ls\n  rialto route ls -A -o json")]
    Ls {
        /// Show the routes of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show the cluster's settings for routes.
    #[command(after_help = "Example:\n  rialto route status")]
    Status,
    /// Change the cluster's settings for routes. Settings that you omit keep their values.
    #[command(alias = "config", after_help = "Example:\n  rialto route update --domain apps.example.com")]
    Update(RouteConfig),
    /// Order certificates from a public authority through ACME.
    #[command(
        args_conflicts_with_subcommands = true,
        mut_args(|flag| flag.hide(true)),
        after_help = "\
Examples:
  rialto route acme enable --directory letsencrypt --contact admin@example.com --agree-terms
  rialto route acme status"
    )]
    Acme(Acme),
    /// Replace certificates from ACME now, each with a new key.
    ///
    /// A certificate serves until its successor exists. It is not revoked.
    #[command(after_help = "Examples:\n  rialto route renew shop.example.com\n  rialto route renew --all")]
    Renew {
        /// Host names of routes.
        #[arg(value_name = "HOST", required_unless_present = "all")]
        hosts: Vec<String>,
        /// Replace all certificates of the namespace.
        #[arg(long, conflicts_with = "hosts")]
        all: bool,
    },
    /// Print the certificate of the cluster's authority for private names.
    ///
    /// The authority signs only names in `.internal`, `.test`, `.localhost` and `.home.arpa`.
    #[command(after_help = "Example:\n  rialto route root > rialto-root.crt")]
    Root,
}

#[derive(Debug, Default, Group)]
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

// The flags are the released spellings of the subcommands.
#[derive(Debug, Group)]
pub struct Acme {
    #[command(subcommand)]
    action: Option<AcmeAction>,
    #[command(flatten)]
    account: AcmeAccount,
    /// Same as `rialto route acme retry`.
    #[arg(long, conflicts_with_all = ["directory", "contact", "agree_terms", "root", "eab_key_id", "disable"])]
    retry: bool,
    /// Same as `rialto route acme disable`.
    #[arg(long, conflicts_with_all = ["directory", "contact", "agree_terms", "root", "eab_key_id"])]
    disable: bool,
}

impl Acme {
    pub fn into_action(self) -> AcmeAction {
        match self.action {
            Some(action) => action,
            None if self.disable => AcmeAction::Disable,
            None if self.retry => AcmeAction::Retry,
            None if self.account.directory.is_some() => AcmeAction::Enable(self.account),
            None => AcmeAction::Status,
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum AcmeAction {
    /// Order and renew the certificates of all routes with public names.
    #[command(
        mut_arg("directory", |directory| directory.required(true)),
        after_help = "Example:\n  rialto route acme enable --directory letsencrypt --contact admin@example.com --agree-terms"
    )]
    Enable(AcmeAccount),
    /// Show the authority, and the challenges that the machines can answer.
    #[command(after_help = "Example:\n  rialto route acme status")]
    Status,
    /// Retry the failed orders now, as far as the rate limits allow.
    #[command(after_help = "Example:\n  rialto route acme retry")]
    Retry,
    /// Stop ordering and renewing certificates, and delete the account's key.
    #[command(after_help = "Example:\n  rialto route acme disable")]
    Disable,
}

#[derive(Debug, Default, Group)]
pub struct AcmeAccount {
    /// URL of the ACME directory, `letsencrypt`, `letsencrypt-staging` or `zerossl`.
    #[arg(long, value_name = "URL", requires = "contact")]
    pub directory: Option<String>,
    /// Email address for the account.
    #[arg(long, value_name = "MAIL", requires = "directory")]
    pub contact: Option<String>,
    /// Agree to the authority's terms of service.
    #[arg(long, requires = "directory")]
    pub agree_terms: bool,
    /// File with the root certificate of a private directory's HTTPS server.
    #[arg(long = "ca", alias = "root", value_name = "FILE", requires = "directory")]
    pub root: Option<PathBuf>,
    /// Key ID for an authority that requires an external account binding.
    #[arg(long, value_name = "ID", requires_all = ["directory", "eab_key_stdin"])]
    pub eab_key_id: Option<String>,
    /// Read the HMAC key of the external account binding from stdin.
    #[arg(long, requires = "eab_key_id")]
    pub eab_key_stdin: bool,
}
