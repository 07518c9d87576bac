//! Arguments of `rialto app` and `rialto inspect`.

use clap::{Args as Group, Subcommand, ValueEnum};

/// List, show, remove and restore apps.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:\n  rialto app ls\n  rialto app restore shop")]
pub enum App {
    /// List apps with their services and task counts.
    #[command(alias = "list", after_help = "Examples:\n  rialto app ls\n  rialto app ls --all -o json")]
    Ls {
        /// Include the one-off tasks of `rialto run`.
        #[arg(short, long)]
        all: bool,
        /// Show the apps of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show an app's services and tasks.
    #[command(after_help = "Example:\n  rialto app inspect shop")]
    Inspect {
        /// Name of the app.
        #[arg(value_name = "APP", value_parser = super::app)]
        app: String,
    },
    #[command(
        after_help = "Examples:\n  rialto app rm shop\n  rialto app rm --volumes shop    # also delete its volumes and secrets"
    )]
    Rm(super::Rm),
    /// Same as `rialto backups create --app`.
    #[command(hide = true)]
    Backup {
        /// App to back up.
        #[arg(value_name = "APP")]
        app: String,
    },
    /// Same as `rialto backups ls --app`.
    #[command(hide = true)]
    Backups {
        /// App whose backups to list. It need not exist.
        #[arg(value_name = "APP")]
        app: String,
        #[command(flatten)]
        place: super::BackupPlace,
    },
    /// Stop an app, restore its volumes and its revision, and start it.
    ///
    /// The replaced data stays for 24 hours, and the command prints how to get it back.
    #[command(after_help = "\
Examples:
  rialto app restore shop                   # the newest backup of the whole app
  rialto app restore shop --from 4f2a91c3 --dry-run
  rialto app restore shop --from volumes    # each volume's newest backup, with the present revision")]
    Restore(super::RestoreApp),
    /// Cancel an app's restore. The app gets its earlier data back, and starts again.
    #[command(after_help = "\
Examples:
  rialto app cancel shop")]
    Cancel {
        /// App that is being restored.
        #[arg(value_name = "APP")]
        app: String,
        /// End the restore without going back. The app stays stopped, and its volumes may not agree.
        #[arg(short, long)]
        force: bool,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Prove that an app's backups restore, in an isolated copy that is removed afterwards.
    #[command(after_help = "\
Examples:
  rialto app drill shop
  rialto app drill shop.db -- psql -U postgres -c 'select count(*) from orders'")]
    Drill(super::Drill),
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
