//! Parses `x-rialto`, the extension for service settings that Compose lacks.

use std::collections::BTreeMap;

use super::parse::{Reader, join};
use super::quantity::{self, shown};
use super::tree::{Entry, Node};
use super::{auto_resources, autoscale, container, keys, routes, schedule, service, workload};
use crate::model::health::{HealthCheck, OnUnhealthy};
use crate::model::placement::{ENTRIES_MAX, OnHeal, PRIORITY_MAX, ServiceRef, TIME_MS_MAX};
use crate::model::resources::DISK_BYTES;
use crate::model::{ServiceSpec, Singleton};

/// Parses `x-rialto`. `has_restart` is true if the file sets a restart policy.
pub fn read(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec, has_restart: bool) {
    let Some(mut level) = reader.level(node, path, &keys::EXTENSION) else { return };

    read_scheduling(reader, &mut level, path, service);

    if let Some(entry) = level.remove("api") {
        let read = |text: &str| {
            text.parse().map_err(|_| format!("invalid role '{}'; expected viewer, deployer or admin", shown(text)))
        };
        service.api = reader.value(&entry.value, &join(path, "api"), read);
    }
    if let Some(entry) = level.remove("disk")
        && let Some(bytes) = reader.value(&entry.value, &join(path, "disk"), quantity::memory)
    {
        service.reservations.set(DISK_BYTES, bytes);
    }

    if let Some(entry) = level.remove("pre_stop") {
        service.container.pre_stop = Some(service::command(reader, entry.value, &join(path, "pre_stop")));
    }
    read_health(reader, &mut level, path, service);

    if let Some(entry) = level.remove("apart_from") {
        let path = join(path, "apart_from");
        let read = |text: &str| match ServiceRef::read("self", text) {
            Some(_) => Ok(text.to_string()),
            None => Err(format!("invalid service '{}'; use SERVICE or APP/SERVICE", shown(text))),
        };
        let items = reader.items(entry.value, &path, ENTRIES_MAX);
        service.placement.apart_from = items.iter().filter_map(|item| reader.value(item, &path, read)).collect();
    }

    if let Some(entry) = level.remove("schedule") {
        service.schedule = schedule::read(reader, entry.value, &join(path, "schedule"));
    }
    workload::batch(reader, &mut level, path, service, has_restart);

    // A route makes a service a server, which the keys below may require.
    if let Some(entry) = level.remove("routes") {
        routes::read(reader, entry.value, &join(path, "routes"), service);
    }

    if let Some(entry) = level.remove("autoscale") {
        autoscale::read(reader, entry.value, &join(path, "autoscale"), service);
    }
    if let Some(entry) = level.remove("resources") {
        auto_resources::read(reader, entry.value, &join(path, "resources"), service);
    }

    if let Some(entry) = level.remove("canary") {
        let read = |text: &str| text.parse::<u32>().map_err(|_| format!("invalid number of tasks '{}'", shown(text)));
        service.rollout.canary = reader.value(&entry.value, &join(path, "canary"), read).unwrap_or(0);
    }
    super::traffic::read(reader, &mut level, path, service);
    if let Some(entry) = level.remove("max_unavailable") {
        let read =
            |text: &str| text.parse::<u32>().map_err(|_| format!("invalid number of replicas '{}'", shown(text)));
        service.rollout.max_unavailable = reader.value(&entry.value, &join(path, "max_unavailable"), read);
    }

    read_options(reader, &mut level, path, service);

    if let Some(entry) = level.remove("progress_deadline") {
        let path = join(path, "progress_deadline");
        service.rollout.progress_deadline_ms = reader.value(&entry.value, &path, duration);
    }

    read_outages(reader, &mut level, path, service);
}

/// Parses the keys that say how the tasks compete for machines, and whether they start together, in order or alone.
fn read_scheduling(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    path: &str,
    service: &mut ServiceSpec,
) {
    if let Some(entry) = level.remove("priority") {
        let read = |text: &str| match text.parse::<i32>() {
            Ok(priority) if (-PRIORITY_MAX..=PRIORITY_MAX).contains(&priority) => Ok(priority),
            _ => Err(format!("invalid priority '{}'; expected -{PRIORITY_MAX} to {PRIORITY_MAX}", shown(text))),
        };
        service.priority = reader.value(&entry.value, &join(path, "priority"), read).unwrap_or(0);
    }

    if let Some(entry) = level.remove("tier") {
        let read = |text: &str| text.parse().map_err(|why| format!("invalid tier '{}'; {why}", shown(text)));
        let mut options = service.container.options().clone();
        options.tier = reader.value(&entry.value, &join(path, "tier"), read).unwrap_or_default();
        service.container.set_options(options);
    }

    if let Some(entry) = level.remove("gang") {
        service.gang = reader.value(&entry.value, &join(path, "gang"), container::switch).unwrap_or(false);
    }

    if let Some(entry) = level.remove("restart_together") {
        let mut options = service.container.options().clone();
        let path = join(path, "restart_together");
        options.restart_together = reader.value(&entry.value, &path, container::switch).unwrap_or(false);
        service.container.set_options(options);
    }

    if let Some(entry) = level.remove("ends_with") {
        let read = |text: &str| text.parse().map_err(|why| format!("invalid value '{}'; {why}", shown(text)));
        let mut options = service.container.options().clone();
        options.ends_with = reader.value(&entry.value, &join(path, "ends_with"), read).unwrap_or_default();
        service.container.set_options(options);
    }

    for (key, flag) in
        [("ordered", &mut service.ordered), ("stable_address", &mut service.container.network.stable_address)]
    {
        if let Some(entry) = level.remove(key) {
            *flag = reader.value(&entry.value, &join(path, key), container::switch).unwrap_or(false);
        }
    }

    if let Some(entry) = level.remove("singleton") {
        let read = |text: &str| match text {
            "strict" => Ok(Singleton::Strict),
            "no" | "false" => Ok(Singleton::No),
            other => Err(format!("invalid value '{}'; expected strict or no", shown(other))),
        };
        service.singleton = reader.value(&entry.value, &join(path, "singleton"), read).unwrap_or_default();
    }
}

/// Parses the built-in health check, and what happens to an unhealthy task.
fn read_health(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    if let Some(entry) = level.remove("health") {
        let place = entry.value.place;
        let path = join(path, "health");
        let test = reader.value(&entry.value, &path, HealthCheck::address);
        let check = service.container.health.get_or_insert_default();
        if check.test.is_some() {
            reader.error(place, &path, "conflicts with healthcheck.test; set only one");
        }
        check.test = test;
    }

    if let Some(entry) = level.remove("on_unhealthy") {
        let read = |text: &str| match text {
            "keep" => Ok(OnUnhealthy::Keep),
            "replace" => Ok(OnUnhealthy::Replace),
            other => Err(format!("invalid value '{}'; expected keep or replace", shown(other))),
        };
        service.on_unhealthy = reader.value(&entry.value, &join(path, "on_unhealthy"), read).unwrap_or_default();
    }
}

/// Parses keys that are stored among the options of the service or of its container.
fn read_options(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    if let Some(entry) = level.remove("drill") {
        super::drill::read(reader, entry.value, &join(path, "drill"), service);
    }

    if let Some(entry) = level.remove("accept") {
        let mut options = service.options().clone();
        options.accept = super::accept::of_service(reader, entry.value, path);
        service.set_options(options);
    }

    if let Some(entry) = level.remove("keeps_machine") {
        let mut options = service.options().clone();
        let path = join(path, "keeps_machine");
        options.keeps_machine = reader.value(&entry.value, &path, container::switch).unwrap_or(false);
        service.set_options(options);
    }

    if let Some(entry) = level.remove("follow_image") {
        let mut options = service.options().clone();
        let path = join(path, "follow_image");
        options.follow_image_ms = reader.value(&entry.value, &path, duration);
        service.set_options(options);
        if let Some(message) = service.follow_image_fault() {
            reader.error(entry.value.place, &path, message);
        }
    }

    if let Some(entry) = level.remove("secret_env") {
        super::secret_env::read(reader, entry.value, &join(path, "secret_env"), service);
    }

    if let Some(entry) = level.remove("output_dir") {
        let mut options = service.container.options().clone();
        let read = |text: &str| Ok::<String, String>(text.into());
        options.output_dir = reader.value(&entry.value, &join(path, "output_dir"), read);
        service.container.set_options(options);
    }

    if let Some(entry) = level.remove("user_namespace") {
        let mut options = service.container.options().clone();
        let path = join(path, "user_namespace");
        options.user_namespace = reader.value(&entry.value, &path, container::switch).unwrap_or(false);
        service.container.set_options(options);
    }
}

/// Parses the keys that say what happens to tasks whose machine is lost or cut off, and how long a task drains.
fn read_outages(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    if let Some(entry) = level.remove("on_heal") {
        let read = |text: &str| match text {
            "keep_original" => Ok(OnHeal::KeepOriginal),
            "keep_replacement" => Ok(OnHeal::KeepReplacement),
            other => Err(format!("invalid value '{}'; expected keep_original or keep_replacement", shown(other))),
        };
        service.on_heal = reader.value(&entry.value, &join(path, "on_heal"), read).unwrap_or_default();
    }

    if let Some(entry) = level.remove("lost_after") {
        service.lost_after_ms = reader.value(&entry.value, &join(path, "lost_after"), duration);
    }

    if let Some(entry) = level.remove("drain") {
        service.drain_ms = reader.value(&entry.value, &join(path, "drain"), duration);
    }

    if let Some(entry) = level.remove("stop_when_isolated") {
        service.stop_when_isolated_ms = reader.value(&entry.value, &join(path, "stop_when_isolated"), duration);
    }
}

/// Parses a Compose duration, such as `10m`, `1h30m` or `1.5s`, and rounds it up to milliseconds.
pub fn duration(text: &str) -> Result<u64, String> {
    let wrong = || format!("invalid duration '{}'; use a value such as 30s, 10m or 1h30m", shown(text));
    let sum = if text == "0" { 0 } else { rialto_primitives::parse_duration_ms(text).ok_or_else(wrong)? };
    if sum > TIME_MS_MAX {
        return Err(format!("the duration '{}' exceeds 30 days", shown(text)));
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_compose_writes_them() {
        for (text, ms) in [
            ("500ms", Some(500)),
            ("10m", Some(600_000)),
            ("1h30m", Some(5_400_000)),
            ("0", Some(0)),
            ("1.1s", Some(1_100)),
        ] {
            assert_eq!(duration(text).ok(), ms, "{text}");
        }
        for text in ["", "10", "s", "1y", "-1s", "1..5s", "99999999999999999999s", "31d", "10m 5s"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
