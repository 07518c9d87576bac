//! Ends what an earlier peer has left on this machine when its data directory was moved, deleted or replaced.
//!
//! Its tasks would run beside their replacements, its proxy would hold the ports, and its bridge would capture a subnet.
//!
//! # Invariants
//!
//! - A process that has a session with a peer is never ended, and neither is the network of a running peer.
//! - Another peer of this host may be down briefly. Its processes stay, because they come from another data directory.

mod helpers;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::libc;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::freezer;
use rialto_node_base::sys::process::{Pidfd, Process, parent};
use rialto_node_network::OwnerlessNetwork;
use rialto_protocol::base::ids::PeerId;

use self::helpers::{Helper, NamedSockets, Role, process_ids};
use super::service_manager::extend_timeout;

/// The time between SIGTERM and SIGKILL. A task's own stop signal and grace period were in the lost directory.
const GRACE: Duration = Duration::from_secs(10);
/// The time that a copy may take to flush its volume, and then to die.
const COPY_EXIT_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Ended {
    processes: usize,
    /// The prefixes of the IDs of the peers that have lost their last task.
    peers: BTreeSet<String>,
    /// Whether a stopped peer with another data directory has processes here.
    has_neighbour: bool,
}

/// Ends the remains before the peer `me` starts in `data`. `former` is the data directory of the machine's last start.
pub async fn clear_for_start(data: &Path, former: Option<PathBuf>, me: PeerId, has_task_network: bool) {
    let ended = match end_strays(data, former).await {
        Ok(ended) => ended,
        Err(error) => return tracing::warn!(%error, "cannot look for the processes of an earlier peer"),
    };
    if ended.processes > 0 {
        tracing::warn!(count = ended.processes, "stopped the tasks and helper processes of an earlier data directory");
    }

    // An idle peer leaves nothing that names it. Its network is nobody's, unless a stopped neighbour's proxy may use it.
    let clears_idle = has_task_network && !ended.has_neighbour;
    if !clears_idle && ended.peers.is_empty() {
        return;
    }
    remove_networks(|network| {
        let is_known = ended.peers.iter().any(|peer| network.belongs_to(peer));
        !network.belongs_to(&me.hex()) && (is_known || (clears_idle && !network.has_tasks))
    })
    .await;
}

/// Ends the processes that come from `data` and that no peer there could adopt, and the networks of their tasks. Returns
/// whether there were any. Must be called within a tokio runtime.
#[doc(hidden)]
pub async fn end_remains(data: &Path) -> io::Result<bool> {
    let ended = end_strays(data, None).await?;
    if !ended.peers.is_empty() {
        remove_networks(|network| ended.peers.iter().any(|peer| network.belongs_to(peer))).await;
    }
    Ok(ended.processes > 0)
}

/// Whether `data` was moved here while processes of its peer ran.
#[doc(hidden)]
pub fn was_moved(data: &Path) -> bool {
    Helper::of_host().iter().any(|helper| helper.has_moved_to(data))
}

/// Removes the chosen ones among the task networks whose peers do not run.
pub(super) async fn remove_networks(is_chosen: impl Fn(&OwnerlessNetwork) -> bool) {
    let networks = OwnerlessNetwork::list().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot look for the task network of an earlier peer");
        Vec::new()
    });
    for network in networks {
        if !is_chosen(&network) {
            continue;
        }
        match network.dismantle().await {
            Ok(()) => tracing::info!(bridge = network.bridge, "removed the task network of an earlier peer"),
            Err(error) => {
                tracing::warn!(bridge = network.bridge, %error, "cannot remove an earlier peer's task network")
            }
        }
    }
}

async fn end_strays(data: &Path, former: Option<PathBuf>) -> io::Result<Ended> {
    let data = std::path::absolute(data)?;
    spawn_blocking(move || end_strays_now(&data, former.as_deref())).await?
}

fn end_strays_now(data: &Path, former: Option<&Path>) -> io::Result<Ended> {
    let mut helpers = Helper::of_host();
    helpers.retain(|helper| !helper.is_adoptable_from(data));
    if helpers.is_empty() {
        return Ok(Ended::default());
    }

    let sockets = NamedSockets::of_namespace();
    helpers.retain(|helper| helper.is_unattended(&sockets));
    let is_own =
        |helper: &Helper| helper.origin == data || Some(helper.origin.as_path()) == former || helper.has_moved_to(data);
    let (strays, neighbours): (Vec<Helper>, Vec<Helper>) = helpers.into_iter().partition(is_own);
    let has_neighbour = !neighbours.is_empty();
    if strays.is_empty() {
        return Ok(Ended { has_neighbour, ..Ended::default() });
    }

    // Tasks write to the copies, and both may talk through the tunnel until they end.
    let hierarchies = Hierarchies::find()?;
    let peers = end_stray_tasks(&strays, &hierarchies);
    for helper in &strays {
        if let Role::Copy { cgroup } = &helper.role {
            end_stray_copy(helper, cgroup, &hierarchies);
        }
    }
    strays.iter().filter_map(|helper| helper.process.open()).for_each(|process| process.kill());

    match strays.iter().find(|helper| helper.process.open().is_some()) {
        Some(helper) => Err(io::Error::other(format!("process {} does not exit", helper.process.pid))),
        None => Ok(Ended { processes: strays.len(), peers, has_neighbour }),
    }
}

/// Stops the tasks of the shims among `strays`. Returns the ID prefixes of the peers that have no other task.
fn end_stray_tasks(strays: &[Helper], hierarchies: &Hierarchies) -> BTreeSet<String> {
    let shims = || strays.iter().filter(|helper| helper.role == Role::Shim);

    // A container's first process is a child of its shim, in the cgroup `PEERS/PEER/CLAIM`.
    let first_process = |pid: i32| {
        let parent = parent(pid)?;
        let claim = shims().find(|shim| shim.process.pid == parent)?.dir.file_name()?.to_str()?;
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let mut paths = cgroups.lines().filter_map(|line| line.splitn(3, ':').nth(2));
        let (above, _) = paths.find_map(|path| path.split_once(&format!("/{claim}")))?;
        Some((Process::of(pid)?.open()?, above.to_owned(), format!("{above}/{claim}")))
    };
    let tasks: Vec<(Pidfd, String, String)> = process_ids().filter_map(first_process).collect();

    extend_timeout(GRACE);
    let kill_at = Instant::now() + GRACE;
    for (process, ..) in &tasks {
        let _ = process.signal(libc::SIGTERM);
    }
    for (process, ..) in &tasks {
        process.wait(kill_at.saturating_duration_since(Instant::now()).as_millis() as u16);
    }

    shims().filter_map(|shim| shim.process.open()).for_each(|shim| shim.kill());
    for (process, _, cgroup) in &tasks {
        remove_stray_cgroup(cgroup, hierarchies, process);
    }

    // A peer that has adopted these tasks at another path may have started more, which still need its network.
    let emptied = tasks.iter().map(|(_, above, _)| above).filter(|above| !has_tasks_below(above, hierarchies));
    emptied.filter_map(|above| above.rsplit('/').next()).map(str::to_owned).collect()
}

/// Whether a peer's cgroup has a task with processes. Its other children are the copies of block volumes.
fn has_tasks_below(peer: &str, hierarchies: &Hierarchies) -> bool {
    let is_task =
        |name: &str| !name.starts_with("volume-") && !hierarchies.processes(&format!("{peer}/{name}")).is_empty();
    hierarchies.below(peer).iter().any(|name| is_task(name))
}

/// Kills `first` and whatever else is in its cgroup, and removes that.
fn remove_stray_cgroup(cgroup: &str, hierarchies: &Hierarchies, first: &Pidfd) {
    // The peer may have died during a snapshot.
    freezer::release(hierarchies, cgroup);
    first.kill();
    hierarchies.processes(cgroup).into_iter().flat_map(Pidfd::of).for_each(|process| process.kill());

    if hierarchies.remove(cgroup) {
        hierarchies.remove_parents(cgroup);
    } else {
        tracing::warn!(cgroup, "cannot remove the cgroup of an earlier peer's process");
    }
}

fn end_stray_copy(copy: &Helper, cgroup: &str, hierarchies: &Hierarchies) {
    let Some(process) = copy.process.open() else { return };
    extend_timeout(COPY_EXIT_MAX);

    // A moved directory may hold the only copy of a volume, so that process gets the time to flush it.
    if let Some(data) = copy.data_with("lock") {
        return rialto_node_block::end_orphans(&data);
    }

    remove_stray_cgroup(cgroup, hierarchies, &process);
    // Deleting a data directory leaves the mount points in it.
    if let Err(error) = rialto_node_block::unmount_lost_copy(&copy.origin.join(&copy.dir)) {
        tracing::warn!(%error, "cannot unmount a volume of an earlier peer");
    }
}
