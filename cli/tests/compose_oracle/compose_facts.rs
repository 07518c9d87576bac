//! Extracts the facts of a service from the output of `docker-compose config`.

use std::path::Path;

use serde_json::{Value, json};

use crate::{Facts, entries, items, text};

/// Keys whose values have the same form in both programs' facts.
const PLAIN: &str = "command entrypoint user group_add working_dir read_only init privileged tty stdin_open stop_signal \
                     hostname domainname container_name dns_search";

pub fn of(service: &Value, config: &Value) -> Facts {
    let mut facts: Facts = PLAIN.split_whitespace().map(|key| (key.to_string(), service[key].clone())).collect();
    let mut set = |key: &str, value: Value| drop(facts.insert(key.into(), value));
    let deploy = &service["deploy"];
    let first = |values: [&Value; 2]| values.into_iter().find(|value| !value.is_null()).cloned().unwrap_or_default();
    if service["entrypoint"] == json!([""]) {
        set("entrypoint", json!([]));
    }
    if service["build"].is_null() {
        set("image", service["image"].clone());
    }
    match first([&deploy["restart_policy"]["condition"], &service["restart"]]).as_str() {
        Some("any") => set("restart", json!("always")),
        Some("none") => set("restart", json!("no")),
        Some(policy) => set("restart", json!(policy.split(':').next())),
        None => {}
    }
    set("replicas", json!(first([&deploy["replicas"], &service["scale"]]).as_u64().unwrap_or(1)));
    set("global", json!(text(&deploy["mode"]).starts_with("global")));
    set("host_network", json!(service["network_mode"] == "host"));
    let (limits, reservations) = (&deploy["resources"]["limits"], &deploy["resources"]["reservations"]);
    let millis = |cores: &Value| json!(cores.as_f64().map(|cores| (cores * 1000.0).round() as u64));
    let bytes = |size: &Value| json!(text(size).parse::<u64>().ok());
    set("limits.cpus", millis(&first([&limits["cpus"], &service["cpus"]])));
    set("limits.memory", bytes(&first([&limits["memory"], &service["mem_limit"]])));
    set("limits.pids", json!(first([&limits["pids"], &service["pids_limit"]]).as_u64()));
    set("reservations.cpus", millis(&reservations["cpus"]));
    set("reservations.memory", bytes(&first([&reservations["memory"], &service["mem_reservation"]])));
    set("shm_size", bytes(&service["shm_size"]));
    set("stop_grace_period", milliseconds(&service["stop_grace_period"]));
    for key in ["environment", "labels", "sysctls"] {
        entries(&service[key]).for_each(|(name, value)| set(&format!("{key}.{name}"), value.clone()));
    }
    entries(&deploy["labels"]).for_each(|(name, value)| set(&format!("deploy.labels.{name}"), value.clone()));
    for (name, dependency) in entries(&service["depends_on"]).filter(|(name, _)| !config["services"][name].is_null()) {
        set(&format!("depends_on.{name}"), dependency["condition"].clone());
    }
    for (name, limit) in entries(&service["ulimits"]) {
        let part = |key: &str| limit.as_i64().or(limit[key].as_i64()).unwrap_or(0) as u64;
        set(&format!("ulimits.{name}"), json!([part("soft"), part("hard")]));
    }
    for key in ["cap_add", "cap_drop"] {
        for name in items(&service[key]).iter().map(text).filter(|name| !name.is_empty()) {
            set(&format!("{key}.{}", name.to_uppercase().trim_start_matches("CAP_")), json!(true));
        }
    }
    for key in ["pid", "ipc", "uts", "cgroup"] {
        set(&format!("host_namespace.{key}"), json!(service[key] == "host"));
    }
    for constraint in items(&deploy["placement"]["constraints"]).iter().filter(|one| *one != "") {
        set(&format!("constraint.{}", text(constraint).replace(' ', "")), json!(true));
    }
    for device in items(&service["devices"]).iter().filter(|device| !device["source"].is_null()) {
        set(&format!("device.{}", text(&device["target"])), json!([device["source"], device["permissions"]]));
    }
    for port in items(&service["ports"]) {
        let address = port["host_ip"].as_str().unwrap_or("0.0.0.0");
        let (published, protocol) = (text(&port["published"]), text(&port["protocol"]));
        set(&format!("port.{address}:{published}:{}/{protocol}", port["target"]), json!(true));
    }
    for (name, network) in entries(&service["networks"]) {
        let declared = &config["networks"][name];
        let is_private =
            declared["name"] == format!("{}_{name}", text(&config["name"])) && declared["external"] != true;
        set(&format!("network.{}", if is_private { name.as_str() } else { text(&declared["name"]) }), json!(true));
        items(&network["aliases"]).iter().for_each(|alias| set(&format!("alias.{}", text(alias)), json!(true)));
    }
    // Rialto treats the default bridge as the app's default network. An empty mode lists no network but uses that one.
    if service["networks"].is_null() && ["", "bridge"].contains(&text(&service["network_mode"])) {
        set("network.default", json!(true));
    }
    facts.extend(health(&service["healthcheck"]));
    facts.extend(mounts(service, config));
    facts
}

fn health(check: &Value) -> Facts {
    let test = if check["disable"] == true { json!(["NONE"]) } else { check["test"].clone() };
    let times = ["interval", "timeout", "start_period", "start_interval"].map(|key| (key, milliseconds(&check[key])));
    let retries = json!(check["retries"].as_u64().filter(|retries| *retries > 0));
    let all = times.into_iter().chain([("test", test), ("retries", retries)]);
    all.map(|(key, value)| (format!("healthcheck.{key}"), value)).collect()
}

/// Describes each mount by its target, as `[TYPE, SOURCE, READ_ONLY, SUBPATH]`.
fn mounts(service: &Value, config: &Value) -> Facts {
    let mut facts = Facts::new();
    let mut set = |target: &str, value| drop(facts.insert(format!("mount.{}", target.trim_end_matches('/')), value));
    for mount in items(&service["volumes"]) {
        let source = text(&mount["source"]);
        let declared = &config["volumes"][source];
        let is_private =
            declared["name"] == format!("{}_{source}", text(&config["name"])) && declared["external"] != true;
        let (kind, source) = match declared["driver_opts"]["o"].as_str() {
            Some(options) if options.contains("bind") => ("bind", text(&declared["driver_opts"]["device"])),
            Some(_) => ("filesystem", text(&declared["driver_opts"]["type"])),
            None if is_private || declared.is_null() => (text(&mount["type"]), source),
            None => ("volume", text(&declared["name"])),
        };
        let subpath = &mount["volume"]["subpath"];
        set(text(&mount["target"]), json!([kind, source.trim_end_matches('/'), mount["read_only"] == true, subpath]));
    }
    for tmpfs in items(&service["tmpfs"]).iter().filter(|tmpfs| *tmpfs != "") {
        set(text(tmpfs).split(':').next().unwrap(), json!(["tmpfs", "", false, null]));
    }
    for (key, directory) in [("configs", "/"), ("secrets", "/run/secrets/")] {
        for file in items(&service[key]) {
            let target = Path::new(directory).join(file["target"].as_str().unwrap_or(text(&file["source"])));
            set(target.to_str().unwrap(), json!(["file", file["mode"].as_str().unwrap_or("0444")]));
        }
    }
    facts
}

/// Converts a duration in Go's format, such as `1m30s`. Zero counts as not set.
fn milliseconds(duration: &Value) -> Value {
    let with_one_letter_units = text(duration).replace("ms", "x");
    let parts = with_one_letter_units.split_inclusive(['h', 'm', 's', 'x']).map(|part| {
        let (number, unit) = part.split_at(part.len() - 1);
        let units = [("h", 3_600_000.0), ("m", 60_000.0), ("s", 1_000.0), ("x", 1.0)];
        number.parse::<f64>().unwrap() * units.iter().find(|(name, _)| *name == unit).unwrap().1
    });
    json!(Some(parts.sum::<f64>().round() as u64).filter(|ms| *ms > 0))
}

/// Whether Rialto added a mount inside a bind mount. It does so for a part that another service writes.
pub fn is_inside_local_path(key: &str, expected: &Facts) -> bool {
    let is_around = |(outer, mount): (&String, &Value)| mount[0] == "bind" && key.starts_with(&format!("{outer}/"));
    key.starts_with("mount.") && !expected.contains_key(key) && expected.iter().any(is_around)
}

/// Whether Rialto turned a bind mount of a path beside the project into shipped content or a volume.
pub fn is_same_local_path(expected: Option<&Value>, actual: Option<&Value>, project: &Path) -> bool {
    let (Some(expected), Some(actual)) = (expected, actual) else { return false };
    let source = Path::new(text(&expected[1]));
    let is_local = source.starts_with(project.parent().unwrap()) || source.starts_with("/nonexistent");
    expected[0] == "bind" && is_local && actual[0] == "local" && expected[2] == actual[2]
}
