//! Reports the services of a deployed app that a deploy separates.

use std::collections::BTreeMap;

use crate::api::listed;
use crate::model::{AppSpec, NetworkMode};

/// One note for each service that can no longer reach some others.
pub(super) fn notes(app: &str, now: Option<&AppSpec>, then: &AppSpec) -> Vec<String> {
    let Some(now) = now else { return Vec::new() };
    let (before, after) = (networks(app, now), networks(app, then));
    let is_moved = |name: &&String| before.get(*name).is_some_and(|networks| *networks != after[*name]);
    let meet = |all: &BTreeMap<String, Vec<String>>, one: &String, other: &String| {
        all.get(one).zip(all.get(other)).is_some_and(|(one, other)| one.iter().any(|network| other.contains(network)))
    };
    let note = |name: &String| {
        // A pair of services that both move is reported once.
        let others = after.keys().filter(|other| !is_moved(other) || *other > name);
        let lost: Vec<String> =
            others.filter(|other| meet(&before, name, other) && !meet(&after, name, other)).cloned().collect();
        (!lost.is_empty()).then(|| format!("{name} no longer shares a network with {}", listed(lost)))
    };
    after.keys().filter(is_moved).filter_map(note).collect()
}

/// The networks of each service that is not on the host network.
fn networks(app: &str, spec: &AppSpec) -> BTreeMap<String, Vec<String>> {
    let attached = spec.services.iter().filter(|(_, service)| service.network_mode == NetworkMode::Task);
    attached.map(|(name, service)| (name.clone(), spec.networks_of(app, service))).collect()
}
