//! Arguments of `rialto token` and `rialto whoami`.

use std::time::Duration;

use clap::{Args as Group, Subcommand};
use rialto_protocol::model::access::Role;

use crate::human;

/// Create, list and revoke users' API tokens.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto token create --user ada --namespace shop --role deployer
  rialto token ls
  rialto token rm 5c1e0a77b3d2")]
pub enum Token {
    Create(TokenCreate),
    /// List the tokens that you manage, without their text.
    #[command(alias = "list", after_help = "Examples:\n  rialto token ls\n  rialto token ls --namespace shop -a")]
    Ls {
        /// Include revoked and recently expired tokens.
        #[arg(short, long)]
        all: bool,
    },
    /// Revoke tokens, and all tokens that were created with them.
    #[command(
        name = "rm",
        alias = "revoke",
        after_help = "\
Examples:
  rialto token rm 5c1e0a77b3d2
  rialto token rm \"$TOKEN\"

Each peer refuses the token, and ends its open streams and sessions, when the revocation reaches it."
    )]
    Revoke {
        /// IDs from `rialto token ls`, or tokens.
        #[arg(value_name = "ID|TOKEN", required = true)]
        tokens: Vec<String>,
    },
}

/// Create a token and print it.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto token create --user ada --namespace shop --role deployer
  rialto token create --user audit --namespace shop,billing --role viewer --ttl 12h
  rialto token create --user grace --cluster-admin

The token is shown only once. Its user puts it in RIALTO_API_TOKEN. It becomes invalid if the
machine that signed it is removed. A token that you create with another token ends with that one.")]
pub struct TokenCreate {
    /// User name that history and events record.
    #[arg(long, value_name = "NAME")]
    pub user: String,
    /// Namespaces of the token; repeat the flag or separate them with commas [default: the selected one].
    // The field has the name of the global flag, which it replaces for this command.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub namespace: Vec<String>,
    /// A viewer reads, a deployer also changes apps and enters tasks, and an admin also manages tokens.
    #[arg(long, value_name = "viewer|deployer|admin", required_unless_present = "cluster_admin")]
    pub role: Option<Role>,
    /// Allow everything, in all namespaces and on all machines.
    #[arg(long, conflicts_with_all = ["role", "namespace"])]
    pub cluster_admin: bool,
    /// Time until the token expires.
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = human::duration)]
    pub ttl: Duration,
    /// Print a connect string for `rialto context create` instead of only the token.
    #[arg(long)]
    pub connect_string: bool,
}

/// Show your user name, role and namespaces.
#[derive(Debug, Group)]
#[command(after_help = "Example:\n  rialto whoami")]
pub struct Whoami {}
