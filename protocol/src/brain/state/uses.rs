//! Finds the apps that use a volume, a virtual address or a host port, without reading all apps.
//!
//! A lookup returns candidates, in the order of their ids. They include removed apps and finished runs, so the caller
//! still applies its own conditions.
//!
//! # Invariants
//!
//! - The index has exactly the uses of each document's current spec.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::State;
use crate::base::ids::AppId;
use crate::ledger::Document;
use crate::model::AppSpec;
use crate::model::namespace::unqualify;
use crate::model::replica::STABLE_REPLICAS_MAX;
use crate::model::volume::Named;

/// Something that a service of an app uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Use {
    /// The volume with this stored name.
    Volume(String),
    /// Volumes whose names have placeholders. `owner` is the app that their names begin with, if there is one.
    ReplicaVolumes { namespace: String, owner: Option<String> },
    /// The virtual addresses that begin with this one.
    Address(u32),
    /// Any fixed port of the machines.
    HostPort,
}

#[derive(Clone, Debug, Default)]
pub(super) struct UseIndex {
    /// Only the apps that use something.
    uses: BTreeMap<AppId, BTreeSet<Use>>,
    users: BTreeMap<Use, BTreeSet<AppId>>,
}

impl UseIndex {
    /// Whether these are the indexed uses of an app.
    fn has(&self, app: &AppId, uses: &BTreeSet<Use>) -> bool {
        self.uses.get(app).map_or(uses.is_empty(), |indexed| indexed == uses)
    }

    fn replace(&mut self, app: &AppId, uses: BTreeSet<Use>) {
        for used in self.uses.remove(app).unwrap_or_default() {
            let Some(users) = self.users.get_mut(&used) else { continue };
            users.remove(app);
            if users.is_empty() {
                self.users.remove(&used);
            }
        }

        for used in &uses {
            self.users.entry(used.clone()).or_default().insert(app.clone());
        }
        if !uses.is_empty() {
            self.uses.insert(app.clone(), uses);
        }
    }
}

fn uses_of(app: &AppId, spec: &AppSpec) -> BTreeSet<Use> {
    let mut uses = BTreeSet::new();
    for service in spec.services.values() {
        let volumes = service.container.mounts.volumes.iter().filter_map(|mount| mount.name.as_ref());
        uses.extend(volumes.map(|named| volume_use(app, named)));
        uses.extend(service.address.map(|address| Use::Address(address.to_bits())));
        if service.ports.iter().any(|port| port.host_ports().is_some()) {
            uses.insert(Use::HostPort);
        }
    }
    uses
}

fn volume_use(app: &AppId, named: &Named) -> Use {
    if !named.is_template() {
        return Use::Volume(named.stored(app));
    }
    Use::ReplicaVolumes { namespace: app.namespace.clone(), owner: owner_in(&named.of(&app.name)) }
}

/// The app in a volume's name of the form `APP/NAME`.
fn owner_in(name: &str) -> Option<String> {
    name.split_once('/').map(|(app, _)| app.into())
}

impl State {
    /// Follows a change to an app's document, or its removal.
    pub(super) fn index_uses(&mut self, app: &AppId) {
        let uses = self.documents.get(app).map(|document| uses_of(app, &document.spec)).unwrap_or_default();

        // Most changes leave the uses as they are, and the brains of a simulation then keep sharing one index.
        if !self.uses.has(app, &uses) {
            Arc::make_mut(&mut self.uses).replace(app, uses);
        }
    }

    /// The apps that may mount the volume with this stored name, for any number of replicas.
    pub(crate) fn apps_naming_volume(&self, stored: &str) -> Vec<(&AppId, &Document)> {
        let (namespace, name) = unqualify(stored);
        let of_replicas = |owner| Use::ReplicaVolumes { namespace: namespace.into(), owner };
        let uses = [Use::Volume(stored.into()), of_replicas(None), of_replicas(owner_in(name))];
        self.documents_of(uses.iter().filter_map(|used| self.uses.users.get(used)))
    }

    /// The apps that may have one of these virtual addresses.
    pub(in crate::brain) fn apps_near_addresses(&self, block: &RangeInclusive<u32>) -> Vec<(&AppId, &Document)> {
        // The addresses of a service's replicas follow its own.
        let first = Use::Address(block.start().saturating_sub(STABLE_REPLICAS_MAX));
        let found = self.uses.users.range(first..=Use::Address(*block.end()));
        self.documents_of(found.map(|(_, users)| users))
    }

    /// The apps that have a fixed host port.
    pub(in crate::brain) fn apps_with_host_ports(&self) -> Vec<(&AppId, &Document)> {
        self.documents_of(self.uses.users.get(&Use::HostPort).into_iter())
    }

    fn documents_of<'a>(&'a self, users: impl Iterator<Item = &'a BTreeSet<AppId>>) -> Vec<(&'a AppId, &'a Document)> {
        debug_assert!(self.documents.iter().all(|(app, document)| self.uses.has(app, &uses_of(app, &document.spec))));

        let apps: BTreeSet<&AppId> = users.flatten().collect();
        apps.into_iter().filter_map(|app| Some((app, &**self.documents.get(app)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::base::ids::PeerId;
    use crate::brain::test_support::app;
    use crate::ledger::Edit;
    use crate::ledger::document::EditorId;
    use crate::model::ServiceSpec;
    use crate::model::volume::VolumeMount;

    fn deploy(state: &mut State, name: &str, service: ServiceSpec) {
        let spec = AppSpec { services: [("web".to_string(), service)].into(), single_run: false };
        state.edit_document(&app(name), EditorId::new(&PeerId([1; 32]), 1), &Edit::Spec(spec)).unwrap();
    }

    fn mounting(named: Named) -> ServiceSpec {
        let mut service = ServiceSpec::default();
        let mount = VolumeMount { path: "/data".into(), name: Some(named), read_only: false, no_copy: false };
        service.container.mounts.volumes.push(mount);
        service
    }

    fn names<'a>(found: Vec<(&'a AppId, &'a Document)>) -> Vec<&'a str> {
        found.into_iter().map(|(app, _)| app.name.as_str()).collect()
    }

    #[test]
    fn a_volume_leads_only_to_the_apps_that_can_mount_it() {
        let shared = |name: &str| Named::Shared { name: name.into(), external: false };
        let mut state = State::new();
        deploy(&mut state, "shop", mounting(shared("files")));
        deploy(&mut state, "blog", mounting(shared("files")));
        deploy(&mut state, "bank", mounting(Named::Own("data-{{.Task.Slot}}".into())));
        deploy(&mut state, "mail", mounting(Named::Own("data".into())));
        assert_eq!(names(state.apps_naming_volume("files")), ["blog", "shop"]);
        assert_eq!(names(state.apps_naming_volume("bank/data-7")), ["bank"]);
        assert_eq!(names(state.apps_naming_volume("mail/data")), ["mail"]);

        deploy(&mut state, "shop", mounting(shared("part-{{.Task.Slot}}")));
        assert_eq!(names(state.apps_naming_volume("part-2")), ["shop"]);

        deploy(&mut state, "shop", ServiceSpec::default());
        assert_eq!(names(state.apps_naming_volume("files")), ["blog"]);

        ["blog", "bank", "mail"].into_iter().for_each(|name| state.remove_document(&app(name)));
        assert!(state.uses.uses.is_empty() && state.uses.users.is_empty());
    }

    #[test]
    fn the_address_of_a_replica_leads_to_its_app() {
        let address = Ipv4Addr::new(10, 0, 0, 1);
        let mut service = ServiceSpec { address: Some(address), ..ServiceSpec::default() };
        service.container.network.stable_address = true;
        let (first, last) = service.addresses_from(address).into_inner();
        let mut state = State::new();
        deploy(&mut state, "shop", service);

        for (address, expected) in [(first - 1, 0), (first, 1), (last, 1), (last + 1, 0)] {
            assert_eq!(state.apps_near_addresses(&(address..=address)).len(), expected, "{address}");
        }
    }
}
