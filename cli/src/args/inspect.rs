//! Arguments of `rialto app` and `rialto inspect`.

use clap::{Args as Group, Subcommand, ValueEnum};

/// List apps.
#[derive(Debug, Subcommand)]
#[command(visible_alias = "apps", after_help = "Example:\n  rialto app ls")]
pub enum App {
    /// List apps with their services and task counts.
    #[command(visible_alias = "list", after_help = "Examples:\n  rialto app ls\n  rialto app ls --all -o json")]
    Ls {
        /// Include the one-off tasks of `rialto run`.
        #[arg(short, long)]
        all: bool,
    },
}

/// Print the details of apps, services, tasks, machines, images or volumes as JSON.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto inspect shop                   # an app's specification and tasks
  rialto inspect shop.web shop.web.1
  rialto inspect --type machine m2
  rialto inspect -o json shop.web | jq '.[0].spec.image'

The output is an array with one object for each name that is found. Without --type, the first match
among apps, machines, images and volumes is shown. Values that look like credentials are masked,
except with --show-secrets or `-o json`.")]
pub struct Inspect {
    /// Names of the objects.
    #[arg(value_name = "NAME", required = true)]
    pub names: Vec<String>,
    /// Look only for this kind of object; `app` includes services and tasks.
    #[arg(long = "type", value_enum, value_name = "TYPE")]
    pub kind: Option<InspectKind>,
    /// Show values that look like credentials.
    #[arg(long)]
    pub show_secrets: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InspectKind {
    #[value(alias = "service", alias = "task", alias = "container")]
    App,
    #[value(alias = "node")]
    Machine,
    Image,
    Volume,
}
