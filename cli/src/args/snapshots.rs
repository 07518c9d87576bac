//! Arguments of `rialto snapshot`.

use clap::Subcommand;

/// Manage snapshots, which keep a volume's earlier contents on its machine.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto snapshot create shop/pgdata
  rialto snapshot ls shop/pgdata
  rialto volume restore shop/pgdata --from snap-1f0c9a2e")]
pub enum Snapshot {
    /// Take a snapshot of a volume, and print its ID.
    #[command(after_help = "\
Example:
  rialto snapshot create shop/pgdata

The snapshot shows the volume at one moment, also while a database writes to it. It stays until you
remove it. The snapshot of a plain volume needs as much space as the volume, and pauses its tasks
for up to 5 seconds.")]
    Create {
        /// Name or ID of the volume.
        #[arg(value_name = "VOLUME")]
        volume: String,
    },
    /// List the snapshots of a volume.
    #[command(after_help = "Example:\n  rialto snapshot ls shop/pgdata")]
    Ls {
        /// Name or ID of the volume.
        #[arg(value_name = "VOLUME")]
        volume: String,
    },
    /// Delete snapshots of a volume.
    #[command(after_help = "Example:\n  rialto snapshot rm shop/pgdata snap-1f0c9a2e")]
    Rm {
        /// Name or ID of the volume.
        #[arg(value_name = "VOLUME")]
        volume: String,
        /// IDs from `rialto snapshot ls`.
        #[arg(value_name = "ID", required = true)]
        ids: Vec<String>,
    },
}
