//! The router and the OpenAPI description are built from one `table`, whose rows `route` defines.
//!
//! # Invariants
//!
//! - One middleware checks each request against its row. A handler forwards through `Shared`, which names the caller.

mod app_backups;
mod audit;
mod findings;
mod forecast;
mod forwarding;
mod history;
mod lock_values;
mod logs;
mod machine_pools;
mod notify;
mod outputs;
mod route;
mod routing;
mod sign_on;
mod sources;
mod table;
mod upgrade;
mod usage;

use axum::Router;
use axum::http::Method;
use axum::middleware::from_fn_with_state;

use super::confined_runs::{Lookup, fetch_first};
use super::http::authorize::Rules;
use super::http::membership;
use super::{Shared, locks};
pub(super) use route::Route;
pub(super) use table::sections;

fn all() -> impl Iterator<Item = Route> {
    sections().into_iter().flat_map(|section| section.routes)
}

/// Returns the router of all routes, and the rules that the authorization middleware must apply to it.
pub(super) fn build(api: &Shared) -> (Router<Shared>, Rules) {
    let (mut router, mut rules) = (Router::new(), Rules::default());
    for Route { method, path, rule, is_at_voter, mut handler, .. } in all() {
        if is_at_voter {
            handler = handler.route_layer(from_fn_with_state(api.clone(), locks::proxy::proxy_to_voter));
        }
        if let Some(lookup) = Lookup::of(&method, path) {
            handler = handler.route_layer(from_fn_with_state((api.clone(), lookup), fetch_first));
        }
        if membership::is_needed_for(&method, path) {
            handler = handler.route_layer(from_fn_with_state(api.clone(), membership::guard));
        }
        router = router.route(path, handler);
        rules.insert(method, path, rule);
    }
    (router, rules)
}

/// Lists the method and the path pattern of every route.
pub fn routes() -> Vec<(Method, &'static str)> {
    all().map(|route| (route.method, route.path)).collect()
}
