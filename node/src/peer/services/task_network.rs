//! Reconciles this machine's task network with the brain's view, and serves DNS to the tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background;
use rialto_node_dns::Dns;
use rialto_node_driver::updates::Scope;
use rialto_node_executor::Sessions;
use rialto_node_network::{DNS_PORT, Network, Reconciler, Separation};
use rialto_node_runner::{Failure, Name, OrClosed, failed, succeeded};
use rialto_node_tunnel::client::Tunnel;
use rialto_protocol::base::ids::{ClaimId, PeerId};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::desired_network::{HostPort, Pair, Tenancy};
use rialto_protocol::model::listeners::Listeners;
use rialto_protocol::model::network::Subnet;
use rialto_protocol::model::proxy::ProxyState;
use rialto_protocol::view::View;
use rialto_protocol::view::network::{AppNet, Machines};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use super::addresses::over_ipv4;
use super::port_reports::PortReports;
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
pub fn keep(
    cx: &Context,
    network: Network,
    sessions: Sessions,
    listeners: Listeners,
    etcd: Option<u16>,
) -> JoinHandle<()> {
    background::spawn(serve_dns(cx.clone(), network.clone(), sessions));
    cx.supervise(Name::TaskNetwork, (network, listeners, etcd), |cx, (network, listeners, etcd)| {
        Box::pin(follow(cx, network, listeners.clone(), *etcd))
    })
}

/// What one update reads from the brain's view.
struct Reading {
    /// Present if more than some apps may have changed.
    cluster: Option<ClusterReading>,
    round_trip_ms: Option<u64>,
    serves_on_host: bool,
    /// Only the apps that may have changed.
    apps: BTreeMap<String, AppNet>,
    /// The host ports of the same apps.
    host_ports: BTreeMap<String, Vec<HostPort>>,
    /// The stopping tasks of the same apps whose machines wait for this update.
    withdrawals: Vec<(PeerId, ClaimId)>,
}

/// The part of a [`Reading`] that belongs to no app.
struct ClusterReading {
    machines: Machines,
    pairs: Vec<Pair>,
    tenancy: Option<Tenancy>,
    proxy: ProxyState,
    floating: Vec<Ipv4Addr>,
}

/// Reads the apps that `only` names, or everything.
fn read_network(view: View<'_>, only: Option<&BTreeSet<String>>, is_tick: bool, has_tunnel: bool) -> Reading {
    let cluster = match only {
        Some(_) => None,
        None => Some(ClusterReading {
            machines: view.network_machines(),
            pairs: view.pairs(),
            tenancy: view.network_tenancy(),
            proxy: view.own_proxy(),
            floating: view.floating_addresses(),
        }),
    };
    Reading {
        cluster,
        round_trip_ms: if is_tick || only.is_none() { Some(view.slowest_round_trip_ms()) } else { None },
        serves_on_host: has_tunnel && view.has_task_on_host_network(),
        apps: view.network_apps(only),
        host_ports: view.network_host_ports(only),
        withdrawals: view.withdrawals(only),
    }
}

/// The network that the brain wants, as the readings so far describe it.
struct Desired {
    apps: BTreeMap<String, AppNet>,
    host_ports: BTreeMap<String, Vec<HostPort>>,
    machines: Machines,
    tenancy: Option<Tenancy>,
    serves_on_host: bool,
    /// The peer's own listeners and those of the proxy.
    listeners: Listeners,
    /// The peer's own listeners, which never change.
    own_listeners: Listeners,
}

impl Desired {
    fn new(listeners: Listeners) -> Self {
        Self {
            apps: BTreeMap::new(),
            host_ports: BTreeMap::new(),
            machines: Machines::default(),
            tenancy: None,
            serves_on_host: false,
            own_listeners: listeners.clone(),
            listeners,
        }
    }

    /// Takes in a reading of `scope`, and passes the reconciler its share. Returns whether nothing has changed.
    async fn absorb(&mut self, reading: Reading, scope: &Scope, reconciler: &mut Reconciler) -> bool {
        reconciler.set_serves_on_host(reading.serves_on_host);
        let mut is_same = self.serves_on_host == reading.serves_on_host;
        self.serves_on_host = reading.serves_on_host;
        is_same &= replace(&mut self.apps, scope, reading.apps);
        is_same &= replace(&mut self.host_ports, scope, reading.host_ports);
        let Some(cluster) = reading.cluster else { return is_same };

        self.machines = cluster.machines;
        self.tenancy = cluster.tenancy;
        reconciler.set_pairs(cluster.pairs, &mut self.machines);
        reconciler.set_floating(cluster.floating);

        // The record outlasts a restart, so the rules for a running proxy stay in force.
        let proxy = over_ipv4(cluster.proxy.listening);
        reconciler.set_proxy(&proxy).await;
        self.listeners.open = [self.own_listeners.open.clone(), proxy].concat();
        false
    }

    fn separation(&self, etcd: Option<u16>) -> Option<Separation<'_>> {
        let tenancy = self.tenancy.as_ref()?;
        Some(Separation { tenancy, host_ports: &self.host_ports, listeners: &self.listeners, etcd })
    }
}

/// A restart takes over the kernel's state, as a new daemon does.
async fn follow(cx: &Context, network: &Network, listeners: Listeners, etcd: Option<u16>) -> Result<(), Failure> {
    let mut doctor_probes = network.probe_changes();
    let mut findings = network.findings().subscribe();
    let mut tunnel = network.tunnel().map_or_else(|| watch::channel(Default::default()).1, Tunnel::status);
    let mut reconciler = Reconciler::new(network.clone());
    let mut probe_results = reconciler.probe_results();
    let mut path_changes = reconciler.path_changes();
    let mut changes = cx.handle.changes();
    let mut last_count = changes.borrow_and_update().count();

    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut check_is_near = false;
    let mut is_tick = false;
    let mut pace = Pace::full();

    let mut desired = Desired::new(listeners);
    let mut port_reports = PortReports::default();
    let mut scope = Scope::Everything;
    // Whether only a change of the brain's view has followed a successful update. Most such changes leave the network alone.
    let mut is_settled = false;

    // From here on, the brain leaves the confirmation of stops to this loop.
    confirm(cx, Vec::new()).await;

    loop {
        let only = match &scope {
            Scope::Everything => None,
            Scope::Apps(names) => Some(names.clone()),
        };
        let has_tunnel = tunnel.borrow().is_wanted || tunnel.borrow().announcement.is_some();
        let mut reading = cx.watch(move |view| read_network(view, only.as_ref(), is_tick, has_tunnel)).await?;
        let must_review_ports = is_tick || reading.cluster.is_some();
        is_tick = false;
        let withdrawn = std::mem::take(&mut reading.withdrawals);

        if let Some(round_trip_ms) = reading.round_trip_ms {
            network.set_round_trip_ms(round_trip_ms);
        }
        is_settled &= desired.absorb(reading, &scope, &mut reconciler).await;

        let separation = desired.separation(etcd);
        let applied =
            if is_settled { Ok(()) } else { reconciler.apply(&desired.machines, &desired.apps, separation).await };
        match &applied {
            Ok(()) => succeeded(),
            Err(error) => failed(format!("cannot configure the task network: {error}")),
        }

        // After a failure, the machines of these tasks stop them when their wait ends.
        if applied.is_ok() && !withdrawn.is_empty() {
            confirm(cx, withdrawn).await;
        }
        if !is_settled {
            port_reports.update(cx, reconciler.port_reports(), &desired.apps, must_review_ports).await?;
        }

        is_settled = false;
        tokio::select! {
            changed = changes.changed() => {
                changed.or_closed()?;
                is_settled = applied.is_ok();
            }
            _ = ticks.tick() => {
                check_is_near = false;
                is_tick = true;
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

/// Tells the brain that the rules no longer lead to these tasks. A lost report only delays their stop.
async fn confirm(cx: &Context, withdrawn: Vec<(PeerId, ClaimId)>) {
    let _ = cx.handle.submit(ClientRequest::RulesApplied { withdrawn }).await;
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
async fn serve_dns(Context { handle, closing, machine, .. }: Context, network: Network, sessions: Sessions) {
    let directory = Arc::new(handle);
    let serving = network.gateway().serve(|gateway| {
        let (directory, machine, closing) = (directory.clone(), machine.clone(), closing.clone());
        let network = network.clone();
        let sessions = sessions.clone();
        async move {
            let dns = bind(&network, (gateway, DNS_PORT).into()).await.identifying(network.sources());
            let dns = dns.entering(move |claim| sessions.network_from_start(claim));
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
