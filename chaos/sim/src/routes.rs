//! The phase of routes: two namespaces compete for the same hosts during partitions, restarts and jumps of clocks.
//! Afterwards all peers must serve the same routes, and no request may reach a task of another namespace.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use std::collections::BTreeMap;

use rialto_protocol::Input;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::namespace::Namespace;
use rialto_protocol::model::policy::Policy;
use rialto_protocol::model::route::{AUTO, Route, RouteRefusal, RouteSettingsChange};
use rialto_protocol::model::{ServiceSpec, TaskSpec};
use rialto_protocol::view::{RouteBackend, RouteEntry};

use crate::injected_bug::InjectedBug;
use crate::invariants::settles::look;
use crate::invariants::{ROUTES, Violation};
use crate::oracle::AppEdit;
use crate::phase::{IGNORED, Phase, app_of, run_alone};
use crate::rng::SimRng;
use crate::tenants::scoped;
use crate::test_cluster::service;
use crate::world::World;

const NAMESPACES: [&str; 2] = ["east", "west"];
const APPS: [&str; 2] = ["shop", "blog"];
/// The last one is the automatic name of a service in `east`.
const HOSTS: [&str; 5] = ["a.test", "b.test", "*.test", AUTO, "main-shop-east.test"];
/// The share of the seeds that end with this phase.
const SHARE: f64 = 0.25;
/// The time in which the peers must agree after the last fault, in ms.
const AGREE_MS: u64 = 90_000;

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, |_| (), |world, seed| exercise(world, seed, false))
}

/// Like [`run`], with peers that serve a route although its host belongs to another namespace.
pub fn run_without_owners(seed: u64) -> Vec<Violation> {
    run_alone(seed, None, false, |_| (), |world, seed| exercise(world, seed, true))
}

/// The request that creates a namespace whose routes may use these domains, or that changes them.
pub fn set_domains(name: &str, domains: &[&str]) -> Request {
    let mut namespace = Namespace::new(name);
    namespace.policy = Policy::unrestricted();
    namespace.policy.domains = Some(domains.iter().map(ToString::to_string).collect());
    Request::SetNamespace(namespace)
}

/// A service with one route for each host and path.
pub fn routed(replicas: u32, port: u16, addresses: &[(&str, &str)]) -> ServiceSpec {
    let mut service = service(replicas, 1);
    let mut options = service.options().clone();
    for (host, path) in addresses {
        let mut route = Route::new(*host);
        (route.path, route.port) = (path.to_string(), Some(port));
        options.routes.push(route);
    }
    service.set_options(options);
    service
}

/// Adds fields in JSON to each route of a service.
pub fn with_route_keys(mut service: ServiceSpec, fields: &str) -> ServiceSpec {
    let mut options = service.options().clone();
    for route in &mut options.routes {
        let stated = serde_json::json!(route).to_string();
        *route = serde_json::from_str(&format!("{{{fields},{}", &stated[1..])).expect("the fields of a route");
    }
    service.set_options(options);
    service
}

impl World {
    /// Runs the phase on a settled cluster, if the seed has it.
    pub(crate) fn exercise_routes(&mut self, seed: u64) {
        if self.promises.is_kept() && SimRng::new(seed, "has routes").chance(SHARE) {
            exercise(self, seed, false);
        }
    }

    /// Sets the cluster domain at a machine.
    pub fn set_cluster_domain(&mut self, machine: usize, domain: &str) {
        let mut change = RouteSettingsChange::default();
        change.domain = Some(domain.into());
        self.submit(machine, IGNORED, ClientRequest::RouteSettings { user: "trial".into(), change });
    }
}

fn exercise(world: &mut World, seed: u64, ignores_owners: bool) -> bool {
    let mut phase = Phase::new(world, SimRng::new(seed, "routes"), ());
    let Some(&first) = phase.machines.first() else { return false };
    NAMESPACES.into_iter().for_each(|name| phase.send(first, set_domains(name, &["test"])));
    phase.world.set_cluster_domain(first, "test");
    phase.allow(1_000);
    phase.split();
    phase.repeat(24, 150, step);
    phase.end_faults();
    for machine in phase.machines.clone().into_iter().filter(|_| ignores_owners) {
        phase.world.tell(machine, Input::IgnoreHostOwners);
    }
    phase.allow(3_000);
    if !phase.wait(AGREE_MS, |phase| fault(phase.world, &phase.machines).is_none())
        && let Some(text) = fault(phase.world, &phase.machines)
    {
        phase.world.promises.broken(ROUTES, phase.world.now_ms(), text);
    }
    true
}

fn step(phase: &mut Phase<'_, ()>) {
    let (at, rng) = (phase.any_machine(), &mut phase.rng);
    let (namespace, app) = (NAMESPACES[rng.below(2) as usize], APPS[rng.below(2) as usize]);
    let edit = match rng.below(20) {
        0..12 => {
            let address = (HOSTS[rng.below(HOSTS.len() as u64) as usize], ["/", "/api"][rng.below(2) as usize]);
            let mut main = routed(rng.between(1, 2) as u32, 8_000 + rng.below(2) as u16, &[address]);
            if rng.chance(0.3) {
                main = with_route_keys(
                    main,
                    &format!(r#""forward_auth":{{"app":"{}","service":"main","port":9000,"path":"/"}}"#, APPS[0]),
                );
            }
            main.environment.insert("REVISION".into(), rng.below(2).to_string());
            AppEdit::Deploy(app_of(main))
        }
        12 => AppEdit::Scale { service: "main".into(), replicas: rng.below(2) as u32 },
        13 => AppEdit::Remove,
        14 => {
            let domain = ["test", "a.test"][rng.below(2) as usize];
            return phase.send(at, set_domains(namespace, &[domain]));
        }
        15 | 16 => return phase.split(),
        17 => return phase.world.network.mend_all(),
        18 => {
            phase.crash(at, false);
            return phase.world.start(at);
        }
        _ => {
            phase.world.machines[at].wall_offset_ms += rng.between(0, 4_000) as i64 - 2_000;
            return;
        }
    };
    let change = ChangeId(rng.bytes());
    phase.send(at, scoped(namespace, edit.request(change, app)));
}

/// A peer's routes without what depends on its location.
fn common_routes(world: &World, at: usize) -> Option<Vec<RouteEntry>> {
    let mut routes = look(world, at)?.routes();
    for backend in routes.iter_mut().flat_map(|entry| entry.backends.iter_mut().chain(&mut entry.auth_backends)) {
        backend.round_trip_ms = 0;
        if world.spans_sites() {
            backend.weight = 0;
        }
    }
    Some(routes)
}

/// Describes a difference between the peers' routes, or a request that would go astray.
fn fault(world: &World, machines: &[usize]) -> Option<String> {
    let mut tables = machines.iter().filter_map(|at| Some((*at, common_routes(world, *at)?)));
    let (first, routes) = tables.next()?;
    if let Some((other, theirs)) = tables.find(|(_, theirs)| *theirs != routes) {
        return Some(format!("m{first} has the routes {routes:?}, and m{other} has {theirs:?}"));
    }
    let (mut owners, mut holders) = (BTreeMap::new(), BTreeMap::new());
    for entry in routes.iter().filter(|entry| entry.refusal.is_none()) {
        let RouteEntry { app, host, route, .. } = entry;
        if let Some(other) = owners.insert(host, &app.namespace).filter(|other| **other != app.namespace) {
            return Some(format!("{host} is served for the namespaces {other} and {}", app.namespace));
        }
        if let Some(other) = holders.insert((host, &route.path), app) {
            return Some(format!("{host}{} leads to both {other} and {app}", route.path));
        }
        let containers = world.machines.iter().flat_map(|machine| machine.executor.live.values());
        let is_among = |backends: &[RouteBackend], task: &TaskSpec| {
            backends.iter().any(|backend| task.address.is_some_and(|address| backend.address.ip() == address))
        };
        let asked = route.forward_auth.as_ref().and_then(|auth| auth.app.as_ref());
        let mut strangers = containers.filter(|one| {
            let of = &one.spec.task.app;
            let is_asked = of.namespace == app.namespace && Some(&of.name) == asked;
            is_among(&entry.backends, &one.spec) && of != app || is_among(&entry.auth_backends, &one.spec) && !is_asked
        });
        if let Some(stranger) = strangers.next() {
            return Some(format!("a request for {host} of {app} can reach {}", stranger.spec.task));
        }
    }
    let is_unserved =
        |entry: &&RouteEntry| entry.refusal == Some(RouteRefusal::HostTaken) && !owners.contains_key(&entry.host);
    routes.iter().find(is_unserved).map(|entry| format!("{} is taken, but nobody serves it", entry.host))
}
