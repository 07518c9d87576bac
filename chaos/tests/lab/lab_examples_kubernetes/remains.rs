//! Checks that the nodes leave the host as they found it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use rialto_chaos::netns::{Lab, run};

/// Writable sysctls that the kernel changes by itself.
const VOLATILE: [&str; 2] = ["ns_last_pid", "perf_event_max_sample_rate"];

/// The host's writable sysctls and module parameters.
pub struct KernelSettings(BTreeMap<String, String>);

impl KernelSettings {
    pub fn read() -> Self {
        // The settings of single links come and go with other labs. Reading `stat_refresh` is an action.
        let arguments = "/proc/sys /sys/module -ignore_readdir_race -type f -perm -600 ! -name stat_refresh \
            ( ! -path */conf/* -o -path */conf/all/* -o -path */conf/default/* ) ! -path */neigh/*";
        let files = run("find", &arguments.split_whitespace().collect::<Vec<_>>()).unwrap().stdout;
        let stable = files.lines().filter(|file| !VOLATILE.iter().any(|name| file.ends_with(name)));
        Self(stable.filter_map(|file| Some((file.into(), fs::read_to_string(file).ok()?))).collect())
    }

    pub fn assert_unchanged(&self) {
        assert!(self.0.contains_key("/proc/sys/kernel/panic"));
        for (file, before) in &self.0 {
            assert_eq!(&fs::read_to_string(file).unwrap(), before, "{file}");
        }
        println!("{} kernel settings are unchanged", self.0.len());
    }
}

/// The mount points of all machines.
pub fn mounts(lab: &Lab) -> BTreeSet<String> {
    let mut points = BTreeSet::new();
    for machine in lab.machines() {
        let table = fs::read_to_string(format!("/proc/{}/mounts", machine.pid().unwrap())).unwrap();
        points.extend(table.lines().filter_map(|line| line.split(' ').nth(1)).map(String::from));
    }
    // A machine that boots copies the host's mounts, with those of other labs.
    points.retain(|point| Path::new(point).starts_with(lab.folder()) || point.contains("kube"));
    points
}

/// The directories of the cgroups of the lab's tasks and of these pods, in every hierarchy, and of their processes.
pub fn cgroups_and_processes(lab: &Lab, pod_ids: &[String]) -> BTreeSet<PathBuf> {
    let peers = lab.machine(0).machines().unwrap();
    let mut marks: Vec<String> = peers.iter().map(|peer| format!("/{}/", &peer.id[..12])).collect();
    marks.extend_from_slice(pod_ids);
    let mut found = BTreeSet::new();
    let mut unvisited = vec![PathBuf::from("/sys/fs/cgroup")];
    while let Some(cgroup) = unvisited.pop() {
        let entries = fs::read_dir(&cgroup).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        unvisited.extend(children.map(|child| child.path()));
        if marks.iter().any(|mark| cgroup.to_string_lossy().contains(mark)) {
            let members = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
            found.extend(members.lines().map(|pid| Path::new("/proc").join(pid)));
            found.insert(cgroup);
        }
    }
    found
}
