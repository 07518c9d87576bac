//! Parses reservations of GPUs and other countable resources: `devices` and `generic_resources`.

use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::Node;
use super::{RESOURCES_MAX, keys};
use crate::model::Resources;
use crate::model::resources::{CPU_MILLIS, DISK_BYTES, GPU_SHARE, GPU_WHOLE, GPUS, GPUS_MAX, MEMORY_BYTES};

/// The maximum amount of one countable resource.
const COUNT_MAX: u64 = 1_000_000_000;

/// Parses `devices`, which reserves whole GPUs: `[{capabilities: [gpu], count: 2}]`.
pub fn devices(reader: &mut Reader, node: Node, path: &str, amounts: &mut Resources) {
    read_devices(reader, node, path, amounts, false);
}

/// Parses `gpus`, which is like `devices` with the `gpu` capability implied.
pub fn gpus_of(reader: &mut Reader, node: Node, path: &str, amounts: &mut Resources) {
    read_devices(reader, node, path, amounts, true);
}

fn read_devices(reader: &mut Reader, node: Node, path: &str, amounts: &mut Resources, gpu_implied: bool) {
    for item in reader.items(node, path, RESOURCES_MAX) {
        let place = item.place;
        let Some(mut level) = reader.level(item, path, &keys::DEVICE) else { continue };
        let is_gpu = match level.remove("capabilities") {
            Some(entry) => {
                // Other capabilities, such as `nvidia` or `compute`, may appear next to `gpu`.
                let words = reader.words(entry.value, &join(path, "capabilities"), RESOURCES_MAX);
                words.iter().any(|word| word == "gpu")
            }
            None => gpu_implied,
        };
        if !is_gpu {
            let hint = "set capabilities: [gpu], or use generic_resources for other devices";
            reader.error_with_hint(place, path, "only GPU devices can be reserved here", Some(hint.into()));
            continue;
        }
        let Some(count) = level.remove("count") else {
            reader.error(place, &join(path, "count"), "the number of GPUs is required");
            continue;
        };
        if let Some(count) = reader.value(&count.value, &join(path, "count"), gpus) {
            amounts.set(GPUS, amounts.get(GPUS).saturating_add(count));
        }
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
