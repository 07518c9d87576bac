//! Keeps a table within a size. The namespaces that need the most give way, and the others lose nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{Auth, Backend, Route, Table};

/// Estimates for the JSON of a route without its texts and lists, of a backend, and of a user, in bytes.
const ROUTE_BYTES: usize = 600;
const BACKEND_BYTES: usize = 200;
const USER_BYTES: usize = 48;
/// The number of backends that a route keeps while it is served.
const BACKENDS_MIN: usize = 4;
/// The number of users that a process of control protocol 1 gets, counted once for each route.
const COPIED_USERS_MAX: usize = 1 << 18;

impl Route {
    /// An estimate of its size in a message.
    fn bytes(&self) -> usize {
        let names = [&self.id, &self.namespace, &self.service, &self.host, &self.path];
        let headers = self.request_headers.iter().chain(&self.response_headers);
        let headers = headers.flat_map(|(name, value)| std::iter::once(name).chain(value));
        let of_auth = self.forward_auth.iter().flat_map(|auth| auth.headers.iter().chain([&auth.path]));
        let target = self.redirect.iter().map(|redirect| &redirect.to);
        let texts = names.into_iter().chain(&self.allow).chain(headers).chain(of_auth).chain(target);
        let backends = self.backends.len() + self.forward_auth.as_ref().map_or(0, |auth| auth.backends.len());
        let users = self.auth.as_ref().map_or(0, |auth| auth.digests.len());
        ROUTE_BYTES + texts.map(|text| text.len() + 3).sum::<usize>() + backends * BACKEND_BYTES + users * USER_BYTES
    }

    /// Keeps at most `most` backends, spread over the list. Those with a share of the requests come first.
    fn thin(&mut self, most: usize, offset: usize) {
        if self.backends.len() <= most {
            return;
        }
        if self.backends.iter().filter(|backend| backend.weight > 0).count() >= BACKENDS_MIN {
            self.backends.retain(|backend| backend.weight > 0);
        }
        let count = self.backends.len();
        let kept = most.min(count);
        self.backends = (0..kept).map(|at| self.backends[(offset + at * count / kept) % count].clone()).collect();
    }

    /// A route that answers 503 for a whole host. Without it, a wildcard would get the requests.
    fn closed(&self) -> Self {
        Self { id: self.id.clone(), namespace: self.namespace.clone(), host: self.host.clone(), ..Self::default() }
    }

    fn shared_users(&self) -> Option<&String> {
        self.auth.as_ref()?.shared.as_ref()
    }
}

impl Table {
    /// An estimate of its size in a message.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes_of(self.routes.iter())
    }

    fn bytes_of<'a>(&self, routes: impl Iterator<Item = &'a Route> + Clone) -> usize {
        let lists: BTreeSet<&String> = routes.clone().filter_map(Route::shared_users).collect();
        let users: usize = lists.into_iter().filter_map(|key| self.users.get(key)).map(|auth| auth.digests.len()).sum();
        routes.map(Route::bytes).sum::<usize>() + users * USER_BYTES
    }

    /// Reduces the table to about `budget` bytes. The routes of a namespace beyond its share first use fewer of their
    /// tasks. If that is not enough, its last hosts answer 503. Returns the namespaces with such hosts.
    pub(crate) fn fit(&mut self, budget: usize) -> Vec<String> {
        if self.bytes() <= budget {
            return Vec::new();
        }
        let mut namespaces: BTreeMap<String, Vec<Route>> = BTreeMap::new();
        for route in std::mem::take(&mut self.routes) {
            namespaces.entry(route.namespace.clone()).or_default().push(route);
        }
        let share = fair_share(namespaces.values().map(|routes| self.bytes_of(routes.iter())).collect(), budget);
        let mut cut = Vec::new();
        for (namespace, mut routes) in namespaces {
            let mut most = routes.iter().map(|route| route.backends.len()).max().unwrap_or(0);
            while most > BACKENDS_MIN && self.bytes_of(routes.iter()) > share {
                most = (most / 2).max(BACKENDS_MIN);
                routes.iter_mut().enumerate().for_each(|(at, route)| route.thin(most, at));
            }
            if self.bytes_of(routes.iter()) > share {
                routes = self.first_hosts(routes, share);
                cut.push(namespace);
            }
            self.routes.append(&mut routes);
        }
        let used: BTreeSet<&String> = self.routes.iter().filter_map(Route::shared_users).collect();
        self.users.retain(|key, _| used.contains(key));
        cut
    }

    /// Closes the hosts that do not fit. A host keeps all its routes or none, because one may guard a part of another.
    fn first_hosts(&self, routes: Vec<Route>, mut room: usize) -> Vec<Route> {
        let mut hosts: BTreeMap<String, Vec<Route>> = BTreeMap::new();
        routes.into_iter().for_each(|route| hosts.entry(route.host.clone()).or_default().push(route));
        let mut kept = Vec::new();
        for mut routes in hosts.into_values() {
            match room.checked_sub(self.bytes_of(routes.iter())) {
                Some(rest) => {
                    room = rest;
                    kept.append(&mut routes);
                }
                None => kept.push(routes[0].closed()),
            }
        }
        kept
    }

    /// This table with the tasks of a newer one. The address of an ended task may soon belong to another namespace.
    pub(crate) fn with_tasks_of(&self, newer: &Self) -> Self {
        let current: HashMap<&str, &Route> = newer.routes.iter().map(|route| (route.id.as_str(), route)).collect();
        let mut table = self.clone();
        for route in &mut table.routes {
            let found = current.get(route.id.as_str());
            route.backends = found.map(|found| found.backends.clone()).unwrap_or_default();
            route.thin(BACKENDS_MIN, 0);
            if let Some(auth) = &mut route.forward_auth {
                let tasks: Option<&Vec<Backend>> = found.and_then(|found| Some(&found.forward_auth.as_ref()?.backends));
                auth.backends = tasks.cloned().unwrap_or_default();
            }
        }
        table
    }

    /// The table for a process of control protocol 1, which knows neither shared users nor forward authentication.
    pub(crate) fn for_version_1(&self) -> Self {
        let mut table = Self { users: BTreeMap::new(), ..self.clone() };
        let mut room = COPIED_USERS_MAX;
        for route in &mut table.routes {
            let users = route.shared_users().and_then(|key| self.users.get(key));
            if let Some(users) = users.filter(|users| users.digests.len() <= room) {
                room -= users.digests.len();
                route.auth = Some(users.clone());
            }
            if route.forward_auth.is_some() {
                route.auth = Some(Auth::default());
            }
        }
        table
    }
}

/// The largest share with which all needs fit into the budget, if each gets at most that share.
fn fair_share(mut needs: Vec<usize>, mut budget: usize) -> usize {
    needs.sort_unstable();
    for (at, need) in needs.iter().enumerate() {
        let share = budget / (needs.len() - at);
        if *need > share {
            return share;
        }
        budget -= need;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::ForwardAuth;

    fn route(namespace: &str, host: &str, path: &str, tasks: u16) -> Route {
        let backends = (0..tasks).map(|port| Backend::new(([10, 0, 0, 1], port).into())).collect();
        let id = format!("{host}{path}");
        Route { id, namespace: namespace.into(), host: host.into(), path: path.into(), backends, ..Route::default() }
    }

    fn with_shop(routes: impl Iterator<Item = Route>) -> Table {
        Table { routes: routes.chain([route("shop", "shop.test", "/", 50)]).collect(), ..Table::default() }
    }

    #[test]
    fn the_estimate_covers_the_message() {
        let mut table = with_shop(std::iter::empty());
        for backend in &mut table.routes[0].backends {
            (backend.task, backend.revision) = ("f".repeat(32), u64::MAX.to_string());
            backend.source = Some([10, 208, 100, 1].into());
        }
        table.routes.extend((0..50).map(|_| route("a", "a.test", "/", 0)));
        assert!(serde_json::to_vec(&table).unwrap().len() <= table.bytes());
    }

    #[test]
    fn a_large_namespace_uses_fewer_tasks_for_each_route_and_all_of_them_in_total() {
        let mut table = with_shop((0..64).map(|at| route("large", "a.test", &format!("/{at}"), 100)));
        assert!(table.fit(200_000).is_empty() && table.bytes() <= 200_000);
        let (large, shop): (Vec<_>, Vec<_>) = table.routes.iter().partition(|route| route.namespace == "large");
        let used: BTreeSet<_> = large.iter().flat_map(|route| &route.backends).map(|one| one.address).collect();
        assert_eq!((large.len(), used.len(), shop[0].backends.len()), (64, 100, 50));
    }

    #[test]
    fn a_host_that_does_not_fit_is_closed_as_a_whole() {
        let hosts = (0..100).flat_map(|at| ["/", "/admin"].map(|path| route("large", &format!("{at}.test"), path, 1)));
        let mut table = with_shop(hosts);
        assert_eq!(table.fit(50_000), ["large"]);
        let mut served = 0;
        for at in 0..100 {
            let routes: Vec<_> = table.routes.iter().filter(|route| route.host == format!("{at}.test")).collect();
            assert!(routes.len() == 2 || routes[0].backends.is_empty() && routes[0].path.is_empty());
            served += routes.len() / 2;
        }
        assert!((10..100).contains(&served) && table.routes.last().unwrap().backends.len() == 50, "{served}");
    }

    #[test]
    fn the_last_good_table_forgets_ended_tasks() {
        let good = with_shop([route("a", "gone.test", "/", 1)].into_iter());
        let newer = Table { routes: vec![route("shop", "shop.test", "/", 2)], ..Table::default() };
        let tasks: Vec<_> = good.with_tasks_of(&newer).routes.iter().map(|route| route.backends.len()).collect();
        assert_eq!(tasks, [0, 2]);
    }

    #[test]
    fn an_older_process_keeps_its_users_and_skips_no_guard() {
        let users = Auth::from_secret(b"ada:x");
        let mut table = with_shop([route("a", "a.test", "/", 1)].into_iter());
        table.routes[0].auth = Some(Auth { digests: Vec::new(), shared: Some(users.key()) });
        table.routes[1].forward_auth = Some(ForwardAuth::default());
        table.users.insert(users.key(), users.clone());
        let guards: Vec<_> = table.for_version_1().routes.into_iter().map(|route| route.auth).collect();
        assert_eq!(guards, [Some(users), Some(Auth::default())]);
    }
}
