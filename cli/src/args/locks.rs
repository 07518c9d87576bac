//! Arguments of `rialto locks` and `rialto elect`.

use std::time::Duration;

use clap::{Args as Group, Subcommand};

use crate::human;

/// Run a command while holding a namespace-wide lock.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto locks run nightly -- ./backup
  rialto locks run --no-wait nightly -- ./backup    # skip the backup if the lock is held
  rialto locks run --timeout 10m --ttl 30s deploy -- sh -c 'echo token $RIALTO_FENCE_TOKEN'

`rialto` queues for the lock, then holds it with a lease that it renews. If the lease cannot be
renewed, the command receives SIGTERM, and SIGKILL before the lease expires. Ctrl-Z is ignored.
`etcdctl lock NAME` uses the same lock.

The command gets the lock's name in `RIALTO_LOCK` and a fencing token in `RIALTO_FENCE_TOKEN`. The
token increases with each holder. The protected resource should reject a token that is lower than
the highest it has seen.

The exit code is the command's. It is 124 if the lock was not acquired in time, and 125 if the lock
was lost or Rialto failed.")]
pub struct Lock {
    #[command(flatten)]
    pub lease: Lease,
    /// Maximum time to wait for the lock [default: no limit].
    #[arg(long = "timeout", alias = "wait", value_name = "TIME", value_parser = human::duration)]
    pub wait: Option<Duration>,
    /// Fail at once if the lock is held.
    #[arg(long, conflicts_with = "wait")]
    pub no_wait: bool,
    /// Name of the lock.
    #[arg(value_name = "NAME", value_parser = name)]
    pub name: String,
    /// Command to run while the lock is held.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// Campaign in a leader election, or observe one.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto elect db --value $(hostname)                 # print a line when elected; Ctrl-C resigns
  rialto elect db --value $(hostname) -- ./primary    # run a command while leading
  rialto elect db --observe                           # print the leader and every change

The command gets a fencing token in `RIALTO_FENCE_TOKEN`. It is stopped, and the exit code is set,
as with `rialto locks run`. `etcdctl elect NAME VALUE` takes part in the same election.")]
pub struct Elect {
    #[command(flatten)]
    pub lease: Lease,
    /// Name of the election.
    #[arg(value_name = "NAME", value_parser = name)]
    pub name: String,
    /// Value that observers see while this candidate leads, such as a name or an address.
    #[arg(long, required_unless_present = "observe")]
    pub value: Option<String>,
    /// Print the leader whenever it changes, without campaigning.
    #[arg(long, conflicts_with_all = ["value", "command"])]
    pub observe: bool,
    /// Command to run while leading; without one, lead until Ctrl-C.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// Options of the lease that holds a lock or a leadership.
#[derive(Debug, Group)]
pub struct Lease {
    /// Time until the lease expires if it is not renewed: whole seconds from `3s` to `24h`.
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = ttl)]
    pub ttl: u32,
}

fn ttl(text: &str) -> Result<u32, String> {
    let time = human::duration(text)?;
    match time.as_secs() {
        seconds @ 3..=86_400 if time.subsec_nanos() == 0 => Ok(seconds as u32),
        _ => Err("the TTL must be a whole number of seconds from 3s to 24h".into()),
    }
}

fn name(text: &str) -> Result<String, String> {
    match text.is_empty() || text.chars().any(char::is_control) {
        false => Ok(text.into()),
        true => Err("a lock name must not be empty or contain control characters".into()),
    }
}

/// Take, inspect and repair locks.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto locks run nightly -- ./backup
  rialto locks ls
  rialto locks inspect nightly
  rialto locks voters -o json")]
pub enum Locks {
    Run(Lock),
    /// List locks and elections with their holders and queue lengths.
    #[command(alias = "list", after_help = "Example:\n  rialto locks ls -o json")]
    Ls {
        /// Show the locks of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show the holder and the queue of a lock or election.
    #[command(name = "inspect", alias = "show", after_help = "Example:\n  rialto locks inspect nightly")]
    Show {
        /// Name of the lock or election.
        #[arg(value_name = "NAME", value_parser = name)]
        name: String,
    },
    Break(Break),
    /// Show whether the lock group has a quorum, and how much it stores.
    #[command(after_help = "Example:\n  rialto locks status")]
    Status,
    /// List the voters and the leader of the lock group.
    #[command(after_help = "Example:\n  rialto locks voters -o json")]
    Voters,
    ForceNewGroup(ForceNewGroup),
}

/// Recreate the lock group after most voters are permanently lost.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto locks voters                                 # check which voters remain
  rialto locks force-new-group --yes-i-lose-leases    # run this on a surviving machine

The new group starts from the connected peer's copy of the state, with that peer as its only voter.
Other live peers join it afterwards. Revisions, and therefore fencing tokens, continue far above
their old values.

Leases that the old group granted and this peer never saw are lost. If the old voters are in fact
still running, two clients may hold the same lock.")]
pub struct ForceNewGroup {
    /// Confirm that recently granted leases may be lost.
    #[arg(long)]
    pub yes_i_lose_leases: bool,
}

/// Take a lock from its holder by revoking the lease.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto locks inspect nightly     # check the holder first
  rialto locks break nightly    # asks for confirmation on a terminal
  rialto locks break --yes nightly

The lease is revoked at once, and the next client in the queue acquires the lock. The old holder
finds out at its next renewal, within a third of its TTL; until then both may run. Everything else
attached to that lease is released too.")]
pub struct Break {
    /// Name of the lock or election.
    #[arg(value_name = "NAME", value_parser = name)]
    pub name: String,
    /// Break the lock only if its holder has this token, so that a repeated command spares the next holder.
    #[arg(long, value_name = "TOKEN")]
    pub holder_token: Option<i64>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}
