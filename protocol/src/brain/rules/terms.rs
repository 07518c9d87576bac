//! Builds solicitations and awards from a service. A machine also builds them for its own offers and preparations.

use std::collections::BTreeSet;

use super::policy::limits_of;
use crate::base::ids::{AppId, BidId};
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::ledger::index::images::ImageCopy;
use crate::market::auction::BIDS_MS;
use crate::membership::State;
use crate::model::namespace::{qualify, unqualify};
use crate::model::rank::Rank;
use crate::model::{AppSpec, ServiceRef, ServiceSpec, TaskOptions};
use crate::steward::pipeline::FIRST_STEP;
use crate::wire::market::{Award, Slot, Solicit};

/// The image name that stands for the host's own file system.
pub(in crate::brain) const HOST_IMAGE: &str = "host";

/// Builds a solicitation for `count` tasks of a service.
pub(in crate::brain) fn solicit_for(
    env: &Env,
    auction: u64,
    app: &AppId,
    name: &str,
    spec: &ServiceSpec,
    count: u32,
) -> Solicit {
    let (wall, mounts) = (env.majority_now().wall, &spec.container.mounts);
    // A template stands for a volume that the winner creates.
    let new_volumes = mounts.templates().map(|template| (template.stored(app), false));
    Solicit {
        auction,
        app: app.clone(),
        service: name.to_string(),
        count,
        need: spec.need(),
        priority: spec.priority,
        rank: Rank::of(spec.priority, wall, wall).in_tier(spec.is_spare()),
        image: spec.image.clone(),
        asks: spec.container.asks(),
        constraints: spec.constraints.clone(),
        max_per_machine: spec.placement.max_per_machine,
        apart_from: apart_from(env, app, name, spec),
        volumes: mounts.names(app).chain(new_volumes).collect(),
        ports: spec.ingress().map(|(port, ..)| port).collect(),
        gpus: spec.container.gpus.clone(),
        gang: false,
        presses: false,
        victims: Vec::new(),
        pinned: env.shares().is_some() && spec.runs_once(),
        stop_when_isolated_ms: spec.stop_when_isolated_ms,
        deadline_ms: BIDS_MS,
    }
}

/// A service's anti-affinities: the services that it names, and the services of its app that name it.
pub(crate) fn apart_from(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> Vec<ServiceRef> {
    let named = service.placement.apart_from.iter().filter_map(|other| ServiceRef::read(&app.name, other));
    let own = ServiceRef { app: app.name.clone(), service: name.to_string() };
    let mut all: BTreeSet<ServiceRef> = named.collect();
    for (other, spec) in env.state.documents().get(app).into_iter().flat_map(|doc| &doc.spec.services) {
        let names_it = |text: &String| ServiceRef::read(&app.name, text).is_some_and(|read| read == own);
        if spec.placement.apart_from.iter().any(names_it) {
            all.insert(ServiceRef { app: app.name.clone(), service: other.clone() });
        }
    }
    // Anti-affinity with itself is expressed by `max_per_machine` instead.
    all.into_iter().filter(|other| *other != own).collect()
}

pub(in crate::brain) fn award(
    env: &Env,
    auction: u64,
    bid: BidId,
    app: &AppId,
    service: &str,
    spec: &ServiceSpec,
    slots: Vec<Slot>,
) -> Award {
    let stored = env.state.index().stored_image(&app.namespace, &spec.image).map(|(stored, _)| stored);
    let image_digest = digest_to_run(env, app, service, spec);
    let is_it = |digest: &String| image_digest.as_ref().is_none_or(|wanted| wanted == digest);
    let copies = env.state.index().copies_of(&app.namespace, &spec.image);
    let alive = copies.filter(|copy| env.peers.members().state(&copy.peer) == State::Alive);
    // A peer of protocol 3 may still have a build whose tag has moved, without a record.
    let (sure, perhaps): (Vec<_>, Vec<_>) = alive.partition(|copy| is_it(&copy.image.digest));
    let (holders, mut seen) = (sure.into_iter().chain(perhaps.into_iter().filter(ImageCopy::has_tag)), BTreeSet::new());
    let image_at = holders.map(|copy| copy.peer).filter(|peer| seen.insert(*peer)).take(16).collect();
    let mut container = spec.container.clone();
    let log_bytes_max = spec.options().logging.bytes_max();
    container.set_options(build!(TaskOptions { log_bytes_max, ..container.options().clone() }));

    // The machine derives the run's ID from this name, and may not have the app's document yet.
    let mut environment = spec.environment.clone();
    environment.extend(spec.first_step().map(|first| (FIRST_STEP.to_string(), first.to_string())));
    Award {
        auction,
        bid,
        app: app.clone(),
        service: service.to_string(),
        revision: revision_of_any(env, app, service, spec),
        slots,
        launches: Vec::new(),
        image: stored.map_or(&*spec.image, |stored| unqualify(stored).1).to_string(),
        image_digest,
        image_at,
        pull: spec.pull,
        command: spec.command.clone(),
        environment,
        ports: spec.ports.clone(),
        limits: limits_of(env, app, spec),
        container,
        grace_ms: spec.grace_ms(),
        priority: spec.priority,
        on_lost: spec.on_lost,
        gang: false,
        stop_when_isolated_ms: spec.stop_when_isolated_ms,
        network_mode: spec.network_mode,
        service_address: spec.address.filter(|_| spec.container.network.stable_address),
        drain_ms: spec.drain_ms(),
        count: spec.run_size(),
        api: spec.api,
        deadline_ms: spec.batch.deadline_ms,
        guard: spec.guard(),
    }
}

/// The digest that a service's tasks must run. If the deploy resolved none, this is the digest of the first task
/// that ran, or else that of the image that machines hold now.
pub(in crate::brain) fn digest_to_run(env: &Env, app: &AppId, service: &str, spec: &ServiceSpec) -> Option<String> {
    let of_first = || {
        if env.state.index().tallies.of(app, service).is_some_and(|tally| tally.with_digest == 0) {
            return None;
        }
        let revision = spec.revision();
        let entries = env.state.index().slots(app, service)?.values().flatten();
        let ran = entries.filter(|entry| entry.claim.revision == revision && entry.claim.image_digest.is_some());
        ran.min_by_key(|entry| (entry.claim.accepted_at, entry.owner))?.claim.image_digest.clone()
    };
    let of_machines = || held_digest(env, &app.namespace, &spec.image);
    spec.image_digest.clone().or_else(of_first).or_else(of_machines)
}

/// The digest of the image that machines hold under a name.
pub(in crate::brain) fn held_digest(env: &Env, namespace: &str, image: &str) -> Option<String> {
    env.state.index().image(&qualify(namespace, image)).map(|image| image.digest.clone())
}

/// Returns [`ServiceSpec::revision`]. It is not computed again if `service` is part of the app's document.
pub(in crate::brain) fn revision_of_any(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> u64 {
    let is_current = |spec: &AppSpec| spec.services.get(name).is_some_and(|held| std::ptr::eq(held, service));
    let document = env.state.documents().get(app).filter(|document| is_current(&document.spec));
    document.map_or_else(|| service.revision(), |document| revision_of(document, name, service))
}

/// Returns [`ServiceSpec::revision`] from the document's cache, and computes the hash only if it is missing there.
pub(crate) fn revision_of(document: &Document, name: &str, service: &ServiceSpec) -> u64 {
    document.revisions.get(name).copied().unwrap_or_else(|| service.revision())
}
