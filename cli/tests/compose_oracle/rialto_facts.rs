//! Extracts the facts of a service from the output of `rialto plan --offline`.

use serde_json::{Value, json};

use crate::{Facts, entries, items, text};

/// The facts that are a field of the service, with the field's JSON pointer.
const FIELDS: [(&str, &str); 25] = [
    ("image", "/image"),
    ("command", "/command"),
    ("restart", "/restart"),
    ("replicas", "/replicas"),
    ("stop_grace_period", "/stop_grace_ms"),
    ("container_name", "/membership/container_name"),
    ("limits.cpus", "/limits/cpu_millis"),
    ("limits.memory", "/limits/memory_bytes"),
    ("limits.pids", "/limits/pids"),
    ("reservations.cpus", "/reservations/cpu_millis"),
    ("reservations.memory", "/reservations/memory_bytes"),
    ("entrypoint", "/container/entrypoint"),
    ("user", "/container/user"),
    ("group_add", "/container/group_add"),
    ("working_dir", "/container/working_dir"),
    ("read_only", "/container/read_only"),
    ("init", "/container/init"),
    ("privileged", "/container/privileged"),
    ("tty", "/container/tty"),
    ("stdin_open", "/container/stdin_open"),
    ("stop_signal", "/container/stop_signal"),
    ("shm_size", "/container/shm_bytes"),
    ("hostname", "/container/network/hostname"),
    ("domainname", "/container/network/domainname"),
    ("dns_search", "/container/network/dns_search"),
];
/// The same for mappings, which give one fact per entry.
const MAPPINGS: [(&str, &str); 5] = [
    ("environment", "/environment"),
    ("depends_on", "/depends_on"),
    ("labels", "/metadata/labels"),
    ("deploy.labels", "/metadata/deploy_labels"),
    ("sysctls", "/container/sysctls"),
];
/// The same for sets of names.
const SETS: [(&str, &str); 5] = [
    ("cap_add", "/container/cap_add"),
    ("cap_drop", "/container/cap_drop"),
    ("host_namespace", "/container/host_namespaces"),
    ("network", "/networks"),
    ("network", "/membership/private"),
];

pub fn of(service: &Value) -> Facts {
    let at = |pointer: &str| service.pointer(pointer).unwrap_or(&Value::Null);
    let mut facts: Facts = FIELDS.iter().map(|(key, pointer)| (key.to_string(), at(pointer).clone())).collect();
    let mut set = |key: String, value: Value| drop(facts.insert(key, value));
    for (key, pointer) in MAPPINGS {
        entries(at(pointer)).for_each(|(name, value)| set(format!("{key}.{name}"), value.clone()));
    }
    for (key, pointer) in SETS {
        items(at(pointer)).iter().for_each(|name| set(format!("{key}.{}", text(name)), json!(true)));
    }
    let is_on_host = service["network_mode"] == "host";
    let is_unattached = at("/container/network/disabled") == true || !at("/container/network/shared_with").is_null();
    if at("/membership/private").is_null() && !is_on_host && !is_unattached {
        set("network.default".into(), json!(true));
    }
    set("host_network".into(), json!(is_on_host));
    set("global".into(), json!(service["mode"] == "global"));
    for alias in items(at("/membership/aliases")).iter().filter(|alias| !alias["network"].is_null()) {
        set(format!("alias.{}", text(&alias["name"])), json!(true));
    }
    for (name, limit) in entries(at("/container/ulimits")) {
        set(format!("ulimits.{name}"), json!([limit["soft"], limit["hard"]]));
    }
    for constraint in items(&service["constraints"]) {
        let key = match constraint["label"].as_str() {
            Some(label) if label.starts_with("node.") => label.to_string(),
            Some(label) => format!("node.labels.{label}"),
            None => "node.hostname".into(),
        };
        let operator = if constraint["equal"] == true { "==" } else { "!=" };
        set(format!("constraint.{key}{operator}{}", text(&constraint["values"][0])), json!(true));
    }
    for device in items(at("/container/devices")) {
        set(format!("device.{}", text(&device["container"])), json!([device["host"], device["access"]]));
    }
    // A service without ports has an implicit one with the number 0.
    for port in items(&service["ports"]).iter().filter(|port| port["container"] != 0) {
        let (address, protocol) = (port["host_ip"].as_str().unwrap_or("0.0.0.0"), text(&port["protocol"]));
        for offset in 0..=port["following"].as_u64().unwrap_or(0) {
            let number = |key: &str| port[key].as_u64().map(|first| (first + offset).to_string()).unwrap_or_default();
            set(format!("port.{address}:{}:{}/{protocol}", number("host"), number("container")), json!(true));
        }
    }
    facts.extend(health(at("/container/health")));
    facts.extend(mounts(&service["container"]));
    facts
}

fn health(check: &Value) -> Facts {
    let test = &check["test"];
    let test = match (test["shell"].as_str(), test["command"].as_array()) {
        (Some(line), _) => json!(["CMD-SHELL", line]),
        (_, Some(words)) => [json!("CMD")].into_iter().chain(words.iter().cloned()).collect(),
        _ if test == "nothing" => json!(["NONE"]),
        _ => test.clone(),
    };
    let time = |key: &str| json!(check[format!("{key}_ms")].as_u64().filter(|ms| *ms > 0));
    let times = ["interval", "timeout", "start_period", "start_interval"].map(|key| (key, time(key)));
    let all = times.into_iter().chain([("test", test), ("retries", check["retries"].clone())]);
    all.map(|(key, value)| (format!("healthcheck.{key}"), value)).collect()
}

fn mounts(container: &Value) -> Facts {
    let (mounts, mut facts) = (&container["mounts"], Facts::new());
    let key = |mount: &Value| format!("mount.{}", text(&mount["path"]).trim_end_matches('/'));
    let mut set = |mount: &Value, kind: &str, source: &Value| {
        let (source, subpath) = (text(source).trim_end_matches('/'), &mounts["subpaths"][text(&mount["path"])]);
        facts.insert(key(mount), json!([kind, source, mount["read_only"] == true, subpath]));
    };
    for volume in items(&mounts["volumes"]) {
        let own = &volume["name"]["own"];
        let is_local = volume["no_copy"] == true && ["dir-", "file-"].iter().any(|start| text(own).starts_with(start));
        let name = if own.is_null() { &volume["name"]["shared"]["name"] } else { own };
        set(volume, if is_local { "local" } else { "volume" }, name);
    }
    items(&mounts["shipped"]).iter().for_each(|shipped| set(shipped, "local", &shipped["source"]));
    items(&mounts["binds"]).iter().for_each(|bind| set(bind, "bind", &bind["host"]));
    items(&mounts["filesystems"]).iter().for_each(|mount| set(mount, "filesystem", &mount["type"]));
    items(&container["tmpfs"]).iter().for_each(|tmpfs| set(tmpfs, "tmpfs", &Value::Null));
    for file in items(&mounts["files"]) {
        facts.insert(key(file), json!(["file", format!("0{:o}", file["mode"].as_u64().unwrap())]));
    }
    facts
}
