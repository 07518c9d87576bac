//! Writes a service's spec as the keys of a Compose file.

use std::collections::BTreeMap;

use rialto_protocol::model::container::Seccomp;
use rialto_protocol::model::health::HealthTest;
use rialto_protocol::model::resources::{CPU_MILLIS, DISK_BYTES, MEMORY_BYTES};
use rialto_protocol::model::route::Route;
use rialto_protocol::model::{AppSpec, Mode, NetworkMode, PortMode, PortSpec, Restart, ServiceSpec};
use serde_json::{Value, json};

use super::{File, mounts, put, size};

pub const DEFAULT_NETWORK: &str = "default";

/// The keys that hold one field of the spec, with that field's path. The field's name tells its unit.
const KEYS: &[(&str, &str)] = &[
    ("image", "image"),
    ("pull_policy", "pull"),
    ("command", "command"),
    ("environment", "environment"),
    ("restart", "restart"),
    ("stop_grace_period", "stop_grace_ms"),
    ("labels", "metadata.labels"),
    ("expose", "metadata.expose"),
    ("container_name", "membership.container_name"),
    ("working_dir", "container.working_dir"),
    ("user", "container.user"),
    ("group_add", "container.group_add"),
    ("stdin_open", "container.stdin_open"),
    ("tty", "container.tty"),
    ("read_only", "container.read_only"),
    ("cap_add", "container.cap_add"),
    ("cap_drop", "container.cap_drop"),
    ("sysctls", "container.sysctls"),
    ("shm_size", "container.shm_bytes"),
    ("init", "container.init"),
    ("privileged", "container.privileged"),
    ("stop_signal", "container.stop_signal"),
    ("hostname", "container.network.hostname"),
    ("domainname", "container.network.domainname"),
    ("dns", "container.network.dns"),
    ("dns_search", "container.network.dns_search"),
    ("dns_opt", "container.network.dns_options"),
    ("healthcheck.interval", "container.health.interval_ms"),
    ("healthcheck.timeout", "container.health.timeout_ms"),
    ("healthcheck.retries", "container.health.retries"),
    ("healthcheck.start_period", "container.health.start_period_ms"),
    ("healthcheck.start_interval", "container.health.start_interval_ms"),
    ("logging.options.max-size", "metadata.options.logging.max_size_bytes"),
    ("logging.options.max-file", "metadata.options.logging.max_files"),
    ("deploy.mode", "mode"),
    ("deploy.labels", "metadata.deploy_labels"),
    ("deploy.placement.max_replicas_per_node", "placement.max_per_machine"),
    ("deploy.resources.limits.cpus", "limits.cpu_millis"),
    ("deploy.resources.limits.memory", "limits.memory_bytes"),
    ("deploy.resources.limits.pids", "limits.pids"),
    ("deploy.resources.reservations.cpus", "reservations.cpu_millis"),
    ("deploy.resources.reservations.memory", "reservations.memory_bytes"),
    ("x-rialto.disk", "reservations.disk_bytes"),
    ("x-rialto.priority", "priority"),
    ("x-rialto.tier", "container.network.task.tier"),
    ("x-rialto.gang", "gang"),
    ("x-rialto.restart_together", "container.network.task.restart_together"),
    ("x-rialto.accept", "metadata.options.accept"),
    ("x-rialto.keeps_machine", "metadata.options.keeps_machine"),
    ("x-rialto.follow_image", "metadata.options.follow_image_ms"),
    ("x-rialto.user_namespace", "container.network.task.user_namespace"),
    ("x-rialto.ordered", "ordered"),
    ("x-rialto.singleton", "singleton"),
    ("x-rialto.api", "api"),
    ("x-rialto.stable_address", "container.network.stable_address"),
    ("x-rialto.on_unhealthy", "on_unhealthy"),
    ("x-rialto.on_heal", "on_heal"),
    ("x-rialto.lost_after", "lost_after_ms"),
    ("x-rialto.drain", "drain_ms"),
    ("x-rialto.stop_when_isolated", "stop_when_isolated_ms"),
    ("x-rialto.apart_from", "placement.apart_from"),
    ("x-rialto.parallelism", "batch.parallelism"),
    ("x-rialto.retries", "batch.retries"),
    ("x-rialto.deadline", "batch.deadline_ms"),
    ("x-rialto.canary", "rollout.canary"),
    ("x-rialto.max_unavailable", "rollout.max_unavailable"),
    ("x-rialto.progress_deadline", "rollout.progress_deadline_ms"),
    ("x-rialto.autoscale.min", "autoscale.min"),
    ("x-rialto.autoscale.max", "autoscale.max"),
    ("x-rialto.autoscale.cpu", "autoscale.cpu_percent"),
    ("x-rialto.autoscale.scale_down_delay", "autoscale.scale_down_delay_ms"),
    ("x-rialto.autoscale.requests", "autoscale.requests"),
    ("x-rialto.autoscale.idle", "autoscale.idle_ms"),
    ("x-rialto.resources.min.cpus", "metadata.options.resources.min.cpu_millis"),
    ("x-rialto.resources.min.memory", "metadata.options.resources.min.memory_bytes"),
    ("x-rialto.resources.max.cpus", "metadata.options.resources.max.cpu_millis"),
    ("x-rialto.resources.max.memory", "metadata.options.resources.max.memory_bytes"),
    ("x-rialto.routing", "metadata.options.routing"),
    ("x-rialto.canary_share", "metadata.options.canary_share"),
    ("x-rialto.error_limit.rate", "metadata.options.error_limit.rate_ppm"),
    ("x-rialto.error_limit.min_requests", "metadata.options.error_limit.min_requests"),
    ("x-rialto.drill.schedule", "metadata.options.drill.schedule"),
    ("x-rialto.drill.command", "metadata.options.drill.command"),
    ("x-rialto.drill.load", "metadata.options.drill.load"),
    ("x-rialto.drill.timeout", "metadata.options.drill.timeout_ms"),
    ("x-rialto.schedule.cron", "schedule.cron"),
    ("x-rialto.schedule.time_zone", "schedule.time_zone"),
    ("x-rialto.schedule.overlap", "schedule.overlap"),
    ("x-rialto.schedule.catch_up", "schedule.catch_up"),
    ("x-rialto.schedule.starting_deadline", "schedule.starting_deadline_ms"),
    ("x-rialto.schedule.exactly_once", "schedule.exactly_once"),
];
/// The same for `update_config` and `rollback_config`.
const PACE_KEYS: [(&str, &str); 6] = [
    ("parallelism", "parallelism"),
    ("delay", "delay_ms"),
    ("order", "order"),
    ("monitor", "monitor_ms"),
    ("failure_action", "failure_action"),
    ("max_failure_ratio", "max_failure_ppm"),
];
/// The fields of a route whose key is their name without the unit.
const ROUTE_FIELDS: [&str; 15] = [
    "host",
    "path",
    "port",
    "strip_prefix",
    "plain_http",
    "max_body_bytes",
    "response_timeout_ms",
    "idle_timeout_ms",
    "allow",
    "sticky",
    "compress",
    "request_headers",
    "response_headers",
    "forward_auth",
    "passthrough",
];

/// Returns the keys of a service, and declares the volumes, networks, configs and secrets that they refer to.
pub fn keys(file: &mut File, app: &AppSpec, service: &ServiceSpec) -> Value {
    let (mut keys, fields, defaults) = (json!({}), json!(service), json!(ServiceSpec::default()));
    let at = |fields: &Value, path: &str| path.split('.').fold(fields, |fields, name| &fields[name]).clone();
    // The key `x-rialto.retries` would make a server a job.
    let may_serve = service.restart == Restart::OnFailure && !service.is_stated_job();
    let policy_retries = service.batch.retries.filter(|retries| *retries > 0 && may_serve);
    for (key, path) in KEYS {
        let value = at(&fields, path);
        let is_in_restart = *key == "x-rialto.retries" && policy_retries.is_some();
        let is_copy = key.starts_with("x-rialto.schedule.") && service.first_step().is_some();
        if value != at(&defaults, path) && value != "" && !is_in_restart && !is_copy {
            put(&mut keys, key, in_unit(path, value));
        }
    }
    if let Some(retries) = policy_retries {
        keys["restart"] = json!(format!("on-failure:{retries}"));
    }
    if service.is_stated_job() {
        keys["deploy"]["mode"] = json!(if service.mode == Mode::Global { "global-job" } else { "replicated-job" });
    }
    for (section, pace) in [("update_config", "update"), ("rollback_config", "rollback")] {
        for (key, field) in PACE_KEYS {
            put(&mut keys, &format!("deploy.{section}.{key}"), in_unit(field, fields["rollout"][pace][field].clone()));
        }
    }
    if service.options().error_limit.is_some_and(|limit| limit.pause) {
        put(&mut keys, "deploy.update_config.failure_action", "pause");
    }
    put(&mut keys, "logging.driver", service.options().logging.disabled.then_some("none"));
    if service.options().resources.is_some() && keys["x-rialto"]["resources"].is_null() {
        put(&mut keys, "x-rialto.resources", "auto");
    }
    // An owner sets the size of its sidecars, and an autoscaler that of a service that is not stopped.
    let is_autoscaled = service.autoscale.is_some() && service.replicas > 0;
    if service.replicas != 1 && !is_autoscaled && !service.container.network.sidecar {
        put(&mut keys, "deploy.replicas", service.replicas);
    }
    for (name, condition) in &service.depends_on {
        keys["depends_on"][name] = json!({ "condition": condition });
    }
    let published = service.ports.iter().filter(|port| port.container > 0);
    put(&mut keys, "ports", published.map(port).collect::<Vec<_>>());
    let routes: Vec<Value> = service.options().routes.iter().map(|one| route(file, one)).collect();
    put(&mut keys, "x-rialto.routes", routes);
    placement(&mut keys, service, &fields);
    container(&mut keys, service);
    networks(file, &mut keys, app, service);
    mounts::write(file, &mut keys, service);
    keys
}

/// Converts a number to the notation of a Compose file.
fn in_unit(field: &str, value: Value) -> Value {
    let Some(number) = value.as_u64() else { return value };
    let decimal = |per_unit: u64| match number.is_multiple_of(per_unit) {
        true => json!(number / per_unit),
        false => json!((number as f64 / per_unit as f64).to_string()),
    };
    match field.rsplit('_').next() {
        Some("bytes") => json!(size(number)),
        Some("millis") => decimal(1_000),
        Some("ppm") => decimal(1_000_000),
        Some("percent") if number == 0 => Value::Null,
        Some("percent") => json!(format!("{number}%")),
        Some("ms") if number == 0 => json!("0s"),
        Some("ms") => {
            let mut units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")].into_iter();
            let (ms, unit) = units.find(|(ms, _)| number.is_multiple_of(*ms)).unwrap_or((1, "ms"));
            json!(format!("{}{unit}", number / ms))
        }
        _ => value,
    }
}

fn port(port: &PortSpec) -> Value {
    if port.name.is_some() || port.mode != PortMode::default() {
        let mut keys = json!({ "target": port.container });
        put(&mut keys, "published", port.host);
        put(&mut keys, "host_ip", port.host_ip);
        put(&mut keys, "name", &port.name);
        put(&mut keys, "protocol", (port.protocol != "tcp").then_some(&port.protocol));
        put(&mut keys, "mode", (port.mode != PortMode::default()).then_some(port.mode));
        return keys;
    }
    let range = |first: u16| match port.following {
        0 => first.to_string(),
        following => format!("{first}-{}", first.saturating_add(following)),
    };
    let host = match (port.host_ip, port.host.map(range)) {
        (Some(ip), host) if ip.is_ipv6() => format!("[{ip}]:{}:", host.unwrap_or_default()),
        (Some(ip), host) => format!("{ip}:{}:", host.unwrap_or_default()),
        (None, host) => host.map(|host| host + ":").unwrap_or_default(),
    };
    let protocol = if port.protocol == "tcp" { String::new() } else { format!("/{}", port.protocol) };
    json!(format!("{host}{}{protocol}", range(port.container)))
}

fn route(file: &mut File, route: &Route) -> Value {
    if *route == Route::new(&route.host) {
        return json!(route.host);
    }
    let (mut keys, fields) = (Value::Null, json!(route));
    for field in ROUTE_FIELDS {
        put(&mut keys, field.trim_end_matches("_bytes").trim_end_matches("_ms"), in_unit(field, fields[field].clone()));
    }
    put(&mut keys, "protocol", route.h2c.then_some("h2c").or(route.https.then_some("https")));
    if let Some(redirect) = &route.redirect {
        keys["redirect"] = json!({ "to": redirect.to, "status": redirect.status, "keep_path": redirect.keep_path });
    }
    for (key, secret) in [("basic_auth", &route.basic_auth), ("certificate", &route.certificate)] {
        put(&mut keys, key, secret.as_ref().map(|name| mounts::declare_secret(file, name)));
    }
    keys
}

fn placement(keys: &mut Value, service: &ServiceSpec, fields: &Value) {
    let constraints: Vec<String> = service.constraints.iter().map(ToString::to_string).collect();
    put(keys, "deploy.placement.constraints", constraints);
    let spread = service.placement.spread.iter().map(|label| json!({ "spread": format!("node.labels.{label}") }));
    put(keys, "deploy.placement.preferences", spread.collect::<Vec<_>>());
    put(keys, "platform", service.placement.architecture.as_ref().map(|name| format!("linux/{name}")));
    let is_generic = |name: &str| ![CPU_MILLIS, MEMORY_BYTES, DISK_BYTES].contains(&name);
    let generic = service.reservations.0.iter().filter(|(name, _)| is_generic(name));
    let generic = generic.map(|(kind, value)| json!({ "discrete_resource_spec": { "kind": kind, "value": value } }));
    put(keys, "deploy.resources.reservations.generic_resources", generic.collect::<Vec<_>>());
    match &fields["container"]["gpus"] {
        Value::Object(selection) => put(keys, "gpus", json!([{ "device_ids": selection.get("ids") }])),
        all => put(keys, "gpus", all),
    }
}

fn container(keys: &mut Value, service: &ServiceSpec) {
    let container = &service.container;
    // An empty entrypoint discards the image's.
    if let Some(entrypoint) = &container.entrypoint {
        keys["entrypoint"] = json!(entrypoint);
    }
    put(keys, "pre_stop", container.pre_stop.as_ref().map(|command| json!([{ "command": command }])));
    let steps = container.pre_start.iter().map(|step| {
        let mut step = json!(step);
        step["per_replica"] = json!(true);
        step
    });
    put(keys, "pre_start", steps.collect::<Vec<_>>());
    for (name, limit) in &container.ulimits {
        let amount = |amount: u64| if amount == u64::MAX { json!(-1) } else { json!(amount) };
        keys["ulimits"][name] = match limit.soft == limit.hard {
            true => amount(limit.soft),
            false => json!({ "soft": amount(limit.soft), "hard": amount(limit.hard) }),
        };
    }
    let devices = container.devices.iter().map(|one| format!("{}:{}:{}", one.host, one.container, one.access));
    put(keys, "devices", devices.collect::<Vec<_>>());
    let security =
        [(container.seccomp == Seccomp::Unconfined).then_some("seccomp=unconfined"), container.privileges_option()];
    put(keys, "security_opt", security.into_iter().flatten().collect::<Vec<_>>());
    for namespace in &container.host_namespaces {
        if let Value::String(key) = json!(namespace) {
            keys[key] = json!("host");
        }
    }
    let Some(test) = container.health.as_ref().and_then(|health| health.test.as_ref()) else { return };
    let (key, value) = match test {
        HealthTest::Nothing => ("healthcheck.disable", json!(true)),
        HealthTest::Shell(line) => ("healthcheck.test", json!(line)),
        HealthTest::Command(words) => ("healthcheck.test", json!([&["CMD".to_owned()][..], &words[..]].concat())),
        HealthTest::Tcp { port } => ("x-rialto.health", json!(format!("tcp://:{port}"))),
        HealthTest::Http { port, path } => ("x-rialto.health", json!(format!("http://:{port}{path}"))),
        HealthTest::Https { port, path } => ("x-rialto.health", json!(format!("https://:{port}{path}"))),
    };
    put(keys, key, value);
}

fn networks(file: &mut File, keys: &mut Value, app: &AppSpec, service: &ServiceSpec) {
    let (options, membership) = (&service.container.network, &service.membership);
    let hosts = options.extra_hosts.iter().map(|host| format!("{}={}", host.name, host.address));
    put(keys, "extra_hosts", hosts.collect::<Vec<_>>());
    if options.dns_search.as_ref().is_some_and(Vec::is_empty) {
        put(keys, "dns_search", ["."]);
    }
    for (key, is_own) in [("links", true), ("external_links", false)] {
        let links = membership.links.iter().filter(|link| app.services.contains_key(&link.target) == is_own);
        put(keys, key, links.map(|link| format!("{}:{}", link.target, link.alias)).collect::<Vec<_>>());
    }
    match &options.shared_with {
        Some(owner) if options.sidecar => return put(keys, "x-rialto.sidecar_of", owner),
        Some(owner) => return put(keys, "network_mode", format!("service:{owner}")),
        None if options.disabled => return put(keys, "network_mode", "none"),
        None if service.network_mode == NetworkMode::Host => return put(keys, "network_mode", "host"),
        None => {}
    }
    let mut joined = BTreeMap::new();
    for (name, is_shared) in networks_of(service) {
        let mut members = app.services.values().filter(|other| networks_of(other).contains(&(name, is_shared)));
        let mut entry = Value::Null;
        put(&mut entry, "internal", members.any(|other| other.container.network.internal).then_some(true));
        put(&mut entry, "name", is_shared.then_some(name));
        let key = match is_shared {
            true => file.declare("networks", name, entry),
            false if name == DEFAULT_NETWORK && entry.is_null() => name.to_owned(),
            false => file.declare_own("networks", name, entry),
        };
        let aliases = membership.aliases.iter().filter(|alias| alias.network.as_deref() == Some(name));
        let mut settings = Value::Null;
        put(&mut settings, "aliases", aliases.map(|alias| &alias.name).collect::<Vec<_>>());
        joined.insert(key, settings);
    }
    if joined.values().any(|settings| !settings.is_null()) {
        put(keys, "networks", joined);
    } else if joined.keys().any(|key| key != DEFAULT_NETWORK) {
        put(keys, "networks", joined.keys().collect::<Vec<_>>());
    }
}

/// The networks that a service joins, each with whether apps share it.
fn networks_of(service: &ServiceSpec) -> Vec<(&str, bool)> {
    let private: Vec<&str> = match &service.membership.private {
        Some(names) => names.iter().map(String::as_str).collect(),
        None => vec![DEFAULT_NETWORK],
    };
    let shared = service.networks.iter().map(|name| (name.as_str(), true));
    private.into_iter().map(|name| (name, false)).chain(shared).collect()
}
