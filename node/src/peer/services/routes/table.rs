//! Converts the view of the routes into the proxy's table.

use std::collections::BTreeMap;

use rialto_node_proxy::table::{Auth, Backend, Redirect, Route, Table};
use rialto_protocol::base::time::wait_ms;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::view::proxies::service_key;
use rialto_protocol::view::{RouteBackend, RouteEntry, View};

/// The round trips without an acknowledgement after which a task's machine counts as dead, and the limit on them in ms.
const SILENT_ROUND_TRIPS: u64 = 8;
const SILENT_MS_MAX: u64 = 5_000;

/// The qualified name of a route's app.
pub(super) fn app_of(entry: &RouteEntry) -> String {
    qualify(&entry.app.namespace, &entry.app.name)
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

/// `users` has the content of each secret. A route whose secret is missing admits nobody.
pub(super) fn routes(entries: Vec<RouteEntry>, users: &BTreeMap<String, Auth>) -> Vec<Route> {
    entries.into_iter().filter(|entry| entry.refusal.is_none()).map(|entry| route(entry, users)).collect()
}

fn route(entry: RouteEntry, users: &BTreeMap<String, Auth>) -> Route {
    let mut route = Route::default();
    route.id = entry.id();
    route.service = service_key(&entry.app, &entry.service);
    route.auth = secret_of(&entry).map(|name| users.get(&name).cloned().unwrap_or_default());
    route.backends = entry.backends.iter().map(backend).collect();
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
    route
}

fn backend(task: &RouteBackend) -> Backend {
    let mut backend = Backend::new(task.address);
    (backend.task, backend.revision, backend.weight) = (task.claim.hex(), task.revision.to_string(), task.weight);
    backend.timeout_ms = wait_ms(backend.timeout_ms, SILENT_ROUND_TRIPS, task.round_trip_ms).min(SILENT_MS_MAX);
    backend
}
