//! Keeps the proxy's table equal to the brain's view of the routes. The proxy runs while the table has a route.

mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background;
use rialto_node_driver::handle::Handle;
use rialto_node_driver::updates::Scope;
use rialto_node_executor::Unseal;
use rialto_node_proxy::client::{Events, Proxy, Settings};
use rialto_node_proxy::table::Auth;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::{Brain, Now};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::secrets::SecretManager;
use super::task_network::Pace;

/// The interval at which a restarted peer checks for its first contact, and the time for the records that follow it.
const CONTACT_POLL: Duration = Duration::from_millis(100);

/// Adopts the proxy of an earlier daemon, and follows the routes until `closing` is cancelled.
pub fn start(
    settings: Settings,
    me: PeerId,
    handle: &Handle,
    secrets: &Arc<SecretManager>,
    closing: &CancellationToken,
) -> (Proxy, Events) {
    let (proxy, events) = Proxy::start(settings, closing.clone());
    background::spawn(closing.clone().run_until_cancelled_owned(follow(
        proxy.clone(),
        me,
        handle.clone(),
        secrets.clone(),
    )));
    (proxy, events)
}

/// Returns when the brain has stopped.
async fn follow(proxy: Proxy, me: PeerId, handle: Handle, secrets: Arc<SecretManager>) -> Option<()> {
    let is_adopted = proxy.status().wait_for(|status| status.is_known).await.ok()?.is_running;
    // The ledger on disk may lack the last records from which the adopted proxy's table was made.
    let mut is_behind = is_adopted;
    while is_behind {
        is_behind = handle.read(|brain, now| brain.view(now).awaits_first_contact()).await?;
        sleep(CONTACT_POLL).await;
    }
    let mut changes = handle.changes();
    let mut last_count = changes.borrow_and_update().count();
    let (mut scope, mut pace) = (Scope::Everything, Pace::full());
    // The apps that had routes, and the users in each secret of basic authentication.
    let (mut routed, mut users) = (Vec::<String>::new(), BTreeMap::<String, Auth>::new());
    loop {
        if scope == Scope::Everything {
            users.clear();
        }
        let was_routed = routed.iter().any(|app| scope.holds(app));
        let look = move |brain: &Brain, now: Now| {
            let view = brain.view(now);
            let is_affected = match &scope {
                Scope::Apps(apps) => was_routed || view.has_routes_in(apps),
                Scope::Everything => true,
            };
            // A removed machine hears of no further change.
            let routes = || if view.has_departed(&me) { Vec::new() } else { view.routes() };
            is_affected.then(|| (routes(), table::without_routes(view)))
        };
        if let Some((routes, mut table)) = handle.watch(look).await? {
            routed = routes.iter().map(table::app_of).collect();
            for name in routes.iter().filter_map(table::secret_of) {
                if users.contains_key(&name) {
                    continue;
                }
                let secret = secrets.unseal(&name).await;
                // A brain that stops must not close the route in the table that the proxy keeps.
                handle.read(|_, _| ()).await?;
                users.insert(name, secret.map(|secret| Auth::from_secret(&secret)).unwrap_or_default());
            }
            table.routes = table::routes(routes, &users);
            proxy.set_table(table);
            if let Some(turn) = pace.next_turn(Instant::now()) {
                sleep_until(turn).await;
            }
        }
        changes.changed().await.ok()?;
        let updates = changes.borrow_and_update();
        (scope, last_count) = (updates.since(last_count), updates.count());
    }
}
