//! Arguments of `rialto notify`.

use std::path::PathBuf;

use clap::{ArgGroup, Args as Group, Subcommand};

/// Send warnings to a webhook, a chat or a mailbox.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto notify create ops --cluster --webhook https://alerts.example.com/rialto
  rialto notify test ops")]
pub enum Notify {
    /// Create a target for the namespace's incidents, or for all.
    #[command(name = "create", alias = "add")]
    Add(Box<NotifyAdd>),
    /// List the targets and their open incidents.
    #[command(alias = "list", after_help = "Example:\n  rialto notify ls")]
    Ls,
    /// Send a test message, and report whether it was accepted.
    #[command(after_help = "Example:\n  rialto notify test ops")]
    Test {
        /// Name of the target [default: all that `ls` lists].
        name: Option<String>,
        /// Mean only the targets of the whole cluster.
        #[arg(long)]
        cluster: bool,
    },
    /// Remove a target.
    #[command(alias = "remove", after_help = "Example:\n  rialto notify rm ops --cluster")]
    Rm {
        /// Name of the target.
        name: String,
        /// Mean a target of the whole cluster.
        #[arg(long)]
        cluster: bool,
    },
}

// A doc comment here would replace the description of the command.
#[derive(Debug, Group)]
#[command(
    group(ArgGroup::new("service").required(true).args(["webhook", "slack", "discord", "ntfy", "smtp", "heartbeat"])),
    after_help = "\
Examples:
  rialto notify create ops --cluster --webhook https://alerts.example.com/rialto
  pass show slack-hook | rialto notify create chat --slack -
  rialto notify create mail --smtp smtp://mail.example.com --from rialto@example.com --to ops@example.com -u rialto

A URL of `-` is read from stdin. URLs and passwords are stored encrypted, and are never shown again."
)]
pub struct NotifyAdd {
    /// Name of the target.
    pub name: String,
    /// Report the incidents of all machines and namespaces; this needs a cluster administrator.
    #[arg(long)]
    pub cluster: bool,
    /// Post JSON to this URL.
    #[arg(long, value_name = "URL")]
    pub webhook: Option<String>,
    /// Post to this incoming webhook of Slack.
    #[arg(long, value_name = "URL")]
    pub slack: Option<String>,
    /// Post to this webhook of Discord.
    #[arg(long, value_name = "URL")]
    pub discord: Option<String>,
    /// Publish to this topic of ntfy.
    #[arg(long, value_name = "URL")]
    pub ntfy: Option<String>,
    /// Send mail through `smtp://HOST[:PORT]` (STARTTLS), `smtps://…` (TLS) or `smtp+plain://…` (no encryption).
    #[arg(long, value_name = "URL", requires_all = ["from", "to"])]
    pub smtp: Option<String>,
    /// Request this URL at intervals and send no incidents, so that a monitor notices when the whole cluster is lost.
    #[arg(long, value_name = "URL")]
    pub heartbeat: Option<String>,
    /// Time between two heartbeats [default: 1m].
    #[arg(long, value_name = "TIME", conflicts_with_all = ["webhook", "slack", "discord", "ntfy", "smtp"], value_parser = crate::human::duration)]
    pub interval: Option<std::time::Duration>,
    /// Sender of the mail.
    #[arg(long, value_name = "ADDRESS")]
    pub from: Option<String>,
    /// Recipient of the mail; repeat it for several.
    #[arg(long, value_name = "ADDRESS")]
    pub to: Vec<String>,
    /// Host name in the greeting to the mail server [default: the domain of --from].
    #[arg(long, value_name = "NAME")]
    pub helo: Option<String>,
    /// Log in with this user name, and prompt for the password.
    #[arg(short, long, value_name = "NAME")]
    pub user: Option<String>,
    /// Read the password from stdin; without a user, it is a bearer token.
    #[arg(long)]
    pub password_stdin: bool,
    /// Also trust the certificate authorities in this PEM file.
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Replace a target of this name.
    #[arg(long)]
    pub replace: bool,
}
