//! Arguments of `rialto top`.

use std::time::Duration;

use clap::{Args as Group, ValueEnum};

use crate::human;

/// Show a live view of the machines and of the tasks' resource usage.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto top
  rialto top shop.web --sort memory
  rialto top -A --once      # one snapshot of all namespaces

Press c, m or n to sort by CPU, memory or name, the arrow and page keys to scroll, and q to quit.
A machine's bars show what the listed tasks use. Its reservations include all tasks.
Without a terminal, or with `-o json`, the command prints one snapshot.")]
pub struct Top {
    /// Show only the tasks of this app or service.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub name: Option<String>,
    /// Show the tasks of every namespace that you have access to.
    #[arg(short = 'A', long, conflicts_with = "name")]
    pub all_namespaces: bool,
    /// Order of the machines and tasks.
    #[arg(long, value_enum, default_value_t, value_name = "ORDER")]
    pub sort: TopOrder,
    /// Time between refreshes; at least half a second is used.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = human::duration)]
    pub interval: Duration,
    /// Print one snapshot and exit.
    #[arg(long)]
    pub once: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum TopOrder {
    #[default]
    Cpu,
    Memory,
    Name,
}
