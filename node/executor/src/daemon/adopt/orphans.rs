//! Stops orphaned tasks: tasks whose directory was deleted while they ran, perhaps along with their peer's identity.
//!
//! No daemon can adopt such a task, so it is stopped before its resources are offered to the cluster.
//!
//! Other peers on this machine may be down briefly and leave their tasks running on purpose. A peer can also adopt a
//! task whose directory was moved. A task therefore counts as orphaned only if it was started from this data directory
//! and its own directory no longer exists anywhere.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::libc;
use rialto_data::base::ids::PeerId;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::delegation::PEERS;
use rialto_node_base::sys::process::{Pidfd, Process, parent};
use rialto_node_base::sys::spare;
use rialto_node_network::{Network, Overlay, Settings};
use tracing::warn;

use super::{KILL_WAIT, clear_cgroup};
use crate::daemon::supervisor::Supervisor;

/// The time between SIGTERM and SIGKILL. The task's own stop signal was recorded in the deleted directory.
const GRACE: Duration = Duration::from_secs(10);

struct Task {
    /// `PEERS/PEER/CLAIM`.
    cgroup: String,
    shim: Pidfd,
    init: Pidfd,
}

/// The reason why a task's directory is missing.
enum DirState {
    Deleted,
    /// It was moved to this data directory.
    Moved(String),
}

/// Stops orphaned tasks and removes the networks of the earlier identities that owned them. Their stale rules would
/// shadow new ones.
pub(super) async fn end(supervisor: &Supervisor) {
    let Some((peers, own)) = supervisor.config.prefix.rsplit_once('/') else { return };
    let (hierarchies, peers, tasks) = (supervisor.hierarchies.clone(), peers.to_owned(), supervisor.tasks());
    let ended = supervisor.runtime.spawn_blocking(move || {
        // Tasks that started before the machine had the systemd unit for tasks are below the root.
        let outside = peers.ends_with(&format!("/{PEERS}")).then_some(PEERS);
        let parents = [peers.as_str()].into_iter().chain(outside);
        let parents: Vec<_> =
            parents.flat_map(|peers| [peers.to_owned(), format!("{peers}{}", spare::SUFFIX)]).collect();
        let mut whose: BTreeSet<_> = parents.iter().flat_map(|peers| end_tasks(&hierarchies, peers, &tasks)).collect();
        // A peer that has other tasks still needs its network.
        whose.retain(|peer| parents.iter().all(|peers| hierarchies.processes(&format!("{peers}/{peer}")).is_empty()));
        whose
    });
    let ended = ended.await;
    for peer in ended.unwrap_or_default() {
        if let Some(network) = &supervisor.config.network
            && peer != own
        {
            remove_network(network, &peer).await;
        }
    }
}

/// Stops orphaned tasks. Returns the cgroup names of the peers that had some.
fn end_tasks(hierarchies: &Hierarchies, peers: &str, tasks: &Path) -> BTreeSet<String> {
    let (mut lost, mut whose, mut moved) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
    for peer in hierarchies.below(peers) {
        for claim in hierarchies.below(&format!("{peers}/{peer}")) {
            match inspect(hierarchies, format!("{peers}/{peer}/{claim}"), &tasks.join(&claim)) {
                Some((task, DirState::Deleted)) => {
                    lost.push(task);
                    whose.insert(peer.clone());
                }
                Some((_, DirState::Moved(data))) => *moved.entry(data).or_insert(0) += 1,
                None => {}
            }
        }
    }
    for (data, count) in moved {
        let hint = format!("to stop them, run 'rialtod --stop-tasks --data {data}'");
        warn!(
            count,
            "tasks of an earlier identity are still running and their data directory was moved; start a peer there \
             to adopt them; {hint}"
        );
    }
    for task in &lost {
        let _ = task.init.signal(libc::SIGTERM);
    }
    let kill_at = Instant::now() + GRACE;
    let left_ms = || kill_at.saturating_duration_since(Instant::now()).as_millis() as u16;
    for Task { cgroup, shim, init } in &lost {
        // A signal to this process interrupts the wait.
        while left_ms() > 0 && !init.wait(left_ms()) {}
        shim.kill();
        if !clear_cgroup(hierarchies, cgroup, (Instant::now() + KILL_WAIT).into()) {
            warn!(cgroup, "cannot remove the task's cgroup");
        }
    }
    if !lost.is_empty() {
        warn!(count = lost.len(), "stopped tasks that were still running after their directory was deleted");
    }
    whose
}

/// Returns the task that was started from `dir`, if that directory no longer exists.
fn inspect(hierarchies: &Hierarchies, cgroup: String, dir: &Path) -> Option<(Task, DirState)> {
    // A starting task always has its directory before it has a process.
    if !is_gone(dir) {
        return None;
    }
    let processes = hierarchies.processes(&cgroup);
    // A container's first process is the child of its shim. The shim is in no task's cgroup, so a task cannot pose as a
    // shim.
    let (init, shim) = processes.iter().find_map(|pid| {
        let init = Process::of(*pid)?;
        let shim = Process::of(parent(*pid)?).filter(|shim| !processes.contains(&shim.pid))?;
        is_shim_of(shim.pid, dir).then_some((init, shim))
    })?;
    let state = dir_state(shim.pid, dir)?;
    Some((Task { cgroup, shim: shim.open()?, init: init.open()? }, state))
}

fn is_gone(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn is_shim_of(pid: i32, dir: &Path) -> bool {
    let arguments = format!("\0shim\0{}\0", dir.display());
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.ends_with(arguments.as_bytes()))
}

/// Locates a task's directory through the log file that its shim has open. Returns `None` if the result is unclear.
fn dir_state(shim: i32, dir: &Path) -> Option<DirState> {
    let place = format!("/executor/tasks/{}", dir.file_name()?.to_str()?);
    fs::read_dir(format!("/proc/{shim}/fd")).ok()?.flatten().find_map(|file| {
        let log = fs::read_link(file.path()).ok()?;
        let (data, name) = log.to_str()?.split_once(&place)?;
        match name {
            "/log" => log.exists().then(|| DirState::Moved(data.to_owned())),
            "/log (deleted)" => {
                // Use the shim's view: a shim of a peer that runs in a container sees different directories at the same
                // paths.
                let dir = format!("/proc/{shim}/root{data}{place}");
                let links = fs::metadata(file.path()).ok()?.nlink();
                (links == 0 && is_gone(Path::new(&dir))).then_some(DirState::Deleted)
            }
            _ => None,
        }
    })
}

/// Removes another peer's network. Its names use a shorter prefix of the peer ID than the cgroup name `peer` does.
async fn remove_network(own: &Network, peer: &str) {
    let Some(me) = PeerId::from_hex(&format!("{peer:0<64}")) else { return };
    match Network::open(Settings { me, range: own.range(), overlay: Overlay::Auto }) {
        Ok(network) => network.remove().await,
        Err(error) => warn!(peer, %error, "cannot remove the task network of a deleted identity"),
    }
}
