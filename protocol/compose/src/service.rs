//! Parses one service of an app file.

use std::collections::BTreeMap;

use super::parse::{Reader, join};
use super::quantity::{self, shown};
use super::tree::{Entry, Node, Position, Value};
use super::{
    container, depends, devices, environment, extension, hosts, keys, networks, placement, ports, rollout, shell_words,
    suggest, workload,
};
use crate::model::container::OPTIONS_MAX;
use crate::model::limits::{PORTS_MAX, REPLICAS_MAX, is_image_name};
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use crate::model::{PortSpec, PullPolicy, Restart, ServiceSpec};

/// The resource name of the process limit.
pub const PIDS: &str = "pids";
type ReadAmount = fn(&str) -> Result<u64, String>;

/// Parses a service. Returns `None` if it is not a mapping.
pub fn read(reader: &mut Reader, node: Node, at: Position, path: &str) -> Option<ServiceSpec> {
    let mut service = ServiceSpec { replicas: 1, restart: Restart::Always, ..ServiceSpec::default() };

    // These two look at the mapping as it is written, before `level` consumes it.
    let resembles_image = |entry: &Entry| entry.key != "image" && suggest::nearest(&entry.key, &["image"]).is_some();
    let is_image_misspelt = matches!(&node.value, Value::Map(entries) if entries.iter().any(resembles_image));
    super::routes::note_uncloud_ports(reader, &node, path);
    let mut level = reader.level(node, path, &keys::SERVICE)?;

    image_and_build(reader, &mut level, at, path, &mut service, is_image_misspelt);
    if let Some(entry) = level.remove("pull_policy") {
        let path = join(path, "pull_policy");
        service.pull = reader.value(&entry.value, &path, pull_policy).unwrap_or_default();
    }

    // `extends` and `profiles` were applied while loading.
    level.remove("extends");
    if let Some(entry) = level.remove("profiles") {
        reader.words(entry.value, &join(path, "profiles"), OPTIONS_MAX);
    }

    if let Some(entry) = level.remove("expose") {
        expose(reader, entry.value, &join(path, "expose"), &mut service);
    }
    service.metadata.labels = super::metadata::container_labels(reader, &mut level, path);

    if let Some(entry) = level.remove("command") {
        service.command = command(reader, entry.value, &join(path, "command"));
    }
    service.environment = environment::read(reader, &mut level, path);
    if let Some(entry) = level.remove("depends_on") {
        service.depends_on = depends::read(reader, entry.value, &join(path, "depends_on"));
    }

    let mut has_restart = false;
    if let Some(entry) = level.remove("restart")
        && let Some(restart) = reader.value(&entry.value, &join(path, "restart"), restart)
    {
        service.restart = restart;
        has_restart = true;
        // A count after the colon, as in `on-failure:3`, limits the retries.
        let bound = entry.value.scalar().and_then(|text| text.split_once(':')?.1.parse().ok());
        service.batch.retries = bound.filter(|bound| *bound > 0);
    }

    if let Some(entry) = level.remove("ports") {
        service.ports = ports::read(reader, entry.value, &join(path, "ports"));
    }
    if service.ports.is_empty() {
        service.ports = vec![PortSpec { protocol: "tcp".into(), ..PortSpec::default() }];
    }

    let pauses = super::traffic::asks_for_pause(level.get("deploy"));
    let mut has_replicas = false;
    if let Some(entry) = level.remove("deploy")
        && !matches!(entry.value.value, Value::Null)
    {
        has_replicas = entry.value.get("replicas").is_some();
        has_restart |= entry.value.get("restart_policy").is_some();
        deploy(reader, entry.value, &join(path, "deploy"), &mut service, has_restart);
    }
    if has_restart {
        reader.restarted.insert(path.into(), at);
    }

    if let Some(entry) = level.remove("scale")
        && let Some(count) = reader.value(&entry.value, &join(path, "scale"), replicas)
    {
        if has_replicas && service.replicas != count {
            reader.error(entry.at, &join(path, "scale"), "conflicts with deploy.replicas; set only one");
        }
        service.replicas = count;
    }

    as_in_deploy(reader, &mut level, path, &mut service);
    cpu_quota(reader, &mut level, path, &mut service);
    if let Some(entry) = level.remove("platform") {
        let architecture = reader.value(&entry.value, &join(path, "platform"), placement::platform);
        service.placement.architecture = architecture.flatten();
    }

    if let Some(entry) = level.remove("logging") {
        super::logging::read(reader, entry.value, &join(path, "logging"), &mut service);
    }
    container::read(reader, &mut level, path, &mut service);
    super::sidecar::read(reader, &mut level, path, &mut service);
    networks::read(reader, &mut level, at, path, &mut service);
    hosts::read(reader, &mut level, path, &mut service);
    super::docker_socket::read(reader, &mut level, at, path, &mut service.container.mounts);

    if let Some(entry) = level.remove("x-rialto") {
        extension::read(reader, entry.value, &join(path, "x-rialto"), &mut service, has_restart);
    }
    if pauses {
        super::traffic::pause_on_errors(&mut service);
    }

    super::protection::of_service(reader, &mut service);
    super::replicas::find_templates(reader, at, path, &mut service);
    check_whole_service(reader, at, path, &service);
    Some(service)
}

/// Parses `image` and `build`. A service needs at least one of them.
fn image_and_build(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    at: Position,
    path: &str,
    service: &mut ServiceSpec,
    is_image_misspelt: bool,
) {
    let build = level.remove("build");
    if let Some(build) = &build {
        let text = |key: &str| level.get(key).and_then(|entry| entry.value.scalar());
        let read = super::build::read(reader, &build.value, &join(path, "build"), text);
        reader.builds.insert(path.into(), read);
    }

    match (level.remove("image"), build) {
        (Some(image), _) => service.image = self::image(reader, &image.value, &join(path, "image")).unwrap_or_default(),
        (None, Some(_)) => service.image = super::build::UNNAMED.into(),
        // A misspelt `image` key has already been reported.
        (None, None) if is_image_misspelt => {}
        (None, None) => {
            let hint = "set image: host for the machine's own programs, or name an imported or registry image";
            reader.error_with_hint(at, path, "the service has no image", Some(hint.into()));
        }
    }
}

fn expose(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    let items = reader.items(node, path, PORTS_MAX);
    reader.each_once(&items, path);

    for item in &items {
        let Some(text) = reader.text(item, path) else { continue };
        // Compose accepts any text here.
        match ports::range(&text) {
            Ok(_) => service.metadata.expose.push(text),
            Err(_) => reader.warn(item.place, path, format!("ignored: '{}' is not a port or a range", shown(&text))),
        }
    }
}

/// Reports options that contradict each other, and the permissions that the service needs from a machine.
fn check_whole_service(reader: &mut Reader, at: Position, path: &str, service: &ServiceSpec) {
    if let Some((field, message)) = service.placement_fault().or_else(|| service.guard_fault()) {
        reader.error(at, &join(path, field), message);
    }

    for ask in service.container.asks() {
        let is_local_bind = ask.strip_prefix("bind=").is_some_and(super::local_paths::is_local);
        if !is_local_bind {
            reader.depends(at, path, format!("runs only on machines that allow {ask}"));
        }
    }
}

/// Parses the short keys that duplicate settings under `deploy`. Both forms may be present if they agree.
fn as_in_deploy(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    for (key, dimension, read, is_limit) in [
        ("cpus", CPU_MILLIS, quantity::cpus_limit as ReadAmount, true),
        ("mem_limit", MEMORY_BYTES, quantity::memory_limit, true),
        ("mem_reservation", MEMORY_BYTES, quantity::memory, false),
    ] {
        let Some(entry) = level.remove(key) else { continue };
        let path = join(path, key);
        let Some(amount) = reader.value(&entry.value, &path, read) else { continue };
        let amounts = if is_limit { &mut service.limits } else { &mut service.reservations };
        match amounts.get(dimension) {
            0 => amounts.set(dimension, amount),
            same if same == amount => {}
            _ => reader.error(entry.at, &path, "conflicts with deploy.resources; set only one"),
        }
    }
    devices::of_service(reader, level, path, service);
}

/// Converts `cpu_quota` and `cpu_period`, in microseconds, to a CPU limit.
fn cpu_quota(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    const DEFAULT_PERIOD_US: u64 = 100_000;
    let read = |text: &str| match text.parse::<u32>() {
        Ok(time @ 1_000..) => Ok(u64::from(time)),
        _ => Err(format!("invalid time '{}'; expected at least 1000 microseconds", shown(text))),
    };
    let period =
        level.remove("cpu_period").and_then(|entry| reader.value(&entry.value, &join(path, "cpu_period"), read));
    let Some(entry) = level.remove("cpu_quota") else { return };
    let path = join(path, "cpu_quota");
    let Some(quota) = reader.value(&entry.value, &path, read) else { return };
    let millis = (quota * 1_000 / period.unwrap_or(DEFAULT_PERIOD_US)).max(quantity::CPU_LIMIT_MIN);
    if ![0, millis].contains(&service.limits.get(CPU_MILLIS)) {
        reader.error(entry.at, &path, "conflicts with the limit in cpus; set only one");
    }
    service.limits.set(CPU_MILLIS, millis);
}

pub(super) fn replicas(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(count) if count <= REPLICAS_MAX => Ok(count),
        _ => Err(format!("invalid number of replicas '{}'; expected 0 to {REPLICAS_MAX}", shown(text))),
    }
}

fn image(reader: &mut Reader, node: &Node, path: &str) -> Option<String> {
    reader.value(node, path, |name| match is_image_name(name) {
        true => Ok(name.to_string()),
        false => Err(format!("invalid image name '{}'", shown(name))),
    })
}

/// Parses a command: a list of arguments, or a string that is split as a shell would split it.
pub fn command(reader: &mut Reader, node: Node, path: &str) -> Vec<String> {
    let place = node.place;
    let words: Vec<String> = match node.value {
        Value::List(items) => items.iter().filter_map(|item| reader.text(item, path)).collect(),
        Value::Null => Vec::new(),
        _ => split_command(reader, &node, path),
    };
    // Compose users write `[""]` to clear an entrypoint.
    if words == [""] {
        return Vec::new();
    }
    if words.first().is_some_and(String::is_empty) {
        reader.error(place, path, "the program name of a command cannot be empty");
    }
    words
}

fn split_command(reader: &mut Reader, node: &Node, path: &str) -> Vec<String> {
    let read = |line: &str| {
        shell_words::split(line).map_err(|unclosed| match unclosed.0 {
            '\\' => "the command ends with a lone backslash".to_string(),
            ')' => "the command has an unterminated $(".to_string(),
            quote => format!("the command has an unterminated {quote} quote"),
        })
    };
    let (words, operator) = reader.value(node, path, read).unwrap_or_default();
    if let Some(operator) = operator {
        let message = format!(
            "the command ends at the unquoted {operator}, as in Docker Compose; quote it, or use sh -c to run a shell"
        );
        reader.warn(node.place, path, message);
    }
    words
}

/// Parses `pull_policy`. Periodic policies resolve the tag at each deploy, because Rialto never pulls for a running
/// app.
fn pull_policy(text: &str) -> Result<PullPolicy, String> {
    match text {
        "missing" | "if_not_present" | "build" => Ok(PullPolicy::Missing),
        "always" | "refresh" | "daily" | "weekly" => Ok(PullPolicy::Always),
        "never" => Ok(PullPolicy::Never),
        every if every.strip_prefix("every_").is_some_and(is_period) => Ok(PullPolicy::Always),
        other => Err(suggest::none_of(other, &["missing", "always", "never"])),
    }
}

/// Whether the text is a period such as `1w` or `12h30m`.
fn is_period(text: &str) -> bool {
    let is_part = |c: char| c.is_ascii_digit() || "wdhms".contains(c);
    text.starts_with(|c: char| c.is_ascii_digit())
        && text.ends_with(|c: char| c.is_alphabetic())
        && text.chars().all(is_part)
}

fn restart(text: &str) -> Result<Restart, String> {
    match text {
        // YAML 1.1 and many formatters turn `no` into `false`.
        "no" | "false" => Ok(Restart::No),
        "always" => Ok(Restart::Always),
        "on-failure" => Ok(Restart::OnFailure),
        "unless-stopped" => Ok(Restart::UnlessStopped),
        bound if bound.strip_prefix("on-failure:").is_some_and(|n| n.parse::<u32>().is_ok()) => Ok(Restart::OnFailure),
        other => Err(suggest::none_of(other, &["no", "always", "on-failure", "unless-stopped"])),
    }
}

fn deploy(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec, has_restart: bool) {
    let Some(mut level) = reader.level(node, path, &keys::DEPLOY) else { return };
    if let Some(entry) = level.remove("restart_policy") {
        let path = join(path, "restart_policy");
        if let Some(mut level) = reader.level(entry.value, &path, &keys::RESTART_POLICY) {
            let read = |text: &str| match text {
                "none" | "no" => Ok(Restart::No),
                "on-failure" => Ok(Restart::OnFailure),
                "any" | "always" | "unless-stopped" => Ok(Restart::Always),
                other => Err(suggest::none_of(other, &["none", "on-failure", "any"])),
            };
            let condition = level.remove("condition");
            let read = condition.and_then(|entry| reader.value(&entry.value, &join(&path, "condition"), read));
            service.restart = read.unwrap_or(Restart::Always);
            service.batch.retries = None;
            if let Some(entry) = level.remove("max_attempts") {
                max_attempts(reader, &entry, &join(&path, "max_attempts"), service);
            }
        }
    }
    if let Some(entry) = level.remove("mode") {
        workload::mode(reader, entry, &join(path, "mode"), service, has_restart);
    }
    if let Some(entry) = level.remove("labels") {
        service.metadata.deploy_labels = super::metadata::labels(reader, &entry.value, &join(path, "labels"));
    }
    if let Some(entry) = level.remove("endpoint_mode") {
        endpoint_mode(reader, &entry, &join(path, "endpoint_mode"));
    }
    if let Some(entry) = level.remove("update_config") {
        service.rollout.update = rollout::pace(reader, entry.value, &join(path, "update_config"), false);
    }
    if let Some(entry) = level.remove("rollback_config") {
        service.rollout.rollback = rollout::pace(reader, entry.value, &join(path, "rollback_config"), true);
    }
    if let Some(entry) = level.remove("replicas") {
        service.replicas = reader.value(&entry.value, &join(path, "replicas"), replicas).unwrap_or(1);
    }
    if let Some(entry) = level.remove("placement") {
        placement::read(reader, entry.value, &join(path, "placement"), service);
    }
    let Some(entry) = level.remove("resources") else { return };
    let path = join(path, "resources");
    let Some(mut level) = reader.level(entry.value, &path, &keys::RESOURCES) else { return };
    if let Some(entry) = level.remove("limits") {
        amounts(reader, entry.value, &join(&path, "limits"), true, service);
    }
    let Some(entry) = level.remove("reservations") else { return };
    let path = join(&path, "reservations");
    let place = entry.value.place;
    amounts(reader, entry.value, &path, false, service);
    for (name, word) in [(CPU_MILLIS, "cpus"), (MEMORY_BYTES, "memory")] {
        let limit = service.limits.get(name);
        if limit > 0 && service.reservations.get(name) > limit {
            reader.error(place, &join(&path, word), "the reservation exceeds the limit");
        }
    }
}

fn endpoint_mode(reader: &mut Reader, entry: &Entry, path: &str) {
    let read = |text: &str| match text {
        "vip" | "dnsrr" => Ok(text == "dnsrr"),
        other => Err(suggest::none_of(other, &["vip", "dnsrr"])),
    };
    if reader.value(&entry.value, path, read) == Some(true) {
        let message = "ignored: the service's name resolves to one virtual address; tasks.SERVICE resolves to the \
                       addresses of its tasks";
        reader.warn(entry.at, path, message);
    }
}

/// Parses the maximum number of restarts after a failure. As in Swarm, 0 means unlimited.
fn max_attempts(reader: &mut Reader, entry: &Entry, path: &str, service: &mut ServiceSpec) {
    let read = |text: &str| text.parse::<u32>().map_err(|_| format!("invalid number of attempts '{}'", shown(text)));
    let Some(bound) = reader.value(&entry.value, path, read) else { return };
    match service.restart {
        Restart::OnFailure => service.batch.retries = Some(bound).filter(|bound| *bound > 0),
        _ if bound == 0 => {}
        _ => reader.warn(entry.at, path, "ignored: max_attempts applies only with condition: on-failure"),
    }
}

fn amounts(reader: &mut Reader, node: Node, path: &str, limits: bool, service: &mut ServiceSpec) {
    let level = if limits { &keys::LIMITS } else { &keys::RESERVATIONS };
    let Some(level) = reader.level(node, path, level) else { return };
    for (key, entry) in level {
        match key {
            "devices" => {
                devices::devices(reader, entry.value, &join(path, key), service);
                continue;
            }
            "generic_resources" => {
                devices::generic(reader, entry.value, &join(path, key), &mut service.reservations);
                continue;
            }
            _ => {}
        }
        let (dimension, read): (_, ReadAmount) = match (key, limits) {
            ("cpus", true) => (CPU_MILLIS, quantity::cpus_limit),
            ("cpus", false) => (CPU_MILLIS, quantity::cpus),
            ("memory", true) => (MEMORY_BYTES, quantity::memory_limit),
            ("memory", false) => (MEMORY_BYTES, quantity::memory),
            _ => (PIDS, pids),
        };
        let amount = reader.value(&entry.value, &join(path, key), read);
        if let Some(amount) = amount {
            let amounts = if limits { &mut service.limits } else { &mut service.reservations };
            amounts.set(dimension, amount);
        }
    }
}

/// Parses a process limit.
pub fn pids(text: &str) -> Result<u64, String> {
    match text.parse::<u64>() {
        // This is the kernel's `PID_MAX_LIMIT`.
        Ok(count @ 1..=4_194_304) => Ok(count),
        _ => Err(format!("invalid number of processes '{}'; expected 1 to 4194304", shown(text))),
    }
}
