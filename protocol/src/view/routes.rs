//! The routes of all apps: which of them are served, and the tasks that get their requests.
//!
//! # Invariants
//!
//! - Every peer derives the owner of a host from the apps. A host with an exact route never uses a wildcard.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::View;
use crate::api::findings::Finding;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::network::stable_number;
use crate::model::policy::HOST_NETWORK;
use crate::model::route::{AUTO, ForwardAuth, Route, RouteRefusal, RouteSettings};
use crate::model::{ClaimState, Health, Mode, ServiceSpec, Subnet};
use crate::steward::array;

/// The maximum number of tasks that one machine asks for the forward authentication of one route.
const AUTH_BACKENDS_MAX: usize = 8;

/// A route of a deployed service.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouteEntry {
    pub app: AppId,
    pub service: String,
    /// The host name or the wildcard. It is [`AUTO`] only with [`RouteRefusal::NoClusterDomain`].
    pub host: String,
    /// The route as the app states it. [`Named::stored`](crate::model::volume::Named::stored) with `app` names its
    /// secrets.
    pub route: Route,
    /// Why the route is not served. No two served routes have the same host and path, and those of one host are in one
    /// namespace.
    pub refusal: Option<RouteRefusal>,
    pub availability: Availability,
    /// The tasks that get the requests, in the order of their slots. A refused route and a redirect have none.
    pub backends: Vec<RouteBackend>,
    /// Some ready tasks of the service in the route's `forward_auth`.
    pub auth_backends: Vec<RouteBackend>,
}

/// Whether a routed service can answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Availability {
    /// It has a ready task.
    Ready,
    /// It has none, but one is starting or waits for a machine.
    Starting,
    /// It sleeps, and a request wakes it.
    Asleep,
    /// All its tasks fail their health checks.
    Unhealthy,
    /// A user has stopped it, or it has run to completion.
    Stopped,
}

impl Availability {
    /// Whether the proxy holds a request for which it has no task.
    pub fn holds_requests(self) -> bool {
        matches!(self, Self::Ready | Self::Starting | Self::Asleep)
    }

    /// The state as shown to users.
    pub fn word(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Asleep => "sleeping",
            Self::Unhealthy => "unhealthy",
            Self::Stopped => "stopped",
        }
    }
}

/// A task that gets the requests of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouteBackend {
    /// Where the task listens.
    pub address: SocketAddr,
    pub claim: ClaimId,
    pub machine: PeerId,
    /// The round trip to that machine, in ms.
    pub round_trip_ms: u64,
    pub revision: u64,
    /// The task's share of the requests, relative to the route's other backends. With 0, the task is in another
    /// site, and gets requests only while no near task takes them.
    pub weight: u32,
    /// The task's own port for the route's pass-through.
    pub passthrough_port: Option<u16>,
}

impl<'a> View<'a> {
    /// The cluster's settings for all routes.
    pub fn route_settings(&self) -> &'a RouteSettings {
        &self.brain.state().route_settings().settings
    }

    /// Whether any app has a route.
    pub fn has_routes(&self) -> bool {
        !self.brain.state().routed_apps().is_empty()
    }

    /// The routes of all namespaces, by app and service. Apps without routes cost nothing.
    pub fn routes(&self) -> Vec<RouteEntry> {
        self.brain.state().routed_apps().keys().flat_map(|app| self.routes_of(app)).collect()
    }

    /// The routes of one app.
    pub fn routes_of(&self, app: &AppId) -> Vec<RouteEntry> {
        let mut entries = Vec::new();
        let mut asked: BTreeMap<_, Vec<RouteBackend>> = BTreeMap::new();
        let services = self.brain.state().routed_apps().get(app).into_iter().flat_map(|spec| &spec.services);
        for (name, service) in services.filter(|(_, service)| !service.options().routes.is_empty()) {
            let tasks = self.ready_tasks(app, name);
            let availability =
                if tasks.is_empty() { self.unavailability(app, name, service) } else { Availability::Ready };
            let weights = self.weights((app, name, service), &tasks);
            for route in &service.options().routes {
                let (host, refusal) = self.route_verdict(app, name, route);
                let backend = |task: &(&ClaimEntry, IpAddr)| {
                    let revision = task.0.claim.revision;
                    let backend = self.backend(task, service.route_port_at(route, revision)?, &weights)?;
                    Some(RouteBackend { passthrough_port: service.passthrough_port_at(route, revision), ..backend })
                };
                let is_forwarded = refusal.is_none() && route.redirect.is_none();
                let backends = tasks.iter().filter(|_| is_forwarded).filter_map(backend).collect();
                let auth_backends = route.forward_auth.as_ref().filter(|_| refusal.is_none()).map(|auth| {
                    let found = asked.entry((&auth.app, &auth.service, auth.port));
                    found.or_insert_with(|| self.auth_backends(app, auth).unwrap_or_default()).clone()
                });
                let auth_backends = auth_backends.unwrap_or_default();
                let (app, service, route) = (app.clone(), name.clone(), route.clone());
                entries.push(RouteEntry { app, service, host, route, refusal, availability, backends, auth_backends });
            }
        }
        entries
    }

    fn backend(
        &self,
        (entry, address): &(&ClaimEntry, IpAddr),
        port: u16,
        weights: &BTreeMap<ClaimId, u32>,
    ) -> Option<RouteBackend> {
        Some(RouteBackend {
            address: SocketAddr::new(*address, entry.claim.listening_port(port)?),
            claim: entry.claim.id,
            machine: entry.owner,
            round_trip_ms: self.round_trip_ms(&entry.owner),
            revision: entry.claim.revision,
            weight: weights.get(&entry.claim.id).copied().unwrap_or(0),
            passthrough_port: None,
        })
    }

    /// The service that a route of `app` names in `forward_auth`, with its app.
    fn auth_service(&self, app: &AppId, auth: &ForwardAuth) -> Option<(&'a AppId, &'a ServiceSpec)> {
        let app = self.brain.state().app_named(&app.namespace, auth.app.as_ref().unwrap_or(&app.name))?;
        Some((app, self.brain.documents().get(app)?.spec.services.get(&auth.service)?))
    }

    /// Each machine prefers other tasks, so that all of a large service get questions.
    fn auth_backends(&self, app: &AppId, auth: &ForwardAuth) -> Option<Vec<RouteBackend>> {
        let (app, service) = self.auth_service(app, auth)?;
        let tasks = self.ready_tasks(app, &auth.service);
        let weights = self.weights((app, &auth.service, service), &tasks);
        let mut backends: Vec<_> = tasks.iter().filter_map(|task| self.backend(task, auth.port, &weights)).collect();
        if backends.len() > AUTH_BACKENDS_MAX {
            let first =
                stable_number("forward authentication", self.brain.me().hex().as_bytes()) % backends.len() as u64;
            backends.rotate_left(first as usize);
            let (weighted, spare): (Vec<_>, Vec<_>) = backends.into_iter().partition(|backend| backend.weight > 0);
            backends = weighted.into_iter().chain(spare).take(AUTH_BACKENDS_MAX).collect();
        }
        Some(backends)
    }

    /// The routes that are served, each with its host and its app. Unlike [`View::routes`], it looks at no task.
    pub fn served_routes(&self) -> Vec<(String, &'a AppId, &'a Route)> {
        let served = self.route_verdicts().filter(|(.., (_, refusal))| refusal.is_none());
        served.map(|(app, _, route, (host, _))| (host, app, route)).collect()
    }

    /// The ports of one of this machine's tasks to which proxies may have sent requests, even if its route, its service
    /// or its app has just been changed or removed.
    pub fn routed_ports(&self, claim: &ClaimId) -> Vec<u16> {
        let entry = self.brain.index().find(&self.brain.me(), claim);
        entry.map(|entry| self.brain.state().routed_ports(&entry.claim)).unwrap_or_default()
    }

    /// The routes that are not served, in one namespace or in all.
    pub(super) fn route_findings(&self, only: Option<&str>) -> Vec<Finding> {
        let visible = self.route_verdicts().filter(|(app, ..)| only.is_none_or(|only| app.namespace == only));
        let warnings = visible.filter_map(|(app, service, route, (host, refusal))| {
            let missing = route
                .basic_auth
                .as_ref()
                .filter(|secret| self.brain.index().secrets.get(&secret.stored(app)).is_none());
            let missing = missing.map(|secret| format!("its secret {} is not set", secret.of(&app.name)));
            let absent = route.forward_auth.as_ref().filter(|auth| self.auth_service(app, auth).is_none());
            let missing = missing.or(absent.map(|_| "the service in its forward_auth does not exist".into()));
            let unserved = refusal.map(|one| one.to_string()).or(missing).map(|why| format!("is not served: {why}"));
            let asked = route.forward_auth.as_ref().and_then(|auth| self.auth_service(app, auth));
            let sleeper = asked.filter(|(_, asked)| asked.autoscale.is_some_and(|policy| policy.min == 0));
            let sleeps = sleeper.map(|_| "fails whenever the service in its forward_auth sleeps; give that one min: 1");
            let problem = unserved.or(sleeps.map(String::from))?;
            let path = route.path.trim_end_matches('/');
            let text = format!("the route {host}{path} of {}.{service} {problem}", app.name);
            let finding = Finding::new(Finding::ROUTE_UNSERVED, Some(&app.namespace), format!("{host}{path}"), text);
            Some(finding.in_app(&app.name))
        });
        warnings.collect()
    }

    fn route_verdicts(&self) -> impl Iterator<Item = (&'a AppId, &'a str, &'a Route, (String, Option<RouteRefusal>))> {
        let view = *self;
        self.brain.state().routed_apps().iter().flat_map(move |(app, spec)| {
            spec.routes().map(move |(name, _, route)| (app, name, route, view.route_verdict(app, name, route)))
        })
    }

    /// The host of a deployed route, and why the route is not served.
    fn route_verdict(&self, app: &AppId, service: &str, route: &Route) -> (String, Option<RouteRefusal>) {
        let state = self.brain.state();
        let Some(host) = state.route_host(app, service, route) else {
            return (AUTO.into(), Some(RouteRefusal::NoClusterDomain));
        };
        let refusal =
            state.domain_refusal(app, route).or_else(|| match state.route_holder(&app.namespace, &host, &route.path) {
                Ok(holder) => holder
                    .filter(|one| (&one.app, one.service.as_str(), one.is_auto) != (app, service, route.host == AUTO))
                    .map(|one| RouteRefusal::PathTaken { app: one.app.name.clone(), service: one.service.clone() }),
                Err(refusal) => Some(refusal),
            });
        (host, refusal)
    }

    /// The running tasks that have passed their checks, each with its address. Those on suspect machines count only if
    /// there are no others: the proxy finds out faster than the failure detector whether they answer.
    fn ready_tasks(&self, app: &AppId, service: &str) -> Vec<(&ClaimEntry, IpAddr)> {
        let is_ready = |entry: &&ClaimEntry| entry.claim.state == ClaimState::Running && entry.claim.health.serves();
        let with_state = |state: State| -> Vec<(&ClaimEntry, IpAddr)> {
            let ready = self.routed_claims(app, service).filter(is_ready);
            let there = ready.filter(|entry| self.brain.members().state(&entry.owner) == state);
            there.filter_map(|entry| Some((entry, self.backend_address(entry)?))).collect()
        };
        Some(with_state(State::Alive)).filter(|tasks| !tasks.is_empty()).unwrap_or_else(|| with_state(State::Suspect))
    }

    /// The weight of each ready task. Together, the canaries get their share, wherever they run. Among the canaries and
    /// among the others, near tasks take the requests.
    fn weights(
        &self,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        tasks: &[(&ClaimEntry, IpAddr)],
    ) -> BTreeMap<ClaimId, u32> {
        let share = self.canary_share(app, name);
        let is_canary = |entry: &&ClaimEntry| share.is_some_and(|(revision, _)| entry.claim.revision == revision);
        let (mut canaries, mut others): (Vec<_>, Vec<_>) = tasks.iter().map(|(entry, _)| *entry).partition(is_canary);
        for group in [&mut canaries, &mut others] {
            if self.stays_near(service, group.iter().copied()) {
                group.retain(|entry| !self.is_distant(&entry.owner));
            }
        }
        let (of_canary, of_other) = match share.map(|(_, percent)| u32::from(percent.min(100))) {
            Some(percent) if !canaries.is_empty() && !others.is_empty() => {
                (percent * others.len() as u32, (100 - percent) * canaries.len() as u32)
            }
            _ => (1, 1),
        };
        let canaries = canaries.iter().map(|entry| (entry.claim.id, of_canary));
        canaries.chain(others.iter().map(|entry| (entry.claim.id, of_other))).collect()
    }

    fn routed_claims(&self, app: &AppId, service: &str) -> impl Iterator<Item = &'a ClaimEntry> + use<'a> {
        self.brain.index().slots(app, service).into_iter().flat_map(|slots| slots.values()).flatten()
    }

    /// The address at which a task listens.
    fn backend_address(&self, entry: &ClaimEntry) -> Option<IpAddr> {
        let (address, is_own) = self.task_address(entry)?;
        address.parse().ok().filter(|address| match address {
            // Two machines can choose one subnet in a partition. Its addresses then lead to the one that keeps it.
            IpAddr::V4(address) if is_own => self.brain.index().owner_of(Subnet::of(*address)) == Some(entry.owner),
            _ => self.listens_on_machine(entry) == Some(true),
        })
    }

    /// Whether a task without an address is on its machine's network, and may be. A task of an earlier revision may
    /// have no network at all, and then has no ports. A route to it would lead to any port of the machine.
    fn listens_on_machine(&self, entry: &ClaimEntry) -> Option<bool> {
        let index = self.brain.index();
        let owner = &entry.claim.network_of.map_or(Some(entry), |owner| index.find(&entry.owner, &owner))?.claim;
        let revision = self.brain.documents().get(&owner.task.app)?.revisions.get(&owner.task.service);
        let is_attached = !owner.ports.is_empty() || revision == Some(&owner.revision);
        Some(is_attached && index.namespaces.get(&owner.task.app.namespace)?.policy.allows(HOST_NETWORK))
    }

    /// Why a service has no ready task.
    fn unavailability(&self, app: &AppId, name: &str, service: &ServiceSpec) -> Availability {
        let is_finished = || {
            let Some(document) = self.brain.documents().get(app) else { return false };
            let revision = document.revisions.get(name).copied().unwrap_or_default();
            array::slots(None, service.replicas).all(|slot| self.is_finished(document, name, revision, &slot))
        };
        if service.replicas == 0 || service.may_end() && service.mode == Mode::Replicated && is_finished() {
            return Availability::Stopped;
        }
        if self.sleeps(app, name) {
            return Availability::Asleep;
        }
        let is_live = |entry: &&ClaimEntry| {
            entry.claim.state <= ClaimState::Running && self.brain.members().state(&entry.owner) <= State::Suspect
        };
        let healths: BTreeSet<Health> =
            self.routed_claims(app, name).filter(is_live).map(|entry| entry.claim.health).collect();
        if healths.into_iter().eq([Health::Unhealthy]) { Availability::Unhealthy } else { Availability::Starting }
    }
}
