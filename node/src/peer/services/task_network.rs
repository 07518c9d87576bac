//! Keeps the network of this machine's tasks as the brain believes that it should be.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rialto_protocol::model::network::Subnet;
use rialto_protocol::network::{AppNet, Machines};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::dns::Dns;
use crate::executor::network::{Keeper, Network};
use crate::handle::Handle;
use crate::updates::Scope;

/// Between two looks at whether the kernel is still as it was made.
const EVERY: Duration = Duration::from_secs(10);
/// After a failure it is tried again so soon.
const AGAIN: Duration = Duration::from_secs(1);

/// Keeps it until `closing`, and answers its tasks' questions for names.
pub fn keep(network: Network, handle: Handle, closing: CancellationToken, machine: &str) -> JoinHandle<()> {
    tokio::spawn(answer_names(network.clone(), handle.clone(), closing.clone(), machine.to_owned()));
    tokio::spawn(async move {
        closing.run_until_cancelled(follow(network, handle)).await;
    })
}

async fn follow(network: Network, handle: Handle) {
    let mut keeper = Keeper::new(network);
    let mut changes = handle.changes();
    let mut told = changes.borrow_and_update().count();
    let mut scope = Scope::Everything;
    let mut apps: BTreeMap<String, AppNet> = BTreeMap::new();
    let mut machines = Machines::default();
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // What cannot be made is tried again each second, and told once.
    let mut said: Option<String> = None;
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
        let failed = keeper.update(&machines, &apps).await.err().map(|error| error.to_string());
        if let Some(error) = failed.as_ref().filter(|_| failed != said) {
            tracing::warn!(error, "the network of this machine's tasks is not as it should be");
        }
        said.clone_from(&failed);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            _ = ticks.tick() => keeper.look_again().await,
            () = sleep(AGAIN), if failed.is_some() => {}
        }
        let news = changes.borrow_and_update();
        scope = news.since(told);
        told = news.count();
    }
}

/// Tasks ask at their machine's own address among them, on the port that all programs know.
async fn answer_names(network: Network, handle: Handle, closing: CancellationToken, machine: String) {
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

/// Takes the address, as soon as it can be had.
async fn bind(address: SocketAddr) -> Dns {
    loop {
        match Dns::share(address) {
            Ok(dns) => return dns,
            Err(error) => tracing::warn!(%error, %address, "tasks cannot ask for names; trying again"),
        }
        sleep(EVERY).await;
    }
}
