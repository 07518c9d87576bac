//! Parses `volumes`, at the top level and in a service: named volumes, bind mounts and tmpfs.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::container::{absolute, switch};
use super::keys::{self, Level};
use super::local_paths::Origin;
use super::mount_options;
use super::parse::{Reader, join};
use super::quantity::{memory, shown};
use super::replicas;
use super::secrets::mode;
use super::tree::{Entry, Node, Value};
use crate::model::Container;
use crate::model::container::Tmpfs;
use crate::model::replica::volume_name_fault;
use crate::model::volume::{Bind, MOUNTS_MAX, Named, SIZE_BYTES_MAX, VolumeMount, name_fault};

/// Parses the top-level `volumes`, and maps each name in the file to its namespace-wide name.
pub fn top(reader: &mut Reader, node: Node) -> BTreeMap<String, Named> {
    let mut volumes = BTreeMap::new();
    for Entry { key, at, value } in reader.map(node, "volumes").unwrap_or_default() {
        let path = join("volumes", &key);
        let mut level = match value.value {
            Value::Null => BTreeMap::new(),
            _ => match reader.level(value, &path, &keys::VOLUME) {
                Some(level) => level,
                None => continue,
            },
        };
        let mut named = checked_name(reader, &key, &path, &mut level, volume_name_fault);
        if let Some(entry) = level.remove("driver_opts")
            && let Some(backing) = mount_options::backing(reader, entry.value, &join(&path, "driver_opts"))
        {
            reader.backings.insert(key.clone(), backing);
        }
        if let Some(entry) = level.remove("x-rialto") {
            named = named.map(|named| extension(reader, entry.value, &key, &join(&path, "x-rialto"), named));
            if let Some(named) = named.clone().filter(|_| !reader.backings.contains_key(&key)) {
                reader.configured_volumes.insert(named, (key.clone(), entry.at));
            }
        }
        let too_long = || named.as_ref().and_then(|named| volume_name_fault(named.name()));
        if let Some(fault) = name_fault(&key).or_else(too_long) {
            reader.error(at, &path, fault);
        } else if let Some(named) = named {
            volumes.insert(key, named);
        }
    }
    volumes
}

/// Parses `x-rialto` of the volume `key`, and returns the volume's final name.
fn extension(reader: &mut Reader, node: Node, key: &str, path: &str, named: Named) -> Named {
    let mut level = reader.level(node, path, &keys::VOLUME_EXTENSION).unwrap_or_default();
    let named = replicas::of_volume(reader, level.remove("per_replica"), key, path, named);
    if let Some(entry) = level.remove("size") {
        let path = join(path, "size");
        match reader.value(&entry.value, &path, memory) {
            Some(_) if reader.backings.contains_key(key) => reader.error(entry.at, &path, "conflicts with driver_opts"),
            Some(size) if size > SIZE_BYTES_MAX => reader.error(entry.at, &path, "the size cannot exceed 1 PiB"),
            size => reader.volume_sizes.extend(size.map(|size| (named.clone(), size))),
        }
    }
    super::protection::of_volume(reader, level, key, path, &named);
    named
}

/// Parses `external` and `name` of a config or secret.
pub fn named(reader: &mut Reader, key: &str, path: &str, level: &mut BTreeMap<&'static str, Entry>) -> Option<Named> {
    checked_name(reader, key, path, level, name_fault)
}

/// Parses `external` and `name`. `fault` validates the name.
fn checked_name(
    reader: &mut Reader,
    key: &str,
    path: &str,
    level: &mut BTreeMap<&'static str, Entry>,
    fault: fn(&str) -> Option<String>,
) -> Option<Named> {
    // The legacy syntax is `external: {name: films}`.
    let (external, inner) = match level.remove("external") {
        Some(Entry { value, .. }) if matches!(value.value, Value::Map(_)) => {
            let mut inner = reader.level(value, &join(path, "external"), &keys::VOLUME_EXTERNAL)?;
            (true, inner.remove("name"))
        }
        Some(entry) => (reader.value(&entry.value, &join(path, "external"), switch)?, None),
        None => (false, None),
    };
    let own = match level.remove("name").or(inner) {
        Some(entry) => {
            let read = |text: &str| fault(text).map_or_else(|| Ok(text.to_string()), Err);
            Some(reader.value(&entry.value, &join(path, "name"), read)?)
        }
        None => None,
    };
    Some(match (own, external) {
        (Some(name), external) => Named::Shared { name, external },
        (None, true) => Named::Shared { name: key.to_string(), external },
        (None, false) => Named::Own(key.to_string()),
    })
}

/// Parses the mounts of a service.
pub fn of_service(reader: &mut Reader, node: Node, path: &str, container: &mut Container) {
    let items = reader.items(node, path, MOUNTS_MAX);
    reader.each_once(&items, path);
    for item in items {
        let Some(item) = mount_options::apply(reader, item, path, container) else { continue };
        match item.value {
            Value::Map(_) => long(reader, item, path, container),
            _ => {
                let (known, origin) = (Rc::clone(&reader.volumes), Origin::at(reader, item.place));
                if let Some(mount) = reader.value(&item, path, |text| short(text, &known, &origin)) {
                    mount.put(container);
                }
            }
        }
    }
    let sized = |volume: &VolumeMount| Some((volume.path.clone(), *reader.volume_sizes.get(volume.name.as_ref()?)?));
    container.mounts.sizes = container.mounts.volumes.iter().filter_map(sized).collect();
}

enum Mount {
    Volume(VolumeMount),
    Bind(Bind),
    Tmpfs(Tmpfs),
}

impl Mount {
    fn put(self, container: &mut Container) {
        match self {
            Mount::Volume(volume) => container.mounts.volumes.push(volume),
            Mount::Bind(bind) => container.mounts.binds.push(bind),
            Mount::Tmpfs(tmpfs) => container.tmpfs.push(tmpfs),
        }
    }
}

/// Parses the source of a bind mount. The client resolves a source that is not absolute.
fn host_path(text: &str, origin: &Origin) -> Result<String, String> {
    if text.is_empty() || text.starts_with('/') { absolute(text) } else { origin.locate(text) }
}

fn known_volume(name: &str, known: &BTreeMap<String, Named>) -> Result<Named, String> {
    let missing = || format!("the volume '{}' is not defined in the top-level volumes", shown(name));
    known.get(name).cloned().ok_or_else(missing)
}

/// Parses `TARGET`, `SOURCE:TARGET` or `SOURCE:TARGET:MODE`.
fn short(text: &str, known: &BTreeMap<String, Named>, origin: &Origin) -> Result<Mount, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options),
        _ => return Err(format!("invalid volume '{}'; use NAME:/PATH, NAME:/PATH:ro or /PATH", shown(text))),
    };
    let path = absolute(target)?;
    let (mut read_only, mut no_copy) = (false, false);
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => read_only = true,
            "nocopy" => no_copy = true,
            "rw" => read_only = false,
            // `mount_options` has checked the others.
            _ => {}
        }
    }
    Ok(match source {
        None => Mount::Volume(VolumeMount { path, name: None, read_only, no_copy }),
        Some(host) if host.starts_with(['/', '.', '~']) => {
            Mount::Bind(Bind { host: host_path(host, origin)?, path, read_only, create: true })
        }
        Some(name) => Mount::Volume(VolumeMount { path, name: Some(known_volume(name, known)?), read_only, no_copy }),
    })
}

fn long(reader: &mut Reader, node: Node, path: &str, container: &mut Container) {
    let place = node.place;
    let Some(mut level) = reader.level(node, path, &keys::MOUNT) else { return };
    let mut one = |reader: &mut Reader, key: &str| {
        let entry = level.remove(key)?;
        reader.text(&entry.value, &join(path, key)).map(|text| (text, entry.value.place))
    };
    let (kind, source, target) = (one(reader, "type"), one(reader, "source"), one(reader, "target"));
    let read_only =
        level.remove("read_only").and_then(|entry| reader.value(&entry.value, &join(path, "read_only"), switch));
    let read_only = read_only.unwrap_or_default();
    let mut part = |reader: &mut Reader, key: &'static str, of: &Level| {
        let entry = level.remove(key)?;
        reader.level(entry.value, &join(path, key), of)
    };
    let mut of_volume = part(reader, "volume", &keys::MOUNT_VOLUME).unwrap_or_default();
    let mut of_bind = part(reader, "bind", &keys::MOUNT_BIND).unwrap_or_default();
    let mut of_tmpfs = part(reader, "tmpfs", &keys::MOUNT_TMPFS).unwrap_or_default();
    let Some((target, at)) = target else { return reader.error(place, path, "a mount needs a target") };
    let target = match absolute(&target) {
        Ok(target) => target,
        Err(message) => return reader.error(at, &join(path, "target"), message),
    };
    let Some((kind, _)) = kind else {
        return reader.error(place, path, "a mount needs a type: volume, bind or tmpfs");
    };
    let flag = |reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, key: &str| {
        let entry = level.remove(key)?;
        reader.value(&entry.value, &join(path, key), switch)
    };
    let mount = match (kind.as_str(), source) {
        ("volume", source) => {
            let name = match source.filter(|(name, _)| !name.is_empty()) {
                None => None,
                Some((name, at)) => match known_volume(&name, &reader.volumes) {
                    Ok(named) => Some(named),
                    Err(message) => return reader.error(at, &join(path, "source"), message),
                },
            };
            let no_copy = flag(reader, &mut of_volume, "nocopy").unwrap_or_default();
            Mount::Volume(VolumeMount { path: target, name, read_only, no_copy })
        }
        ("bind", Some((host, at))) => match host_path(&host, &Origin::at(reader, at)) {
            Ok(host) => {
                let create = flag(reader, &mut of_bind, "create_host_path").unwrap_or(true);
                Mount::Bind(Bind { host, path: target, read_only, create })
            }
            Err(message) => return reader.error(at, &join(path, "source"), message),
        },
        ("bind", None) => return reader.error(place, path, "a bind mount needs a source: a path on the machine"),
        ("tmpfs", None) => {
            let size = of_tmpfs.remove("size").filter(|entry| entry.value.scalar() != Some("0"));
            let bytes = size.and_then(|entry| reader.value(&entry.value, &join(path, "tmpfs.size"), memory));
            let permissions = of_tmpfs.remove("mode");
            let mode = permissions.and_then(|entry| reader.value(&entry.value, &join(path, "tmpfs.mode"), mode));
            Mount::Tmpfs(Tmpfs { path: target, bytes, mode })
        }
        ("tmpfs", Some((_, at))) => {
            return reader.error(at, &join(path, "source"), "a tmpfs mount cannot have a source");
        }
        (other, _) => {
            let message = format!("unsupported mount type '{}'; supported values: volume, bind, tmpfs", shown(other));
            return reader.error(place, &join(path, "type"), message);
        }
    };
    mount.put(container);
}
