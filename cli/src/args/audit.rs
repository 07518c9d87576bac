//! Arguments of `rialto audit`.

use clap::{Args as Group, Subcommand};
use rialto_operations::audit::AuditResult;
use rialto_primitives::parse_duration_ms;

use crate::human;

/// List who changed what, entered a task or was refused.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto audit --since 24h
  rialto audit --app shop --action exec
  rialto audit --user ada --result refused -o json
  rialto audit retention 365

A cluster administrator sees everything, unless a namespace is selected. An admin of a namespace
sees that namespace. Times are in UTC.")]
pub struct Audit {
    #[command(subcommand)]
    pub command: Option<AuditCommand>,
    /// Show entries from this time on: an age such as `10m`, RFC 3339 or Unix seconds.
    #[arg(long, value_name = "TIME", value_parser = human::moment)]
    pub since: Option<human::Moment>,
    /// Show entries before this time: an age such as `10m`, RFC 3339 or Unix seconds.
    #[arg(long, value_name = "TIME", value_parser = human::moment)]
    pub until: Option<human::Moment>,
    /// Show only this user's entries.
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Show only the entries of this app, which may have been removed.
    #[arg(long, value_name = "NAME")]
    pub app: Option<String>,
    /// Show only the actions with these words, such as `exec`, `tokens` or `apps.scale`.
    #[arg(long, value_name = "WORDS")]
    pub action: Option<String>,
    /// Show only the entries with this result.
    #[arg(long, value_name = "ok|failed|refused|disconnected", value_parser = result)]
    pub result: Option<AuditResult>,
    /// Show this many of the newest entries [default: 100, or all with `--since`].
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}

/// The subcommands of `rialto audit`.
#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// Show or set the number of days for which entries are kept.
    #[command(after_help = "Examples:\n  rialto audit retention\n  rialto audit retention 365")]
    Retention {
        /// The new retention, from 1 to 3650 days, such as 90, 90d or 52w. Older entries are deleted.
        #[arg(value_parser = days)]
        days: Option<u32>,
    },
}

fn days(text: &str) -> Result<u32, &'static str> {
    const DAY_MS: u64 = 86_400_000;
    let days = match parse_duration_ms(text) {
        Some(ms) if ms.is_multiple_of(DAY_MS) => u32::try_from(ms / DAY_MS).ok(),
        _ => text.parse().ok(),
    };
    days.ok_or("expected a whole number of days, such as 90, 90d or 52w")
}

fn result(text: &str) -> Result<AuditResult, String> {
    let results = [AuditResult::Ok, AuditResult::Failed, AuditResult::Refused, AuditResult::Disconnected];
    results
        .into_iter()
        .find(|one| one.word() == text)
        .ok_or_else(|| "expected ok, failed, refused or disconnected".into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_retention_is_whole_days() {
        let read = ["7", "1w", "48h", "1h30m"].map(|text| super::days(text).ok());
        assert_eq!(read, [Some(7), Some(7), Some(2), None]);
    }
}
