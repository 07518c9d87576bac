//! Resolves the names that tasks use for each other, as Docker does on the networks that they share: service names,
//! aliases, container names and host names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::network::is_selected;
use super::{Endpoints, Reach, View};
use crate::base::ids::{AppId, ClaimId, TaskId};
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::attachment::{Alias, private_network};
use crate::model::names::host_name;
use crate::model::namespace::qualify;
use crate::model::{AppSpec, ClaimState, NetworkMode, ServiceSpec};

/// The maximum number of tasks in the hosts file of a task on the host network.
const HOSTS_MAX: usize = 1_000;
/// The length from which a default host name may have a shortened service name.
const FULL_LABEL_BYTES: usize = 63;

/// A task on this machine that sends DNS queries.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NameClient {
    pub task: TaskId,
    /// Whether all its networks are internal, so that it must not resolve external names.
    pub is_internal: bool,
    pub claim: ClaimId,
    /// The name servers of its service.
    pub dns: Vec<std::net::IpAddr>,
}

/// The host names of an app's tasks, for its tasks on this machine's own network. They have no access to the cluster's
/// DNS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppHosts {
    /// The local tasks that need the names.
    pub readers: Vec<ClaimId>,
    /// Each task's address with one of its names.
    pub hosts: Vec<(String, String)>,
}

/// A service that may have the name in question.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    app: &'a AppId,
    spec: &'a AppSpec,
    name: &'a str,
    service: &'a ServiceSpec,
}

impl<'a> Candidate<'a> {
    fn all(app: &'a AppId, spec: &'a AppSpec) -> impl Iterator<Item = Self> {
        spec.services.iter().map(move |(name, service)| Self { app, spec, name, service })
    }

    /// Whether a client on `networks` reaches the service. `None` stands for a client that reaches every task.
    fn is_on(&self, networks: Option<&[String]>) -> bool {
        networks.is_none_or(|networks| {
            self.spec.networks_of(&self.app.name, self.service).iter().any(|network| networks.contains(network))
        })
    }

    fn has_alias(&self, name: &str, networks: Option<&[String]>) -> bool {
        let applies = |alias: &Alias| match (&alias.network, networks) {
            (Some(network), Some(networks)) if self.service.networks.contains(network) => networks.contains(network),
            (Some(network), Some(networks)) => networks.contains(&private_network(&self.app.name, network)),
            _ => true,
        };
        let membership = &self.service.membership;
        membership.container_name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name))
            || membership.aliases.iter().any(|alias| alias.name.eq_ignore_ascii_case(name) && applies(alias))
    }
}

impl View<'_> {
    /// The task of this namespace that has an address on this machine. A one-off task asks as its base service.
    pub fn name_client(&self, address: Ipv4Addr) -> Option<NameClient> {
        let me = self.brain.me();
        let claim = self.brain.index().claims_of(&me).find(|claim| {
            claim.address == Some(address) && !claim.state.has_ended() && claim.task.app.namespace == self.namespace
        })?;
        let task = self.base_of(&claim.task).unwrap_or_else(|| claim.task.clone());
        let spec = self.brain.bidder().claims.get(&claim.id).and_then(|mine| mine.spec.as_ref());
        let dns = spec.map(|spec| spec.container.network.dns.clone()).unwrap_or_default();
        Some(NameClient { task, is_internal: self.is_internal(&claim.id), claim: claim.id, dns })
    }

    /// Resolves a lower-case name for a task. Services of its own app take precedence over those of other apps.
    /// A framework's tasks also resolve what their driver does, and the driver resolves them.
    pub fn resolve_for(&self, client: &TaskId, name: &str) -> Option<Endpoints> {
        let of_driver = || self.resolve_on_networks(&self.driver_of(&client.app)?, name);
        let is_client = |driver: TaskId| driver.app == client.app && driver.service == client.service;
        let of_frameworks = || {
            let frameworks = self.frameworks_within(Reach::Namespace);
            let driven = frameworks.filter(|document| self.driver_of(&document.app).is_some_and(is_client));
            let templates: Vec<_> = driven.flat_map(|document| Candidate::all(&document.app, &document.spec)).collect();
            self.resolve_among(&templates, None, name)
        };
        self.resolve_on_networks(client, name).or_else(of_driver).or_else(of_frameworks)
    }

    fn resolve_on_networks(&self, client: &TaskId, name: &str) -> Option<Endpoints> {
        let document = self.brain.documents().get(&client.app)?;
        let (spec, service) = (&document.spec, document.known_service(&client.service)?);
        let link = service.membership.links.iter().find(|link| link.alias.eq_ignore_ascii_case(name));
        let name = link.map_or_else(|| name.to_string(), |link| link.target.to_ascii_lowercase());
        let networks = spec.networks_of(&client.app.name, service);
        // A service on the host network has no networks, but its name resolves within its app.
        let (on_host, attached): (Vec<_>, Vec<_>) =
            Candidate::all(&client.app, spec).partition(|one| one.service.network_mode == NetworkMode::Host);
        let others = || {
            let apps = self.apps_within(Reach::Namespace).filter(|(app, _)| **app != client.app);
            let shares = |one: &Candidate<'_>| {
                let joins = || service.networks.iter().any(|name| name.starts_with(&one.app.name));
                // A one-off task has the host name of its base service, and must not get that service's traffic.
                one.service.container.base_service().is_none()
                    && !one.service.is_system_task()
                    && (!one.service.networks.is_empty() || joins())
            };
            apps.flat_map(|(app, document)| Candidate::all(app, &document.spec)).filter(shares).collect::<Vec<_>>()
        };
        // A removed service keeps its names until its tasks stop, because its dependents stop first.
        let removed = || {
            let running = document.removed_services().filter(|(name, _)| !self.answering(&client.app, name).is_empty());
            running.map(|(name, service)| Candidate { app: &client.app, spec, name, service }).collect::<Vec<_>>()
        };
        self.resolve_among(&attached, Some(&networks), &name)
            .or_else(|| self.resolve_among(&on_host, None, &name))
            .or_else(|| self.resolve_among(&others(), Some(&networks), &name))
            .or_else(|| self.resolve_among(&removed(), Some(&networks), &name))
    }

    /// Whether a task shares no network with a service of its own app.
    pub fn is_hidden_from(&self, client: &TaskId, service: &str) -> bool {
        let Some(document) = self.brain.documents().get(&client.app) else { return false };
        let Some(own) = document.spec.services.get(&client.service) else { return false };
        let networks = document.spec.networks_of(&client.app.name, own);
        Candidate::all(&client.app, &document.spec).any(|one| {
            one.name.eq_ignore_ascii_case(service)
                && one.service.network_mode != NetworkMode::Host
                && !one.is_on(Some(&networks))
        })
    }

    /// Resolves a lower-case alias, container name or host name within an app, regardless of networks.
    pub fn resolve_in_app(&self, app: &str, name: &str) -> Option<Endpoints> {
        let app = self.brain.state().app_named(self.namespace, app)?;
        let candidates: Vec<_> = Candidate::all(app, &self.brain.documents().get(app)?.spec).collect();
        self.resolve_among(&candidates, None, name)
    }

    /// The task in one slot of a service, whatever its health. `None` if the slot has no live task.
    pub fn slot_endpoints(&self, app: &str, service: &str, slot: &str) -> Option<Endpoints> {
        let document = self.document_named(app)?;
        let one = Candidate::all(&document.app, &document.spec).find(|one| one.name.eq_ignore_ascii_case(service))?;
        let entries = self.brain.index().slots(one.app, one.name)?.get(slot)?;
        self.endpoints_of(one.service, self.current(entries))
    }

    fn resolve_among(
        &self,
        candidates: &[Candidate<'_>],
        networks: Option<&[String]>,
        name: &str,
    ) -> Option<Endpoints> {
        let services = |has_name: &dyn Fn(&Candidate<'_>) -> bool, only_near: bool| {
            let named = candidates.iter().filter(|one| has_name(one) && one.is_on(networks));
            named.map(|one| self.service_endpoints(one.app, one.name, one.service, only_near)).reduce(merged)
        };
        let by_name = |name: &str, only_near: bool| {
            services(&|one| one.name.eq_ignore_ascii_case(name), only_near)
                .or_else(|| services(&|one| one.has_alias(name, networks), only_near))
        };
        let each_task = || Some(Endpoints { address: None, ..by_name(name.strip_prefix("tasks.")?, false)? });
        let hosts = || {
            let named = candidates.iter().filter_map(|one| Some((one, self.tasks_named(one, name)?)));
            named.filter(|(one, _)| one.is_on(networks)).map(|(_, tasks)| tasks).reduce(merged)
        };
        by_name(name, true).or_else(hosts).or_else(each_task)
    }

    /// The tasks of a service that have a host name, or the container name that Compose would give them. A task has
    /// these names from its placement on, because the members of a cluster must find each other to become healthy.
    fn tasks_named(&self, one: &Candidate<'_>, name: &str) -> Option<Endpoints> {
        let options = &one.service.container.network;
        let domain = options.domainname.as_ref();
        let short = domain.and_then(|domain| name.strip_suffix(&domain.to_ascii_lowercase())?.strip_suffix('.'));
        let is_name = |own: &str| [Some(name), short].into_iter().flatten().any(|name| own.eq_ignore_ascii_case(name));
        let slots = self.brain.index().slots(one.app, one.name)?;
        let compose_slot = after(name, &one.app.name).and_then(|rest| after(rest, one.name));
        let entries: Vec<&ClaimEntry> = match (after(short.unwrap_or(name), one.name), compose_slot) {
            (Some(slot), _) | (_, Some(slot)) if slots.contains_key(slot) => self.current(&slots[slot]).collect(),
            (slot, _) => {
                // Skip the scan of what may be a large array unless some task could have the name.
                let may_match = match one.service.container.host_name_template() {
                    Some(template) => template.contains("{{") || is_name(template),
                    None => slot.is_some_and(|slot| slot.parse::<u32>().is_err()) || name.len() >= FULL_LABEL_BYTES,
                };
                let all = slots.values().take_while(|_| may_match).flat_map(|entries| self.current(entries));
                all.filter(|entry| is_name(&self.host_name_of(entry, one.service))).collect()
            }
        };
        self.endpoints_of(one.service, entries.into_iter())
    }

    fn endpoints_of<'e>(
        &self,
        service: &ServiceSpec,
        entries: impl Iterator<Item = &'e ClaimEntry>,
    ) -> Option<Endpoints> {
        let tasks: Vec<_> = entries.filter_map(|entry| self.replica_endpoint(entry, service)).collect();
        (!tasks.is_empty()).then(|| Endpoints { address: None, ports: service.ports.clone(), tasks })
    }

    /// The claims of a slot that hold its names: the live ones, without those that stop while another is starting.
    pub(super) fn current<'e>(&self, entries: &'e [ClaimEntry]) -> impl Iterator<Item = &'e ClaimEntry> + use<'e> {
        let is_live = |entry: &&ClaimEntry| {
            !entry.claim.state.has_ended() && self.brain.members().state(&entry.owner) <= State::Suspect
        };
        let (stopping, staying): (Vec<_>, Vec<_>) =
            entries.iter().filter(is_live).partition(|entry| entry.claim.state == ClaimState::Stopping);
        let holders = if staying.is_empty() { stopping } else { staying };
        holders.into_iter()
    }

    pub(super) fn host_name_of(&self, entry: &ClaimEntry, service: &ServiceSpec) -> String {
        let template = service.container.host_name_template();
        host_name(template, &entry.claim.task, &self.brain.state().machine_name(&entry.owner))
    }

    /// The host names of the named apps, or of all apps, that have local tasks without an address of their own. The
    /// keys are those of [`View::network_apps`].
    pub fn app_hosts(&self, only: Option<&BTreeSet<String>>) -> BTreeMap<String, AppHosts> {
        let mut found = BTreeMap::<String, AppHosts>::new();
        let local = self.brain.bidder().live().map(|mine| &mine.claim);
        for claim in local.filter(|claim| claim.address.is_none()) {
            let app = &claim.task.app;
            let base = self.base_of(&claim.task);
            let home = base.as_ref().map_or(app, |base| &base.app);
            // A framework's tasks change too often for a file in each of them.
            if !app.is_framework() && (is_selected(only, app) || is_selected(only, home)) {
                let entry = found.entry(qualify(&app.namespace, &app.name));
                let new = || AppHosts { readers: Vec::new(), hosts: self.hosts_of(home) };
                entry.or_insert_with(new).readers.push(claim.id);
            }
        }
        found
    }

    fn hosts_of(&self, app: &AppId) -> Vec<(String, String)> {
        let mut hosts = Vec::new();
        let services = self.brain.documents().get(app).into_iter().flat_map(|document| &document.spec.services);
        for (name, service) in services.filter(|(_, service)| !service.container.network.is_unattached()) {
            let slots = self.brain.index().slots(app, name).into_iter().flat_map(|slots| slots.values());
            for entry in slots.flat_map(|entries| self.current(entries)).take(HOSTS_MAX.saturating_sub(hosts.len())) {
                let Some(task) = self.replica_endpoint(entry, service) else { continue };
                let name = self.host_name_of(entry, service);
                let is_in_zone = service.container.has_replica_name() && entry.claim.address.is_some();
                let zone = is_in_zone.then(|| format!("{}.rialto.internal", app.name));
                let domain = service.container.network.domainname.as_ref().or(zone.as_ref());
                let full = domain.map(|domain| format!("{name}.{domain}"));
                hosts.extend(full.into_iter().chain([name]).map(|name| (task.address.clone(), name)));
            }
        }
        hosts
    }
}

/// The rest of `name` after `prefix` and a separator. Case does not matter, and a hyphen stands for an underscore.
fn after<'n>(name: &'n str, prefix: &str) -> Option<&'n str> {
    let (head, rest) = name.split_at_checked(prefix.len())?;
    let is_same = |(given, own): (u8, u8)| given.eq_ignore_ascii_case(&own) || (given, own) == (b'-', b'_');
    rest.strip_prefix(['-', '_']).filter(|_| head.bytes().zip(prefix.bytes()).all(is_same))
}

/// The endpoints of two services that have the same name. No virtual address covers both.
fn merged(mut one: Endpoints, other: Endpoints) -> Endpoints {
    one.address = None;
    one.tasks.extend(other.tasks);
    one
}
