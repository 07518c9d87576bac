//! Arguments of `rialto namespace`.

use std::time::Duration;

use clap::{Args as Group, Subcommand};
use rialto_protocol::api::AmountChanges;
use rialto_protocol::model::protection::Retention;

use crate::{amounts, human};

/// Manage namespaces, their quotas and their policies.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto namespace create shop --guaranteed cpus=12,memory=32g --limit cpus=40
  rialto namespace update shop --allow image=host --ports 80,443,8000-8999
  rialto namespace ls")]
pub enum Namespace {
    /// Create a namespace.
    #[command(after_help = "Example:\n  rialto namespace create shop --guaranteed cpus=12,memory=32g --weight 2")]
    Create(NamespaceSettings),
    /// Change a namespace. Settings and amounts that you omit keep their values.
    #[command(
        name = "update",
        alias = "set",
        after_help = "Example:\n  rialto namespace update shop --limit cpus=40,gpus=none --hard"
    )]
    Set(NamespaceSettings),
    /// List the namespaces that you have access to.
    #[command(alias = "list", after_help = "Example:\n  rialto namespace ls")]
    Ls,
    /// Show a namespace's quota and policy.
    #[command(after_help = "Example:\n  rialto namespace inspect shop")]
    Inspect {
        /// Name of the namespace.
        name: String,
    },
    /// List the machines that hold rights under a namespace's hard limit.
    #[command(after_help = "Example:\n  rialto namespace rights shop")]
    Rights {
        /// Name of the namespace.
        name: String,
    },
    /// Remove empty namespaces, with their images, etcd keys and tokens.
    #[command(alias = "remove", after_help = "Example:\n  rialto namespace rm shop")]
    Rm {
        /// Names of the namespaces.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Debug, Group)]
pub struct NamespaceSettings {
    /// Name of the namespace, a DNS label.
    pub name: String,
    /// Amounts that the namespace can reclaim: `cpus`, `memory`, `disk`, `gpus` or custom resources.
    #[arg(long, value_name = "NAME=AMOUNT,…", value_parser = amounts::parse)]
    pub guaranteed: Vec<AmountChanges>,
    /// Amounts that the namespace may not exceed; `none` removes one amount or all.
    #[arg(long, value_name = "NAME=AMOUNT,…", value_parser = amounts::parse)]
    pub limit: Vec<AmountChanges>,
    /// Relative share of the capacity beyond the guarantees; initially 1.
    #[arg(long, value_name = "N")]
    pub weight: Option<u32>,
    /// Never exceed the limit, even during a partition.
    #[arg(long)]
    pub hard: bool,
    /// Let a partition exceed the limit until it heals; this is the initial setting.
    #[arg(long, conflicts_with = "hard")]
    pub soft: bool,
    /// Allow a kind of host access, such as `image=host`, `network=host` or `bind=/srv/*`.
    #[arg(long, value_name = "PERMISSION", value_delimiter = ',')]
    pub allow: Vec<String>,
    /// Withdraw a permission.
    #[arg(long = "allow-rm", alias = "disallow", value_name = "PERMISSION", value_delimiter = ',')]
    pub disallow: Vec<String>,
    /// Ports that services may publish, or `none`; initially 1024-65535.
    #[arg(long, value_name = "PORT[-PORT],…", value_parser = ports)]
    pub ports: Option<PortRanges>,
    /// Let routes use a domain and its subdomains, or `*` for all; initially none.
    #[arg(long, value_name = "DOMAIN", value_delimiter = ',')]
    pub domain: Vec<String>,
    /// Withdraw a domain, which stops its routes.
    #[arg(long = "domain-rm", alias = "remove-domain", value_name = "DOMAIN", value_delimiter = ',')]
    pub remove_domain: Vec<String>,
    /// Priorities that services may use; initially all.
    #[arg(long, value_name = "LOWEST..HIGHEST", value_parser = priorities, allow_hyphen_values = true)]
    pub priorities: Option<(i32, i32)>,
    /// Limits on `cpus`, `memory` and `pids` for tasks that set none.
    #[arg(long, value_name = "NAME=AMOUNT,…", value_parser = amounts::parse)]
    pub default_limits: Vec<AmountChanges>,
    /// Longest grace period of a task that is preempted for another namespace; initially 30s.
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub reclaim_grace: Option<Duration>,
    /// Time after its start in which only another namespace's guarantee preempts a task; initially `none`.
    #[arg(long, value_name = "TIME", value_parser = duration_or_none)]
    pub min_runtime: Option<Duration>,
    /// Back up the volumes that name no target to S3, SFTP or a directory; `none` ends that.
    #[arg(long, value_name = "TARGET")]
    pub backup_to: Option<String>,
    /// Secret in the namespace with the password and the target's credentials.
    #[arg(long, value_name = "NAME")]
    pub backup_secret: Option<String>,
    /// Schedule of those backups, in UTC; initially `@daily`.
    #[arg(long, value_name = "CRON")]
    pub backup_schedule: Option<String>,
    /// Backups to keep, such as `30` or `daily=7,weekly=4`; initially `all`.
    #[arg(long, value_name = "RETENTION", value_parser = retention)]
    pub backup_keep: Option<Retention>,
}

/// Inclusive ranges of ports.
#[derive(Clone, Debug)]
pub struct PortRanges(pub Vec<(u16, u16)>);

fn ports(text: &str) -> Result<PortRanges, String> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some((first.trim().parse().ok()?, last.trim().parse().ok()?))
    };
    let ranges: Option<_> = text.split(',').filter(|_| text != amounts::NONE).map(range).collect();
    ranges.map(PortRanges).ok_or_else(|| "expected ports and ranges, as in 80,8000-8999".into())
}

fn duration_or_none(text: &str) -> Result<Duration, String> {
    if text == amounts::NONE || matches!(text, "0" | "0s") { Ok(Duration::ZERO) } else { human::duration(text) }
}

fn retention(text: &str) -> Result<Retention, String> {
    if text == "all" { Ok(Retention::default()) } else { text.parse() }
}

fn priorities(text: &str) -> Result<(i32, i32), String> {
    let range = text.split_once("..").and_then(|(lowest, highest)| Some((lowest.parse().ok()?, highest.parse().ok()?)));
    range.ok_or_else(|| "expected a range, as in -100..50".into())
}
