//! Chooses the machines of volumes that must exist before their tasks are placed.
//!
//! A volume is normally created with its first task. That is too late if the client fills it with local data, or if a
//! service needs it together with a volume that another service would create elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::listed;
use crate::base::ids::{AppId, PeerId};
use crate::brain::{rules, volumes};
use crate::model::namespace::{qualify, unqualify};
use crate::model::{AppSpec, Machine, Resources, ServiceSpec};
use crate::view::View;

/// Services that are connected by the volumes that they share, and the stored names of those volumes.
struct Group<'a> {
    services: BTreeMap<&'a str, &'a ServiceSpec>,
    volumes: BTreeSet<String>,
}

impl View<'_> {
    /// The machine for each volume that a client must create before it deploys `spec`. `seeded` are the volumes that it
    /// wants to fill.
    ///
    /// # Errors
    ///
    /// Fails if no machine can run all services that are tied to a seeded volume.
    pub fn place_volumes(
        &self,
        app: &str,
        spec: &AppSpec,
        seeded: &[String],
    ) -> Result<BTreeMap<String, String>, String> {
        let new = || AppId { namespace: self.namespace.into(), name: app.into(), generation: 1 };
        let app = self.brain.state().app_named(self.namespace, app).cloned().unwrap_or_else(new);
        let seeded: BTreeSet<String> = seeded.iter().map(|name| qualify(self.namespace, name)).collect();
        let (mut placed, mut planned) = (BTreeMap::new(), BTreeMap::new());
        for group in groups(&app, spec) {
            let missing: Vec<&String> =
                group.volumes.iter().filter(|name| volumes::holder(&self.brain.env, name).is_none()).collect();
            let is_seeded = missing.iter().any(|name| seeded.contains(*name));
            let mounts_all = |service: &&ServiceSpec| volumes_of(&app, service) == group.volumes;
            if missing.is_empty() || (!is_seeded && group.services.values().all(mounts_all)) {
                continue;
            }
            let names = || missing.iter().map(|name| unqualify(name).1.to_string());
            match self.machine_for(&app, &group, &mut planned) {
                Some(peer) => placed.extend(names().map(|name| (name, self.name_of(&peer)))),
                None if is_seeded => {
                    let services = listed(group.services.keys().map(ToString::to_string));
                    return Err(format!(
                        "cannot create {}: no available machine can run {services} with all their volumes",
                        listed(names())
                    ));
                }
                None => {}
            }
        }
        Ok(placed)
    }

    /// Prefers a machine with room for all services, then the only voter for block volumes, then one with few volumes,
    /// then this one. `planned` holds the
    /// number of earlier groups on each machine, and their needs.
    fn machine_for(
        &self,
        app: &AppId,
        group: &Group<'_>,
        planned: &mut BTreeMap<PeerId, (usize, Resources)>,
    ) -> Option<PeerId> {
        let index = self.brain.index();
        let mut need = Resources::default();
        group.services.values().for_each(|service| need.add(&service.need()));
        let can_run = |peer: &PeerId, machine: &Machine| {
            group.services.values().all(|service| {
                rules::passed_over(&self.brain.env, app, peer, machine, service, 0).is_none()
                    && machine.capacity.lacks(&Resources::default(), &service.need()).is_none()
            })
        };
        let has_copies = group.services.values().any(|service| volumes::declared_blocks(service).next().is_some());
        let voter = self.brain.env.sole_voter.filter(|_| has_copies);
        let candidates = index.machines.iter().filter(|(peer, machine)| can_run(peer, machine));
        let best = candidates.min_by_key(|(peer, machine)| {
            let (count, mut used) = planned.get(*peer).cloned().unwrap_or_default();
            used.add(index.used(peer));
            let is_full = machine.capacity.lacks(&used, &need).is_some();
            (
                is_full,
                voter.is_some_and(|voter| voter != **peer),
                count + index.volumes.of(peer).count(),
                **peer != self.brain.me(),
            )
        });
        let peer = *best?.0;
        let (count, used) = planned.entry(peer).or_default();
        *count += 1;
        used.add(&need);
        Some(peer)
    }
}

fn volumes_of(app: &AppId, service: &ServiceSpec) -> BTreeSet<String> {
    service.container.mounts.names(app).map(|(name, _)| name).collect()
}

fn groups<'a>(app: &AppId, spec: &'a AppSpec) -> Vec<Group<'a>> {
    let mut groups: Vec<Group<'a>> = Vec::new();
    for (name, service) in spec.services.iter().filter(|(_, service)| service.container.mounts.has_named()) {
        let own = volumes_of(app, service);
        let mut group = Group { services: BTreeMap::from([(name.as_str(), service)]), volumes: own.clone() };
        for joined in groups.extract_if(.., |other| !other.volumes.is_disjoint(&own)) {
            group.services.extend(joined.services);
            group.volumes.extend(joined.volumes);
        }
        groups.push(group);
    }
    groups
}
