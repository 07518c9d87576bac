//! The table in the form that requests use: the lookup of a route, and its guards.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use ipnet::IpNet;
use sha2::{Digest, Sha256};

use super::backend::{Backend, Backends, Task};
use super::edits::Edits;
use super::gate::Gate;
use super::path::{self, Loose};
use super::response::Refusal;
use super::stats::{RouteStats, ServiceStats, Stats};
use super::sticky::{self, Cookie};
use crate::table::{self, Table};

#[derive(Default)]
pub(super) struct Routes {
    /// By name, and by `.` and the domain for a wildcard. The longest path comes first.
    hosts: HashMap<String, Vec<Arc<Route>>>,
    /// By address, name and [`Task::tls_host`].
    tasks: HashMap<(SocketAddr, String, Option<String>), Arc<Task>>,
    /// The lists of users that routes share.
    users: HashMap<String, Digests>,
    pub stats: Stats,
    pub trusted_proxies: Trusted,
    pub access_log: bool,
}

pub(super) struct Route {
    /// The route without its backends.
    pub rules: table::Route,
    pub prefix: Vec<u8>,
    loose_prefix: Vec<u8>,
    allowed: Ranges,
    digests: Digests,
    pub backends: Backends,
    pub stats: Arc<RouteStats>,
    pub service: Arc<ServiceStats>,
    /// Present if the route is sticky.
    pub cookie: Option<Cookie>,
    pub request_edits: Edits,
    pub response_edits: Edits,
    pub gate: Option<Gate>,
    /// Whether this is the route of a [`Gate`]. It has the host and the path of the route that it guards.
    is_gate: bool,
}

/// The SHA-256 digests of `user:password`.
type Digests = Arc<[[u8; 32]]>;

fn digests(auth: &table::Auth) -> Digests {
    auth.digests.iter().filter_map(|digest| STANDARD.decode(digest).ok()?.try_into().ok()).collect()
}

/// Addresses and CIDR ranges. An entry that is neither matches nothing.
#[derive(Default)]
pub(super) struct Ranges(Vec<IpNet>);

impl Ranges {
    fn new(entries: &[String]) -> Self {
        let parse = |entry: &String| entry.parse().ok().or_else(|| entry.parse::<IpAddr>().ok().map(IpNet::from));
        Self(entries.iter().filter_map(parse).collect())
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(&address))
    }
}

/// The proxies whose headers are believed. A wide range must not include the tasks of all namespaces by accident.
#[derive(Default)]
pub(super) struct Trusted {
    ranges: Ranges,
    /// The cluster's addresses within `ranges`, and the entries that name such addresses on purpose.
    cluster: Ranges,
    named: Ranges,
}

impl Trusted {
    fn new(table: &Table) -> Self {
        let (ranges, Ranges(mut cluster)) = (Ranges::new(&table.trusted_proxies), Ranges::new(&table.cluster));
        let named = ranges.0.iter().filter(|range| cluster.iter().any(|own| own.contains(*range))).copied().collect();
        cluster.retain(|own| ranges.0.iter().any(|range| range.contains(own)));
        Self { ranges, cluster: Ranges(cluster), named: Ranges(named) }
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges.contains(address) && (self.named.contains(address) || !self.cluster.contains(address))
    }
}

fn host_key(host: &str) -> String {
    host.trim_start_matches('*').trim_end_matches('.').to_ascii_lowercase()
}

impl Routes {
    /// The routes of a new table, with the counters and the tasks' health from this one.
    pub fn replaced_by(&self, table: &Table) -> Self {
        let trusted_proxies = Trusted::new(table);
        let mut new = Self { trusted_proxies, access_log: table.access_log, ..Self::default() };
        for (key, auth) in &table.users {
            new.users.insert(key.clone(), self.users.get(key).cloned().unwrap_or_else(|| digests(auth)));
        }
        for route in &table.routes {
            let compiled = new.compile(self, route.clone());
            new.hosts.entry(host_key(&route.host)).or_default().push(Arc::new(compiled));
        }
        for routes in new.hosts.values_mut() {
            routes.sort_by_key(|route| std::cmp::Reverse(route.prefix.len()));
        }
        for (_, task) in self.tasks.iter().filter(|(key, _)| !new.tasks.contains_key(key)) {
            task.is_removed.store(true, Relaxed);
        }
        new
    }

    fn compile(&mut self, old: &Self, mut rules: table::Route) -> Route {
        let service = self.stats.service(&old.stats, &rules.namespace, &rules.service);
        let gate = rules.forward_auth.as_mut().map(|auth| {
            let question = table::Route {
                namespace: rules.namespace.clone(),
                host: rules.host.clone(),
                path: rules.path.clone(),
                backends: std::mem::take(&mut auth.backends),
                ..table::Route::default()
            };
            let (stats, service) = self.stats.gate(&old.stats, &rules.id, &service);
            Gate::new(auth, Route { is_gate: true, ..self.assemble(old, question, stats, service) })
        });
        let stats = self.stats.route(&old.stats, &rules.id);
        Route { gate, ..self.assemble(old, rules, stats, service) }
    }

    fn assemble(
        &mut self,
        old: &Self,
        mut rules: table::Route,
        stats: Arc<RouteStats>,
        service: Arc<ServiceStats>,
    ) -> Route {
        let tls_host = rules.backend_tls.then(|| rules.host.clone());
        let mut backends = Backends::default();
        for table::Backend { address, task, revision, weight, timeout_ms, source, passthrough_port } in
            std::mem::take(&mut rules.backends)
        {
            let new = || Arc::new(Task::new(address, tls_host.clone()));
            let find = |key: &_| old.tasks.get(key).cloned().unwrap_or_else(new);
            backends.push(Backend {
                ticket: rules.sticky.then(|| sticky::ticket(&task)),
                task: self.tasks.entry((address, task, tls_host.clone())).or_insert_with_key(find).clone(),
                revision: service.revision(&revision),
                weight: weight.into(),
                timeout: Duration::from_millis(timeout_ms.clamp(20, 60_000)),
                source,
                passthrough_port,
            });
        }
        let users = rules.auth.as_ref().and_then(|auth| match &auth.shared {
            Some(key) => self.users.get(key).cloned(),
            None => Some(digests(auth)),
        });
        Route {
            prefix: path::prefix(&rules.path),
            loose_prefix: Loose::new(&rules.path).path,
            allowed: Ranges::new(&rules.allow),
            digests: users.unwrap_or_default(),
            backends,
            stats,
            service,
            cookie: rules.sticky.then(|| Cookie::new(&rules.service)),
            request_edits: Edits::new(&rules.request_headers),
            response_edits: Edits::new(&rules.response_headers),
            gate: None,
            is_gate: false,
            rules,
        }
    }

    /// The routes of a name, longest path first. A wildcard covers only names without a route of their own.
    pub fn of_host(&self, host: &str) -> &[Arc<Route>] {
        self.hosts.get(host).or_else(|| self.hosts.get(&host[host.find('.')?..])).map_or(&[], Vec::as_slice)
    }

    /// The route that has the place of one from an earlier table.
    pub fn current(&self, old: &Route) -> Option<&Arc<Route>> {
        let is_same = |route: &&Arc<Route>| route.prefix == old.prefix && route.rules.namespace == old.rules.namespace;
        self.hosts.get(&host_key(&old.rules.host))?.iter().find(is_same)
    }

    /// The version in this table of a route from an earlier one, unless it has guards that a request has not passed.
    pub fn successor(&self, old: &Route) -> Option<Arc<Route>> {
        let new = self.current(old)?;
        if old.is_gate {
            return new.gate.as_ref().map(|gate| gate.route.clone());
        }
        let has_passed_gate = new.gate.is_none() || new.rules.forward_auth == old.rules.forward_auth;
        has_passed_gate.then(|| new.clone()).filter(|new| {
            !new.is_guarded() || (&new.rules.allow, &new.rules.auth) == (&old.rules.allow, &old.rules.auth)
        })
    }

    /// Applies the guards of the chosen route, and of every other route under which a backend could place the path.
    /// Returns those of the routes whose gate the request must still pass. The chosen route comes last.
    pub fn admit(
        &self,
        chosen: &Arc<Route>,
        host: &str,
        path: &str,
        client: IpAddr,
        headers: &HeaderMap,
    ) -> Result<Vec<Arc<Route>>, Refusal> {
        chosen.admit(client, headers)?;
        let is_other_guard =
            |route: &Arc<Route>| !Arc::ptr_eq(route, chosen) && (route.is_guarded() || route.gate.is_some());
        let mut gated = Vec::new();
        let loose = LazyCell::new(|| Loose::new(path));
        for route in self.of_host(host) {
            if is_other_guard(route) && (loose.climbs || path::is_under(&loose.path, &route.loose_prefix)) {
                route.admit(client, headers)?;
                gated.extend(route.gate.as_ref().map(|_| route.clone()));
            }
            // No reading of the path reaches the routes after this one.
            if route.prefix.is_empty() || (path::is_under(path.as_bytes(), &route.prefix) && !loose.climbs) {
                break;
            }
        }
        gated.extend(chosen.gate.as_ref().map(|_| chosen.clone()));
        Ok(gated)
    }
}

impl Route {
    fn is_guarded(&self) -> bool {
        !self.rules.allow.is_empty() || self.rules.auth.is_some()
    }

    pub fn allows(&self, client: IpAddr) -> bool {
        self.rules.allow.is_empty() || self.allowed.contains(client)
    }

    fn admit(&self, client: IpAddr, headers: &HeaderMap) -> Result<(), Refusal> {
        if !self.allows(client) {
            return Err(Refusal::FORBIDDEN);
        }
        match &self.rules.auth {
            None => Ok(()),
            Some(_) if self.digests.is_empty() => Err(Refusal::NO_USERS),
            Some(_) => self.knows_user(headers).filter(|&knows| knows).map(drop).ok_or(Refusal::UNAUTHORIZED),
        }
    }

    fn knows_user(&self, headers: &HeaderMap) -> Option<bool> {
        let mut values = headers.get_all(AUTHORIZATION).iter();
        // A backend could believe the user in a second header.
        let (Some(value), None) = (values.next(), values.next()) else { return None };
        let (scheme, credentials) = value.to_str().ok()?.split_once(' ')?;
        let given = Sha256::digest(STANDARD.decode(credentials.trim()).ok()?);
        // Every byte of every digest is compared, so the time reveals nothing.
        let difference = |known: &[u8; 32]| known.iter().zip(&given).fold(0, |sum, (a, b)| sum | (a ^ b));
        let is_known =
            self.digests.iter().fold(false, |found, known| found | (std::hint::black_box(difference(known)) == 0));
        Some(is_known && scheme.eq_ignore_ascii_case("basic"))
    }

    /// The longest silence in a body or a tunnel.
    pub fn idle_timeout(&self, default: Option<Duration>) -> Option<Duration> {
        timeout(self.rules.idle_timeout_ms, default)
    }

    /// The wait for a response's head.
    pub fn response_timeout(&self, default: Option<Duration>) -> Option<Duration> {
        timeout(self.rules.response_timeout_ms, default)
    }
}

fn timeout(millis: Option<u64>, default: Option<Duration>) -> Option<Duration> {
    millis.map_or(default, |millis| (millis > 0).then(|| Duration::from_millis(millis)))
}
