//! Parses the service keys that configure its containers.

use std::collections::BTreeMap;

use super::extension::duration;
use super::local_paths::components;
use super::parse::{Reader, join};
use super::quantity::{memory, shown};
use super::tree::{Entry, Node, Value};
use super::{health, isolation, keys, secrets, service, suggest, volumes};
use crate::model::ServiceSpec;
use crate::model::container::{
    CAPABILITIES, Container, DeviceFile, OPTIONS_MAX, Tmpfs, ULIMITS, Ulimit, path_fault, sysctl_fault,
};
use crate::model::filesystem::is_tmpfs_option;
use crate::model::volume::{Bind, Content};

/// Removes the container keys from a service's entries and stores their values in `service`.
pub fn read(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    let mut container = Container { gpus: service.container.gpus.take(), ..Container::default() };
    isolation::read(reader, level, path, &mut container);
    read_process(reader, level, path, &mut container);
    read_kernel_settings(reader, level, path, &mut container);

    if let Some((node, path)) = take(level, path, "pre_stop") {
        container.pre_stop = hook(reader, node, &path);
    }

    if let Some((node, path)) = take(level, path, "volumes") {
        volumes::of_service(reader, node, &path, &mut container);
    }
    read_configs_and_secrets(reader, level, path, &mut container);

    if let Some((node, path)) = take(level, path, "stop_signal") {
        container.stop_signal = reader.value(&node, &path, signal);
    }
    if let Some((node, path)) = take(level, path, "healthcheck") {
        container.health = health::read(reader, node, &path);
    }
    if let Some((node, path)) = take(level, path, "stop_grace_period") {
        service.stop_grace_ms = reader.value(&node, &path, duration);
    }

    if let Some((node, path)) = take(level, path, "pids_limit") {
        match reader.value(&node, &path, service::pids) {
            Some(count) if [0, count].contains(&service.limits.get(service::PIDS)) => {
                service.limits.set(service::PIDS, count);
            }
            Some(_) => reader.error(node.place, &path, "conflicts with deploy.resources.limits.pids; set only one"),
            None => {}
        }
    }

    service.container = container;
}

/// Removes a key from a service's entries. Returns its value, and its path for messages.
fn take(level: &mut BTreeMap<&'static str, Entry>, path: &str, key: &str) -> Option<(Node, String)> {
    level.remove(key).map(|entry| (entry.value, join(path, key)))
}

/// Parses the keys that say how the container's first process starts.
fn read_process(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, container: &mut Container) {
    if let Some((node, path)) = take(level, path, "entrypoint")
        && !matches!(node.value, Value::Null)
    {
        container.entrypoint = Some(service::command(reader, node, &path));
    }

    if let Some((node, path)) = take(level, path, "working_dir") {
        container.working_dir = reader.value(&node, &path, absolute);
    }

    if let Some((node, path)) = take(level, path, "user") {
        container.user = reader.text(&node, &path);
        if container.user.as_ref().is_some_and(|user| user.starts_with(':')) {
            reader.warn(node.place, &path, "the user before the colon is empty, so the tasks run as root");
        }
    }

    if let Some((node, path)) = take(level, path, "group_add") {
        container.group_add = reader.words(node, &path, OPTIONS_MAX);
    }

    for (key, field) in [
        ("read_only", &mut container.read_only),
        ("init", &mut container.init),
        ("tty", &mut container.tty),
        ("stdin_open", &mut container.stdin_open),
    ] {
        if let Some((node, path)) = take(level, path, key) {
            *field = reader.value(&node, &path, switch).unwrap_or_default();
        }
    }
}

/// Parses the capabilities, limits, memory file systems and devices that the kernel gives to the container.
fn read_kernel_settings(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    path: &str,
    container: &mut Container,
) {
    for (key, field) in [("cap_add", &mut container.cap_add), ("cap_drop", &mut container.cap_drop)] {
        if let Some((node, path)) = take(level, path, key) {
            let all = reader.items(node, &path, OPTIONS_MAX);
            reader.each_once(&all, &path);
            *field = all.iter().filter_map(|item| reader.value(item, &path, capability)).collect();
        }
    }

    if let Some((node, path)) = take(level, path, "tmpfs") {
        let all = match node.value {
            Value::Scalar(_) => vec![node],
            _ => reader.items(node, &path, OPTIONS_MAX),
        };
        reader.each_once(&all, &path);
        for (tmpfs, options) in all.iter().filter_map(|item| reader.value(item, &path, tmpfs)) {
            if !options.is_empty() {
                container.mounts.tmpfs_options.insert(tmpfs.path.clone(), options);
            }
            container.tmpfs.push(tmpfs);
        }
    }

    if let Some((node, path)) = take(level, path, "ulimits") {
        container.ulimits = ulimits(reader, node, &path);
    }

    if let Some((node, path)) = take(level, path, "sysctls") {
        container.sysctls = sysctls(reader, node, &path);
    }

    if let Some((node, path)) = take(level, path, "shm_size") {
        container.shm_bytes = reader.value(&node, &path, memory);
    }

    if let Some((node, path)) = take(level, path, "devices") {
        let all = reader.items(node, &path, OPTIONS_MAX);
        container.devices = all.into_iter().filter_map(|item| device_file(reader, item, &path)).collect();
    }
}

/// Parses `configs` and `secrets`, which both put files into the container.
fn read_configs_and_secrets(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    path: &str,
    container: &mut Container,
) {
    for (key, kind) in [("configs", secrets::Kind::Config), ("secrets", secrets::Kind::Secret)] {
        let Some((node, path)) = take(level, path, key) else { continue };
        for file in secrets::of_service(reader, node, &path, kind) {
            match file.content {
                // As in Compose, such a config is a bind mount, with the owner and mode of its file.
                Content::File(host) => {
                    container.mounts.binds.push(Bind { host, path: file.path, read_only: true, create: false });
                }
                _ => container.mounts.files.push(file),
            }
        }
    }
}

/// Checks only the form of a signal's name or number.
fn signal(text: &str) -> Result<String, String> {
    if text.is_empty() || !text.chars().all(|c| c.is_ascii_alphanumeric() || "+-".contains(c)) {
        return Err(format!("invalid signal '{}'; use a name or a number, such as SIGQUIT or 3", shown(text)));
    }
    Ok(text.to_string())
}

/// Parses a boolean. Like Compose, it ignores case and accepts the words of YAML 1.1.
pub fn switch(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Ok(true),
        "false" | "no" | "n" | "off" => Ok(false),
        _ => Err(format!("invalid value '{}'; expected true or false", shown(text))),
    }
}

/// Parses an absolute path. Like Compose, it resolves `..` lexically.
pub fn absolute(text: &str) -> Result<String, String> {
    let path = match text.starts_with('/') && text.split('/').any(|part| part == "..") {
        true => {
            let parts: Vec<&str> = components(text).into_iter().filter(|part| *part != "..").collect();
            format!("/{}", parts.join("/"))
        }
        false => text.to_string(),
    };
    path_fault(&path).map_or(Ok(path), Err)
}

/// Parses `ALL` or a capability name, in any case and with or without `CAP_`.
fn capability(text: &str) -> Result<String, String> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
    if name == "ALL" || CAPABILITIES.contains(&name) {
        return Ok(name.to_string());
    }
    let near = suggest::nearest(&name.to_lowercase(), &CAPABILITIES.map(|one| one))
        .map(|near| format!("; did you mean {near}?"));
    Err(format!("unknown capability '{}'{}", shown(text), near.unwrap_or_default()))
}

/// Parses `/run` or `/run:size=64m,mode=755,exec`. Also returns the options that [`Tmpfs`] has no field for.
fn tmpfs(text: &str) -> Result<(Tmpfs, Vec<String>), String> {
    /// Options that state a default, or that make no difference in memory.
    const WITHOUT_EFFECT: [&str; 9] =
        ["nodev", "defaults", "atime", "noatime", "nodiratime", "relatime", "strictatime", "sync", "async"];
    let mut others: Vec<String> = Vec::new();
    let (path, options) = text.split_once(':').unwrap_or((text, ""));
    let mut tmpfs = Tmpfs { path: absolute(path)?, ..Tmpfs::default() };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let opposite = if option == "rw" { Some("ro") } else { option.strip_prefix("no") };
        match option.split_once('=') {
            _ if is_tmpfs_option(option) => others.push(option.into()),
            Some(("size", "0")) => tmpfs.bytes = None,
            Some(("size", size)) => tmpfs.bytes = Some(memory(size)?),
            Some(("mode", mode)) => {
                let read = u32::from_str_radix(mode, 8).ok().filter(|mode| *mode <= 0o7777);
                tmpfs.mode = Some(
                    read.ok_or_else(|| format!("invalid mode '{}'; use octal digits, such as 1777", shown(mode)))?,
                );
            }
            None if opposite.is_some_and(is_tmpfs_option) => others.retain(|other| Some(other.as_str()) != opposite),
            None if WITHOUT_EFFECT.contains(&option) => {}
            _ => {
                let known = "size, mode, uid, gid, nr_inodes, exec, suid, ro";
                return Err(format!("unsupported tmpfs option '{}'; supported options: {known}", shown(option)));
            }
        }
    }
    Ok((tmpfs, others))
}

fn ulimits(reader: &mut Reader, node: Node, path: &str) -> BTreeMap<String, Ulimit> {
    let mut limits = BTreeMap::new();
    for entry in reader.map(node, path).unwrap_or_default() {
        let path = join(path, &entry.key);
        if !ULIMITS.contains(&entry.key.as_str()) {
            reader.error(entry.at, &path, format!("unknown ulimit; supported ulimits: {}", ULIMITS.join(", ")));
            continue;
        }
        let read = |text: &str| match text {
            "-1" | "unlimited" => Ok(u64::MAX),
            number => number
                .parse()
                .map_err(|_| format!("invalid limit '{}'; use a number, or -1 for unlimited", shown(number))),
        };
        let place = entry.value.place;
        let limit = match entry.value.value {
            Value::Map(_) => {
                let Some(mut level) = reader.level(entry.value, &path, &keys::ULIMIT) else { continue };
                let mut one = |key: &str| {
                    let entry = level.remove(key)?;
                    reader.value(&entry.value, &join(&path, key), read)
                };
                match (one("soft"), one("hard")) {
                    (Some(soft), Some(hard)) => Some(Ulimit { soft, hard }),
                    _ => {
                        reader.error(place, &path, "both soft and hard are required");
                        None
                    }
                }
            }
            _ => reader.value(&entry.value, &path, read).map(|both| Ulimit { soft: both, hard: both }),
        };
        match limit {
            Some(limit) if limit.soft > limit.hard => {
                reader.error(place, &path, "the soft limit exceeds the hard limit")
            }
            Some(limit) => drop(limits.insert(entry.key, limit)),
            None => {}
        }
    }
    limits
}

/// Parses a mapping or a list of `NAME=VALUE`.
fn sysctls(reader: &mut Reader, node: Node, path: &str) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    let mut add = |reader: &mut Reader, at, name: &str, value: String| match sysctl_fault(name) {
        Some(message) => reader.error(at, path, message),
        None => drop(settings.insert(name.to_string(), value)),
    };
    match node.value {
        Value::Map(_) => {
            for entry in reader.map(node, path).unwrap_or_default() {
                if !matches!(entry.value.value, Value::Null)
                    && let Some(value) = reader.text(&entry.value, path)
                {
                    add(reader, entry.at, &entry.key, value);
                }
            }
        }
        _ => {
            let items = reader.items(node, path, OPTIONS_MAX);
            reader.each_once(&items, path);
            for item in items {
                let Some(text) = reader.text(&item, path) else { continue };
                match text.split_once('=') {
                    Some((name, value)) => add(reader, item.place, name, value.to_string()),
                    None => reader.error(item.place, path, "invalid sysctl; use NAME=VALUE"),
                }
            }
        }
    }
    settings
}

/// Parses a device in the short or long syntax.
fn device_file(reader: &mut Reader, node: Node, path: &str) -> Option<DeviceFile> {
    if let Value::Scalar(_) = node.value {
        return reader.value(&node, path, device);
    }
    let place = node.place;
    let mut level = reader.level(node, path, &keys::DEVICE_FILE)?;
    let mut part = |key: &'static str| {
        let entry = level.remove(key)?;
        reader.text(&entry.value, &join(path, key))
    };
    let (source, target, access) = (part("source"), part("target"), part("permissions"));
    let Some(source) = source else {
        reader.error(place, path, "the device has no source");
        return None;
    };
    let target = target.unwrap_or_else(|| source.clone());
    let text = format!("{source}:{target}:{}", access.as_deref().unwrap_or("rwm"));
    device(&text).map_err(|message| reader.error(place, path, message)).ok()
}

/// Parses a list of Compose hooks. Only one hook is supported, and only its command.
fn hook(reader: &mut Reader, node: Node, path: &str) -> Option<Vec<String>> {
    let place = node.place;
    let mut hooks = reader.items(node, path, OPTIONS_MAX);
    if hooks.len() > 1 {
        reader.error(place, path, "only one hook is supported; combine the commands into one");
        return None;
    }
    let mut level = reader.level(hooks.pop()?, path, &keys::HOOK)?;
    let Some(command) = level.remove("command") else {
        reader.error(place, path, "the hook has no command");
        return None;
    };
    Some(service::command(reader, command.value, &join(path, "command")))
}

/// Parses `/dev/A`, `/dev/A:/dev/B` or `/dev/A:/dev/B:rwm`.
fn device(text: &str) -> Result<DeviceFile, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let wrong = || format!("invalid device '{}'; use /dev/A, /dev/A:/dev/B or /dev/A:/dev/B:rw", shown(text));
    let (host, container, access) = match parts[..] {
        [host] => (host, host, "rwm"),
        [host, access] if !access.starts_with('/') => (host, host, access),
        [host, container] => (host, container, "rwm"),
        [host, container, access] => (host, container, access),
        _ => return Err(wrong()),
    };
    if !host.starts_with("/dev/") || access.is_empty() || access.contains(|c| !"rwm".contains(c)) {
        return Err(wrong());
    }
    Ok(DeviceFile { host: absolute(host)?, container: absolute(container)?, access: access.into() })
}
