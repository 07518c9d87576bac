//! The dependencies of an app as they matter for stops: which services must end before which.

use std::collections::{BTreeMap, BTreeSet};

use super::terms::revision_of;
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::{AppSpec, Claim, ClaimState, Mode, Sequence, ServiceSpec};
use crate::steward::array;
use crate::wire::PROTOCOL_POOL;

/// The largest number of services whose stops are ordered. The work grows with the square of that number.
const SERVICES_MAX: usize = 200;

/// Whether an app is small enough for its tasks to stop in order.
pub(in crate::brain) fn is_ordered(document: &Document) -> bool {
    document.known_services().nth(SERVICES_MAX).is_none()
}

/// The services that a service needs directly: those in `depends_on`, and the one whose network it joins.
pub(in crate::brain) fn needs(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    service.depends_on.keys().chain(&service.container.network.shared_with).map(String::as_str)
}

/// The services that `edges` leads to from `start`, in any number of steps.
fn reachable<'a, I: Iterator<Item = &'a str>>(start: &str, edges: impl Fn(&str) -> I) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut open: Vec<&str> = edges(start).collect();
    while let Some(name) = open.pop() {
        if name != start && found.insert(name) {
            open.extend(edges(name));
        }
    }
    found
}

/// The services that a service needs, directly or through others.
pub(in crate::brain) fn dependencies_of<'a>(spec: &'a AppSpec, name: &str) -> BTreeSet<&'a str> {
    reachable(name, |name| spec.services.get(name).into_iter().flat_map(needs))
}

/// The services that need a service, directly or through others. They include those that a deploy has removed.
pub(in crate::brain) fn dependents_of<'a>(document: &'a Document, name: &str) -> BTreeSet<&'a str> {
    let mut direct: BTreeMap<&str, Vec<&'a str>> = BTreeMap::new();
    for (dependent, service) in document.known_services() {
        needs(service).for_each(|needed| direct.entry(needed).or_default().push(dependent.as_str()));
    }
    reachable(name, |name| direct.get(name).cloned().unwrap_or_default().into_iter())
}

/// Whether a service is a sidecar that stops after its owner. One that depends on its owner stops first instead.
pub(in crate::brain) fn outlasts_owner(document: &Document, service: &ServiceSpec) -> bool {
    let Some(owner) = service.sidecar_of() else { return false };
    let is_fellow = |name: &str| document.known_service(name).is_some_and(|one| one.sidecar_of() == Some(owner));
    let needs_owner =
        |name: &String| name == owner || !is_fellow(name) && dependencies_of(&document.spec, name).contains(owner);
    !service.depends_on.keys().any(needs_owner)
}

/// Whether the app no longer has the claim's task, because of a removal, a lower number of replicas or sleep.
pub(in crate::brain) fn is_unwanted(env: &Env, document: &Document, claim: &Claim) -> bool {
    let is_wanted = !document.deleted && !env.state.sleeps(&document.app, &claim.task.service);
    let service = document.spec.services.get(&claim.task.service).filter(|_| is_wanted);
    service.is_none_or(|service| match (service.mode, array::parts(&claim.task.slot)) {
        (Mode::Global, _) => service.replicas == 0,
        (Mode::Replicated, (None, index)) => index > service.replicas,
        // A run that has begun is completed.
        (Mode::Replicated, (Some(_), _)) => false,
    })
}

/// Whether a claim's service has another revision by now.
pub(in crate::brain) fn is_outdated(document: &Document, claim: &Claim) -> bool {
    let name = &claim.task.service;
    document.spec.services.get(name).is_some_and(|service| revision_of(document, name, service) != claim.revision)
}

/// The revision that a service had before its last restart, if a restart interrupts it and all its dependencies.
pub(in crate::brain) fn revision_before_restart(spec: &AppSpec, name: &str) -> Option<u64> {
    let is_interrupted = |service: &ServiceSpec| {
        (service.mode, service.replicas) == (Mode::Replicated, 1)
            && !service.is_batch()
            && !service.gang
            && service.rollout.max_unavailable.is_none()
            && service.rollout.pace(false).order == Sequence::StopFirst
    };
    if spec.services.len() > SERVICES_MAX {
        return None;
    }
    let service = spec.services.get(name).filter(|service| service.restarts > 0 && is_interrupted(service))?;
    let all = dependencies_of(spec, name).into_iter().all(|name| spec.services.get(name).is_some_and(is_interrupted));
    all.then(|| ServiceSpec { restarts: service.restarts - 1, ..service.clone() }.revision())
}

/// The running task of a service, if only a restart has made it outdated.
fn awaiting_restart<'a>(env: &'a Env, document: &Document, name: &str) -> Option<&'a ClaimEntry> {
    let entries = env.state.index().slots(&document.app, name)?.get("1")?;
    let entry = entries.iter().find(|entry| {
        entry.claim.state == ClaimState::Running
            && env.peers.members().state(&entry.owner) <= State::Suspect
            && is_outdated(document, &entry.claim)
    })?;
    (revision_before_restart(&document.spec, name) == Some(entry.claim.revision)).then_some(entry)
}

/// The task of a service that must stop now, because it restarts together with a dependency.
///
/// This applies only to services that a restart interrupts anyway. Any other service keeps running, and is rolled when
/// its dependencies are back.
pub(in crate::brain) fn restarts_first<'a>(env: &'a Env, document: &Document, name: &str) -> Option<&'a ClaimEntry> {
    let entry = awaiting_restart(env, document, name)?;
    // An older peer would not hold back the dependency's stop.
    let waits = |dependency: &String| {
        awaiting_restart(env, document, dependency).is_some_and(|one| env.state.supports(&one.owner, PROTOCOL_POOL))
    };
    document.spec.services.get(name)?.depends_on.keys().any(waits).then_some(entry)
}
