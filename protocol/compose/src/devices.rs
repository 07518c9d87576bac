//! Parses requests for GPUs and other countable resources: `devices`, `gpus`, `runtime` and `generic_resources`.

use std::collections::BTreeMap;

use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Position, Value};
use super::{RESOURCES_MAX, keys};
use crate::model::gpus::GpuSelection;
use crate::model::resources::{CPU_MILLIS, DISK_BYTES, GPU_SHARE, GPU_WHOLE, GPUS, GPUS_MAX, MEMORY_BYTES};
use crate::model::{Resources, ServiceSpec};
use rialto_data::placement::score::Demand;

/// The capabilities for which Docker chooses a GPU driver.
const GPU_CAPABILITIES: [&str; 8] = ["gpu", "nvidia", "compute", "compat32", "graphics", "utility", "video", "display"];
/// The maximum amount of one countable resource.
const COUNT_MAX: u64 = 1_000_000_000;

/// Parses `devices`, which requests GPUs: `[{capabilities: [gpu], count: 2}]`.
pub fn devices(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    read_devices(reader, node, path, service, false);
}

/// Parses the keys of a service that request GPUs: `gpus`, `runtime`, and CDI names in `devices`. Call it after
/// `deploy` and `environment`.
pub fn of_service(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    path: &str,
    service: &mut ServiceSpec,
) {
    if let Some(Entry { at, value, .. }) = level.remove("gpus") {
        let path = join(path, "gpus");
        if matches!(value.value, Value::List(_)) {
            read_devices(reader, value, &path, service, true);
        } else if let Some(request) = reader.value(&value, &path, count) {
            add(reader, at, &path, service, request);
        }
    }
    if let Some(Value::List(items)) = level.get_mut("devices").map(|entry| &mut entry.value.value) {
        let path = join(path, "devices");
        for item in items.extract_if(.., |item| item.scalar().is_some_and(|name| name.contains("/gpu="))) {
            if let Some(selection) = reader.value(&item, &path, |name| GpuSelection::of([name])) {
                add(reader, item.place, &path, service, Request::Selected(selection));
            }
        }
    }
    let Some(entry) = level.remove("runtime") else { return };
    let path = join(path, "runtime");
    let has_request = service.container.gpus.is_some() || Demand::of(&service.reservations).wants_gpus();
    // Images for CUDA set the variable to `all`.
    let visible = service.environment.get("NVIDIA_VISIBLE_DEVICES").map_or("all", String::as_str);
    let read = |runtime: &str| match runtime {
        "runc" | "io.containerd.runc.v2" => Ok(None),
        "nvidia" if has_request || matches!(visible, "" | "none" | "void") => Ok(None),
        "nvidia" => {
            GpuSelection::of(visible.split(',')).map(Some).map_err(|why| format!("NVIDIA_VISIBLE_DEVICES: {why}"))
        }
        other => Err(format!("the runtime '{}' is not supported; use runc, or nvidia for GPUs", shown(other))),
    };
    if let Some(selection) = reader.value(&entry.value, &path, read).flatten() {
        add(reader, entry.at, &path, service, Request::Selected(selection));
    }
}

/// One request for GPUs.
enum Request {
    Count(u64),
    Selected(GpuSelection),
}

fn read_devices(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec, gpu_implied: bool) {
    for item in reader.items(node, path, RESOURCES_MAX) {
        let place = item.place;
        let Some(mut level) = reader.level(item, path, &keys::DEVICE) else { continue };
        let driver = level.remove("driver").and_then(|entry| reader.text(&entry.value, &join(path, "driver")));
        let mut words = |key: &'static str| Some(reader.words(level.remove(key)?.value, &join(path, key), GPUS_MAX));
        let (capabilities, ids) = (words("capabilities").unwrap_or_default(), words("device_ids").unwrap_or_default());
        let is_gpu = gpu_implied
            || driver.is_some_and(|driver| driver == "nvidia")
            || capabilities.iter().any(|word| GPU_CAPABILITIES.contains(&word.as_str()))
            || ids.iter().any(|id| id.contains("/gpu="));
        if !is_gpu {
            let hint = "set capabilities: [gpu], or use generic_resources for other devices";
            reader.error_with_hint(place, path, "only GPU devices can be reserved here", Some(hint.into()));
            continue;
        }
        let request = match (level.remove("count"), ids.is_empty()) {
            (Some(entry), true) => reader.value(&entry.value, &join(path, "count"), count),
            (None, true) => Some(Request::Selected(GpuSelection::All)),
            (None, false) => GpuSelection::of(ids.iter().map(String::as_str))
                .map(Request::Selected)
                .map_err(|message| reader.error(place, &join(path, "device_ids"), message))
                .ok(),
            (Some(entry), false) => {
                reader.error(entry.at, &join(path, "count"), "conflicts with device_ids; set only one");
                None
            }
        };
        if let Some(request) = request {
            add(reader, place, path, service, request);
        }
    }
}

/// Adds a request to the service's earlier ones.
fn add(reader: &mut Reader, at: Position, path: &str, service: &mut ServiceSpec, request: Request) {
    match (request, &mut service.container.gpus) {
        (Request::Count(count), _) => {
            service.reservations.set(GPUS, service.reservations.get(GPUS).saturating_add(count))
        }
        (Request::Selected(GpuSelection::Ids(more)), Some(GpuSelection::Ids(ids))) => ids.extend(more),
        (Request::Selected(_), Some(GpuSelection::All)) => {}
        (Request::Selected(selection), held) => *held = Some(selection),
    }
    if service.container.gpus.is_some() && service.reservations.get(GPUS) > 0 {
        reader.error(at, path, "a number of GPUs cannot be combined with 'all' or device_ids; keep one request");
    }
}

/// Parses a number of GPUs. Compose writes `all` as -1.
fn count(text: &str) -> Result<Request, String> {
    match text {
        "all" | "-1" => Ok(Request::Selected(GpuSelection::All)),
        _ => gpus(text).map(Request::Count).map_err(|message| format!("{message}, or all")),
    }
}

/// Parses `generic_resources`: `[{discrete_resource_spec: {kind: licence, value: 2}}]`. The kind `gpu` means whole
/// GPUs, and `gpu_milli` means thousandths of one GPU.
pub fn generic(reader: &mut Reader, node: Node, path: &str, amounts: &mut Resources) {
    for item in reader.items(node, path, RESOURCES_MAX) {
        let place = item.place;
        let Some(mut level) = reader.level(item, path, &keys::GENERIC) else { continue };
        let Some(entry) = level.remove("discrete_resource_spec") else {
            reader.error(place, path, "discrete_resource_spec is required");
            continue;
        };
        let path = join(path, "discrete_resource_spec");
        let Some(mut level) = reader.level(entry.value, &path, &keys::DISCRETE) else { continue };
        let (Some(kind), Some(value)) = (level.remove("kind"), level.remove("value")) else {
            reader.error(place, &path, "both kind and value are required");
            continue;
        };
        let Some(name) = reader.value(&kind.value, &join(&path, "kind"), self::kind) else { continue };
        let read = |text: &str| match name.as_str() {
            GPUS => gpus(text),
            GPU_SHARE => number(text, GPU_WHOLE, "thousandths of a GPU"),
            _ => number(text, COUNT_MAX, "units"),
        };
        let Some(value) = reader.value(&value.value, &join(&path, "value"), read) else { continue };
        if amounts.get(&name) > 0 {
            reader.error(place, &path, format!("the resource '{}' is reserved twice", shown(&name)));
        }
        amounts.set(name, value);
    }
}

fn gpus(text: &str) -> Result<u64, String> {
    number(text, GPUS_MAX as u64, "GPUs")
}

fn number(text: &str, most: u64, what: &str) -> Result<u64, String> {
    match text.parse::<u64>() {
        Ok(count) if (1..=most).contains(&count) => Ok(count),
        _ => Err(format!("invalid number of {what} '{}'; expected 1 to {most}", shown(text))),
    }
}

/// Parses a resource kind. The names of built-in resources are not allowed.
fn kind(text: &str) -> Result<String, String> {
    let sound = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    match text {
        CPU_MILLIS | MEMORY_BYTES | DISK_BYTES | "pids" | "cpus" | "memory" | "disk" => {
            Err(format!("'{text}' is a built-in resource; use its own key"))
        }
        _ if (1..=63).contains(&text.len()) && text.chars().all(sound) => Ok(text.to_string()),
        _ => Err(format!(
            "invalid resource kind '{}'; use up to 63 letters, digits, dots, hyphens and underscores",
            shown(text)
        )),
    }
}
