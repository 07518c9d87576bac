//! Reconciles this machine's task network with the brain's view, and serves DNS to the tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rialto_protocol::model::network::Subnet;
use rialto_protocol::view::network::{AppNet, Machines};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::dns::Dns;
use crate::executor::network::{Network, Reconciler};
use crate::handle::Handle;
use crate::updates::Scope;

/// Interval between checks that the kernel's state has not drifted.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between a change of the host's firewall and the next check. A reload consists of many changes.
const FIREWALL_DELAY: Duration = Duration::from_millis(300);
/// Retry interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the reconciler and the tasks' DNS server. Both run until `closing` is cancelled.
pub fn keep(network: Network, handle: Handle, closing: CancellationToken, machine: &str) -> JoinHandle<()> {
    tokio::spawn(serve_dns(network.clone(), handle.clone(), closing.clone(), machine.to_owned()));
    tokio::spawn(async move {
        closing.run_until_cancelled(follow(network, handle)).await;
    })
}

async fn follow(network: Network, handle: Handle) {
    let mut reconciler = Reconciler::new(network);
    let mut changes = handle.changes();
    let mut last_count = changes.borrow_and_update().count();
    let mut scope = Scope::Everything;
    let mut apps: BTreeMap<String, AppNet> = BTreeMap::new();
    let mut machines = Machines::default();
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // A failure is retried every second but logged only once.
    let mut last_error: Option<String> = None;
    let mut check_is_near = false;
    loop {
        let only = match &scope {
            Scope::Everything => None,
            Scope::Apps(names) => Some(names.clone()),
        };
        let look = move |brain: &rialto_protocol::Brain, now| {
            let view = brain.view(now);
            (only.is_none().then(|| view.network_machines()), view.network_apps(only.as_ref()))
        };
        let Some((seen, looked)) = handle.watch(look).await else { return };
        match &scope {
            Scope::Everything => apps = looked,
            Scope::Apps(names) => {
                apps.retain(|name, _| !names.contains(name));
                apps.extend(looked);
            }
        }
        machines = seen.unwrap_or(machines);
        let failed = reconciler.update(&machines, &apps).await.err().map(|error| error.to_string());
        if let Some(error) = failed.as_ref().filter(|_| failed != last_error) {
            tracing::warn!(error, "cannot configure the task network; retrying");
        }
        last_error.clone_from(&failed);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            _ = ticks.tick() => {
                check_is_near = false;
                reconciler.look_again().await;
            }
            () = reconciler.firewall_changed(), if !check_is_near => {
                check_is_near = true;
                ticks.reset_after(FIREWALL_DELAY);
            }
            () = sleep(RETRY_INTERVAL), if failed.is_some() => {}
        }
        let updates = changes.borrow_and_update();
        scope = updates.since(last_count);
        last_count = updates.count();
    }
}

/// Serves DNS to tasks on port 53 of the gateway address.
async fn serve_dns(network: Network, handle: Handle, closing: CancellationToken, machine: String) {
    const PORT: u16 = 53;
    let directory = Arc::new(handle);
    let serving = network.gateway().serve(|gateway| {
        let (directory, machine, closing) = (directory.clone(), machine.clone(), closing.clone());
        async move {
            let dns = bind((gateway, PORT).into()).await;
            dns.forwarding(Subnet::of(gateway)).serve(directory, machine, closing).await;
        }
    });
    closing.run_until_cancelled(serving).await;
}

/// Binds the address, retrying until it succeeds.
async fn bind(address: SocketAddr) -> Dns {
    loop {
        match Dns::share(address) {
            Ok(dns) => return dns,
            Err(error) => tracing::warn!(%error, %address, "cannot bind the DNS server for tasks; retrying"),
        }
        sleep(CHECK_INTERVAL).await;
    }
}
