//! Measures the disk space of everything that a namespace's tasks can write to, except bind mounts.

use std::collections::BTreeSet;
use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rialto_data::base::ids::VolumeId;
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::disk_use::{DiskMeasurement, DiskTargets, snapshots_id, written_file_id};
use rialto_data::model::volume_scan::anonymous_id;
use rialto_node_base::host::free_bytes;
use rialto_node_base::sys::tree_size::tree_size;

use crate::anonymous::AnonymousVolumes;
use crate::block::is_block;
use crate::caches::Caches;
use crate::dir::{SHIPPED_PREFIX, TaskDir};
use crate::outputs::Outputs;
use crate::snapshots;
use crate::volumes::{DATA, VOLUMES};

/// The task directories and the image stores, relative to the data directory.
pub(crate) const TASKS: &str = "executor/tasks";
const IMAGES: &str = "executor/images";
/// The key under which the outputs of all ended tasks are counted.
const ENDED_OUTPUTS: VolumeId = VolumeId(*b"rialto outputs 1");

/// Measures one namespace's data in a data directory. It reads every directory entry, so it may take long. Data that
/// does not exist yet has the size 0.
pub fn measure(data: &Path, namespace: &str, targets: &DiskTargets) -> DiskMeasurement {
    let mut measured = DiskMeasurement::default();
    for claim in &targets.tasks {
        measured.tasks.insert(*claim, task_bytes(&TaskDir::at(data.join(TASKS).join(claim.hex()))));
    }
    // A block volume counts with its size.
    for volume in targets.volumes.iter().filter(|volume| !is_block(&data.join(VOLUMES).join(volume.hex()))) {
        measured.volumes.insert(*volume, bytes_in(&data.join(VOLUMES).join(volume.hex()).join(DATA)));
        // They have a key of their own, so that no task is blamed for them.
        let bytes = snapshots::lasting_bytes(&data.join(VOLUMES).join(volume.hex()));
        measured.volumes.extend((bytes > 0).then(|| (snapshots_id(volume), bytes)));
    }
    let anonymous = AnonymousVolumes::at(data);
    for task in anonymous.tasks().iter().filter(|task| task.app.namespace == namespace) {
        measured.volumes.insert(anonymous_id(task), bytes_in(&anonymous.dir(task)));
    }
    let images = data.join(IMAGES);
    let store = if namespace == NAMESPACE { images } else { images.join("namespaces").join(namespace) };
    for copy in entries(&store.join("copies")) {
        let bytes = copy.metadata().map_or(0, |found| found.blocks() * 512);
        measured.volumes.insert(written_file_id(&copy.file_name().to_string_lossy()), bytes);
    }
    for (id, content) in Caches::at(data).contents(namespace) {
        *measured.volumes.entry(id).or_default() += bytes_in(&content);
    }
    for output in Outputs::at(data).list(namespace) {
        // A running task is blamed for the growth of its own output.
        let bytes = bytes_in(&output.data());
        match measured.tasks.get_mut(&output.claim) {
            Some(of_task) => *of_task += bytes,
            None => *measured.volumes.entry(ENDED_OUTPUTS).or_default() += bytes,
        }
    }
    measured
}

/// The namespaces for which the machine keeps anonymous volumes, caches or outputs. They may have no task or named
/// volume here.
pub fn keeping_namespaces(data: &Path) -> BTreeSet<String> {
    let anonymous = AnonymousVolumes::at(data).tasks().into_iter().map(|task| task.app.namespace);
    anonymous.chain(Caches::at(data).namespaces()).chain(Outputs::at(data).namespaces()).collect()
}

/// The free bytes of the file systems that tasks write to. Reading them is cheap, and shows when to measure again.
pub fn free_space(data: &Path) -> [u64; 2] {
    [TASKS, VOLUMES].map(|dir| free_bytes(&data.join(dir)))
}

/// A task's writable layers and its own volumes. Its shipped content consists of links to an image.
fn task_bytes(dir: &TaskDir) -> u64 {
    let volumes = entries(&dir.volumes()).filter(|one| !one.file_name().to_string_lossy().starts_with(SHIPPED_PREFIX));
    let layers = ["upper", "work", "step", "names"].map(|name| dir.path().join(name));
    volumes.map(|volume| volume.path()).chain(layers).map(|path| bytes_in(&path)).sum()
}

fn bytes_in(dir: &Path) -> u64 {
    tree_size(dir).map_or(0, |size| size.bytes)
}

fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

#[cfg(test)]
mod tests {
    use rialto_data::base::ids::{AppId, ClaimId, TaskId};

    use super::*;

    #[test]
    fn a_namespace_is_charged_for_its_own_data() {
        let data = tempfile::tempdir().unwrap();
        let (claim, volume, anonymous) = (ClaimId([1; 16]), VolumeId([2; 16]), AnonymousVolumes::at(data.path()));
        let task =
            |name: &str| TaskId { app: AppId { namespace: name.into(), ..AppId::default() }, ..TaskId::default() };
        let own = data.path().join(TASKS).join(claim.hex());
        let mut noise = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        for file in [
            own.join("upper/tmp/file"),
            own.join("volumes/0/data/file"),
            own.join("volumes/shipped-0/file"),
            own.join("log"),
            data.path().join(VOLUMES).join(volume.hex()).join("data/file"),
            anonymous.make(&task("team"), "/db").unwrap().join("file"),
            anonymous.make(&task("other"), "/db").unwrap().join("file"),
            data.path().join("executor/images/namespaces/team/copies/a+b"),
            data.path().join("executor/images/copies/c"),
        ] {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, &noise).unwrap();
            fs::File::open(file).unwrap().sync_all().unwrap();
        }
        let mut targets = DiskTargets::default();
        (targets.tasks, targets.volumes) = ([claim].into(), [volume].into());
        let measured = measure(data.path(), "team", &targets);
        assert_eq!((measured.tasks[&claim] >> 20, measured.bytes() >> 20), (2, 5));
        for id in [volume, anonymous_id(&task("team")), written_file_id("a/b")] {
            assert_eq!(measured.volumes[&id] >> 20, 1);
        }
        assert_eq!(Vec::from_iter(keeping_namespaces(data.path())), ["other", "team"]);
    }
}
