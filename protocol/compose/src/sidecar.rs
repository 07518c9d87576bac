//! Parses the containers that accompany a task: `x-rialto.sidecar_of` and `pre_start`.

use std::collections::BTreeMap;

use super::parse::{Reader, join};
use super::tree::{Entry, Node, Position};
use super::{container, environment, keys, service};
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use crate::model::sidecar::{PreStartStep, STEPS_MAX};
use crate::model::{AppSpec, Mode, ServiceSpec};

const KEY: &str = "x-rialto.sidecar_of";

/// The value of `sidecar_of` in a service's `x-rialto`.
pub fn owner_in(extension: Option<&Node>) -> Option<&Node> {
    extension?.get("sidecar_of")
}

/// Parses `sidecar_of` and `pre_start`. Call it after the replica count and the container keys are parsed, and before the
/// networks.
pub fn read(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    if let Some(entry) = level.remove("pre_start") {
        let path = join(path, "pre_start");
        let has_many = service.most_replicas() > 1 || service.mode == Mode::Global;
        let items = reader.items(entry.value, &path, STEPS_MAX);
        service.container.pre_start =
            items.into_iter().filter_map(|item| step(reader, item, &path, has_many)).collect();
    }
    let Some(owner) = owner_in(level.get("x-rialto").map(|entry| &entry.value)).cloned() else { return };
    if let Some(entry) = level.remove("network_mode") {
        reader.error(entry.at, &join(path, "network_mode"), "a sidecar uses the network of its owner; remove this key");
    }
    if service.replicas != 1 || service.mode == Mode::Global {
        let message = "a sidecar has one task for each task of its owner; remove its replicas and its mode";
        reader.error(owner.place, &join(path, KEY), message);
    }
    service.container.network.shared_with = reader.text(&owner, &join(path, KEY));
    service.container.network.sidecar = true;
}

/// Parses one step. `has_many` is true if the service has several tasks.
fn step(reader: &mut Reader, node: Node, path: &str, has_many: bool) -> Option<PreStartStep> {
    let place = node.place;
    let mut level = reader.level(node, path, &keys::STEP)?;
    let mut step =
        build!(PreStartStep { environment: environment::read(reader, &mut level, path), ..PreStartStep::default() });
    if let Some(entry) = level.remove("command") {
        step.command = service::command(reader, entry.value, &join(path, "command"));
    }
    for (key, field) in [("image", &mut step.image), ("user", &mut step.user), ("working_dir", &mut step.working_dir)] {
        *field = level.remove(key).and_then(|entry| reader.text(&entry.value, &join(path, key)));
    }
    let per_replica = level.remove("per_replica");
    let per_replica =
        per_replica.and_then(|one| reader.value(&one.value, &join(path, "per_replica"), container::switch));
    if has_many && per_replica != Some(true) {
        let message = "the step runs before every task, not once for the service; set per_replica: true to confirm \
                       that, or move the command to a job in depends_on";
        reader.warn(place, path, message);
    }
    if let Some(message) = step.fault() {
        reader.error(place, path, message);
    }
    Some(step)
}

/// The position of `sidecar_of` in each service that has it.
pub fn places(services: &[Entry]) -> Vec<(String, Position)> {
    let place = |entry: &Entry| Some((entry.key.clone(), owner_in(entry.value.get("x-rialto"))?.place));
    services.iter().filter_map(place).collect()
}

/// Checks the sidecars against their owners, and gives them their owners' sizes.
///
/// An owner reserves the CPU and memory of its sidecars, so that it is placed only where they fit too.
pub fn connect(reader: &mut Reader, places: Vec<(String, Position)>, services: &mut BTreeMap<String, ServiceSpec>) {
    let mut spec = AppSpec { services: std::mem::take(services), single_run: false };
    for (name, place) in places {
        let Some(sidecar) = spec.services.get(&name) else { continue };
        if let Some(message) = spec.sidecar_fault(sidecar) {
            reader.error(place, &join(&join("services", &name), KEY), message);
            continue;
        }
        let (need, owner) = (sidecar.need(), sidecar.sidecar_of().unwrap_or_default().to_string());
        if let Some(owner) = spec.services.get_mut(&owner) {
            let own = owner.need().get(CPU_MILLIS);
            if let Some(policy) = &mut owner.autoscale {
                policy.own_cpu_millis.get_or_insert(own);
            }
        }
        for dimension in [CPU_MILLIS, MEMORY_BYTES] {
            // A reservation of 0 would stand for the default, so the sidecar keeps the smallest unit.
            spec.services.entry(name.clone()).and_modify(|sidecar| sidecar.reservations.set(dimension, 1));
            spec.services.entry(owner.clone()).and_modify(|owner| {
                let total = owner.need().get(dimension).saturating_add(need.get(dimension) - 1);
                owner.reservations.set(dimension, total);
            });
        }
    }
    spec.size_sidecars();
    *services = spec.services;
}
