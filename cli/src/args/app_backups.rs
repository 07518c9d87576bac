//! Arguments of `rialto app restore` and `rialto app drill`.

use std::time::Duration;

use clap::Args as Group;

use crate::human;

/// Where the backups of an app are, if the cluster does not know that.
#[derive(Debug, Group)]
pub struct BackupPlace {
    /// Target of the app's backups, for an app that this cluster has never had.
    #[arg(long, value_name = "TARGET", requires = "secret")]
    pub target: Option<String>,
    /// Secret with the password and the credentials of that target.
    #[arg(long, value_name = "NAME", requires = "target")]
    pub secret: Option<String>,
}

#[derive(Debug, Group)]
pub struct RestoreApp {
    /// App to restore. It need not exist.
    #[arg(value_name = "APP")]
    pub app: String,
    /// ID of a backup of the app, `latest`, `volumes` for each volume's newest backup, or snapshots with commas.
    #[arg(long, value_name = "ID", default_value = "latest")]
    pub from: String,
    /// With `volumes` or snapshots, also return to this revision of `rialto history`.
    #[arg(long, value_name = "REVISION")]
    pub revision: Option<String>,
    #[command(flatten)]
    pub place: BackupPlace,
    /// Show and check what would change, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Return once the data is restored, without waiting for the app's tasks.
    #[arg(short, long)]
    pub detach: bool,
    /// Return as soon as the cluster has recorded the restore.
    #[arg(long, conflicts_with = "dry_run")]
    pub background: bool,
    /// Follow the app's last restore, instead of beginning one.
    #[arg(short, long, conflicts_with_all = ["from", "revision", "target", "dry_run", "background"])]
    pub follow: bool,
    /// Maximum time to wait for the tasks.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = human::duration)]
    pub timeout: Duration,
}

#[derive(Debug, Group)]
pub struct Drill {
    /// App to drill, with the service of the command if it has several.
    #[arg(value_name = "APP[.SERVICE]")]
    pub target: String,
    /// ID of a backup of the app, `latest`, or `volumes` for each volume's newest backup.
    #[arg(long, value_name = "ID", default_value = "volumes")]
    pub from: String,
    /// Maximum time for the copy to become healthy, and for each command [default: that of the app file, or 5m].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub timeout: Option<Duration>,
    /// Command that must succeed in the copy. It replaces those of the app file.
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}
