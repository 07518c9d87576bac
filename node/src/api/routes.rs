//! The route table. The router is built from it, so every route states who may call it.

use axum::Router;
use axum::handler::Handler;
use axum::http::Method;
use axum::middleware::from_fn_with_state;
use axum::routing::{self, MethodRouter};
use rialto_protocol::model::access::Role;

use super::http::authorize::{Access, Rule, Rules};
use super::{Shared, apps, cluster, dependents, images, locks, namespaces, secrets, tasks, tokens, usage, volumes};

/// Needs no credentials.
const PUBLIC: Access = Access::Public;
/// Open to every authenticated caller. The response must reveal nothing about other namespaces.
const ANY_USER: Access = Access::AnyNamespace(Role::Viewer);
/// Reads from the request's namespace.
const VIEWER: Access = Access::Namespace(Role::Viewer);
/// Changes something in the request's namespace, or enters a task or a volume.
const DEPLOYER: Access = Access::Namespace(Role::Deployer);
/// Open to the admins of any namespace. The handler must confine the request to their namespaces.
const ANY_ADMIN: Access = Access::AnyNamespace(Role::Admin);
/// Open to cluster administrators only.
const CLUSTER: Access = Access::Cluster;

/// Returns all routes. Each also needs a row in the access test, `node/tests/peer/api/access.rs`.
fn table() -> Vec<Route> {
    vec![
        // The cluster and its machines
        get("/v1/healthz", PUBLIC, cluster::machines::healthz).for_peers(),
        get("/v1/tls", PUBLIC, cluster::tls::info),
        get("/v1/version", ANY_USER, cluster::machines::version),
        get("/v1/status", ANY_USER, cluster::machines::status),
        get("/v1/events", VIEWER, cluster::events::list),
        get("/v1/machines", ANY_USER, cluster::machines::list),
        post("/v1/machines/unfreeze", CLUSTER, cluster::machines::unfreeze),
        delete("/v1/machines/{machine}", CLUSTER, cluster::machines::remove),
        post("/v1/machines/{machine}/drain", CLUSTER, cluster::machines::drain).for_peers(),
        post("/v1/machines/{machine}/undrain", CLUSTER, cluster::machines::undrain).for_peers(),
        post("/v1/machines/{machine}/confirm", CLUSTER, cluster::hardware::confirm).for_peers(),
        post("/v1/machines/{machine}/declare-off", CLUSTER, super::hard_limits::declare_off),
        get("/v1/invitations", CLUSTER, cluster::invitations::list),
        post("/v1/invitations", CLUSTER, cluster::invitations::create),
        delete("/v1/invitations/{invitation}", CLUSTER, cluster::invitations::revoke),
        get("/v1/rebalance", CLUSTER, cluster::rebalance::plan),
        post("/v1/rebalance", CLUSTER, cluster::rebalance::begin),
        get("/v1/ledger", CLUSTER, apps::explain::ledger),
        post("/v1/backup", CLUSTER, cluster::backup::create),
        get("/v1/backup/position", CLUSTER, cluster::backup::position).for_peers(),
        get("/v1/backup/locks", CLUSTER, cluster::backup::locks).for_peers(),
        get("/v1/doctor", CLUSTER, cluster::doctor::examine),
        get("/metrics", CLUSTER, cluster::metrics::metrics),
        // Users
        get("/v1/whoami", ANY_USER, tokens::whoami),
        get("/v1/tokens", ANY_ADMIN, tokens::list),
        post("/v1/tokens", ANY_ADMIN, tokens::create),
        delete("/v1/tokens/{token}", ANY_ADMIN, tokens::revoke),
        // Namespaces
        get("/v1/namespaces", ANY_USER, namespaces::list),
        post("/v1/namespaces", CLUSTER, namespaces::create),
        get("/v1/namespaces/{name}", ANY_USER, namespaces::one),
        patch("/v1/namespaces/{name}", CLUSTER, namespaces::change),
        delete("/v1/namespaces/{name}", CLUSTER, namespaces::remove),
        get("/v1/namespaces/{name}/rights", CLUSTER, super::hard_limits::rights),
        // Apps
        get("/v1/apps", VIEWER, apps::list),
        get("/v1/apps/{app}", VIEWER, apps::one),
        put("/v1/apps/{app}", DEPLOYER, apps::deploy),
        delete("/v1/apps/{app}", DEPLOYER, apps::remove),
        post("/v1/apps/{app}/images", DEPLOYER, apps::resolve::resolve),
        post("/v1/apps/{app}/scale", DEPLOYER, apps::scale),
        post("/v1/apps/{app}/restart", DEPLOYER, apps::restart),
        get("/v1/apps/{app}/wait", VIEWER, apps::wait),
        get("/v1/apps/{app}/history", VIEWER, apps::history),
        get("/v1/apps/{app}/secrets", VIEWER, secrets::outdated),
        post("/v1/apps/{app}/rollback", DEPLOYER, apps::rollback),
        get("/v1/apps/{app}/rollout", VIEWER, apps::rollouts::list),
        post("/v1/apps/{app}/rollout", DEPLOYER, apps::rollouts::order),
        get("/v1/apps/{app}/events", VIEWER, apps::events::list),
        post("/v1/apps/{app}/run", DEPLOYER, apps::rollouts::run),
        post("/v1/runs", DEPLOYER, apps::runs::run),
        get("/v1/explain/{name}", VIEWER, apps::explain::explain).for_peers(),
        get("/v1/dependents", VIEWER, dependents::list),
        // Tasks
        get("/v1/tasks", VIEWER, tasks::list),
        get("/v1/tasks/{task}", VIEWER, tasks::one),
        post("/v1/tasks/{task}/restart", DEPLOYER, tasks::restart::restart).for_peers(),
        get("/v1/tasks/{task}/exec", DEPLOYER, tasks::sessions::exec).for_peers(),
        get("/v1/tasks/{task}/copy", DEPLOYER, tasks::sessions::copy).for_peers(),
        get("/v1/tasks/{task}/attach", DEPLOYER, tasks::sessions::attach).for_peers(),
        get("/v1/logs/{name}", VIEWER, tasks::logs::read).for_peers(),
        get("/v1/stats", VIEWER, tasks::stats::read).for_peers(),
        get("/v1/usage", ANY_USER, usage::read),
        post("/v1/usage/measure", CLUSTER, usage::measure).for_peers(),
        // Images and registries
        get("/v1/images", VIEWER, images::list),
        post("/v1/images", DEPLOYER, images::import),
        get("/v1/images/{name}", VIEWER, images::inspect::inspect).for_peers(),
        delete("/v1/images/{name}", DEPLOYER, images::pulls::remove).for_peers(),
        post("/v1/images/{name}/pull", DEPLOYER, images::pulls::pull),
        get("/v1/pulls", VIEWER, images::pull_progress::list).for_peers(),
        get("/v1/images/{name}/manifest", CLUSTER, images::manifest).for_peers(),
        post("/v1/blobs/gc", CLUSTER, images::pulls::collect).for_peers(),
        get("/v1/blobs/{digest}", CLUSTER, images::blob).for_peers(),
        post("/v1/blobs/{digest}/turn", CLUSTER, images::turn).for_peers(),
        post("/v1/registries/gate", CLUSTER, images::gate::decide).for_peers(),
        get("/v1/logins", VIEWER, images::logins::list),
        put("/v1/logins/{registry}", DEPLOYER, images::logins::set),
        delete("/v1/logins/{registry}", DEPLOYER, images::logins::remove),
        // Volumes
        get("/v1/volumes", VIEWER, volumes::list),
        post("/v1/volumes", DEPLOYER, volumes::make).for_peers(),
        get("/v1/volumes/{name}", VIEWER, volumes::one).for_peers(),
        delete("/v1/volumes/{name}", DEPLOYER, volumes::remove).for_peers(),
        post("/v1/volumes/{name}/release", DEPLOYER, volumes::release),
        get("/v1/volumes/{name}/copy", DEPLOYER, volumes::copy).for_peers(),
        // Secrets. A comparison confirms a guessed value, so a viewer may not make one.
        get("/v1/secrets", VIEWER, secrets::list),
        put("/v1/secrets/{name}", DEPLOYER, secrets::set),
        delete("/v1/secrets/{name}", DEPLOYER, secrets::remove),
        post("/v1/secrets/{name}/compare", DEPLOYER, secrets::compare),
        // Locks
        get("/v1/locks", ANY_USER, locks::status),
        post("/v1/locks/force-new-group", CLUSTER, locks::force),
        post("/v1/locks/sessions", DEPLOYER, locks::sessions::grant).at_voter(),
        delete("/v1/locks/sessions/{session}", DEPLOYER, locks::sessions::end).at_voter(),
        post("/v1/locks/sessions/{session}/renew", DEPLOYER, locks::sessions::renew).at_voter(),
        get("/v1/locks/queues", VIEWER, locks::queues::list).at_voter(),
        get("/v1/locks/queues/{name}", VIEWER, locks::queues::one).at_voter(),
        post("/v1/locks/queues/{name}", DEPLOYER, locks::queues::wait).at_voter(),
        delete("/v1/locks/queues/{name}", DEPLOYER, locks::queues::end).at_voter(),
    ]
}

/// One method of one path.
struct Route {
    method: Method,
    path: &'static str,
    rule: Rule,
    is_at_voter: bool,
    handler: MethodRouter<Shared>,
}

impl Route {
    fn new(method: Method, path: &'static str, access: Access, handler: MethodRouter<Shared>) -> Self {
        Self { method, path, rule: Rule { access, is_for_peers: false }, is_at_voter: false, handler }
    }

    /// Opens the route to other peers, which forward requests to it.
    fn for_peers(mut self) -> Self {
        self.rule.is_for_peers = true;
        self
    }

    /// Serves the route on a voter of the lock group. Other peers forward it there.
    fn at_voter(self) -> Self {
        Self { is_at_voter: true, ..self.for_peers() }
    }
}

fn get<T: 'static>(path: &'static str, access: Access, handler: impl Handler<T, Shared>) -> Route {
    Route::new(Method::GET, path, access, routing::get(handler))
}

fn post<T: 'static>(path: &'static str, access: Access, handler: impl Handler<T, Shared>) -> Route {
    Route::new(Method::POST, path, access, routing::post(handler))
}

fn put<T: 'static>(path: &'static str, access: Access, handler: impl Handler<T, Shared>) -> Route {
    Route::new(Method::PUT, path, access, routing::put(handler))
}

fn patch<T: 'static>(path: &'static str, access: Access, handler: impl Handler<T, Shared>) -> Route {
    Route::new(Method::PATCH, path, access, routing::patch(handler))
}

fn delete<T: 'static>(path: &'static str, access: Access, handler: impl Handler<T, Shared>) -> Route {
    Route::new(Method::DELETE, path, access, routing::delete(handler))
}

/// Returns the router of all routes, and the rules that the authorization middleware must apply to it.
pub(super) fn build(api: &Shared) -> (Router<Shared>, Rules) {
    let (mut router, mut rules) = (Router::new(), Rules::default());
    for Route { method, path, rule, is_at_voter, mut handler } in table() {
        if is_at_voter {
            handler = handler.route_layer(from_fn_with_state(api.clone(), locks::proxy::proxy_to_voter));
        }
        router = router.route(path, handler);
        rules.insert(method, path, rule);
    }
    (router, rules)
}

/// Lists the method and the path pattern of every route.
pub fn routes() -> Vec<(Method, &'static str)> {
    table().into_iter().map(|route| (route.method, route.path)).collect()
}
