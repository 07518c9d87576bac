//! Keeps the proxy's table equal to the brain's view of the routes. The proxy runs while the table has a route.

mod table;
mod users;

use std::collections::BTreeSet;
use std::sync::Arc;

use rialto_node_driver::updates::Scope;
use rialto_node_executor::Unseal;
use rialto_node_proxy::client::{Events, Proxy, Settings};
use rialto_node_proxy::table::Auth;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::view::View;
use tokio::time::{Instant, sleep_until};

use super::secrets::SecretManager;
use super::task_network::Pace;
use crate::peer::context::Context;
use users::Users;

/// Adopts the proxy of an earlier daemon, and follows the routes until `closing` is cancelled.
pub fn start(cx: &Context, settings: Settings, secrets: Arc<SecretManager>) -> (Proxy, Events) {
    let (proxy, events) = Proxy::start(settings, cx.closing.clone());
    cx.supervise(Name::Routes, (proxy.clone(), secrets), |cx, (proxy, secrets)| Box::pin(follow(cx, proxy, secrets)));
    (proxy, events)
}

async fn follow(cx: &Context, proxy: &Proxy, secrets: &SecretManager) -> Result<(), Failure> {
    let me = cx.me;
    let is_adopted = proxy.status().wait_for(|status| status.is_known).await.or_closed()?.is_running;
    // The ledger on disk may lack the last records from which the adopted proxy's table was made.
    if is_adopted {
        cx.first_contact().await?;
    }
    let mut changes = cx.handle.changes();
    let mut last_count = changes.borrow_and_update().count();
    let (mut scope, mut pace) = (Scope::Everything, Pace::full());
    // The apps whose tasks the last table needed.
    let mut routed = BTreeSet::<String>::new();
    let mut users = Users::default();
    loop {
        if scope == Scope::Everything {
            users = Users::default();
        }
        let was_routed = routed.iter().any(|app| scope.holds(app));
        let look = move |view: View<'_>| {
            let is_affected = match &scope {
                Scope::Apps(apps) => was_routed || view.has_routes_in(apps),
                Scope::Everything => true,
            };
            // A removed machine hears of no further change.
            let routes = || if view.has_departed(&me) { Vec::new() } else { view.routes() };
            is_affected.then(|| (routes(), table::without_routes(view), table::Source::of(view)))
        };
        if let Some((routes, mut table, source)) = cx.watch(look).await? {
            routed = routes.iter().flat_map(table::apps_of).collect();
            for name in routes.iter().filter_map(table::secret_of) {
                if users.knows(&name) {
                    continue;
                }
                let secret = secrets.unseal(&name).await;
                // A brain that stops must not close the route in the table that the proxy keeps.
                cx.read(|_| ()).await?;
                users.add(name, secret.map(|secret| Auth::from_secret(&secret)).unwrap_or_default());
            }
            table::add_routes(&mut table, routes, &users, source);
            proxy.set_table(table);
            if let Some(turn) = pace.next_turn(Instant::now()) {
                sleep_until(turn).await;
            }
        }
        succeeded();
        changes.changed().await.or_closed()?;
        let updates = changes.borrow_and_update();
        (scope, last_count) = (updates.since(last_count), updates.count());
    }
}
