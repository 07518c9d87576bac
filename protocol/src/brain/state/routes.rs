//! Indexes the routes of all apps and the cluster's settings for them, and decides which route gets a host and a path.
//!
//! A deploy that conflicts with another app is refused. A partition or a rollback can still produce a conflict. The
//! decision depends only on replicated state, so all peers then choose the same route.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Context;
use crate::model::route::{AUTO, Route, RouteRefusal, SettingsRecord};
use crate::model::route_names::auto_label;
use crate::model::{AppSpec, Claim, Ranges, ServiceSpec};

/// The number of ports that an app no longer routes, and that are remembered for its stopping tasks.
const FORMER_PORTS_MAX: usize = 64;

/// A route that asks for a host. The older one sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Contender {
    pub host_since: u64,
    pub path_since: u64,
    pub app: AppId,
    pub service: String,
    pub path: String,
    pub is_auto: bool,
    pub is_passthrough: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct RouteIndex {
    /// The existing apps that have routes.
    apps: BTreeMap<AppId, Arc<AppSpec>>,
    /// Sorted, by [`key_of`].
    hosts: BTreeMap<String, Vec<Contender>>,
    /// The services and ports of routes that were changed or removed, oldest first.
    former_ports: BTreeMap<AppId, VecDeque<(String, u16)>>,
    /// The apps, services and ports that each app's routes name in `forward_auth`.
    asked: BTreeMap<AppId, BTreeSet<(String, String, u16)>>,
    settings: BTreeMap<PeerId, SettingsRecord>,
    /// The winner among `settings`.
    current: SettingsRecord,
    /// An injected bug.
    ignores_owners: bool,
}

/// A route's host. That of an automatic name is its first label and a dot, whatever the cluster domain is.
fn key_of(app: &AppId, service: &str, route: &Route) -> String {
    if route.host == AUTO { auto_label(app, service) + "." } else { route.host.clone() }
}

/// The ports of a service's routes, in all its revisions.
fn ports_of(service: &ServiceSpec) -> impl Iterator<Item = u16> {
    let options = service.options();
    let earlier = options.route_history.values().flat_map(|history| &history.earlier_ports).map(|(_, port)| *port);
    options.routes.iter().filter_map(|route| service.route_port(route)).chain(earlier)
}

impl RouteIndex {
    fn remove(&mut self, app: &AppId) {
        let Some(spec) = self.apps.remove(app) else { return };
        self.asked.remove(app);
        for key in spec.routes().map(|(name, _, route)| key_of(app, name, route)) {
            self.hosts.entry(key.clone()).or_default().retain(|contender| contender.app != *app);
            if self.hosts[&key].is_empty() {
                self.hosts.remove(&key);
            }
        }
        let former = self.former_ports.entry(app.clone()).or_default();
        for (name, service) in &spec.services {
            for entry in ports_of(service).map(|port| (name.clone(), port)) {
                former.retain(|other| *other != entry);
                former.push_back(entry);
            }
        }
        former.drain(..former.len().saturating_sub(FORMER_PORTS_MAX));
    }

    fn add(&mut self, app: &AppId, spec: Arc<AppSpec>) {
        for (name, service, route) in spec.routes() {
            // A merge of concurrent deploys can leave a route without a history. It then counts as the newest.
            let history = service.options().route_history.get(&route.address());
            let (host_since, path_since) = history.map_or((u64::MAX, u64::MAX), |one| (one.host_since, one.path_since));
            let (path, is_auto) = (route.path.clone(), route.host == AUTO);
            let is_passthrough = route.passthrough.is_some();
            let service = name.into();
            let contender =
                Contender { host_since, path_since, app: app.clone(), service, path, is_auto, is_passthrough };
            if let Some(auth) = &route.forward_auth {
                let asked = (auth.app.as_ref().unwrap_or(&app.name).clone(), auth.service.clone(), auth.port);
                self.asked.entry(app.clone()).or_default().insert(asked);
            }
            let all = self.hosts.entry(key_of(app, name, route)).or_default();
            all.insert(all.partition_point(|other| *other < contender), contender);
        }
        self.apps.insert(app.clone(), spec);
    }
}

impl State {
    /// Follows a change to an app's document, or its removal.
    pub(super) fn index_routes(&mut self, app: &AppId) {
        if app.is_drawn() {
            return;
        }
        let document = self.documents.get(app);
        let spec = document.filter(|document| !document.deleted).map(|document| &document.spec);
        let spec = spec.filter(|spec| !spec.single_run && spec.routes().next().is_some());
        if spec.map(Arc::as_ptr) != self.routes.apps.get(app).map(Arc::as_ptr) {
            let index = Arc::make_mut(&mut self.routes);
            index.remove(app);
            spec.into_iter().for_each(|spec| index.add(app, spec.clone()));
        }
        if document.is_none() && self.routes.former_ports.contains_key(app) {
            Arc::make_mut(&mut self.routes).former_ports.remove(app);
        }
    }

    pub(super) fn read_route_settings(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let record = checked(cx, owner, value, |one: &SettingsRecord| id.is_empty() && one.settings.fault().is_none())?;
        let index = Arc::make_mut(&mut self.routes);
        match record {
            Some(record) => index.settings.insert(owner, record),
            None => index.settings.remove(&owner),
        };
        let winner = index.settings.iter().max_by_key(|(owner, record)| (record.version, **owner));
        index.current = winner.map(|(_, record)| record.clone()).unwrap_or_default();
        Some(Applied::RouteSettings)
    }

    /// See [`crate::Trigger::IgnoreHostOwners`].
    pub(in crate::brain) fn ignore_host_owners(&mut self) {
        Arc::make_mut(&mut self.routes).ignores_owners = true;
    }

    /// The cluster's settings for routes. Their version is 0 if nobody has set them.
    pub(crate) fn route_settings(&self) -> &SettingsRecord {
        &self.routes.current
    }

    /// The existing apps that have routes.
    pub(crate) fn routed_apps(&self) -> &BTreeMap<AppId, Arc<AppSpec>> {
        &self.routes.apps
    }

    /// The host name of a route. `None` for an automatic name without a cluster domain.
    pub(crate) fn route_host(&self, app: &AppId, service: &str, route: &Route) -> Option<String> {
        let domain = if route.host == AUTO { self.route_settings().settings.domain.as_deref()? } else { "" };
        Some(key_of(app, service, route) + domain)
    }

    /// The first label of a host that is directly below the cluster domain.
    pub(crate) fn label_in_cluster_domain<'a>(&self, host: &'a str) -> Option<&'a str> {
        let (label, parent) = host.split_once('.')?;
        (self.route_settings().settings.domain.as_deref() == Some(parent)).then_some(label)
    }

    /// The routes whose automatic name a host is, and those that state it. Each list has the oldest first.
    fn contender_lists(&self, host: &str) -> impl Iterator<Item = &Vec<Contender>> + Clone + use<'_> {
        let auto = self.label_in_cluster_domain(host).and_then(|label| self.routes.hosts.get(&host[..=label.len()]));
        auto.into_iter().chain(self.routes.hosts.get(host))
    }

    /// All routes with this host.
    pub(crate) fn contenders(&self, host: &str) -> impl Iterator<Item = &Contender> + Clone + use<'_> {
        self.contender_lists(host).flatten()
    }

    /// The refusal of a route whose host the namespace's policy does not cover.
    pub(crate) fn domain_refusal(&self, app: &AppId, route: &Route) -> Option<RouteRefusal> {
        (route.host != AUTO && !self.allows_host(&app.namespace, &route.host)).then(|| RouteRefusal::DomainNotAllowed {
            namespace: app.namespace.clone(),
            domain: route.host.trim_start_matches("*.").into(),
        })
    }

    fn allows_host(&self, namespace: &str, host: &str) -> bool {
        self.index.namespaces.get(namespace).is_some_and(|namespace| namespace.allows_host(host))
    }

    /// The route that gets the requests for a host and a path of a namespace, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if the host belongs to another namespace.
    pub(crate) fn route_holder(
        &self,
        namespace: &str,
        host: &str,
        path: &str,
    ) -> Result<Option<&Contender>, RouteRefusal> {
        let counts = |one: &&Contender| one.is_auto || self.allows_host(&one.app.namespace, host);
        let owner = self.contender_lists(host).filter_map(|list| list.iter().find(counts)).min();
        if owner.is_some_and(|owner| owner.app.namespace != namespace) && !self.routes.ignores_owners {
            return Err(RouteRefusal::HostTaken);
        }
        let same = self.contenders(host).filter(|one| one.path == path && one.app.namespace == namespace);
        Ok(same.filter(counts).min_by_key(|one| one.path_since))
    }

    /// The ports to which the routes of a task's service lead.
    pub(crate) fn route_ports_of(&self, claim: &Claim) -> Vec<u16> {
        let service = self.routes.apps.get(&claim.task.app).and_then(|spec| spec.services.get(&claim.task.service));
        let Some(service) = service else { return Vec::new() };
        // A task behind a pass-through need not speak plain HTTP.
        let port_of = |route: &Route| {
            service.passthrough_port_at(route, claim.revision).or_else(|| service.route_port_at(route, claim.revision))
        };
        let ports = service.options().routes.iter().filter_map(port_of);
        ports.filter_map(|port| claim.listening_port(port)).collect()
    }

    /// The ranges from which proxies connect to the tasks of a machine that have addresses of their own, and those
    /// of the balancers in front of them.
    pub(crate) fn proxy_ranges(&self, machine: &PeerId) -> Option<String> {
        let range = self.index.machines.get(machine)?.network?.range;
        let ranges = Ranges::new(range, self.index.overflow_setting(machine).range);
        let balancers = self.route_settings().settings.trusted_proxies.iter().cloned();
        Some(ranges.tasks().map(|block| block.to_string()).chain(balancers).collect::<Vec<_>>().join(","))
    }

    /// The ports of a task to which proxies may have sent requests, even if its route has just been changed or removed.
    pub(crate) fn routed_ports(&self, claim: &Claim) -> Vec<u16> {
        let (app, service) = (&claim.task.app, &claim.task.service);
        let current = self.routes.apps.get(app).and_then(|spec| spec.services.get(service));
        let former = self.routes.former_ports.get(app).into_iter().flatten().filter(|(name, _)| name == service);
        let askers = self.routes.asked.iter().filter(|(other, _)| other.namespace == app.namespace);
        let asked = askers.flat_map(|(_, asked)| asked).filter(|one| one.0 == app.name && one.1 == *service);
        let all = current.into_iter().flat_map(ports_of).chain(former.map(|(_, port)| *port));
        let all = all.chain(asked.map(|(.., port)| *port));
        let mut ports: Vec<u16> = all.filter_map(|port| claim.listening_port(port)).collect();
        ports.sort_unstable();
        ports.dedup();
        ports
    }
}
