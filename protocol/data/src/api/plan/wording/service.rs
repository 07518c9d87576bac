//! Lists the settings of a service that are not those of its container or its mounts.

use super::{Settings, command, decimal, duration, quoted, sequence, short_digest, size, with_details, word};
use crate::model::attachment::DEFAULT_NETWORK;
use crate::model::gpus::GpuSelection;
use crate::model::ports::numbers_text;
use crate::model::resources::{CPU_MILLIS, DISK_BYTES, GPUS, MEMORY_BYTES};
use crate::model::{OnLost, Pace, PortMode, PortSpec, Restart, Schedule, ServiceSpec};

const RESERVATIONS: &str = "deploy.resources.reservations";

pub(super) fn list(all: &mut Settings, service: &ServiceSpec, has_sidecars: bool) {
    let digest = service.image_digest.as_ref().filter(|digest| !service.image.ends_with(&format!("@{digest}")));
    all.set("image", with_details(&service.image, [digest.map(|digest| format!("digest {}", short_digest(digest)))]));
    all.unless_default("pull_policy", &service.pull);
    all.optional("command", (!service.command.is_empty()).then(|| command(&service.command)));
    all.mapping("environment", &service.environment);
    all.mapping("labels", &service.metadata.labels);
    all.mapping("deploy.labels", &service.metadata.deploy_labels);
    for (name, condition) in &service.depends_on {
        all.set(format!("depends_on.{name}"), word(condition));
    }
    all.optional("stop_grace_period", service.stop_grace_ms.map(duration));
    all.optional("x-rialto.api", service.api);
    let logging = service.options().logging;
    all.optional("logging.driver", logging.disabled.then_some("none"));
    all.optional("logging.options.max-size", logging.max_size_bytes.map(size));
    all.optional("logging.options.max-file", logging.max_files);
    workload(all, service);
    resources(all, service, has_sidecars);
    placement(all, service);
    network(all, service);
    rollout(all, service);
}

fn workload(all: &mut Settings, service: &ServiceSpec) {
    let follows = service.sidecar_of().filter(|_| service.replicas != 1).map(|owner| format!("as {owner}"));
    all.set("deploy.replicas", with_details(service.replicas, [follows]));
    all.unless_default("deploy.mode", &service.mode);
    match (service.restart, service.batch.retries) {
        (Restart::OnFailure, Some(retries @ 1..)) => all.set("restart", format!("on-failure:{retries}")),
        (restart, retries) => {
            all.set("restart", word(&restart));
            all.optional("x-rialto.retries", retries);
        }
    }
    if let OnLost::Retry(times) = service.on_lost {
        // Only `rialto run` sets it.
        all.set("--retries", times);
    }
    all.unless_default("x-rialto.parallelism", &service.batch.parallelism);
    all.optional("x-rialto.deadline", service.batch.deadline_ms.map(duration));
    all.unless_default("x-rialto.singleton", &service.singleton);
    if let Some(drill) = &service.options().drill {
        all.optional("x-rialto.drill.schedule", (!drill.schedule.is_empty()).then(|| quoted(&drill.schedule)));
        all.optional("x-rialto.drill.command", (!drill.command.is_empty()).then(|| command(&drill.command)));
        all.optional("x-rialto.drill.load", (!drill.load.is_empty()).then(|| command(&drill.load)));
        all.optional("x-rialto.drill.timeout", drill.timeout_ms.map(duration));
    }
    all.unless_default("x-rialto.on_unhealthy", &service.on_unhealthy);
    if let Some(policy) = &service.autoscale {
        all.set("x-rialto.autoscale.min", policy.min);
        all.set("x-rialto.autoscale.max", policy.max);
        all.optional("x-rialto.autoscale.cpu", (policy.cpu_percent > 0).then(|| format!("{}%", policy.cpu_percent)));
        all.optional("x-rialto.autoscale.requests", policy.requests);
        all.optional("x-rialto.autoscale.idle", policy.idle_ms.map(duration));
        all.optional("x-rialto.autoscale.scale_down_delay", policy.scale_down_delay_ms.map(duration));
    }
    all.optional("x-rialto.schedule", service.first_step().map(|first| format!("as {first}")));
    if let Some(Schedule { cron, time_zone, overlap, catch_up, starting_deadline_ms, exactly_once, .. }) =
        service.own_schedule()
    {
        all.set("x-rialto.schedule.cron", quoted(cron));
        all.unless_default("x-rialto.schedule.time_zone", time_zone);
        all.unless_default("x-rialto.schedule.overlap", overlap);
        all.unless_default("x-rialto.schedule.catch_up", catch_up);
        all.optional("x-rialto.schedule.starting_deadline", starting_deadline_ms.map(duration));
        all.unless_default("x-rialto.schedule.exactly_once", exactly_once);
    }
}

/// The key and the value of an amount under `deploy.resources`.
fn amount(name: &str, amount: u64) -> (&str, String) {
    match name {
        CPU_MILLIS => ("cpus", decimal(amount, 3)),
        MEMORY_BYTES => ("memory", size(amount)),
        _ => (name, amount.to_string()),
    }
}

fn resources(all: &mut Settings, service: &ServiceSpec, has_sidecars: bool) {
    for (name, number) in service.limits.0.iter().filter(|(_, number)| **number > 0) {
        let (key, text) = amount(name, *number);
        all.set(format!("deploy.resources.limits.{key}"), text);
    }
    if let Some(auto) = service.auto_resources() {
        all.set("x-rialto.resources", word(&auto.mode));
        for (bound, amounts) in [("min", &auto.min), ("max", &auto.max)] {
            for (key, text) in amounts.0.iter().map(|(name, number)| amount(name, *number)) {
                all.set(format!("x-rialto.resources.{bound}.{key}"), text);
            }
        }
    }
    let devices = format!("{RESERVATIONS}.devices");
    for (name, number) in service.reservations.0.iter().filter(|(_, number)| **number > 0) {
        match name.as_str() {
            // The owner holds the reservations of its sidecars.
            CPU_MILLIS | MEMORY_BYTES if *number == 1 && service.sidecar_of().is_some() => {}
            CPU_MILLIS | MEMORY_BYTES => {
                let ((key, text), detail) = (amount(name, *number), has_sidecars.then(|| "with its sidecars".into()));
                all.set(format!("{RESERVATIONS}.{key}"), with_details(text, [detail]));
            }
            DISK_BYTES => all.set("x-rialto.disk", size(*number)),
            GPUS => all.set(&devices, format!("{{capabilities: [gpu], count: {number}}}")),
            _ => all.entry(
                format!("{RESERVATIONS}.generic_resources"),
                name,
                format!("{{kind: {name}, value: {number}}}"),
            ),
        }
    }
    let selection = service.container.gpus.as_ref().map(|selection| match selection {
        GpuSelection::All => "count: all".to_string(),
        GpuSelection::Ids(ids) => format!("device_ids: {}", sequence(ids.iter().cloned())),
    });
    all.optional(devices, selection.map(|selection| format!("{{capabilities: [gpu], {selection}}}")));
}

fn placement(all: &mut Settings, service: &ServiceSpec) {
    let placement = &service.placement;
    all.list("deploy.placement.constraints", &service.constraints);
    let spread = placement.spread.iter().map(|label| format!("{{spread: node.labels.{label}}}"));
    all.list("deploy.placement.preferences", spread);
    all.unless_default("deploy.placement.max_replicas_per_node", &placement.max_per_machine);
    all.optional("platform", placement.architecture.as_ref().map(|architecture| format!("linux/{architecture}")));
    all.list("x-rialto.apart_from", &placement.apart_from);
    all.unless_default("x-rialto.priority", &service.priority);
    all.unless_default("x-rialto.tier", &service.container.options().tier);
    all.unless_default("x-rialto.gang", &service.gang);
    all.unless_default("x-rialto.restart_together", &service.container.options().restart_together);
    all.unless_default("x-rialto.keeps_machine", &service.options().keeps_machine);
    all.optional("x-rialto.follow_image", service.options().follow_image_ms.map(duration));
    all.unless_default("x-rialto.user_namespace", &service.container.options().user_namespace);
    all.optional("x-rialto.accept", super::mounts::accepted(&service.options().accept));
    all.unless_default("x-rialto.ordered", &service.ordered);
    all.unless_default("x-rialto.routing", &service.options().routing);
    all.unless_default("x-rialto.on_heal", &service.on_heal);
    all.optional("x-rialto.lost_after", service.lost_after_ms.map(duration));
    all.optional("x-rialto.stop_when_isolated", service.stop_when_isolated_ms.map(duration));
}

fn network(all: &mut Settings, service: &ServiceSpec) {
    let membership = &service.membership;
    // A service without ports has an implicit one.
    for port in with_ranges(&service.ports).iter().filter(|port| port.container > 0 || port.host.is_some()) {
        all.entry("ports", &format!("{}/{}", port.container, port.protocol), self::port(port));
    }
    all.list("expose", &service.metadata.expose);
    all.unless_default("network_mode", &service.network_mode);
    all.list("networks", membership.private.clone().unwrap_or_else(|| vec![DEFAULT_NETWORK.into()]));
    all.list("networks", service.networks.iter().map(|name| format!("{name} (shared)")));
    for alias in &membership.aliases {
        all.list(format!("networks.{}.aliases", alias.network.as_deref().unwrap_or("*")), [&alias.name]);
    }
    all.optional("container_name", membership.container_name.as_ref());
    all.list("links", membership.links.iter().map(|link| format!("{}:{}", link.target, link.alias)));
    all.optional("x-rialto.drain", service.drain_ms.map(duration));
}

/// Restores the small ranges that the parser has split into single ports.
fn with_ranges(ports: &[PortSpec]) -> Vec<PortSpec> {
    let is_next = |last: &PortSpec, next: &PortSpec| {
        let (container, host) = (last.container.wrapping_add(1), last.host.map(|host| host.wrapping_add(1)));
        last.following == 0 && *next == PortSpec { container, host, ..last.clone() }
    };
    let range = |run: &[PortSpec]| match run {
        // Two adjacent ports are usually two entries.
        [first, _, _, ..] => vec![PortSpec { following: (run.len() - 1) as u16, ..first.clone() }],
        _ => run.to_vec(),
    };
    ports.chunk_by(is_next).flat_map(range).collect()
}

fn port(port: &PortSpec) -> String {
    let published = port.host.map(|host| numbers_text(host, port.following));
    let start = match (port.host_ip, published) {
        (Some(ip), published) if ip.is_ipv6() => format!("[{ip}]:{}:", published.unwrap_or_default()),
        (Some(ip), published) => format!("{ip}:{}:", published.unwrap_or_default()),
        (None, published) => published.map(|numbers| numbers + ":").unwrap_or_default(),
    };
    let protocol = if port.protocol == "tcp" { String::new() } else { format!("/{}", port.protocol) };
    let mode = (port.mode != PortMode::default()).then(|| format!("mode: {}", word(&port.mode)));
    let name = port.name.as_ref().map(|name| format!("name: {name}"));
    with_details(format!("{start}{}{protocol}", numbers_text(port.container, port.following)), [mode, name])
}

fn rollout(all: &mut Settings, service: &ServiceSpec) {
    let (policy, usual) = (&service.rollout, Pace::default());
    for (key, pace) in [("deploy.update_config", &policy.update), ("deploy.rollback_config", &policy.rollback)] {
        let Some(pace) = pace else { continue };
        // These two always appear, because the mere presence of the mapping changes a rollout.
        all.set(format!("{key}.parallelism"), pace.parallelism);
        all.set(format!("{key}.order"), word(&pace.order));
        all.optional(format!("{key}.delay"), (pace.delay_ms != usual.delay_ms).then(|| duration(pace.delay_ms)));
        all.optional(
            format!("{key}.monitor"),
            (pace.monitor_ms != usual.monitor_ms).then(|| duration(pace.monitor_ms)),
        );
        all.unless_default(format!("{key}.failure_action"), &pace.failure_action);
        let ratio = (pace.max_failure_ppm > 0).then(|| decimal(pace.max_failure_ppm.into(), 6));
        all.optional(format!("{key}.max_failure_ratio"), ratio);
    }
    all.unless_default("x-rialto.canary", &policy.canary);
    all.optional("x-rialto.canary_share", service.options().canary_share.map(|share| format!("{share}%")));
    if let Some(limit) = service.options().error_limit {
        let rate = format!("{}%", decimal(limit.rate_ppm.into(), 4));
        all.set("x-rialto.error_limit.rate", with_details(rate, [limit.pause.then(|| "pauses the rollout".into())]));
        all.set("x-rialto.error_limit.min_requests", limit.min_requests);
    }
    all.optional("x-rialto.progress_deadline", policy.progress_deadline_ms.map(duration));
    all.optional("x-rialto.max_unavailable", policy.max_unavailable);
}
