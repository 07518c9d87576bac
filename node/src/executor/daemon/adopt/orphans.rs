//! Tasks whose folder was deleted while they ran, perhaps together with their peer's identity. Nobody will ever find
//! them again, so they are ended before the room that they take is offered.
//!
//! Other peers of the machine may be away for a moment, and leave their tasks running on purpose; and whoever has a
//! task's folder finds the task, wherever that was moved. So only what was started from this very data folder, and has
//! no folder anywhere any more, is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::libc;
use rialto_protocol::ids::PeerId;
use tracing::warn;

use super::vacate;
use crate::executor::daemon::supervisor::Containers;
use crate::executor::network::{Network, Overlay, Settings};
use crate::executor::sys::cgroup::Hierarchies;
use crate::executor::sys::process::{Pidfd, Process};

/// Between SIGTERM and their end. Which signal each would rather have was in the folder.
const GRACE: Duration = Duration::from_secs(10);

struct Task {
    /// `PEERS/PEER/CLAIM`.
    cgroup: String,
    shim: Pidfd,
    init: Pidfd,
}

/// What became of a task's folder.
enum Fate {
    Deleted,
    /// To this data folder.
    Moved(String),
}

/// Ends them, and takes away the networks of other identities that had them: rules that lead to nobody would stand in
/// the way of new ones.
pub(super) async fn end(containers: &Containers) {
    let Some((peers, own)) = containers.config.prefix.rsplit_once('/') else { return };
    let (hierarchies, peers, tasks) = (containers.hierarchies.clone(), peers.to_owned(), containers.tasks());
    let ended = containers.runtime.spawn_blocking(move || end_tasks(&hierarchies, &peers, &tasks)).await;
    for peer in ended.unwrap_or_default() {
        if let Some(network) = &containers.config.network
            && peer != own
        {
            remove_network(network, &peer).await;
        }
    }
}

/// Returns who had some and has no others, by the names of their cgroups.
fn end_tasks(hierarchies: &Hierarchies, peers: &str, tasks: &Path) -> BTreeSet<String> {
    let (mut lost, mut whose, mut moved) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
    for peer in hierarchies.below(peers) {
        for claim in hierarchies.below(&format!("{peers}/{peer}")) {
            match look(hierarchies, format!("{peers}/{peer}/{claim}"), &tasks.join(&claim)) {
                Some((task, Fate::Deleted)) => {
                    lost.push(task);
                    whose.insert(peer.clone());
                }
                Some((_, Fate::Moved(data))) => *moved.entry(data).or_insert(0) += 1,
                None => {}
            }
        }
    }
    for (data, count) in moved {
        let way_out = format!("'rialtod --stop-tasks --data {data}' ends them or says how");
        warn!(count, "tasks of an earlier identity run on: a peer may find them where their folder is now; {way_out}");
    }
    for task in &lost {
        let _ = task.init.signal(libc::SIGTERM);
    }
    let kill_at = Instant::now() + GRACE;
    let left_ms = || kill_at.saturating_duration_since(Instant::now()).as_millis() as u16;
    for Task { cgroup, shim, init } in &lost {
        // A signal to this process cuts a wait short.
        while left_ms() > 0 && !init.wait(left_ms()) {}
        shim.kill();
        vacate(hierarchies, cgroup);
    }
    if !lost.is_empty() {
        warn!(count = lost.len(), "tasks whose folder was deleted were still running, and have been ended");
    }
    whose.retain(|peer| hierarchies.processes(&format!("{peers}/{peer}")).is_empty());
    whose
}

/// A task that was started from this folder, if that is not there any more.
fn look(hierarchies: &Hierarchies, cgroup: String, folder: &Path) -> Option<(Task, Fate)> {
    // Whoever is just being started has a folder before anything else.
    if !is_gone(folder) {
        return None;
    }
    let processes = hierarchies.processes(&cgroup);
    // A container's first process is the child of its shim, which is in no task's cgroup: so no task can pass for one.
    let (init, shim) = processes.iter().find_map(|pid| {
        let init = Process::of(*pid)?;
        let shim = Process::of(parent(*pid)?).filter(|shim| !processes.contains(&shim.pid))?;
        is_shim_of(shim.pid, folder).then_some((init, shim))
    })?;
    let fate = fate_of(shim.pid, folder)?;
    Some((Task { cgroup, shim: shim.open()?, init: init.open()? }, fate))
}

fn is_gone(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn parent(pid: i32) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

fn is_shim_of(pid: i32, folder: &Path) -> bool {
    let arguments = format!("\0shim\0{}\0", folder.display());
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.ends_with(arguments.as_bytes()))
}

/// The log that a shim writes leads to its task's folder, wherever that is by now. `None`: it cannot be told.
fn fate_of(shim: i32, folder: &Path) -> Option<Fate> {
    let place = format!("/executor/tasks/{}", folder.file_name()?.to_str()?);
    fs::read_dir(format!("/proc/{shim}/fd")).ok()?.flatten().find_map(|file| {
        let log = fs::read_link(file.path()).ok()?;
        let (data, name) = log.to_str()?.split_once(&place)?;
        match name {
            "/log" => log.exists().then(|| Fate::Moved(data.to_owned())),
            "/log (deleted)" => {
                // As the shim sees it: one in a container, with a peer of its own, has other folders by the same names.
                let folder = format!("/proc/{shim}/root{data}{place}");
                let links = fs::metadata(file.path()).ok()?.nlink();
                (links == 0 && is_gone(Path::new(&folder))).then_some(Fate::Deleted)
            }
            _ => None,
        }
    })
}

/// Everything there bears the first digits of its peer's id, fewer than a cgroup does.
async fn remove_network(own: &Network, peer: &str) {
    let Some(me) = PeerId::from_hex(&format!("{peer:0<64}")) else { return };
    match Network::open(Settings { me, range: own.range(), overlay: Overlay::Auto }) {
        Ok(network) => network.remove().await,
        Err(error) => warn!(peer, %error, "the network of an identity that was lost cannot be removed"),
    }
}
