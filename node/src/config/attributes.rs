//! Parses and validates a machine's attributes: labels, GPUs, countable resources and allowed privileges.

use std::collections::BTreeMap;
use std::str::FromStr;

use rialto_node_base::labels::{NAME_MAX, VALUE_MAX, check_label, check_value, short};
use rialto_node_task::devices::DeviceClass;
use rialto_protocol::model::Resources;
use rialto_protocol::model::build_task::PROXY_ALLOWANCE;
use rialto_protocol::model::constraint::GPU_MODEL;
use rialto_protocol::model::host_namespace::HostNamespace;
use rialto_protocol::model::resources::{
    CPU_MILLIS, DISK_BYTES, GPU_PREFIX, GPU_SHARE, GPU_WHOLE, GPUS, GPUS_MAX, MEMORY_BYTES,
};
use serde::de::{Deserialize, Deserializer, Error};

/// Maximum number of `allow` entries. Every peer stores them all.
const ALLOWANCES_MAX: usize = 64;
/// Maximum number of labels per machine. Every peer stores them all.
pub const LABELS_MAX: usize = rialto_protocol::model::limits::MACHINE_LABELS_MAX;
/// Maximum number of countable resources per machine, excluding GPUs.
pub const RESOURCES_MAX: usize = 32;
/// Maximum count of one resource.
const COUNT_MAX: u64 = 1_000_000_000;

/// The `N[:MODEL]` setting: a number of GPUs of one model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gpus {
    pub count: u64,
    pub model: Option<String>,
}

impl FromStr for Gpus {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (count, model) = match text.split_once(':') {
            Some((count, model)) => (count, Some(model.to_string())),
            None => (text, None),
        };
        let count = count.parse().ok().filter(|count| (0..=GPUS_MAX as u64).contains(count));
        let count = count.ok_or_else(|| {
            format!("{text:?} is not a valid GPU count; use a number up to {GPUS_MAX}, such as 4 or 4:MODEL")
        })?;
        if let Some(model) = &model {
            check_value(model).map_err(|reason| format!("the model {reason}"))?;
        }
        Ok(Self { count, model })
    }
}

impl<'de> Deserialize<'de> for Gpus {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(serde::Deserialize)]
        #[serde(untagged, expecting = "a number of GPUs, such as 4 or \"4:MODEL\"")]
        enum Written {
            Count(i64),
            Text(String),
        }
        let text = match Written::deserialize(deserializer)? {
            Written::Count(count) => count.to_string(),
            Written::Text(text) => text,
        };
        text.parse().map_err(D::Error::custom)
    }
}

/// Parses `name=count`.
pub fn resource(text: &str) -> Result<(String, u64), String> {
    let (name, count) =
        text.split_once('=').ok_or_else(|| format!("{text:?} is not a valid resource; use name=count"))?;
    let wrong = || format!("{count:?} is not a valid count; use a whole number from 1 to {COUNT_MAX}");
    let count: u64 = count.parse().map_err(|_| wrong())?;
    check_resource(name, count)?;
    Ok((name.into(), count))
}

/// Parses and validates the setting's TOML table.
pub fn resources<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(String, u64)>, D::Error> {
    let read = BTreeMap::<String, u64>::deserialize(deserializer)?;
    read.iter().try_for_each(|(name, count)| check_resource(name, *count)).map_err(D::Error::custom)?;
    Ok(read.into_iter().collect())
}

fn check_resource(name: &str, count: u64) -> Result<(), String> {
    let own = match name {
        CPU_MILLIS | "cpu" | "cpus" => Some("--cpus"),
        MEMORY_BYTES | "memory" => Some("--memory"),
        DISK_BYTES | "disk" => Some("--disk"),
        GPUS | GPU_SHARE | "gpus" => Some("--gpu"),
        _ => None,
    };
    if let Some(flag) = own {
        return Err(format!("{name} cannot be set as a resource; use {flag}"));
    }
    let sound = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    if !(1..=NAME_MAX).contains(&name.len()) || !name.chars().all(sound) {
        return Err(format!(
            "{name:?} is not a valid resource name; use at most {NAME_MAX} lower-case letters, digits and ._-"
        ));
    }
    if (1..=COUNT_MAX).contains(&count) {
        Ok(())
    } else {
        Err(format!("the count of {name} is {count}; it must be from 1 to {COUNT_MAX}"))
    }
}

/// Adds the device classes to the resources. A class counts its units, unless the resource already has a count.
pub fn with_devices(mut resources: Resources, classes: &BTreeMap<String, DeviceClass>) -> Result<Resources, String> {
    const UNITS_MAX: usize = 256;
    for (name, class) in classes {
        let files = class.units.iter().flatten().chain(&class.shared);
        if class.units.is_empty() || class.units.len() > UNITS_MAX || class.units.iter().any(Vec::is_empty) {
            return Err(format!(
                "devices.{name}: a class needs 1 to {UNITS_MAX} units, each with at least one device file"
            ));
        }
        if let Some(file) = files.into_iter().find(|file| !file.starts_with("/dev/") || file.contains("..")) {
            return Err(format!("devices.{name}: {file:?} is not a path under /dev"));
        }
        if name != GPUS {
            check_resource(name, class.units.len() as u64).map_err(|reason| format!("devices.{name}: {reason}"))?;
            if resources.get(name) == 0 {
                resources.set(name.clone(), class.units.len() as u64);
            }
        } else if !resources.has_gpus() {
            (0..class.units.len()).for_each(|number| resources.set(format!("{GPU_PREFIX}{number}"), GPU_WHOLE));
        }
    }
    Ok(resources)
}

/// Parses one `allow` entry.
pub fn allowance(text: &str) -> Result<String, String> {
    let beginnings = ["cap=", "device=", "bind=/", "mount=", "seccomp=unconfined"];
    let known = beginnings.iter().any(|beginning| text.starts_with(beginning)) || HostNamespace::is_permission(text);
    if (known || ["privileged", PROXY_ALLOWANCE].contains(&text))
        && text.len() <= VALUE_MAX
        && !text.contains(char::is_control)
    {
        return Ok(text.into());
    }
    let known = "privileged, cap=NAME, cap=*, seccomp=unconfined, pid=host, ipc=host, uts=host, cgroup=host, \
                 mount=TYPE:SOURCE, device=/dev/NAME, bind=/PATH or build-proxy";
    Err(format!("{:?} is not a valid allow entry; use {known}", short(text)))
}

/// Parses and validates the TOML list of `allow` entries.
pub fn allowances<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let read = Vec::<String>::deserialize(deserializer)?;
    if read.len() > ALLOWANCES_MAX {
        return Err(D::Error::custom(format!("allow accepts at most {ALLOWANCES_MAX} entries")));
    }
    read.iter().map(|text| allowance(text)).collect::<Result<_, _>>().map_err(D::Error::custom)
}

/// Parses `key=value`.
pub fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) => check_label(key, value).map(|()| (key.into(), value.into())),
        None => Err(format!("{:?} is not a valid label; use key=value", short(text))),
    }
}

/// Parses and validates the setting's TOML table.
pub fn labels<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(String, String)>, D::Error> {
    let read = BTreeMap::<String, String>::deserialize(deserializer)?;
    read.iter().try_for_each(|(key, value)| check_label(key, value)).map_err(D::Error::custom)?;
    Ok(read.into_iter().collect())
}

/// Collects the labels, including the GPU model. A key must not have two different values.
pub fn all_labels(given: Vec<(String, String)>, gpus: Option<&Gpus>) -> Result<BTreeMap<String, String>, String> {
    let model = gpus.and_then(|gpus| gpus.model.clone()).map(|model| (GPU_MODEL.to_string(), model));
    let mut labels: BTreeMap<String, String> = BTreeMap::new();
    for (key, value) in given.into_iter().chain(model) {
        match labels.get(&key) {
            Some(other) if *other != value => {
                return Err(format!("label: {key} is given twice, as {other:?} and as {value:?}"));
            }
            _ => drop(labels.insert(key, value)),
        }
    }
    match labels.len() {
        0..=LABELS_MAX => Ok(labels),
        count => Err(format!("label: {count} labels exceed the limit of {LABELS_MAX}")),
    }
}

/// Collects the countable resources and GPUs.
pub fn all_resources(given: Vec<(String, u64)>, gpus: Option<&Gpus>) -> Result<Resources, String> {
    let mut resources = Resources::default();
    for (name, count) in given {
        if resources.get(&name) > 0 {
            return Err(format!("resource: {name} is given twice"));
        }
        resources.set(name, count);
    }
    if resources.0.len() > RESOURCES_MAX {
        return Err(format!("resource: {} resources exceed the limit of {RESOURCES_MAX}", resources.0.len()));
    }
    (0..gpus.map_or(0, |gpus| gpus.count)).for_each(|gpu| resources.set(format!("{GPU_PREFIX}{gpu}"), GPU_WHOLE));
    Ok(resources)
}
