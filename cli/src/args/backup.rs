//! Arguments of `rialto backup`.

use std::path::PathBuf;

use clap::Args as Group;

/// Write an encrypted backup of the cluster.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto backup cluster.backup    # prompts for a passphrase
  RIALTO_BACKUP_PASSPHRASE=$(pass show rialto) rialto backup cluster.backup

The backup holds the apps with their history, the secrets, configs and registry logins, and the
lock store without its leases. It does not hold the contents of volumes or images. To create a new
cluster from it, run `rialtod --restore FILE` on an empty data directory.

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
