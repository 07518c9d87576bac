//! Arguments of `rialto volume` and `rialto secret`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Subcommand};

use crate::human;

/// Manage named volumes.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto volume ls
  rialto volume export shop/pgdata > pgdata.tar
  rialto volume restore shop/pgdata pgdata.tar    # also if its machine is lost

The tasks that use a volume run on its machine. A volume with `copies` is mirrored on other
machines. An app's own volume is named `APP/NAME`; a volume that apps share is named `NAME`.")]
pub enum Volume {
    /// List volumes and their machines.
    #[command(alias = "list", after_help = "Example:\n  rialto volume ls -o json")]
    Ls {
        /// Show the volumes of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
        /// List the current moves and those of the last hour instead.
        #[arg(long, conflicts_with = "all_namespaces")]
        moves: bool,
    },
    /// Show a volume's services, size and location.
    #[command(after_help = "Example:\n  rialto volume inspect shop/pgdata")]
    Inspect(OneVolume),
    /// Create a volume in advance, as `external: true` requires.
    #[command(after_help = "Example:\n  rialto volume create media --machine m3")]
    Create {
        /// Name of the volume.
        #[arg(value_name = "NAME")]
        name: String,
        /// Machine that stores the volume [default: the connected peer's].
        #[arg(long, value_name = "MACHINE")]
        machine: Option<String>,
    },
    /// Delete unused volumes and their data.
    #[command(
        alias = "remove",
        after_help = "\
Examples:
  rialto volume rm shop/pgdata
  rialto volume rm shop/pgdata --machine m3            # the released copy on m3
  rialto volume rm 018f6b2c9a7d4e51b3c20a4f5d6e7f80    # by the ID from volume ls -o json"
    )]
    Rm {
        /// Names or IDs of the volumes.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        /// Select the released volume on this machine instead of the active one.
        ///
        /// With a name, the active volume is never deleted, so the command is safe to repeat.
        #[arg(long, value_name = "MACHINE")]
        machine: Option<String>,
        /// Delete a volume even if an app refers to it, as a stopped one does.
        #[arg(short, long)]
        force: bool,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Move a volume and its tasks to another machine.
    #[command(after_help = "\
Examples:
  rialto volume move shop/pgdata --machine m3
  rialto volume move shop/pgdata --detach    # to the best machine, in the background

The data is copied while the tasks run. They then stop within their disruption budgets, the last
changes are sent and verified, and they start on the target. Their other volumes move too. The
move continues if this command is interrupted.")]
    Move(MoveVolume),
    /// Cancel the move of a volume. It stays on its machine.
    #[command(after_help = "Example:\n  rialto volume cancel shop/pgdata")]
    Cancel {
        /// Name or ID of the volume.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Same as `rialto volume ls --moves`.
    #[command(hide = true)]
    Moves,
    /// Make another copy of a mirrored volume its primary.
    #[command(after_help = "\
Examples:
  rialto volume promote shop/pgdata --machine m3
  rialto volume promote shop/pgdata --accept-data-loss    # the last in-sync copy is lost

The volume's tasks restart on the copy's machine. A failover needs no command while a copy is in
sync and the lock group has a quorum.")]
    Promote(PromoteVolume),
    /// Verify every block of a block volume's copies, and repair damaged ones.
    #[command(after_help = "Example:\n  rialto volume scrub shop/pgdata")]
    Scrub {
        /// Name or ID of the volume.
        #[arg(value_name = "NAME")]
        name: String,
        /// Return once the scrub has started.
        #[arg(short, long)]
        detach: bool,
        /// Maximum time to wait; the scrub continues afterwards [default: no limit].
        #[arg(long, value_name = "TIME", value_parser = human::duration)]
        timeout: Option<Duration>,
    },
    /// Abandon a volume whose machine is down or whose data is missing.
    #[command(after_help = "\
Example:
  rialto volume release shop/pgdata

The volume's tasks start with a new, empty volume on any machine. If the old machine or disk returns,
its data is still there but no longer used. Delete it with `rialto volume rm --machine`. To
continue from a backup, use `rialto volume restore` instead.")]
    Release {
        /// Name of the volume.
        #[arg(value_name = "NAME")]
        name: String,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Write the contents of a volume to a tar archive.
    #[command(after_help = "\
Examples:
  rialto volume export shop/pgdata pgdata.tar
  rialto volume export shop/pgdata | zstd > pgdata.tar.zst

The archive is not a snapshot: files that a task writes during the export may be incomplete. Stop
the service first. `rialto backups create --volume` takes a consistent backup while it runs.")]
    Export {
        #[command(flatten)]
        volume: OneVolume,
        /// Archive to write, or `-` for stdout.
        #[arg(value_name = "FILE|-", default_value = "-")]
        file: PathBuf,
    },
    /// Same as `rialto volume export`, or with `--now` as `rialto backups create --volume`.
    #[command(hide = true)]
    Backup {
        #[command(flatten)]
        volume: OneVolume,
        /// Archive to write, or `-` for stdout.
        #[arg(value_name = "FILE|-", default_value = "-")]
        file: PathBuf,
        /// Take the scheduled backup now, and print its ID. It continues if this command is interrupted.
        #[arg(long, conflicts_with_all = ["file", "machine"])]
        now: bool,
    },
    /// Same as `rialto backups ls --volume`.
    #[command(hide = true)]
    Backups {
        /// Name of the volume.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Write a backup that holds the output of a `dump` command to stdout.
    #[command(after_help = "\
Examples:
  rialto volume dump shop/pgdata > shop.sql
  rialto volume dump shop/pgdata --from 4f3ed9df | rialto exec -i shop.db -- psql -U postgres")]
    Dump {
        /// Name of the volume.
        #[arg(value_name = "NAME")]
        name: String,
        /// ID of the backup, from `rialto backups ls --volume`.
        #[arg(long, value_name = "ID", default_value = "latest")]
        from: String,
    },
    /// Same as `rialto snapshot create`, or with `--delete` as `rialto snapshot rm`.
    #[command(hide = true)]
    Snapshot {
        /// Name or ID of the volume.
        #[arg(value_name = "NAME")]
        name: String,
        /// Delete this snapshot instead of taking one. Can be repeated.
        #[arg(long, value_name = "ID")]
        delete: Vec<String>,
    },
    /// Same as `rialto snapshot ls`.
    #[command(hide = true)]
    Snapshots {
        /// Name or ID of the volume.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Replace the contents of a volume with a snapshot, a backup, a tar archive or a directory.
    #[command(after_help = "\
Examples:
  rialto volume restore shop/pgdata pgdata.tar
  zstd -d < pgdata.tar.zst | rialto volume restore shop/pgdata -
  rialto volume restore shop/dir-uploads ./uploads
  rialto volume restore shop/pgdata --from snap-1f0c9a2e
  rialto volume restore test/pgdata --from latest --from-volume shop/pgdata

The contents are replaced atomically once the whole archive has arrived, so an interrupted restore
changes nothing. No task may use the volume, and the restore waits for one that is stopping.

If the volume does not exist or its machine is down, it is created on `--machine`, or else on the
machine that suits its tasks best. The tasks start there with the restored data.")]
    Restore {
        #[command(flatten)]
        volume: OneVolume,
        /// Archive or directory to read, or `-` for stdin.
        #[arg(value_name = "FILE|-", default_value = "-")]
        file: PathBuf,
        #[command(flatten)]
        source: RestoreSource,
    },
}

/// The arguments of `rialto volume restore` that select a snapshot or a backup.
#[derive(Debug, Group)]
pub struct RestoreSource {
    /// ID of the snapshot or backup to restore, or `latest` for the newest backup.
    #[arg(long, value_name = "ID", conflicts_with = "file")]
    pub from: Option<String>,
    /// Volume that the backup was taken from [default: the restored one].
    #[arg(long, value_name = "NAME", requires = "from")]
    pub from_volume: Option<String>,
    /// Namespace of that volume or snapshot [default: the restored volume's].
    #[arg(long, value_name = "NAMESPACE", requires = "from")]
    pub from_namespace: Option<String>,
}

/// The arguments of `rialto volume move`.
#[derive(Debug, Group)]
pub struct MoveVolume {
    /// Name or ID of the volume.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Machine that gets the volume [default: the best one for its tasks].
    #[arg(long = "machine", alias = "to", value_name = "MACHINE")]
    pub to: Option<String>,
    /// Return once the move has started.
    #[arg(short, long)]
    pub detach: bool,
    /// Maximum time to wait; the move continues afterwards [default: no limit].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub timeout: Option<Duration>,
    /// Same as `rialto volume cancel`.
    #[arg(long, hide = true, conflicts_with_all = ["to", "detach"])]
    pub cancel: bool,
}

/// The arguments of `rialto volume promote`.
#[derive(Debug, Group)]
pub struct PromoteVolume {
    /// Name or ID of the volume.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Machine whose copy becomes the primary [default: the best one that is up].
    #[arg(long, value_name = "MACHINE")]
    pub machine: Option<String>,
    /// Promote the copy even if it may lack acknowledged writes.
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}

/// The arguments that select one volume.
#[derive(Debug, Group)]
pub struct OneVolume {
    /// Name or ID of the volume.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Select the copy on this machine instead of the active one.
    #[arg(long, value_name = "MACHINE")]
    pub machine: Option<String>,
}

/// Manage secrets, which tasks receive as files.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto secret create shop/db-password < password.txt
  pwgen 32 1 | tr -d '\\n' | rialto secret create mail-token
  rialto secret ls

An app's own secret is named `APP/NAME`; a secret that apps share (`external: true`) is named
`NAME`. Secrets are stored encrypted on every machine. A machine decrypts one when it runs a task
that uses it. Running tasks keep the value that they started with until the next `rialto deploy`
of their app, which restarts them.")]
pub enum Secret {
    /// Store the exact bytes of a file or of stdin as a secret.
    #[command(after_help = "\
Examples:
  rialto secret create shop/db-password password.txt
  printf %s \"$TOKEN\" | rialto secret create mail-token --replace")]
    Create {
        #[command(flatten)]
        value: SecretValue,
        /// Replace the value of a secret with this name. The old value is lost.
        #[arg(long)]
        replace: bool,
        /// Store the value even if it is not known to open the backups that use the secret.
        #[arg(short, long)]
        force: bool,
    },
    /// Same as `rialto secret create --replace`.
    #[command(hide = true)]
    Set {
        #[command(flatten)]
        value: SecretValue,
        /// Store the value even if it is not known to open the backups that use the secret.
        #[arg(short, long)]
        force: bool,
    },
    /// List secrets without their values.
    #[command(alias = "list", after_help = "Example:\n  rialto secret ls -o json")]
    Ls {
        /// Show the secrets of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Remove secrets; running tasks keep their copies.
    #[command(alias = "remove", after_help = "Example:\n  rialto secret rm shop/db-password")]
    Rm {
        /// Names of the secrets.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
        /// Remove a secret even if it has the password of backups.
        #[arg(short, long)]
        force: bool,
    },
}

#[derive(Debug, Group)]
pub struct SecretValue {
    /// Name of the secret.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// File to read, or `-` for stdin.
    #[arg(value_name = "FILE|-", default_value = "-")]
    pub file: PathBuf,
}
