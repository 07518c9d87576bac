//! Converts the view of the routes into the proxy's table.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use rialto_node_proxy::table::{Backend, ForwardAuth, Redirect, Route, Table};
use rialto_protocol::base::time::wait_ms;
use rialto_protocol::model::Ranges;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::view::proxies::service_key;
use rialto_protocol::view::{RouteBackend, RouteEntry, View};

use super::users::Users;

/// The round trips without an acknowledgement after which a task's machine counts as dead, and the limit on them in ms.
const SILENT_ROUND_TRIPS: u64 = 8;
const SILENT_MS_MAX: u64 = 5_000;

/// The qualified names of the apps whose tasks a route needs.
pub(super) fn apps_of(entry: &RouteEntry) -> impl Iterator<Item = String> {
    let asked = entry.route.forward_auth.as_ref().and_then(|auth| auth.app.as_ref());
    std::iter::once(&entry.app.name).chain(asked).map(|name| qualify(&entry.app.namespace, name))
}

/// The stored name of the secret for a route's basic authentication.
pub(super) fn secret_of(entry: &RouteEntry) -> Option<String> {
    Some(entry.route.basic_auth.as_ref()?.stored(&entry.app))
}

/// A table with the cluster's settings.
pub(super) fn without_routes(view: View<'_>) -> Table {
    let (mut table, settings) = (Table::default(), view.route_settings());
    (table.trusted_proxies, table.access_log) = (settings.trusted_proxies.clone(), settings.access_log);
    if !table.trusted_proxies.is_empty() {
        // A task reaches another machine's proxy from an address of its own machine.
        let machines = view.network_machines();
        table
            .cluster
            .extend(machines.ranges().iter().flat_map(|ranges| ranges.blocks()).map(|block| block.to_string()));
        table
            .cluster
            .extend(machines.addresses.values().flatten().filter(|ip| !ip.is_loopback()).map(ToString::to_string));
    }
    table
}

/// The address from which this machine's proxy connects to the tasks in the ranges. Tasks trust those ranges.
#[derive(Clone, Copy)]
pub(super) struct Source(Option<(Ranges, Ipv4Addr)>);

impl Source {
    pub(super) fn of(view: View<'_>) -> Self {
        let machines = if view.has_routes() { view.network_machines() } else { Default::default() };
        Self(machines.ranges().zip(machines.own.map(|(_, subnet)| subnet.gateway())))
    }

    fn towards(self, task: IpAddr) -> Option<Ipv4Addr> {
        let (ranges, gateway) = self.0?;
        matches!(task, IpAddr::V4(task) if ranges.contains(task)).then_some(gateway)
    }
}

/// Adds the served routes and their users. A route whose secret is missing admits nobody.
pub(super) fn add_routes(table: &mut Table, entries: Vec<RouteEntry>, users: &Users, source: Source) {
    for entry in entries.into_iter().filter(|entry| entry.refusal.is_none()) {
        let auth = secret_of(&entry).map(|name| users.share(&name, table));
        let mut route = route(entry, source);
        route.auth = auth;
        table.routes.push(route);
    }
}

fn route(entry: RouteEntry, source: Source) -> Route {
    let backends = |tasks: &[RouteBackend]| tasks.iter().map(|task| backend(task, source)).collect();
    let mut route = Route::default();
    route.id = entry.id();
    route.service = service_key(&entry.app, &entry.service);
    route.backends = backends(&entry.backends);
    route.hold = entry.availability.holds_requests();
    let stated = entry.route;
    (route.namespace, route.host, route.path) = (entry.app.namespace, entry.host, stated.path);
    (route.strip_prefix, route.plain_http, route.h2c) = (stated.strip_prefix, stated.plain_http, stated.h2c);
    (route.max_body, route.allow) = (stated.max_body_bytes, stated.allow);
    (route.response_timeout_ms, route.idle_timeout_ms) = (stated.response_timeout_ms, stated.idle_timeout_ms);
    route.redirect = stated.redirect.map(|stated| {
        let mut redirect = Redirect::default();
        (redirect.to, redirect.keep_path, redirect.status) = (stated.to, stated.keep_path, stated.status);
        redirect
    });
    (route.sticky, route.compress, route.backend_tls) = (stated.sticky, stated.compress, stated.https);
    route.request_headers = headers(stated.request_headers);
    route.response_headers = headers(stated.response_headers);
    route.forward_auth = stated.forward_auth.map(|stated| {
        let mut auth = ForwardAuth::default();
        (auth.backends, auth.path, auth.headers) = (backends(&entry.auth_backends), stated.path, stated.headers);
        auth
    });
    route.passthrough_port = stated.passthrough.map(|stated| stated.port);
    route.passthrough_proxy_protocol = stated.passthrough.is_some_and(|stated| stated.proxy_protocol);
    route
}

fn headers(stated: BTreeMap<String, String>) -> BTreeMap<String, Option<String>> {
    stated.into_iter().map(|(name, value)| (name, Some(value).filter(|value| !value.is_empty()))).collect()
}

fn backend(task: &RouteBackend, source: Source) -> Backend {
    let mut backend = Backend::new(task.address);
    backend.passthrough_port = task.passthrough_port;
    backend.source = source.towards(task.address.ip());
    (backend.task, backend.revision, backend.weight) = (task.claim.hex(), task.revision.to_string(), task.weight);
    backend.timeout_ms = wait_ms(backend.timeout_ms, SILENT_ROUND_TRIPS, task.round_trip_ms).min(SILENT_MS_MAX);
    backend
}
