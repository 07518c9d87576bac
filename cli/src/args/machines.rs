//! Arguments of `rialto machine` and `rialto invite`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Subcommand};

use crate::human;

/// Add, list, update, drain and remove machines.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto machine add admin@192.0.2.7
  rialto machine ls
  rialto machine drain m2")]
pub enum Machine {
    /// Install Rialto on machines over SSH, and join them to the cluster or create one.
    #[command(after_help = "\
Examples:
  rialto machine add root@m1 root@m2 root@m3
  rialto machine add --package target/dist admin@m2.example.com
  rialto machine add -i ~/.ssh/cloud -p 2222 admin@192.0.2.7

The machine needs systemd, and the user must be root or have sudo. A machine with dpkg and apt gets
the Debian package, and any other gets the archive. The command uses your `ssh` and its
configuration, and is safe to repeat. It refuses a machine whose own cluster has other members or
data. It also installs restic and ssh for backups.

On a computer that has no context and has never run a peer, the command creates a cluster, and
stores the SSH context `main` for it. An SSH context gains every machine that you add.")]
    Add(AddMachine),
    /// List machines with their state and free resources.
    #[command(
        alias = "list",
        after_help = "\
Example:
  rialto machine ls -o json

The CLOCK column appears if a machine's clock differs from the majority by a second or more.
Removed machines are listed only with `-o json`, in the state `left`."
    )]
    Ls,
    /// Show a machine's state, resources and labels.
    #[command(after_help = "Example:\n  rialto machine inspect m2")]
    Inspect {
        /// Name or ID of the machine.
        machine: String,
    },
    /// Change the labels of a running machine.
    #[command(
        group = clap::ArgGroup::new("changes").multiple(true).required(true).args(["label", "label_rm"]),
        after_help = "\
Examples:
  rialto machine update m2 --label zone=a --label disk=ssd
  rialto machine update m2 --label-rm disk

The labels survive restarts and override those in the machine's configuration. Global services
follow the change at once. Other running tasks stay where they are."
    )]
    Update {
        /// Name or ID of the machine.
        machine: String,
        /// Set this label.
        #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
        label: Vec<(String, String)>,
        /// Remove this label, or restore its configured value.
        #[arg(long, value_name = "KEY")]
        label_rm: Vec<String>,
    },
    /// Same as `rialto machine update`. Without changes, it prints the labels.
    #[command(hide = true)]
    Label {
        /// Name or ID of the machine.
        machine: String,
        /// Labels to set.
        #[arg(value_name = "KEY=VALUE", value_parser = label)]
        labels: Vec<(String, String)>,
        /// Remove this label, or restore its configured value.
        #[arg(long, value_name = "KEY")]
        rm: Vec<String>,
    },
    /// Stop placing tasks on a machine and move its tasks elsewhere.
    #[command(after_help = "\
Examples:
  rialto machine drain m2
  rialto machine drain m2 --move-volumes --wait

The command warns of each task that stops without a replacement. Without `--move-volumes`, a task
that has a volume stops and waits for its machine.

A task that works keeps running while its replacement fails, unless you give `--force`.

With `--wait`, the exit code is 1 if the drain cannot end, and 6 on timeout. The machine keeps
draining in both cases.")]
    Drain {
        /// Name or ID of the machine.
        machine: String,
        /// First move the machine's volumes and their tasks to other machines, and wait for that.
        #[arg(long)]
        move_volumes: bool,
        /// Stop working tasks even if their replacements fail.
        #[arg(short, long)]
        force: bool,
        /// Wait until the machine has no tasks, and those that move are ready elsewhere.
        #[arg(long)]
        wait: bool,
        /// Maximum time for `--wait`, after any moves of volumes.
        #[arg(long, value_name = "TIME", default_value = "10m", value_parser = human::duration, requires = "wait")]
        timeout: Duration,
    },
    /// Let a drained machine accept tasks again.
    #[command(after_help = "Example:\n  rialto machine undrain m2")]
    Undrain {
        /// Name or ID of the machine.
        machine: String,
    },
    /// Confirm that a machine with changed hardware is not a clone.
    #[command(after_help = "\
Example:
  rialto machine confirm m2

Run this after you move a machine's disk or replace its network card. Until then the machine starts no task with a
volume. Make sure that the original is off: it loses the identity to the confirmed machine.")]
    Confirm {
        /// Name or ID of the machine.
        machine: String,
    },
    /// Declare that a machine is switched off, which frees its rights under hard limits.
    #[command(after_help = "\
Example:
  rialto machine declare-off m2

The machine must be down. It stays a member, and draws new rights after it boots. If it is only cut off and still runs
its tasks, hard limits can be exceeded.")]
    DeclareOff {
        /// Name or ID of the machine.
        machine: String,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Remove a machine from the cluster permanently.
    #[command(after_help = "\
Examples:
  rialto machine rm m2                        # a machine that is down, or drained and stopped
  rialto machine rm 3f9a2c71d0e4              # by ID, if several machines share a name
  rialto machine rm --keep-tokens m2          # users' tokens that it signed stay valid
  rialto machine rm --force m2                # a machine that is still up
  rialto machine rm --force --last 4711 m2    # its key was stolen after record 4711

The machine's tasks are replaced, and the invitation that it joined with is revoked unless it is
reusable. The users' tokens that it signed become invalid, unless you keep them. If two machines
share the name and only one is down, that one is removed. With --force, a shared name is rejected.")]
    Rm {
        /// Name or ID of the machine.
        machine: String,
        /// Remove the machine even if it is up; it stops its tasks when it learns of the removal.
        #[arg(short, long)]
        force: bool,
        /// For a stolen key: ignore the machine's records after this sequence number.
        ///
        /// Machines that it admitted after that record are removed too. Its changes to apps remain, because later
        /// changes build on them; review them with `rialto history`. `rialto machine ls -o json` shows how many records
        /// each machine has written.
        #[arg(long, value_name = "SEQ")]
        last: Option<u64>,
        /// Keep the users' tokens that the machine has signed and that the cluster knows. It can sign no new ones.
        #[arg(long, conflicts_with = "last")]
        keep_tokens: bool,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Start the replacements that are held back after a mass failure.
    #[command(after_help = "Example:\n  rialto machine unfreeze")]
    Unfreeze,
    /// Show or set how long the cluster waits for a silent machine before it harms its tasks.
    #[command(after_help = "\
Examples:
  rialto machine tolerance
  rialto machine tolerance 30s --floating-address 5s

A mirror fails over, connections are reset and tasks are killed only after this time. The
`lost_after` of a service overrides it. Stateless tasks are replaced sooner.")]
    Tolerance {
        /// The new tolerance, up to an hour. The default is 10s.
        #[arg(value_parser = human::duration)]
        time: Option<Duration>,
        /// The time after which a floating address moves, from 2s to an hour. The default is 2s.
        #[arg(long, value_name = "TIME", value_parser = human::duration)]
        floating_address: Option<Duration>,
    },
}

/// The arguments of `rialto machine add`.
#[derive(Debug, Group)]
pub struct AddMachine {
    /// The machine, as `ssh` accepts it.
    #[arg(value_name = "[USER@]HOST", value_parser = destination)]
    pub destination: String,
    /// Further machines.
    #[arg(value_name = "MORE", value_parser = destination)]
    pub more_destinations: Vec<String>,
    /// Create another cluster, and make its SSH context of this name the current one.
    #[arg(long, value_name = "CONTEXT", value_parser = super::contexts::name)]
    pub new_cluster: Option<String>,
    /// Debian package or archive to install, or a directory with those of a release.
    ///
    /// By default, a machine that has Rialto keeps its version. For any other, the command looks in the current
    /// directory, target/deb, target/dist and /var/cache/apt/archives.
    #[arg(long, value_name = "FILE|DIR", env = "RIALTO_PACKAGE")]
    pub package: Option<PathBuf>,
    /// Public key whose signature the machine accepts on the packages of `rialto upgrade`.
    #[arg(long, value_name = "FILE", env = "RIALTO_UPGRADE_KEY")]
    pub upgrade_key: Option<PathBuf>,
    /// SSH port.
    #[arg(short, long)]
    pub port: Option<u16>,
    /// Private key for SSH.
    #[arg(short, long, value_name = "FILE")]
    pub identity: Option<PathBuf>,
    /// Option for `ssh -o`, such as ProxyJump=bastion.
    #[arg(long, value_name = "KEY=VALUE")]
    pub ssh_option: Vec<String>,
    /// Time to wait for each admitted machine to come up.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = human::duration)]
    pub timeout: Duration,
}

impl AddMachine {
    pub fn destinations(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.destination).chain(&self.more_destinations).map(String::as_str)
    }
}

fn destination(text: &str) -> Result<String, String> {
    let is_valid = text.split('@').all(|part| !part.is_empty() && !part.starts_with('-'))
        && !text.chars().any(|c| c.is_whitespace() || c.is_control());
    match (is_valid, text.matches(':').count()) {
        (false, _) => Err("expected HOST or USER@HOST".into()),
        (true, 1) if !text.starts_with("ssh://") => Err("give the SSH port with --port".into()),
        (true, _) => Ok(text.into()),
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) =
        text.split_once('=').ok_or("expected KEY=VALUE; `rialto machine update --label-rm KEY` removes a label")?;
    Ok((key.into(), value.into()))
}

/// Manage the tokens that let machines join the cluster.
#[derive(Debug, Group)]
#[command(
    mut_args(|flag| flag.hide(true)),
    after_help = "\
Examples:
  rialto invite create
  rialto invite ls
  rialto invite rm 5c1e0a77b3d2"
)]
pub struct Invite {
    #[command(subcommand)]
    pub action: Option<InviteAction>,
    // Without a subcommand, this is `invite create`.
    #[command(flatten)]
    pub invitation: Invitation,
}

impl Invite {
    /// Whether options stand before the subcommand.
    pub fn has_own_options(&self) -> bool {
        let Invitation { ttl, uses, reusable } = self.invitation;
        ttl != Duration::from_secs(24 * 3_600) || uses != INVITATION_USES || reusable
    }
}

const INVITATION_USES: u32 = 10;

#[derive(Debug, Group)]
pub struct Invitation {
    /// Time until the token expires.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = human::duration)]
    pub ttl: Duration,
    /// Number of machines that may join with the token.
    #[arg(long, value_name = "N", default_value_t = INVITATION_USES, value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: u32,
    /// Admit any number of machines, through any member; the token survives the removal of machines.
    #[arg(long, conflicts_with = "uses")]
    pub reusable: bool,
}

/// The subcommands of `rialto invite`.
#[derive(Debug, Subcommand)]
pub enum InviteAction {
    /// Create an invitation, and print its token.
    #[command(after_help = "\
Examples:
  rialto invite create                      # valid for one day and ten machines
  rialto invite create --ttl 1h --uses 1
  rialto invite create --reusable --ttl 30d

On the new machine, run `rialtod --join TOKEN`.")]
    Create(Invitation),
    /// List the open invitations of all members, without their tokens.
    #[command(alias = "list", after_help = "Example:\n  rialto invite ls -o json")]
    Ls,
    /// Revoke invitations; the machines that joined with them stay.
    #[command(
        name = "rm",
        alias = "revoke",
        after_help = "\
Examples:
  rialto invite rm 5c1e0a77b3d2
  rialto invite rm \"$TOKEN\"

A machine whose admission has not reached the connected peer, for example during a partition, is
removed when the partition heals."
    )]
    Revoke {
        /// IDs from `rialto invite ls`, or tokens.
        #[arg(value_name = "ID|TOKEN", required = true)]
        invitations: Vec<String>,
    },
}
