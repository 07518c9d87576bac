//! Turns an app into the copy that a drill runs.

use std::collections::{BTreeMap, BTreeSet};

use rialto_data::model::attachment::DEFAULT_NETWORK;
use rialto_data::model::drill::DrillMark;
use rialto_data::model::metadata::Metadata;
use rialto_data::model::options::ServiceOptions;
use rialto_data::model::port_variable::{PORT, entries};
use rialto_data::model::protection::BackupPolicy;
use rialto_data::model::shipped::WritableCopy;
use rialto_data::model::volume::{Mounts, Named};
use rialto_data::model::{AppSpec, Mode, NetworkMode, PortSpec, ServiceSpec, VolumeOptions};

/// The start of the names of copies.
pub const PREFIX: &str = "drill-";
/// Tells a shared volume or network from the app's own one of the same name.
const SHARED: &str = "shared-";

/// The spec of a copy, and what it lacks of the original.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Isolated {
    pub spec: AppSpec,
    /// Each is a noun phrase, such as `the bind mount /srv of web`. They can explain a failure.
    pub omitted: Vec<String>,
}

/// Builds the copy of an app. With the namespace's lowest `priority`, the copy preempts nothing and yields to the rest.
pub fn isolate(original: &AppSpec, mark: &DrillMark, priority: i32) -> Isolated {
    let mut spec = crate::started(original);
    let mut omitted = Vec::new();

    // A scheduled service runs no task, as after a restore. It stays, because it declares volumes.
    let is_scheduled = |name: &String| original.services.get(name).is_some_and(|one| one.schedule.is_some());
    for (name, service) in &mut spec.services {
        if is_scheduled(name) || service.container.network.shared_with.iter().any(is_scheduled) {
            service.schedule = None;
            service.replicas = 0;
        }
    }

    let with_own_data = spec.services.iter().filter(|(_, service)| service.container.mounts.has_per_replica());
    let numbered: BTreeSet<String> =
        with_own_data.map(|(name, service)| service.sidecar_of().unwrap_or(name).to_string()).collect();
    for (name, service) in &mut spec.services {
        let is_counted =
            service.is_batch() || service.gang || service.ordered || service.container.network.stable_address;
        if !is_counted && !numbered.contains(name) {
            service.replicas = service.replicas.min(1);
            service.mode = Mode::Replicated;
        }
        service.priority = priority;
        let removed = leave_host(service);
        if service.replicas > 0 {
            omitted.extend(removed.into_iter().map(|what| format!("{what} of {name}")));
        }
        leave_networks(service);
        leave_cluster(service, mark);
        keep_kind(service, &original.services[name]);
    }
    spec.size_sidecars();
    spec.forget_evident_jobs();
    Isolated { spec: spec.with_servers_marked(), omitted }
}

/// Starts the stopped services that a drill needs: those with a command of the drill, the service `named`, and those that
/// a running service needs.
#[doc(hidden)]
pub fn with_needed_services(original: &AppSpec, named: Option<&str>) -> AppSpec {
    let mut spec = crate::started(original);
    let mut queue = Vec::new();
    for (name, service) in &spec.services {
        let policy = service.options().drill.as_ref();
        let has_command = policy.is_some_and(|policy| !policy.command.is_empty() || !policy.load.is_empty());
        if has_command || named == Some(name) || (service.replicas > 0 && service.schedule.is_none()) {
            queue.push(name.clone());
        }
    }

    let mut seen = BTreeSet::new();
    while let Some(name) = queue.pop() {
        let Some(service) = spec.services.get_mut(&name) else { continue };
        if seen.insert(name) {
            service.replicas = service.replicas.max(1);
            queue.extend(service.depends_on.keys().chain(&service.container.network.shared_with).cloned());
        }
    }
    spec.size_sidecars();
    spec
}

/// Makes some volumes of a copy block volumes of these sizes, in bytes. One copy of each shows whether a backup fits.
#[doc(hidden)]
pub fn declare_blocks(spec: &mut AppSpec, sizes: &BTreeMap<Named, u64>) {
    for service in spec.services.values_mut() {
        let mut options = service.options().clone();
        let mounts = &mut service.container.mounts;
        for mount in &mounts.volumes {
            let Some(size) = mount.name.as_ref().and_then(|name| sizes.get(name)) else { continue };
            let mut volume = options.volume(&mount.path);
            volume.copies = 1;
            options.set_volume(&mount.path, volume);
            mounts.sizes.insert(mount.path.clone(), *size);
        }
        service.set_options(options);
    }
}

/// Keeps a server a server and a job a job. The drill waits for the end of each job, and the copy has lost the ports,
/// routes and marks that tell them apart.
fn keep_kind(copy: &mut ServiceSpec, original: &ServiceSpec) {
    copy.set_stated_job(original.is_batch());
    if original.is_ending_server() {
        // An exposed port has no other effect, so any number will do.
        copy.metadata.expose = vec!["9".into()];
    }
}

/// The name that a volume of `app` has in its copy.
pub fn volume_of_copy(volume: &str, app: &str, copy: &str) -> String {
    match volume.strip_prefix(app).and_then(|rest| rest.strip_prefix('/')) {
        Some(own) => format!("{copy}/{own}"),
        None => format!("{copy}/{SHARED}{volume}"),
    }
}

/// Removes the access to a machine's files and devices. Returns what it has removed.
fn leave_host(service: &mut ServiceSpec) -> Vec<String> {
    let container = &mut service.container;
    let mut omitted = Vec::new();
    omitted.extend(container.mounts.binds.drain(..).map(|bind| format!("the bind mount {}", bind.host)));
    omitted.extend(container.mounts.filesystems.drain(..).map(|one| format!("the file system at {}", one.path)));
    omitted.extend(container.devices.drain(..).map(|device| format!("the device {}", device.host)));
    if std::mem::take(&mut container.privileged) {
        omitted.push("the privileges".into());
    }
    if std::mem::take(&mut service.network_mode) == NetworkMode::Host {
        omitted.push("the host network".into());
    }
    container.host_namespaces.clear();
    let Mounts { volumes, subpaths, docker_api, .. } = &mut container.mounts;
    docker_api.clear();
    subpaths.retain(|path, _| volumes.iter().any(|volume| volume.path == *path));
    omitted
}

/// Keeps the networks among the app's services, and cuts them off from everything else.
fn leave_networks(service: &mut ServiceSpec) {
    if let Some(first) = entries(&service.ports).first().filter(|port| port.container > 0) {
        service.environment.entry(PORT.into()).or_insert(first.container.to_string());
    }
    if !service.ports.is_empty() {
        service.ports = vec![PortSpec { protocol: "tcp".into(), ..PortSpec::default() }];
    }
    service.address = None;
    let shared = std::mem::take(&mut service.networks);
    if !shared.is_empty() {
        let private = service.membership.private.get_or_insert_with(|| vec![DEFAULT_NETWORK.into()]);
        private.extend(shared.iter().map(|network| format!("{SHARED}{network}")));
    }
    let networks = service.membership.aliases.iter_mut().filter_map(|alias| alias.network.as_mut());
    networks.filter(|network| shared.contains(network)).for_each(|network| network.insert_str(0, SHARED));
    let network = &mut service.container.network;
    network.internal = !network.is_unattached();
}

/// Removes what would bring the copy traffic, let it act in the cluster, or make it write what the original owns.
fn leave_cluster(service: &mut ServiceSpec, mark: &DrillMark) {
    service.api = None;
    service.autoscale = None;
    service.rollout = Default::default();
    // Proxies and monitors find their targets by labels.
    service.metadata = Metadata::default();
    service.stop_grace_ms = Some(0);
    service.drain_ms = Some(0);
    service.container.pre_stop = None;
    let mut options = ServiceOptions::default();
    for volume in &mut service.container.mounts.volumes {
        let Some(name) = &mut volume.name else { continue };
        if let Named::Shared { name: shared, .. } = name {
            *name = Named::Own(format!("{SHARED}{shared}"));
        }
        // The namespace's default would apply otherwise.
        let mut without_backups = VolumeOptions::default();
        without_backups.backup = Some(BackupPolicy::disabled());
        options.set_volume(&volume.path, without_backups);
    }
    service.set_options(options);
    // A reservation could keep a mirror of the original from growing. `declare_blocks` adds those that cannot.
    service.container.mounts.sizes.clear();
    for shipped in &mut service.container.mounts.shipped {
        shipped.app = Some(mark.app.clone());
        if shipped.copy == Some(WritableCopy::Machine) {
            shipped.copy = None;
            shipped.read_only = true;
        }
    }
    let mut task = service.container.options().clone();
    task.cache = None;
    task.output_dir = None;
    task.drill = Some(mark.clone());
    service.container.set_options(task);
}

#[cfg(test)]
mod tests {
    use rialto_data::base::ids::PeerId;
    use serde_json::json;

    use super::*;

    fn copy_of(services: serde_json::Value) -> Isolated {
        let original: AppSpec = serde_json::from_value(json!({ "services": services })).unwrap();
        isolate(&original, &DrillMark::new("shop", PeerId([1; 32])), -7)
    }

    #[test]
    fn a_copy_keeps_servers_and_jobs_apart() {
        let copy = copy_of(json!({
            "db": {
                "image": "db", "replicas": 1, "restart": "on-failure",
                "ports": [{"container": 5432, "protocol": "tcp"}],
                "metadata": {"options": {"server": true}},
            },
            "seed": {"image": "db", "replicas": 1, "restart": "no", "metadata": {"options": {"job": true}}},
            "web": {"image": "web", "replicas": 1, "depends_on": {"seed": "service_started"}},
        }));

        // The admission of the copy marks its servers again.
        for spec in [copy.spec.clone(), copy.spec.with_servers_marked()] {
            assert!(!spec.services["db"].is_batch() && spec.services["seed"].is_batch());
        }
    }

    #[test]
    fn a_copy_reaches_nothing_of_its_original() {
        let copy = copy_of(json!({
            "web": {
                "image": "web", "replicas": 9, "priority": 50, "api": "deployer", "network_mode": "host",
                "ports": [{"container": 3000, "host": 80, "protocol": "tcp"}],
                "networks": ["front"],
                "membership": {"aliases": [{"name": "www", "network": "front"}]},
                "metadata": {
                    "labels": {"traefik.enable": "true"},
                    "options": {"routes": [{"host": "shop.example.com", "port": 3000}], "drill": {"schedule": "@daily"}},
                },
                "container": {
                    "privileged": true,
                    "mounts": {
                        "binds": [{"host": "/srv", "path": "/srv"}],
                        "volumes": [{"path": "/media", "name": {"shared": {"name": "media", "external": true}}}],
                        "shipped": [{"path": "/a", "source": "a", "digest": "0".repeat(64), "copy": "machine"}],
                    },
                },
            },
            "mail": {"image": "web", "replicas": 1, "restart": "no", "schedule": {"cron": "@daily"}},
        }));
        let mail = &copy.spec.services["mail"];
        assert!(mail.replicas == 0 && mail.schedule.is_none());
        let web = &copy.spec.services["web"];
        assert_eq!((web.replicas, web.priority, web.api), (1, -7, None));
        assert!(web.container.asks().is_empty() && web.container.network.internal && web.ingress().next().is_none());
        assert!(web.options().routes.is_empty() && web.options().drill.is_none() && web.metadata.labels.is_empty());
        assert_eq!(copy.spec.networks_of("drill-1", web), ["drill-1_default", "drill-1_shared-front"]);
        assert_eq!(web.membership.aliases[0].network.as_deref(), Some("shared-front"));
        assert_eq!(web.environment["PORT"], "3000");
        let media = web.container.mounts.volumes[0].name.as_ref().unwrap();
        assert_eq!(media.of("drill-1"), volume_of_copy("media", "shop", "drill-1"));
        assert!(web.options().volume("/media").backup.unwrap().disabled && web.container.mounts.shipped[0].read_only);
        assert_eq!(copy.omitted, ["the bind mount /srv of web", "the privileges of web", "the host network of web"]);
        assert_eq!((web.container.fault(), copy.spec.network_fault(web)), (None, None));
        assert_eq!(copy.spec.drill_mark().unwrap().app, "shop");
    }

    #[test]
    fn a_volume_of_a_scheduled_service_keeps_its_kind_and_gets_no_backups() {
        let volumes = json!({"mounts": {"volumes": [{"path": "/r", "name": {"own": "reports"}}]}});
        let mut copy = copy_of(json!({
            "nightly": {"image": "a", "replicas": 1, "restart": "no", "schedule": {"cron": "@daily"}, "container": volumes},
        }));
        declare_blocks(&mut copy.spec, &[(Named::Own("reports".into()), 128 << 20)].into());

        let nightly = &copy.spec.services["nightly"];
        let volume = nightly.options().volume("/r");
        assert_eq!((nightly.replicas, volume.copies, nightly.container.mounts.sizes["/r"]), (0, 1, 128 << 20));
        assert!(volume.backup.unwrap().disabled);
    }

    #[test]
    fn only_the_stopped_services_that_a_drill_needs_start() {
        let services = json!({
            "web": {"image": "a", "replicas": 2, "depends_on": {"api": "service_started"}},
            "api": {"image": "a", "replicas": 0, "depends_on": {"cache": "service_started"}},
            "cache": {"image": "a", "replicas": 0},
            "db": {"image": "a", "replicas": 0, "metadata": {"options": {"drill": {"command": ["true"]}}}},
            "named": {"image": "a", "replicas": 0},
            "tools": {"image": "a", "replicas": 0},
        });
        let original: AppSpec = serde_json::from_value(json!({ "services": services })).unwrap();

        let spec = with_needed_services(&original, Some("named"));
        let replicas: Vec<_> = spec.services.iter().map(|(name, service)| (name.as_str(), service.replicas)).collect();
        assert_eq!(replicas, [("api", 1), ("cache", 1), ("db", 1), ("named", 1), ("tools", 0), ("web", 2)]);
    }

    #[test]
    fn replicas_with_their_own_data_all_run_and_a_stopped_app_starts() {
        let volumes = json!({"mounts": {"volumes": [{"path": "/d", "name": {"own": "d-{{.Task.Slot}}"}}]}});
        let copy = copy_of(json!({ "db": {"image": "db", "replicas": 3, "container": volumes} }));
        assert_eq!(copy.spec.services["db"].replicas, 3);
        assert_eq!(volume_of_copy("shop/d-2", "shop", "drill-1"), "drill-1/d-2");
        assert_eq!(copy_of(json!({ "db": {"image": "db", "replicas": 0} })).spec.services["db"].replicas, 1);
    }
}
