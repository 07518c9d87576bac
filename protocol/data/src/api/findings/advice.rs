//! Finds what an app's definition lacks for production. It needs no cluster, and leaves out what the app accepts.

use std::collections::{BTreeMap, BTreeSet};

use super::flushing::{Flushing, flushing};
use super::passwords::plain_passwords;
use super::stores::{Place, is_of_machine, local_data, stores};
use super::{Finding, Severity};
use crate::api::listed;
use crate::model::health::HealthTest;
use crate::model::ports::{numbers, numbers_text};
use crate::model::resources::MEMORY_BYTES;
use crate::model::template;
use crate::model::volume::Named;
use crate::model::{AppSpec, FailureAction, Mode, PortSpec, Sequence, ServiceSpec, VolumeOptions};

/// The number of machines that a lock group needs to survive the loss of any one.
const MACHINES_FOR_FAILOVER: u32 = 3;
/// The ports at which web servers usually listen.
const WEB_PORTS: [u16; 6] = [80, 3000, 3001, 5000, 8000, 8080];

/// What a cluster knows beyond the definition. The default stands for no cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Knowledge {
    pub machines: Option<u32>,
    /// The copies of the volumes that other apps mount too, by full name.
    pub copies: BTreeMap<String, u8>,
    /// The volumes to which another app gives `sync: always`.
    pub synced: BTreeSet<String>,
    /// The volumes that get backups through their namespace or another app.
    pub backed_up: BTreeSet<String>,
    /// The services whose images have a health check.
    pub checked: BTreeSet<String>,
}

/// A named volume as an app declares it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AppVolume<'a> {
    pub named: &'a Named,
    pub options: VolumeOptions,
    pub size: Option<u64>,
    pub services: BTreeSet<&'a str>,
    /// The services that can write to it.
    writers: Vec<(&'a str, Flushing)>,
}

impl AppVolume<'_> {
    /// Whether a failover keeps its confirmed writes only with `sync: always`.
    pub fn needs_sync(&self) -> bool {
        self.writers.iter().any(|(_, flushing)| *flushing == Flushing::Unknown)
    }

    /// The first program that confirms writes before it passes them to the kernel, and the cure.
    pub fn late_writer(&self) -> Option<(&str, &'static str)> {
        self.writers.iter().find_map(|(service, flushing)| match flushing {
            Flushing::Late(cure) => Some((*service, *cure)),
            Flushing::Always | Flushing::Unknown => None,
        })
    }
}

/// The named volumes of an app, by full name.
pub fn app_volumes<'a>(app: &str, spec: &'a AppSpec) -> BTreeMap<String, AppVolume<'a>> {
    let mut all = BTreeMap::new();
    for (name, service) in &spec.services {
        for store in stores(service, &[]) {
            let Place::Volume(named, path) = store.place else { continue };
            let options = service.options().volume(path);
            let copies = options.copies;
            let size = service.container.mounts.sizes.get(path).copied();
            let first = AppVolume { named, options, size, services: BTreeSet::new(), writers: Vec::new() };

            let volume = all.entry(named.of(app)).or_insert(first);
            volume.options.copies = volume.options.copies.max(copies);
            volume.services.insert(name.as_str());
            if store.is_written {
                volume.writers.push((name.as_str(), flushing(service, path)));
            }
        }
    }
    all
}

/// The weaknesses of an app. They have no namespace yet.
pub fn advice(app: &str, spec: &AppSpec, known: &Knowledge) -> Vec<Finding> {
    let mut volumes = app_volumes(app, spec);
    for (name, volume) in &mut volumes {
        volume.options.copies = volume.options.copies.max(known.copies.get(name).copied().unwrap_or(0));
        volume.options.sync_always |= known.synced.contains(name);
    }
    let mut all = Vec::new();
    for (name, volume) in &volumes {
        let found = [single_copy(spec, name, &volumes), unflushed(name, volume), missing_backup(name, volume, known)];
        let found = found.into_iter().flatten();
        all.extend(found.filter(|finding| !volume.options.accept.contains(finding.kind)));
    }
    for (name, service) in &spec.services {
        let found = of_service(spec, name, &volumes, known).into_iter().filter(|(kind, _)| !service.accepts(kind));
        all.extend(found.map(|(kind, text)| Finding::new(kind, None, format!("{app}.{name}"), text)));
    }
    match known.machines {
        Some(machines) => all.extend(too_few_machines(&volumes, machines)),
        // A cluster knows the drills that have run.
        None => all.extend(missing_drill(app, spec, &volumes)),
    }
    all.into_iter().map(|finding| finding.in_app(app)).collect()
}

type Volumes<'a> = BTreeMap<String, AppVolume<'a>>;

fn single_copy(spec: &AppSpec, name: &str, volumes: &Volumes<'_>) -> Option<Finding> {
    let volume = volumes.get(name).filter(|volume| volume.options.copies < 2 && !is_of_machine(name))?;
    let services = listed(volume.services.iter().map(|name| name.to_string()));
    let verb = if volume.services.len() == 1 { "stops" } else { "stop" };
    let mut mirrors = volumes.iter().filter(|(_, other)| other.options.copies > 1);
    let mirror = mirrors.find(|(_, other)| !other.services.is_disjoint(&volume.services));
    let although = mirror.map(|(other, _)| format!(" although volume {other} is mirrored")).unwrap_or_default();
    let text = format!("{services} {verb} with one machine{although}, because volume {name} has only one copy");
    let mut finding = Finding::new(Finding::SINGLE_COPY, None, name, text);
    if template::is_template(name) && volume.services.iter().all(|name| spec.services[*name].replicas > 1) {
        finding.text = format!("each replica of {services} has the only copy of its volume");
        return Some(finding.cured_by("mirror the volume, or accept `single_copy` if the program replicates its data"));
    }
    // The app file need not declare the volume of a local path.
    let local = Some(volume.named.name()).filter(|key| key.starts_with("dir-") || key.starts_with("file-"));
    let example =
        local.map(|key| format!(", as in `volumes: {{{key}: {{x-rialto: {{copies: 2}}}}}}` at the top level"));
    Some(finding.cured_by(format!("`x-rialto: {{copies: 2}}` mirrors a volume{}", example.unwrap_or_default())))
}

/// The confirmed writes that the failover of a mirror would lose.
fn unflushed(name: &str, volume: &AppVolume<'_>) -> Option<Finding> {
    if volume.options.copies < 2 {
        return None;
    }
    let finding = |cause: String| {
        let text = format!("a failover can lose the last confirmed writes to volume {name}, because {cause}");
        Finding::new(Finding::UNFLUSHED_WRITES, None, name, text)
    };

    if let Some((service, cure)) = volume.late_writer() {
        let cure = format!("{cure}; otherwise accept `unflushed_writes` for the volume");
        return Some(finding(format!("{service} confirms them before it stores them")).cured_by(cure));
    }

    if volume.options.sync_always {
        return None;
    }
    let (service, _) = volume.writers.iter().find(|(_, flushing)| *flushing == Flushing::Unknown)?;
    Some(finding(format!("it lacks `sync: always`, and {service} is not known to flush them")))
}

fn missing_backup(name: &str, volume: &AppVolume<'_>, known: &Knowledge) -> Option<Finding> {
    // The user has chosen this, so it is only a warning. It must still not look as if a restore brought the volume back.
    if volume.options.backup.as_ref().is_some_and(|policy| policy.disabled) {
        let text = format!("volume {name} has `backup: false`, so no restore brings it back");
        let mut finding = Finding::new(Finding::BACKUP_MISSING, None, name, text);
        finding.severity = Severity::Warning;
        return Some(finding.cured_by("give it a backup, or accept `backup_missing` for it"));
    }

    if volume.options.backup.is_some() || known.backed_up.contains(name) {
        return None;
    }
    let finding = Finding::new(Finding::BACKUP_MISSING, None, name, format!("volume {name} has no scheduled backup"));
    Some(finding.cured_by("add `x-rialto.backup` to the volume; `rialto check --patch --backup-to TARGET` writes it"))
}

fn missing_drill(app: &str, spec: &AppSpec, volumes: &Volumes<'_>) -> Option<Finding> {
    volumes.values().filter_map(|volume| volume.options.backup.as_ref()).find(|policy| !policy.disabled)?;
    let is_accepted = spec.services.values().any(|service| service.accepts(Finding::BACKUP_UNPROVEN));
    let text = format!("no scheduled drill proves that the backups of {app} restore");
    let is_missing = !is_accepted && spec.drill_schedules().next().is_none();
    is_missing.then(|| Finding::new(Finding::BACKUP_UNPROVEN, None, app, text))
}

fn too_few_machines(volumes: &Volumes<'_>, machines: u32) -> Option<Finding> {
    let copies = volumes.iter().map(|(name, volume)| (u32::from(volume.options.copies), name));
    let (most, name) = copies.max().filter(|(most, _)| *most > 1)?;
    let finding = |text| Finding::new(Finding::TOO_FEW_MACHINES, None, name, text);
    if machines < most {
        return Some(finding(format!("volume {name} stays degraded until {most} machines can store its copies")));
    }
    let text = format!("with two machines, volume {name} needs an operator after the loss of the one that votes");
    (machines < MACHINES_FOR_FAILOVER).then(|| finding(text).cured_by("add a third machine, which needs no copy"))
}

/// The kind and the text of each weakness of a service.
fn of_service(spec: &AppSpec, name: &str, volumes: &Volumes<'_>, known: &Knowledge) -> Vec<(&'static str, String)> {
    let service = &spec.services[name];
    let mut all = Vec::new();
    if let Some(machine) = only_machine(service) {
        let text = format!("{name} stops while {machine} is down, because a constraint allows only that machine");
        all.push((Finding::PINNED, text));
    }
    if let Some(places) = local_data(service, &[]) {
        all.push((Finding::LOCAL_DATA, format!("{name} uses {places}, which no other machine is known to have")));
    }
    all.extend(plain_passwords(name, service).map(|text| (Finding::PLAIN_PASSWORD, text)));
    if spec.is_job(name) || service.schedule.is_some() {
        return all;
    }
    let mut mirrors = volumes.iter().filter(|(_, one)| one.options.copies > 1 && one.services.contains(name));
    if let Some((volume, _)) = mirrors.find(|(volume, _)| !template::is_template(volume) && service.replicas > 1) {
        let text = format!("all replicas of {name} run on one machine, because they share volume {volume}");
        all.push((Finding::REPLICAS_TOGETHER, text));
    }
    let test = service.container.health.as_ref().and_then(|check| check.test.as_ref());
    let is_checked = test.map_or(known.checked.contains(name), |test| *test != HealthTest::Nothing);
    if !is_checked {
        all.push((
            Finding::NO_HEALTH_CHECK,
            format!("{name} has no health check, so it counts as ready when it hangs"),
        ));
    }
    let has_memory = service.reservations.get(MEMORY_BYTES).max(service.limits.get(MEMORY_BYTES)) > 0;
    if !has_memory && service.auto_resources().is_none() && service.sidecar_of().is_none() {
        let text = format!("{name} states no memory reservation, so a failover can overload a machine");
        all.push((Finding::NO_RESERVATION, text));
    }
    all.extend(plain_http(spec, name, service).map(|text| (Finding::NO_HTTPS, text)));
    if service.gets_requests() && !survives_bad_release(service, is_checked) {
        let text = format!("a bad release of {name} takes its routes down until somebody rolls it back");
        all.push((Finding::NO_ROLLBACK, text));
    }
    all
}

/// Whether an old task keeps serving, or returns by itself, when the tasks of a release fail.
fn survives_bad_release(service: &ServiceSpec, is_checked: bool) -> bool {
    let pace = service.rollout.pace(false);
    let fewest = service.autoscale.map_or(service.replicas, |policy| policy.min);
    let leaves_some = |replaced: u32| (1..fewest).contains(&replaced);
    if pace.failure_action == FailureAction::Rollback || leaves_some(service.rollout.canary) {
        return true;
    }

    // Without a health check, a broken task counts as ready, and the rollout goes on.
    let starts_first = pace.order == Sequence::StartFirst && !service.container.mounts.has_per_replica();
    is_checked && !service.gang && (starts_first || leaves_some(pace.parallelism))
}

fn plain_http(spec: &AppSpec, name: &str, service: &ServiceSpec) -> Option<String> {
    let routes = &service.options().routes;
    if let Some(route) = routes.iter().find(|route| route.plain_http && route.redirect.is_none()) {
        return Some(format!("{name} serves {} over plain HTTP too", route.host));
    }
    if !routes.is_empty() {
        let ports = listed(plain_ports(service).map(published_name));
        return (!ports.is_empty()).then(|| format!("{name} publishes {ports} without TLS, next to its route"));
    }

    let has_own_tls = spec.services.values().flat_map(|one| &one.ports).any(|port| port.host == Some(443));
    let port = web_port(service).filter(|port| port.host_ip.is_none_or(|ip| !ip.is_loopback()))?.host?;
    (!has_own_tls).then(|| format!("{name} publishes port {port}, and has no route with HTTPS"))
}

/// The published ports at which clients on other machines can bypass the TLS of a service's routes.
pub fn plain_ports(service: &ServiceSpec) -> impl Iterator<Item = &PortSpec> {
    service.ports.iter().filter(move |port| {
        let is_open = port.protocol == "tcp" && port.container > 0 && port.host_ip.is_none_or(|ip| !ip.is_loopback());
        let targets = numbers(port.container, port.following);
        let mut routes = service.options().routes.iter();
        let route = routes.find(|route| service.route_port(route).is_some_and(|target| targets.contains(&target)));

        // With `https`, the task itself speaks TLS at that port.
        is_open && route.map_or(is_web(port), |route| !route.https)
    })
}

fn published_name(port: &PortSpec) -> String {
    match port.host {
        Some(host) => format!("port {}", numbers_text(host, port.following)),
        None => format!("a random port for {}", numbers_text(port.container, port.following)),
    }
}

fn is_web(port: &PortSpec) -> bool {
    port.protocol == "tcp" && (WEB_PORTS.contains(&port.container) || matches!(port.host, Some(80 | 8080)))
}

/// The first published port that looks like that of a web server.
pub fn web_port(service: &ServiceSpec) -> Option<&PortSpec> {
    service.ports.iter().find(|port| is_web(port))
}

/// The machine to which a constraint ties a service.
pub fn only_machine(service: &ServiceSpec) -> Option<&str> {
    let mut by_name = service.constraints.iter().filter(|one| one.label.is_none() && one.equal);
    let only = by_name.find(|one| one.values.len() == 1).filter(|_| service.mode != Mode::Global)?;
    only.values.first().map(String::as_str)
}
