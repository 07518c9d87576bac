//! Reconciles this machine's task network with the brain's view, and serves DNS to the tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background;
use rialto_node_dns::Dns;
use rialto_node_driver::updates::Scope;
use rialto_node_network::{DNS_PORT, Network, Reconciler, Separation};
use rialto_node_runner::{Failure, Name, OrClosed, failed, succeeded};
use rialto_node_tunnel::client::Tunnel;
use rialto_protocol::model::listeners::Listeners;
use rialto_protocol::model::network::Subnet;
use rialto_protocol::view::View;
use rialto_protocol::view::network::{AppNet, Machines};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use super::addresses::over_ipv4;
use crate::peer::context::Context;

/// Interval between checks for the changes that the kernel does not report.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between a change of the host's firewall and the next check. A reload consists of many changes.
const FIREWALL_DELAY: Duration = Duration::from_millis(300);
/// After a burst of this many updates, each further update waits for its interval and covers all changes until then.
const BURST: u32 = 16;
const UPDATE_INTERVAL: Duration = Duration::from_millis(50);
/// Retry interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the reconciler and the tasks' DNS server. Both run until `closing` is cancelled. `etcd` is the port
/// at which tasks reach the etcd API.
pub fn keep(cx: &Context, network: Network, listeners: Listeners, etcd: Option<u16>) -> JoinHandle<()> {
    background::spawn(serve_dns(cx.clone(), network.clone()));
    cx.supervise(Name::TaskNetwork, (network, listeners, etcd), |cx, (network, listeners, etcd)| {
        Box::pin(follow(cx, network, listeners.clone(), *etcd))
    })
}

/// A restart takes over the kernel's state, as a new daemon does.
async fn follow(cx: &Context, network: &Network, mut listeners: Listeners, etcd: Option<u16>) -> Result<(), Failure> {
    let always_open = listeners.open.clone();
    let mut doctor_probes = network.probe_changes();
    let mut findings = network.findings().subscribe();
    let mut tunnel = network.tunnel().map_or_else(|| watch::channel(Default::default()).1, Tunnel::status);
    let mut reconciler = Reconciler::new(network.clone());
    let mut probe_results = reconciler.probe_results();
    let mut path_changes = reconciler.path_changes();
    let mut changes = cx.handle.changes();
    let mut last_count = changes.borrow_and_update().count();
    let mut scope = Scope::Everything;
    let mut apps: BTreeMap<String, AppNet> = BTreeMap::new();
    let mut host_ports = BTreeMap::new();
    let (mut machines, mut tenancy) = (Machines::default(), None);
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut check_is_near, mut is_tick) = (false, false);
    let mut pace = Pace::full();
    // Whether only a change of the brain's view has followed a successful update. Most such changes leave the network alone.
    let mut is_settled = false;
    let mut served_on_host = false;
    loop {
        let only = match &scope {
            Scope::Everything => None,
            Scope::Apps(names) => Some(names.clone()),
        };
        let has_tunnel = tunnel.borrow().is_wanted || tunnel.borrow().announcement.is_some();
        let look = move |view: View<'_>| {
            let cluster = only.is_none().then(|| {
                (
                    view.network_machines(),
                    view.pairs(),
                    view.network_tenancy(),
                    view.own_proxy(),
                    view.floating_addresses(),
                )
            });
            let round_trip_ms = (is_tick || only.is_none()).then(|| view.slowest_round_trip_ms());
            let serves_on_host = has_tunnel && view.has_task_on_host_network();
            (
                cluster,
                round_trip_ms,
                serves_on_host,
                view.network_apps(only.as_ref()),
                view.network_host_ports(only.as_ref()),
            )
        };
        let (cluster, round_trip_ms, serves_on_host, changed_apps, changed_ports) = cx.watch(look).await?;
        round_trip_ms.into_iter().for_each(|ms| network.set_round_trip_ms(ms));
        reconciler.set_serves_on_host(serves_on_host);
        is_tick = false;
        is_settled &= replace(&mut apps, &scope, changed_apps);
        is_settled &= replace(&mut host_ports, &scope, changed_ports);
        is_settled &= std::mem::replace(&mut served_on_host, serves_on_host) == serves_on_host && cluster.is_none();
        if let Some((new_machines, pairs, new_tenancy, proxy, floating)) = cluster {
            (machines, tenancy) = (new_machines, new_tenancy);
            reconciler.set_pairs(pairs, &mut machines);
            reconciler.set_floating(floating);
            // The record outlasts a restart, so the rules for a running proxy stay in force.
            let proxy = over_ipv4(proxy.listening);
            reconciler.set_proxy(&proxy).await;
            listeners.open = [always_open.clone(), proxy].concat();
        }
        let separation = tenancy.as_ref().map(|tenancy| Separation {
            tenancy,
            host_ports: &host_ports,
            listeners: &listeners,
            etcd,
        });
        let applied = if is_settled { Ok(()) } else { reconciler.apply(&machines, &apps, separation).await };
        is_settled = false;
        match &applied {
            Ok(()) => succeeded(),
            Err(error) => failed(format!("cannot configure the task network: {error}")),
        }
        tokio::select! {
                   changed = changes.changed() => {
        changed.or_closed()?;
        is_settled = applied.is_ok();
        }
                   _ = ticks.tick() => {
                       (check_is_near, is_tick) = (false, true);
                       reconciler.look_again().await;
                   }
                   () = reconciler.firewall_changed(), if !check_is_near => {
                       check_is_near = true;
                       ticks.reset_after(FIREWALL_DELAY);
                   }
                   () = reconciler.needs_repair() => reconciler.device_changed(),
                   Ok(()) = probe_results.changed() => {}
                   Ok(()) = path_changes.changed() => {}
                   Ok(()) = findings.changed() => {}
                   Ok(()) = tunnel.changed() => reconciler.device_changed(),
                   Ok(()) = doctor_probes.changed() => {}
                   () = sleep(RETRY_INTERVAL), if applied.is_err() => {}
               }
        if let Some(turn) = pace.next_turn(Instant::now()) {
            sleep_until(turn).await;
        }
        let updates = changes.borrow_and_update();
        scope = updates.since(last_count);
        last_count = updates.count();
    }
}

/// A token bucket for updates, represented by the time at which it is full again.
pub(super) struct Pace(Instant);

impl Pace {
    pub fn full() -> Self {
        Self(Instant::now())
    }

    /// Takes a token. Returns the time until which the update must wait, if it must.
    pub fn next_turn(&mut self, now: Instant) -> Option<Instant> {
        self.0 = self.0.max(now) + UPDATE_INTERVAL;
        self.0.checked_sub(BURST * UPDATE_INTERVAL).filter(|turn| *turn > now)
    }
}

/// Replaces the entries of the apps in `scope`. Returns whether they are the same as before.
fn replace<T: PartialEq>(entries: &mut BTreeMap<String, T>, scope: &Scope, changed: BTreeMap<String, T>) -> bool {
    let is_same = entries.iter().filter(|(key, _)| scope.holds(key)).eq(&changed);
    entries.retain(|key, _| !scope.holds(key));
    entries.extend(changed);
    is_same
}

/// Serves DNS to tasks at the gateway address. The rules lead their queries from port 53 to [`DNS_PORT`].
async fn serve_dns(Context { handle, closing, machine, .. }: Context, network: Network) {
    let directory = Arc::new(handle);
    let serving = network.gateway().serve(|gateway| {
        let (directory, machine, closing) = (directory.clone(), machine.clone(), closing.clone());
        let network = network.clone();
        async move {
            let dns = bind(&network, (gateway, DNS_PORT).into()).await.identifying(network.sources());
            dns.forwarding(Subnet::of(gateway)).serve(directory, machine, closing).await;
        }
    });
    closing.run_until_cancelled(serving).await;
}

/// Binds the address, retrying until it succeeds.
async fn bind(network: &Network, address: SocketAddr) -> Dns {
    loop {
        let bound = Dns::share(address);
        network.set_dns_trouble(bound.as_ref().err().map(|error| {
            format!(
                "tasks on this machine cannot resolve names, because their DNS server cannot listen on {address}: \
                 {error}; stop the program that `ss -lntup sport = {DNS_PORT}` shows"
            )
        }));
        match bound {
            Ok(dns) => return dns,
            Err(error) => tracing::warn!(%error, %address, "cannot bind the DNS server for tasks; retrying"),
        }
        sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_equal_replacement_counts_as_no_change() {
        let mut entries = BTreeMap::from([("other".to_owned(), 0)]);
        let scope = Scope::Apps(["shop".to_owned()].into());
        let mut set = |value: Option<u8>| {
            replace(&mut entries, &scope, value.map(|value| ("shop".to_owned(), value)).into_iter().collect())
        };
        assert_eq!([None, Some(1), Some(1), Some(2), None].map(&mut set), [true, false, true, false, false]);
    }

    #[test]
    fn only_updates_beyond_a_burst_wait() {
        let start = Instant::now();
        let mut pace = Pace(start);
        for now in [start, start + Duration::from_secs(10)] {
            assert!((0..BURST).all(|_| pace.next_turn(now).is_none()));
            assert_eq!(pace.next_turn(now), Some(now + UPDATE_INTERVAL));
            assert_eq!(pace.next_turn(now + UPDATE_INTERVAL), Some(now + 2 * UPDATE_INTERVAL));
        }
    }
}
