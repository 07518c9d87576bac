//! Arguments of `rialto sso` and `rialto context login`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args as Group, Subcommand};
use rialto_protocol::model::access::Role;

use crate::human;

/// Let people and CI jobs sign in through OpenID Connect.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto sso create corp --issuer https://id.example.org --client-id rialto
  rialto sso rule create corp --group developers --namespace shop --role deployer
  rialto sso ls")]
pub enum Sso {
    Create(AddProvider),
    /// Same as `rialto sso create`.
    #[command(hide = true, mut_arg("replace", |flag| flag.short('f').long("force")))]
    Add(AddProvider),
    /// List the identity providers.
    #[command(alias = "list", after_help = "Example:\n  rialto sso ls")]
    Ls,
    /// Remove a provider and its rules, and revoke its tokens.
    #[command(after_help = "Example:\n  rialto sso rm corp")]
    Rm {
        /// Name of the provider.
        name: String,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    #[command(subcommand)]
    Rule(SsoRule),
}

/// Register an identity provider.
#[derive(Debug, Group)]
#[command(group(ArgGroup::new("users").required(true).args(["client_id", "audience"])), after_help = "\
Examples:
  rialto sso create corp --issuer https://id.example.org --client-id rialto --client-secret-stdin <secret
  rialto sso create github --issuer https://token.actions.githubusercontent.com --audience rialto.example.org

At a provider for people, register the redirect URIs http://127.0.0.1:7419/callback and
https://HOST:PORT/ui/callback, for each address of the dashboard. Nobody has access until you add a rule.")]
pub struct AddProvider {
    /// Name of the provider.
    pub name: String,
    /// URL of the provider, exactly as in the claim `iss` of its tokens.
    #[arg(long, value_name = "URL")]
    pub issuer: String,
    /// Let people sign in, with this client ID.
    #[arg(long, value_name = "ID")]
    pub client_id: Option<String>,
    /// Read the client's secret from stdin.
    #[arg(long, conflicts_with = "audience")]
    pub client_secret_stdin: bool,
    /// Scopes to request besides `openid` [default: profile, email, and groups if the provider offers it].
    #[arg(long = "scope", value_name = "NAME", value_delimiter = ',', conflicts_with = "audience")]
    pub scopes: Vec<String>,
    /// Accept addresses that the provider has not verified. Use it only if users cannot change their addresses.
    #[arg(long)]
    pub trust_email: bool,
    /// Let the CLI use `localhost` in its redirect URI, for a provider that refuses 127.0.0.1.
    #[arg(long, conflicts_with = "audience")]
    pub redirect_localhost: bool,
    /// Let CI jobs exchange identity tokens that have this audience.
    #[arg(long, value_name = "TEXT")]
    pub audience: Option<String>,
    /// PEM file with a private authority for the provider's certificate.
    #[arg(long = "ca", alias = "root", value_name = "FILE")]
    pub root: Option<PathBuf>,
    /// Lifetime of the resulting tokens, at most 24h [default: 8h for people, 1h for CI jobs].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub ttl: Option<Duration>,
    /// Replace the settings of a provider with this name. It keeps its rules, and its secret unless you give one.
    #[arg(long)]
    pub replace: bool,
}

/// Manage the rules that give roles to a provider's users.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:\n  rialto sso rule create corp --group ops --cluster-admin\n  rialto sso rule ls")]
pub enum SsoRule {
    #[command(name = "create", alias = "add")]
    Add(AddRule),
    /// List the rules of all providers.
    #[command(alias = "list", after_help = "Example:\n  rialto sso rule ls")]
    Ls,
    /// Remove a rule, and revoke the tokens that it may have given.
    #[command(after_help = "Example:\n  rialto sso rule rm 5c1e0a77b3d2")]
    Rm {
        /// ID from `rialto sso rule ls`.
        id: String,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
}

/// Give a role to the identities that have all the given claims.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto sso rule create corp --group developers --namespace shop,blog --role deployer
  rialto sso rule create google --claim hd=example.org --namespace shop --role viewer
  rialto sso rule create github --claim repository=acme/shop --claim ref=refs/heads/main --role deployer")]
pub struct AddRule {
    /// Name of the provider.
    pub provider: String,
    /// Require this group; short for `--claim groups=NAME`.
    #[arg(long, value_name = "NAME", required_unless_present = "claims")]
    pub group: Option<String>,
    /// Require a claim with this value, in which `*` stands for any text; may be repeated.
    #[arg(long = "claim", value_name = "NAME=VALUE", value_parser = claim)]
    pub claims: Vec<(String, String)>,
    /// Namespaces of the role; repeat the flag or separate them with commas [default: the selected one].
    // The field has the name of the global flag, which it replaces for this command.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub namespace: Vec<String>,
    /// A viewer reads, a deployer also changes apps and enters tasks, and an admin also manages tokens.
    #[arg(long, value_name = "viewer|deployer|admin", required_unless_present = "cluster_admin")]
    pub role: Option<Role>,
    /// Allow everything, in all namespaces and on all machines.
    #[arg(long, conflicts_with_all = ["role", "namespace"])]
    pub cluster_admin: bool,
}

fn claim(text: &str) -> Result<(String, String), String> {
    text.split_once('=').map(|(name, value)| (name.into(), value.into())).ok_or_else(|| "use NAME=VALUE".into())
}

/// Sign in at the cluster's identity provider, and store the token in a context.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto context login prod --api https://10.0.0.1:7443 --api-ca root.pem    # creates the context
  rialto context login                                                        # renews its token
  rialto context login ci --api https://10.0.0.1:7443 --api-ca root.pem --identity-token - <jwt

Without a browser on this machine, open the printed link elsewhere. Then paste the address of the
page that fails to load.")]
pub struct SignIn {
    /// Name of the context [default: the selected one].
    #[arg(value_parser = super::contexts::name)]
    pub name: Option<String>,
    /// Identity provider, if the cluster has several.
    #[arg(long, value_name = "NAME")]
    pub provider: Option<String>,
    /// Role of the token [default: your highest].
    #[arg(long, value_name = "viewer|deployer|admin")]
    pub role: Option<Role>,
    /// Port of 127.0.0.1 to which the provider sends the browser.
    #[arg(long, value_name = "PORT", default_value_t = 7419)]
    pub port: u16,
    /// Print the link without opening a browser.
    #[arg(long)]
    pub no_open: bool,
    /// Exchange this identity token of a CI job, or `-` to read it from stdin.
    #[arg(long, value_name = "JWT", conflicts_with_all = ["provider", "port", "no_open"])]
    pub identity_token: Option<String>,
}
