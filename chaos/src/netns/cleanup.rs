//! Removes the cgroups and mounts that killed peers leave behind.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{LabError, Result, until};

/// The parent cgroups of all peers, for ordinary and for spare tasks, in each hierarchy.
const PEERS: [&str; 2] = ["rialto", "rialto-spare"];
/// A peer's cgroup is named after this many digits of its id.
const PEER_DIGITS: usize = 12;
/// The file in a machine's directory that holds those digits, for cleaning up after a killed lab.
const PEER_FILE: &str = "peer";
/// The file in a lab's directory that lists the lab's top-level cgroups, one per line.
const RESERVED_FILE: &str = "cgroups";
/// The time that the kernel may need to release a cgroup after its last process is killed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Records the peer id that names a machine's cgroups.
pub(crate) fn remember_peer(folder: &Path, id: &str) -> Result<()> {
    let digits: String = id.chars().take(PEER_DIGITS).collect();
    std::fs::write(folder.join(PEER_FILE), digits).map_err(LabError::io("recording the peer id"))
}

/// Removes the cgroups of the machine with this directory. Its processes must be dead.
pub(crate) fn remove_cgroups(folder: &Path) {
    let Ok(peer) = std::fs::read_to_string(folder.join(PEER_FILE)) else { return };
    if peer.len() != PEER_DIGITS {
        return;
    }
    for peers in hierarchies().iter().flat_map(|mount| PEERS.map(|name| mount.join(name))) {
        remove_when_released(&peers.join(&peer));
        // An earlier identity of the machine may have left its empty cgroup. Peers create theirs again when they need it.
        for other in std::fs::read_dir(&peers).into_iter().flatten().flatten() {
            std::fs::remove_dir(other.path()).ok();
        }
        std::fs::remove_dir(&peers).ok();
    }
}

/// Records a top-level cgroup as that of the lab with this directory. Fails if the cgroup exists.
pub(crate) fn reserve_cgroup(folder: &Path, name: &str) -> Result<()> {
    if !is_top_level(name) {
        return Err(LabError::Impossible(format!("{name:?} is not the name of a top-level cgroup")));
    }
    if let Some(cgroup) = hierarchies().iter().map(|mount| mount.join(name)).find(|cgroup| cgroup.exists()) {
        let cgroup = cgroup.display();
        return Err(LabError::Impossible(format!(
            "the cgroup {cgroup} belongs to another program; stop that program and remove the cgroup in each hierarchy"
        )));
    }
    let file = OpenOptions::new().create(true).append(true).open(folder.join(RESERVED_FILE));
    file.and_then(|mut file| writeln!(file, "{name}")).map_err(LabError::io("recording a cgroup"))
}

/// Removes the cgroups that the lab with this directory has reserved. Their processes must be dead.
pub(crate) fn remove_reserved_cgroups(folder: &Path) {
    let file = folder.join(RESERVED_FILE);
    let Ok(names) = std::fs::read_to_string(&file) else { return };
    for name in names.lines().filter(|name| is_top_level(name)) {
        hierarchies().iter().for_each(|mount| remove_when_released(&mount.join(name)));
    }
    // The directory may be kept for inspection, and another program may then use these names.
    std::fs::remove_file(file).ok();
}

fn is_top_level(name: &str) -> bool {
    Path::new(name).file_name().is_some_and(|last| last == name) && !name.contains('\n')
}

/// Removes a cgroup and its descendants as soon as the kernel has released them, or gives up after a timeout.
fn remove_when_released(cgroup: &Path) {
    let gone = || if remove_tree(cgroup) { Ok(()) } else { Err("still in use".into()) };
    until("the removal of a cgroup", RELEASE_TIMEOUT, gone).ok();
}

/// The mount points of all cgroup hierarchies: v1, hybrid or v2.
fn hierarchies() -> Vec<PathBuf> {
    let Ok(mounts) = std::fs::read_to_string("/proc/self/mounts") else { return Vec::new() };
    let fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    fields
        .filter(|field| field.len() > 2 && field[2].starts_with("cgroup"))
        .map(|field| PathBuf::from(field[1]))
        .collect()
}

/// Removes a cgroup and its descendants, leaves first, and returns whether it is gone. The files of a cgroup need no
/// removal.
fn remove_tree(folder: &Path) -> bool {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path());
        }
    }
    std::fs::remove_dir(folder).is_ok() || !folder.exists()
}

/// Unmounts everything below a directory, most recent mount first.
pub(crate) fn unmount_beneath(folder: &Path) {
    let Ok(mounts) = std::fs::read_to_string("/proc/self/mounts") else { return };
    let points: Vec<&str> = mounts.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    for point in points.iter().rev().filter(|point| Path::new(point).starts_with(folder)) {
        super::run("umount", &["--lazy", point]).ok();
    }
}
