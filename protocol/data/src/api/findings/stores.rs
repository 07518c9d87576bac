//! The one list of the places in which a service's tasks can keep data. The findings about data and the ties of the
//! forecast are derived from it.
//!
//! Sidecars, `volumes_from` and local paths need no case here, because they are ordinary mounts in a deployed app.
//!
//! # Invariants
//!
//! - The list depends only on the mounts, and never on the kind of the service or on whether it runs.

use super::Finding;
use crate::api::listed;
use crate::model::container::path_fault;
use crate::model::shipped::WritableCopy;
use crate::model::template::{self, Placeholder};
use crate::model::volume::{Mounts, Named};
use crate::model::{Mode, ServiceSpec};

/// The devices that every machine has.
const COMMON_DEVICES: [&str; 2] = ["/dev/net/tun", "/dev/fuse"];
/// How the names of disks begin, below `/dev/`.
const DISKS: [&str; 9] = ["sd", "vd", "xvd", "nvme", "mmcblk", "md", "dm-", "disk/", "mapper/"];

/// A place that a task mounts.
pub(super) struct Store<'a> {
    pub place: Place<'a>,
    /// Whether the task can store data there.
    pub is_written: bool,
}

pub(super) enum Place<'a> {
    /// A named volume, and its path in the container.
    Volume(&'a Named, &'a str),
    /// An anonymous volume, by its path in the container.
    Anonymous(&'a str),
    /// A path of the machine.
    Bind(&'a str),
    Device(&'a str),
    /// A shipped file of which each machine has its own copy, by its local path.
    FileCopy(&'a str),
    /// An NFS export or an SMB share. Its server is responsible for the data.
    Share,
}

/// The stores of a service. `declared` are the volumes of its image.
///
/// The root file system, a tmpfs and a cache are none, because they do not promise to outlast a task.
pub(super) fn stores<'a>(service: &'a ServiceSpec, declared: &'a [String]) -> Vec<Store<'a>> {
    // The pattern is exhaustive, so that a new kind of mount cannot be forgotten.
    let Mounts {
        volumes,
        binds,
        filesystems,
        shipped,
        docker_api: _,
        files: _,
        subpaths: _,
        tmpfs_options: _,
        sizes: _,
    } = &service.container.mounts;
    let mut all = Vec::new();

    for volume in volumes {
        let place = match &volume.name {
            Some(named) => Place::Volume(named, &volume.path),
            None => Place::Anonymous(&volume.path),
        };
        all.push(Store { place, is_written: !volume.read_only });
    }
    for path in declared.iter().filter(|path| path_fault(path).is_none() && !service.container.mounts_at(path)) {
        all.push(Store { place: Place::Anonymous(path), is_written: true });
    }

    for bind in binds.iter().filter(|bind| bind.shows_data()) {
        all.push(Store { place: Place::Bind(&bind.host), is_written: !bind.read_only });
    }
    for file in shipped.iter().filter(|file| file.copy == Some(WritableCopy::Machine)) {
        all.push(Store { place: Place::FileCopy(&file.source), is_written: !file.read_only });
    }

    for filesystem in filesystems {
        let place =
            if filesystem.device.starts_with("/dev/") { Place::Device(&filesystem.device) } else { Place::Share };
        all.push(Store { place, is_written: !filesystem.read_only });
    }
    for device in service.container.devices.iter().filter(|device| !COMMON_DEVICES.contains(&device.host.as_str())) {
        let name = device.host.trim_start_matches("/dev/");
        let is_disk = DISKS.iter().any(|start| name.starts_with(start));
        all.push(Store { place: Place::Device(&device.host), is_written: is_disk && device.access.contains('w') });
    }
    all
}

impl Place<'_> {
    /// Describes a place that no copy can take to another machine.
    fn local_name(&self) -> Option<String> {
        match self {
            Self::Volume(named, _) => is_of_machine(named.name()).then(|| format!("the volume {}", named.name())),
            Self::Anonymous(path) => Some(format!("an anonymous volume at {path}")),
            Self::Bind(host) => Some(format!("the bind mount {host}")),
            Self::Device(device) => Some(format!("the device {device}")),
            Self::FileCopy(source) => Some(format!("a writable copy of {source}")),
            Self::Share => None,
        }
    }
}

/// Whether each machine has its own volume of this name, which no task takes along.
pub(super) fn is_of_machine(name: &str) -> bool {
    template::has(name, Placeholder::Machine)
}

/// Names the data and the devices that a task loses with its machine. `declared` are the volumes of its image.
pub fn local_data(service: &ServiceSpec, declared: &[String]) -> Option<String> {
    // The task of a global service never moves, so it cannot miss what it only reads.
    if service.mode == Mode::Global {
        return local_writes(service, declared);
    }
    local_names(service, stores(service, declared))
}

/// Like [`local_data`], but only the places to which the tasks can write.
pub fn local_writes(service: &ServiceSpec, declared: &[String]) -> Option<String> {
    let mut written = stores(service, declared);
    written.retain(|store| store.is_written);
    local_names(service, written)
}

fn local_names(service: &ServiceSpec, stores: Vec<Store<'_>>) -> Option<String> {
    let names: Vec<String> = stores.iter().filter_map(|store| store.place.local_name()).collect();
    if names.is_empty() || service.accepts(Finding::LOCAL_DATA) {
        return None;
    }
    Some(listed(names).escape_debug().to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::schedule::Schedule;

    fn service(kind: &Value, container: &Value) -> ServiceSpec {
        let mut fields = kind.clone();
        fields["image"] = json!("db");
        fields["container"] = container.clone();
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn every_kind_of_service_loses_what_it_writes_on_its_machine() {
        let schedule = Schedule { cron: "@daily".into(), ..Schedule::default() };
        let kinds = [
            json!({"replicas": 1}),
            json!({"replicas": 0}),
            json!({"replicas": 1, "restart": "no"}),
            json!({"replicas": 1, "restart": "on-failure"}),
            json!({"replicas": 1, "mode": "global"}),
            json!({"replicas": 1, "restart": "no", "schedule": schedule}),
        ];

        let own = json!({"path": "/a", "name": {"own": "{{.Node.Hostname}}"}});
        let file = json!({"path": "/a", "source": "./a.json", "digest": "", "copy": "machine"});
        let places = [
            (json!({"mounts": {"volumes": [{"path": "/a"}]}}), "an anonymous volume at /a"),
            (json!({"mounts": {"volumes": [own]}}), "the volume {{.Node.Hostname}}"),
            (json!({"mounts": {"binds": [{"host": "/srv", "path": "/a"}]}}), "the bind mount /srv"),
            (json!({"mounts": {"shipped": [file]}}), "a writable copy of ./a.json"),
            (
                json!({"mounts": {"filesystems": [{"path": "/a", "type": "xfs", "device": "/dev/b"}]}}),
                "the device /dev/b",
            ),
            (json!({"devices": [{"host": "/dev/sdb", "container": "/dev/a", "access": "rw"}]}), "the device /dev/sdb"),
        ];

        for kind in &kinds {
            for (container, expected) in &places {
                assert_eq!(local_data(&service(kind, container), &[]).as_deref(), Some(*expected), "{kind}");
            }
            let of_image = local_data(&service(kind, &json!({})), &["/db".into()]);
            assert_eq!(of_image.as_deref(), Some("an anonymous volume at /db"), "{kind}");
        }
    }

    #[test]
    fn only_a_task_that_can_move_misses_what_it_reads() {
        for container in [
            json!({"mounts": {"binds": [{"host": "/srv", "path": "/a", "read_only": true}]}}),
            json!({"devices": [{"host": "/dev/dri/card0", "container": "/dev/a", "access": "rw"}]}),
        ] {
            let replicated = service(&json!({}), &container);
            assert!(local_data(&replicated, &[]).is_some(), "{container}");
            assert_eq!(local_writes(&replicated, &[]), None);
            assert_eq!(local_data(&service(&json!({"mode": "global"}), &container), &[]), None);
        }
    }
}
