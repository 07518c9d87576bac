//! Arguments of `rialto upgrade`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Subcommand};

use crate::human;

/// Upgrade Rialto on one machine at a time, while the tasks keep running.
#[derive(Debug, Group)]
#[command(
    subcommand_negates_reqs = true,
    after_help = "\
Examples:
  ssh-keygen -Y sign -n rialto-package -f release-key rialto_*.deb
  rialto upgrade rialto_*.deb
  rialto upgrade --machine m3 --check 5m target/release/rialtod
  rialto upgrade status

A machine accepts a package only if a key in its own /etc/rialto/upgrade-keys has signed it. The
upgrade stops at the first machine that fails its check, and that machine returns to its old
version. The upgrade continues if this command is interrupted."
)]
pub struct Upgrade {
    #[command(subcommand)]
    pub action: Option<UpgradeAction>,
    /// Debian package or program rialtod, one for each architecture. Its signature is in PACKAGE.sig.
    #[arg(value_name = "PACKAGE", required = true)]
    pub packages: Vec<PathBuf>,
    /// Upgrade only this machine; may be repeated.
    #[arg(long, value_name = "MACHINE")]
    pub machine: Vec<String>,
    /// Leave out this machine; may be repeated.
    #[arg(long, value_name = "MACHINE")]
    pub skip: Vec<String>,
    /// Time for which the new version must stay healthy on each machine.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = human::duration)]
    pub check: Duration,
    /// Start the upgrade and do not wait for it.
    #[arg(short, long)]
    pub detach: bool,
    /// Maximum time to wait; the upgrade continues afterwards [default: no limit].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub timeout: Option<Duration>,
}

/// The subcommands of `rialto upgrade`.
#[derive(Debug, Subcommand)]
pub enum UpgradeAction {
    /// Show the latest upgrade.
    #[command(after_help = "Example:\n  rialto upgrade status --wait")]
    Status {
        /// Wait until it has ended, and fail unless it is complete.
        #[arg(long)]
        wait: bool,
        /// Maximum time for `--wait` [default: no limit].
        #[arg(long, value_name = "TIME", value_parser = human::duration, requires = "wait")]
        timeout: Option<Duration>,
    },
    /// Cancel the upgrade, or dismiss one that has stopped. Upgraded machines keep the new version.
    #[command(after_help = "Example:\n  rialto upgrade cancel")]
    Cancel,
}
