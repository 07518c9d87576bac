//! Arguments of `rialto context`.

use std::path::PathBuf;

use clap::{Args as Group, Subcommand};

/// Manage connections to clusters over SSH or TLS.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto context create prod ssh://root@m1 ssh://root@m2
  rialto context create prod -    # paste a connect string
  rialto --context prod ps

A command connects as the first of these selects: `--context`, `--api` or `--socket`; RIALTO_CONTEXT;
RIALTO_API; RIALTO_SOCKET; the current context; the local peer.")]
pub enum Context {
    /// Store SSH addresses or a connect string under a name.
    #[command(after_help = "\
Examples:
  rialto context create prod ssh://root@m1 ssh://root@m2 ssh://admin@m3:2222
  rialto context create prod rialto-connect1.…
  rialto context create prod - <connect-string    # keeps the token out of the shell's history

An SSH context uses your `ssh` and its configuration, and needs no token. Its user must be root or
in the group `rialto`. Commands move to the next address when a machine is dead.

On a machine without a local peer, the first context becomes the current one.")]
    Create(NewContext),
    /// Same as `rialto context create`.
    #[command(hide = true, mut_arg("replace", |flag| flag.short('f').long("force")))]
    Add(NewContext),
    Login(super::SignIn),
    /// List the contexts.
    #[command(after_help = "Example:\n  rialto context ls")]
    Ls,
    /// Set the current context.
    #[command(after_help = "Examples:\n  rialto context use prod\n  rialto context use default    # the local peer")]
    Use {
        /// Name of the context, or `default` for none.
        name: String,
    },
    /// Remove contexts. Their tokens stay valid.
    #[command(after_help = "Example:\n  rialto context rm prod")]
    Rm {
        /// Names of the contexts.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
    /// Print a connect string: the cluster's addresses and trust root, and a token.
    #[command(after_help = "\
Examples:
  rialto token create --user ada --namespace shop --role deployer | rialto context connect-string
  rialto context connect-string --address https://rialto.example:7443 - <token")]
    ConnectString {
        /// API token, or `-` to read it from stdin.
        #[arg(default_value = "-")]
        token: String,
        #[command(flatten)]
        options: ConnectOptions,
    },
    /// Print the cluster's root certificate in PEM format.
    #[command(after_help = "Example:\n  rialto context root >root.pem    # for curl --cacert")]
    Root,
}

#[derive(Debug, Group)]
pub struct NewContext {
    /// Name of the context.
    #[arg(value_parser = name)]
    pub name: String,
    /// An address `ssh://[USER@]HOST[:PORT]`, a connect string, or `-` to read a connect string from stdin.
    #[arg(value_name = "ADDRESS|CONNECT-STRING", default_value = "-")]
    pub connection: String,
    /// SSH addresses of other machines of the cluster.
    #[arg(value_name = "ADDRESS")]
    pub more_addresses: Vec<String>,
    /// Replace a context of the same name.
    #[arg(long)]
    pub replace: bool,
}

/// Join standard input and output to the local peer, for a CLI that connects over SSH.
#[derive(Debug, Group)]
pub struct SshRelay {}

/// The options that adapt a connect string to the operator's network and certificates.
#[derive(Debug, Default, Group)]
pub struct ConnectOptions {
    /// Address for clients to try first, such as a load balancer's; may be repeated.
    #[arg(long = "address", value_name = "https://HOST:PORT")]
    pub addresses: Vec<String>,
    /// PEM file with the authority of your own certificates, for peers that use `--api-tls-cert`.
    #[arg(long = "ca", alias = "root", value_name = "FILE")]
    pub root: Option<PathBuf>,
}

pub(super) fn name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if text == crate::contexts::DEFAULT {
        return Err("`default` stands for the local peer; choose another name".into());
    }
    match text.len() <= 63 && text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(is_allowed) {
        true => Ok(text.into()),
        false => Err("use at most 63 letters, digits, dots, hyphens and underscores".into()),
    }
}
