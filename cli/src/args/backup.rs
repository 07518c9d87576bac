//! Arguments of `rialto backups`.

use std::path::PathBuf;

use clap::{Args as Group, Subcommand};
use rialto_protocol::model::protection::Retention;

/// Write an encrypted backup of the cluster to a file.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto backups export cluster.backup    # prompts for a passphrase
  RIALTO_BACKUP_PASSPHRASE=$(pass show rialto) rialto backups export cluster.backup

The backup holds the apps with their history, the secrets, configs and registry logins, and the
lock store without its leases. It does not hold the contents of volumes or images. To create a new
cluster from it, run `rialtod --restore FILE` on an empty data directory. The backups of
`rialto backups enable` include the images.

The command fails if the lock group has no quorum. An existing file is replaced only by a complete
backup.")]
pub struct Backup {
    /// File to write, or `-` for stdout.
    #[arg(value_name = "FILE|-")]
    pub file: PathBuf,
    /// Back up the reachable state even if it may be out of date, for example without a lock quorum.
    #[arg(long)]
    pub allow_stale: bool,
}

/// Back up the cluster, an app or a volume.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto backups enable s3:https://s3.example.com/backups --credentials s3.env
  rialto backups enable /mnt/nas/backups --schedule @hourly --keep hourly=24,daily=7
  rialto backups create --app shop
  rialto backups status

After the loss of all machines, `rialtod --restore TARGET` brings back the apps, secrets and images,
and the volumes that have backups of their own.")]
pub enum Backups {
    /// Schedule backups of the cluster to a target, and take the first one.
    ///
    /// The passphrase comes from a prompt or from `RIALTO_BACKUP_PASSPHRASE`. Keep it outside the cluster.
    #[command(after_help = "Example:\n  rialto backups enable sftp:backup@nas:/srv/rialto --credentials nas.env")]
    Enable(EnableBackups),
    /// Show the cluster's schedule, its last backup and the volumes that a restore still awaits.
    #[command(after_help = "Example:\n  rialto backups status -o json")]
    Status,
    /// Take a backup of the cluster, an app or a volume now, and wait for it.
    #[command(
        alias = "now",
        after_help = "\
Examples:
  rialto backups create                         # the cluster, to the target of backups enable
  rialto backups create --app shop              # the app's revision, secrets and volumes
  rialto backups create --volume shop/pgdata    # to the target in x-rialto.backup

In the backup of an app, the volumes on one machine show the same moment. Their tasks pause briefly
for that. The command prints the ID of an app's or a volume's backup."
    )]
    Create(BackupsOf),
    /// List the backups of the cluster, an app or a volume.
    #[command(after_help = "\
Examples:
  rialto backups ls                         # the IDs for rialtod --restore TARGET#ID
  rialto backups ls --app shop              # the IDs for rialto app restore --from ID
  rialto backups ls --volume shop/pgdata    # the IDs for rialto volume restore --from ID

The app or the volume need not exist, and its machine may be down.",
        mut_arg("target", |target| target.requires("app"))
    )]
    Ls {
        #[command(flatten)]
        of: BackupsOf,
        #[command(flatten)]
        place: super::BackupPlace,
    },
    Export(Backup),
    /// Change the password of all backups of volumes and apps that use a secret.
    #[command(after_help = "\
Example:
  rialto backups rotate-password shop/rialto-backup backup.env

The file is the secret's whole new value, with the new `RESTIC_PASSWORD`. The backups stay readable
at every step. If the command is interrupted, repeat it.")]
    RotatePassword {
        #[command(flatten)]
        value: super::SecretValue,
        /// Leave out a repository that cannot be changed. The new password does not open it.
        #[arg(short, long)]
        force: bool,
    },
    /// End the scheduled backups of the cluster. Those at the target stay.
    #[command(after_help = "Example:\n  rialto backups disable")]
    Disable,
}

#[derive(Debug, Group)]
pub struct EnableBackups {
    /// `s3:URL`, `sftp:USER@HOST:PATH`, or a directory that the machines share.
    #[arg(value_name = "TARGET")]
    pub target: String,
    /// File with the target's credentials as `NAME=VALUE` lines.
    #[arg(long, value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// Cron expression in UTC.
    #[arg(long, value_name = "CRON", default_value = "@daily")]
    pub schedule: String,
    /// Backups that stay: a number, or numbers for `last`, `hourly`, `daily`, `weekly` and `monthly`.
    #[arg(long, value_name = "COUNTS", default_value = "last=3,daily=7,weekly=4,monthly=6")]
    pub keep: Retention,
    /// Leave out imported and built images.
    #[arg(long)]
    pub no_images: bool,
}

#[derive(Debug, Group)]
pub struct BackupsOf {
    /// Act on this app instead of the cluster.
    #[arg(long, value_name = "APP")]
    pub app: Option<String>,
    /// Act on this volume instead of the cluster.
    #[arg(long, value_name = "NAME", conflicts_with = "app")]
    pub volume: Option<String>,
}
