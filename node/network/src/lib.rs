//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Task networking.
//!
//! Each task has its own network namespace with one veth interface, whose other end is a port of the machine's bridge.
//! The host routes all of a task's traffic, including traffic to other tasks on the same machine.
//!
//! [`Network`] attaches and detaches tasks. [`Reconciler`] makes the kernel's state match the peer's view of the
//! cluster.
//!
//! Kernel objects carry a prefix of the peer ID: the bridge `rialto-XXXXXXXX`, the VXLAN interface `rialtox-XXXXXXX`
//! with an nftables table that guards it, the tunnel's device `rialtow-XXXXXXX`, and the table `rialto_XXXXXXXX` for all
//! other rules. While the cluster separates namespaces, a table of that name also exists in the bridge family. The
//! bridge ports of tasks are named `rt` and a prefix of the claim ID.
//!
//! | Modules | Purpose |
//! |---|---|
//! | [`namespace`], `spare_namespace` | The network namespace of a task; keeps one ready |
//! | `ownerless` | Finds and removes the networks of peers that do not run |
//! | `removals` | Removes the links of ended tasks between starts |
//! | [`path`](mod@path) | Chooses between a direct route and VXLAN |
//! | `fallback`, `ping` | Detects a direct route that the network blocks, and replaces it with VXLAN |
//! | `vxlan_address` | Finds the address at which VXLAN reaches a machine |
//! | `pairs`, `encryption` | Lists the encrypted pairs; keeps their packets in the tunnel |
//! | `report` | Tracks whether each path carries packets |
//! | `reconciler`, `routes` | Applies the desired state; installs the routes to other machines |
//! | `rules`, `ruleset`, `nft` | Generates, diffs and loads nftables rules |
//! | `confinement`, `ports` | Generates the rules that separate namespaces: routes to machines, and source addresses |
//! | `internal` | Keeps tasks on internal networks from the outside |
//! | `overflow` | Checks the overflow range against the machine's routes, and tracks its use |
//! | `owners`, `sources` | Tracks the namespace of each address, and provides it to DNS and etcd |
//! | `tables`, `monitor` | Keeps the rules loaded; reports changes by other programs |
//! | `drift` | Notices changes of the routes and interfaces by other programs |
//! | `path_mtu`, `packet_settings` | Measures the MTU of plain paths; holds `--mtu` and `--offload` |
//! | `netlink` | Links, addresses and routes |
//! | `conntrack`, `stale_flows`, `access`, `nfnetlink` | Deletes stale and forbidden flows |
//! | `translations` | Rules out tasks that no flow was translated to |
//! | `departures`, `packets` | Resets the connections to tasks that are gone |
//! | `ingress` | Generates the rules for published ports |
//! | `client_address`, `return_probe` | Keeps a client's address on its way to a task on another machine |
//! | `split_port` | Holds a published port beside a program that has it at some addresses |
//! | `published_ports`, `tcp_proxy`, `udp_relay` | Holds published ports and proxies traffic that the kernel does not translate |
//! | `forwarding` | Enables IP forwarding for the traffic of tasks only |
//! | `dns_port` | Leads the DNS queries of tasks to the peer's port |
//! | `firewall`, `ufw` | Opens the host's firewall; lets the rules of `ufw` close published ports |
//! | `proxy_ports` | Opens the host's firewall for the proxy and the tunnel |
//! | `firewalld` | Detects a `firewalld` that blocks tasks |
//! | `trial`, `faults` | Tries the kernel's features; tracks what this machine cannot do |
//! | `probe` | Tests the network for `rialto doctor` |
//!
//! # Invariants
//!
//! - Once namespaces exist, a task starts only after its rules are loaded, and can send only from its own address. DNS
//!   and etcd rely on both. Without the bridge table, only the tasks of the default namespace are connected.

mod access;
mod client_address;
mod confinement;
mod conntrack;
mod departures;
mod dns_port;
mod drift;
mod encryption;
mod fallback;
mod faults;
mod firewall;
mod firewalld;
mod forwarding;
mod ingress;
mod internal;
mod monitor;
pub mod namespace;
mod netlink;
mod nfnetlink;
mod nft;
mod overflow;
mod ownerless;
mod owners;
mod packet_settings;
mod packets;
mod pairs;
pub mod path;
mod path_mtu;
mod ping;
mod ports;
#[doc(hidden)]
pub mod probe;
mod proxy_ports;
mod published_ports;
mod reconciler;
mod removals;
mod report;
mod return_probe;
mod routes;
mod rules;
mod ruleset;
mod sources;
mod spare_namespace;
mod split_port;
mod stale_flows;
mod tables;
mod tcp_proxy;
mod translations;
mod trial;
mod udp_relay;
mod ufw;
mod vxlan_address;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use rialto_data::base::ids::{ClaimId, PeerId};
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::{Range, Subnet};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

pub use confinement::Separation;
pub use dns_port::DNS_PORT;
pub use faults::Lacks;
use faults::Part;
use namespace::{Namespace, TaskLink};
use netlink::{Link, Netlink, Route};
pub use overflow::host_networks;
pub use ownerless::OwnerlessNetwork;
pub use packet_settings::PacketSettings;
pub use pairs::Findings;
pub use path::Overlay;
pub use reconciler::Reconciler;
pub use report::{PathHealth, PathKind, PathReport};
pub use sources::{Source, Sources};

/// How long a starting task waits for the first setup of the network. After a boot, the kernel must load modules for it.
const SET_UP_WITHIN: Duration = Duration::from_secs(30);
/// How long a starting task waits for a change of the machine's subnet.
const READY_WITHIN: Duration = Duration::from_secs(10);
/// The name prefix of every peer's bridge.
const BRIDGE: &str = "rialto-";
/// The name prefix of every peer's VXLAN interface.
const TUNNEL: &str = "rialtox-";
/// The name prefix of every peer's device for the tunnel.
const TAP: &str = "rialtow-";

/// The settings of the task network.
#[derive(Clone, Debug)]
pub struct Settings {
    pub me: PeerId,
    pub range: Range,
    pub overlay: Overlay,
}

/// The network of this machine's tasks.
#[derive(Clone)]
pub struct Network(Arc<Inner>);

struct Inner {
    settings: Settings,
    names: Names,
    /// A socket bound to the tunnel's name. It shows other peers on this machine that the tunnel's owner is alive.
    _liveness_socket: Option<UnixDatagram>,
    /// The host's network namespace.
    machine: Arc<Namespace>,
    netlink: Netlink,
    spare: spare_namespace::SpareNamespace,
    removals: removals::Removals,
    local_net: watch::Sender<Option<LocalNetwork>>,
    sources: Sources,
    faults: faults::Faults,
    probes: probe::Registry,
    overflow: Mutex<overflow::Overflow>,
    tunnel: OnceLock<encryption::Attached>,
    findings: watch::Sender<Findings>,
    /// Whether the task addresses have their `unreachable` routes.
    is_fenced: watch::Sender<bool>,
    round_trip: ping::RoundTrip,
    hops: report::Hops,
    packet_settings: OnceLock<PacketSettings>,
    /// Wakes the reconciler when the interfaces and routes must be set again.
    drift: Arc<Notify>,
    /// The current warnings, for status output.
    seen: Mutex<Status>,
}

#[derive(Clone, Debug, Default)]
struct Status {
    faults: RoutingFaults,
    troubles: Vec<String>,
    dns_trouble: Option<String>,
    /// Whether the peer has taken over from a release that made the machine a router.
    has_inherited_routing: bool,
    /// The listeners of the proxy.
    proxy: Vec<SocketAddrV4>,
}

/// The names of the machines on this machine's segments whose direct route does not answer probes.
#[derive(Clone, Debug, Default)]
pub struct RoutingFaults {
    /// Those that VXLAN reaches instead.
    pub tunnelled: Vec<String>,
    /// Those that do not answer through VXLAN either.
    pub silent: Vec<String>,
}

/// The names of this peer's kernel objects.
#[derive(Clone, Debug)]
struct Names {
    bridge: String,
    /// The VXLAN interface.
    tunnel: String,
    tap: String,
    table: String,
    /// The interface group of the bridge ports.
    group: u32,
}

impl Names {
    fn of(me: PeerId) -> Self {
        let id = me.hex();
        Self {
            bridge: format!("{BRIDGE}{}", &id[..8]),
            tunnel: format!("{TUNNEL}{}", &id[..7]),
            tap: format!("{TAP}{}", &id[..7]),
            table: format!("rialto_{}", &id[..8]),
            // Small numbers are left to the administrator.
            group: u32::from_be_bytes([0x52, me.0[0], me.0[1], me.0[2]]),
        }
    }
}

/// The machine's subnet and the index of its bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LocalNetwork {
    subnet: Subnet,
    bridge: u32,
}

/// Watches the machine's address in the task network.
///
/// There is no address until the machine has a subnet. The address changes if the machine loses its subnet to another
/// machine.
pub struct Gateway(watch::Receiver<Option<LocalNetwork>>);

impl Gateway {
    /// Runs `serve` at the current address and restarts it whenever the address changes. Returns when `serve`
    /// completes.
    pub async fn serve<S: Future<Output = ()>>(mut self, mut serve: impl FnMut(Ipv4Addr) -> S) {
        let mut served = None;
        while let Some(address) = self.other_than(served).await {
            served = Some(address);
            tokio::select! {
                () = serve(address) => return,
                _ = self.other_than(served) => {}
            }
        }
    }

    /// Waits for an address other than `served`. Returns `None` if the network is gone.
    async fn other_than(&mut self, served: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
        let gateway = |local_net: &Option<LocalNetwork>| local_net.map(|local_net| local_net.subnet.gateway());
        let is_other =
            |local_net: &Option<LocalNetwork>| gateway(local_net).is_some_and(|address| Some(address) != served);
        self.0.wait_for(is_other).await.ok().and_then(|local_net| gateway(&local_net))
    }
}

impl Network {
    /// Checks that this process can manage networks. It creates nothing yet. Call it within a Tokio runtime.
    pub fn open(settings: Settings) -> io::Result<Self> {
        nft::probe()?;
        let names = Names::of(settings.me);
        let (machine, netlink) = (Arc::new(Namespace::own()?), Netlink::open()?);
        let round_trip = ping::RoundTrip::default();
        Ok(Self(Arc::new(Inner {
            sources: Sources::new(settings.range),
            settings,
            _liveness_socket: take_name(&names.tunnel).ok(),
            names,
            machine,
            netlink,
            spare: Default::default(),
            removals: removals::Removals::new(),
            local_net: watch::Sender::new(None),
            faults: Default::default(),
            probes: Default::default(),
            overflow: Mutex::default(),
            tunnel: OnceLock::new(),
            findings: watch::Sender::default(),
            is_fenced: watch::Sender::new(false),
            hops: report::Hops::new(round_trip.clone()),
            round_trip,
            packet_settings: OnceLock::new(),
            drift: Arc::default(),
            seen: Mutex::default(),
        })))
    }

    /// Returns the cluster's address range.
    pub fn range(&self) -> Range {
        self.0.settings.range
    }

    /// Sets the longest round trip to another machine, which the waits for other machines follow.
    #[doc(hidden)]
    pub fn set_round_trip_ms(&self, round_trip_ms: u64) {
        self.0.round_trip.set_ms(round_trip_ms);
    }

    #[doc(hidden)]
    pub fn routing_faults(&self) -> RoutingFaults {
        self.0.seen.lock().unwrap_or_else(PoisonError::into_inner).faults.clone()
    }

    /// Returns the current warnings, one sentence each.
    pub fn troubles(&self) -> Vec<String> {
        let seen = self.0.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let tunnel = self.tunnel().and_then(|tunnel| tunnel.status().borrow().trouble.clone());
        let tunnel = tunnel.map(|trouble| format!("the tunnel on this machine {trouble}"));
        seen.troubles.iter().chain(&seen.dns_trouble).cloned().chain(tunnel).collect()
    }

    /// Sets or clears the warning about the DNS server for tasks.
    #[doc(hidden)]
    pub fn set_dns_trouble(&self, trouble: Option<String>) {
        self.0.faults.note(Part::Dns, trouble.clone());
        self.0.seen.lock().unwrap_or_else(PoisonError::into_inner).dns_trouble = trouble;
    }

    /// Returns a watcher for the address at which tasks reach this machine.
    pub fn gateway(&self) -> Gateway {
        Gateway(self.0.local_net.subscribe())
    }

    /// Returns the table that identifies the clients of this machine's servers.
    #[doc(hidden)]
    pub fn sources(&self) -> Sources {
        self.0.sources.clone()
    }

    /// Waits a limited time until the rules confine a task and its address identifies it. Fails at once while the
    /// network is known to be broken.
    #[doc(hidden)]
    pub async fn admit(&self, claim: ClaimId, namespace: &str, address: Ipv4Addr) -> Result<(), String> {
        tokio::select! {
            biased;
            reason = self.0.faults.blocker(namespace != NAMESPACE) => Err(reason),
            admitted = timeout(SET_UP_WITHIN, self.0.sources.admitted(claim, namespace, address)) => admitted.map_err(|_| {
                "the network rules for the task are not loaded; see the peer's log on its machine".into()
            }),
        }
    }

    /// Waits a limited time until the bridge and the rules exist, or the network is known to be broken.
    #[doc(hidden)]
    pub async fn wait_until_set_up(&self) {
        let is_separated = false;
        tokio::select! {
            () = set_up(self.0.local_net.subscribe()) => {}
            _ = self.0.faults.blocker(is_separated) => {}
        }
    }

    /// Creates a network namespace for a task and connects it to the bridge.
    pub async fn attach(&self, claim: ClaimId, address: Ipv4Addr) -> Result<Namespace, String> {
        self.begin_attach(claim, address).await?.1.await
    }

    /// Creates a network namespace for a task. The returned future connects it, and yields another handle to it.
    #[doc(hidden)]
    pub async fn begin_attach(
        &self,
        claim: ClaimId,
        address: Ipv4Addr,
    ) -> Result<(Namespace, impl Future<Output = Result<Namespace, String>> + use<>), String> {
        let describe = |error: io::Error| format!("cannot create the task's network namespace: {error}");
        let local_net = local_net_for(address, self.0.local_net.subscribe()).await?;
        self.before_start(&link_of(claim)).await;
        let new = self.0.spare.take(&self.0.machine).map_err(describe)?;
        let (namespace, unlinked) = new.open().await.map_err(describe)?;
        let (outer, gateway, group) = (link_of(claim), local_net.subnet.gateway(), self.0.names.group);
        let inner = self.0.clone();
        let connect = async move {
            let isolated = !bridge_is_filtered();
            let link = TaskLink { outer, address, gateway, bridge: local_net.bridge, group, isolated };
            let failed = |error| format!("cannot connect the task to the bridge {}: {error}", inner.names.bridge);
            let namespace = unlinked.connect(link).await.map_err(failed)?;

            // The table may have been lost since the task was admitted.
            if inner.removals.stays_down(&link_of(claim)) {
                return Err("the bridge table that separates namespaces is not loaded".into());
            }
            Ok(namespace)
        };
        Ok((namespace, connect))
    }

    /// Leaves a new task only the routes to other tasks and to services.
    #[doc(hidden)]
    pub async fn make_internal(&self, namespace: &Namespace, address: Ipv4Addr) -> Result<(), String> {
        let restricted = internal::restrict_routes(namespace, self.future_ranges(), address).await;
        restricted.map_err(|error| format!("cannot restrict the task's routes: {error}"))
    }

    /// Removes the interfaces of all tasks except those in `live`.
    pub async fn sweep(&self, live: &BTreeSet<ClaimId>) -> io::Result<()> {
        let Some(bridge) = self.0.netlink.index(&self.0.names.bridge).await? else { return Ok(()) };
        let live: BTreeSet<String> = live.iter().map(|claim| link_of(*claim)).collect();
        let links = self.0.netlink.links().await?;
        for link in links.into_iter().filter(|link| link.bridge == Some(bridge)) {
            match live.contains(&link.name) {
                true => self.0.removals.adopt(link.name),
                false => self.0.netlink.delete(&link.name).await?,
            }
        }
        Ok(())
    }

    /// Turns isolation on or off for all bridge ports, and adds them to the peer's group. Returns their names.
    async fn isolate(&self, bridge: u32, isolated: bool) -> io::Result<BTreeSet<String>> {
        let _frozen = self.0.removals.freeze().await;
        let mut links = self.0.netlink.links().await?;
        links.retain(|link| link.bridge == Some(bridge) && !self.0.removals.stays_down(&link.name));
        for link in &links {
            self.0.netlink.port(&link.name, bridge, self.0.names.group, isolated).await?;
        }
        Ok(links.into_iter().map(|link| link.name).collect())
    }

    /// Removes the tunnels of peers that are no longer running. The kernel allows only one tunnel per VNI and port.
    async fn remove_abandoned(&self) -> io::Result<()> {
        let links = self.0.netlink.host_links().await?;
        for link in links.iter().filter(|link| link.name.starts_with(TUNNEL) && take_name(&link.name).is_ok()) {
            self.remove_tunnel(&link.name).await?;
        }
        Ok(())
    }

    /// Removes a tunnel and its guard table, which would otherwise drop the traffic of another peer's tunnel.
    async fn remove_tunnel(&self, name: &str) -> io::Result<()> {
        self.0.netlink.delete(name).await?;
        nft::run(&rules::no_tunnel(name)).await
    }

    /// Returns the routes to other machines that any run of this peer created. Returns none if another peer shares the
    /// host, because ownership is then unknown.
    async fn left_routes(&self) -> io::Result<BTreeSet<Route>> {
        match self.shares_host().await? {
            true => Ok(BTreeSet::new()),
            false => self.0.netlink.routes().await,
        }
    }

    /// Whether another peer has a task network on this host.
    async fn shares_host(&self) -> io::Result<bool> {
        let is_others = |link: &Link| link.name.starts_with(BRIDGE) && link.name != self.0.names.bridge;
        Ok(self.0.netlink.host_links().await?.iter().any(is_others))
    }

    /// Removes the interfaces, routes and rules, and disables the forwarding that the peer has enabled.
    pub async fn remove(&self) {
        self.remove_task_links().await;
        let names = &self.0.names;
        let mut failed = Vec::new();
        failed.extend(self.0.netlink.delete(&names.bridge).await.err());
        failed.extend(self.remove_tunnel(&names.tunnel).await.err());
        failed.extend(self.0.netlink.delete(&names.tap).await.err());
        let routes = self.left_routes().await.map_err(|error| failed.push(error)).unwrap_or_default();
        for route in routes {
            failed.extend(self.0.netlink.no_route(route).await.err());
        }
        if self.shares_host().await.is_ok_and(|shares| !shares) {
            failed.extend(self.0.netlink.remove_return_paths().await.err());
            failed.extend(self.0.netlink.set_unreachable(&[]).await.err());
            failed.extend(forwarding::disable().err());
        }
        let table = &names.table;
        failed.extend(nft::run(&format!("table ip {table}\ndelete table ip {table}\n")).await.err());
        if nft::shown("bridge", table).await.is_some() {
            failed.extend(nft::run(&ports::removal(names)).await.err());
        }
        failed.extend(firewall::close(&names.bridge).await.err());
        for error in failed {
            tracing::warn!(%error, "cannot remove part of the task network");
        }
    }
}

async fn set_up(mut local_net: watch::Receiver<Option<LocalNetwork>>) {
    // After a timeout, attaching the task reports the failure.
    let _ = timeout(SET_UP_WITHIN, local_net.wait_for(Option::is_some)).await;
}

/// Waits until the machine's subnet contains `address`. The subnet may be about to change.
async fn local_net_for(
    address: Ipv4Addr,
    mut local_net: watch::Receiver<Option<LocalNetwork>>,
) -> Result<LocalNetwork, String> {
    let has_it =
        |local_net: &Option<LocalNetwork>| local_net.is_some_and(|local_net| local_net.subnet.contains(address));
    let ready = timeout(READY_WITHIN, local_net.wait_for(has_it)).await;
    let found = ready.ok().and_then(Result::ok).and_then(|local_net| *local_net);
    found.ok_or_else(|| match *local_net.borrow() {
        Some(LocalNetwork { subnet, .. }) => {
            format!("the task's address {address} is outside this machine's subnet {subnet}")
        }
        None => "the task network on this machine is not ready yet".into(),
    })
}

/// Binds an abstract socket name. Only one process in the network namespace can hold it, and only while it lives.
fn take_name(name: &str) -> io::Result<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)
}

/// Returns whether netfilter also sees bridged traffic (`br_netfilter`, which Docker and Kubernetes load).
///
/// If it does, the bridge itself carries packets that a rule translated from one port to another, so the ports must not
/// be isolated. The rules then check every frame. If it does not, frames between ports would bypass the rules, so the
/// ports must be isolated.
fn bridge_is_filtered() -> bool {
    fs::read_to_string("/proc/sys/net/bridge/bridge-nf-call-iptables").is_ok_and(|on| on.trim() == "1")
}

/// Returns the name of the tunnel's device of the peer with this bridge.
fn tap_of(bridge: &str) -> String {
    TAP.chars().chain(bridge.chars().skip(BRIDGE.len()).take(7)).collect()
}

/// Whether a peer has created this interface to reach its tasks or other machines.
fn is_peers_link(name: &str) -> bool {
    [BRIDGE, TUNNEL, TAP].iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the name of the host end of a task's veth pair.
fn link_of(claim: ClaimId) -> String {
    format!("rt{}", &claim.hex()[..12])
}

/// Whether [`link_of`] may have returned this name.
fn is_task_link(name: &str) -> bool {
    name.strip_prefix("rt").is_some_and(|id| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::{mpsc, oneshot};

    #[tokio::test]
    async fn the_gateway_server_follows_the_subnet() {
        let local_net = watch::Sender::new(None);
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let serving = Gateway(local_net.subscribe()).serve(move |address| {
            // Closes when the server at this address is dropped.
            let (here, gone) = oneshot::channel::<()>();
            sender.send((address, gone)).unwrap();
            async move {
                let _here = here;
                std::future::pending().await
            }
        });
        let serving = tokio::spawn(serving);
        let mut before: Option<oneshot::Receiver<()>> = None;
        for (subnet, bridge) in [(1, 7), (2, 8), (1, 9)] {
            let subnet = Range::DEFAULT.subnet(subnet);
            local_net.send_replace(Some(LocalNetwork { subnet, bridge }));
            let (address, gone) = receiver.recv().await.unwrap();
            assert_eq!(address, subnet.gateway());
            if let Some(before) = before.replace(gone) {
                assert!(before.await.is_err(), "the server at the old address has stopped");
            }
        }
        drop(local_net);
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn a_task_that_starts_during_a_subnet_change_uses_the_new_subnet() {
        let [before, after] = [1, 2].map(|subnet| LocalNetwork { subnet: Range::DEFAULT.subnet(subnet), bridge: 7 });
        let local_net = watch::Sender::new(Some(before));
        let address = after.subnet.tasks_after(None).next().unwrap();
        let moves = async { local_net.send_replace(Some(after)) };
        let (found, _) = tokio::join!(local_net_for(address, local_net.subscribe()), moves);
        assert_eq!(found, Ok(after));
    }

    #[tokio::test]
    async fn a_task_waits_for_a_slow_first_setup() {
        let ready = LocalNetwork { subnet: Range::DEFAULT.subnet(1), bridge: 7 };
        let local_net = watch::Sender::new(None);
        let attach = async {
            set_up(local_net.subscribe()).await;
            local_net_for(ready.subnet.tasks_after(None).next().unwrap(), local_net.subscribe()).await
        };
        let boot = async {
            tokio::time::sleep(READY_WITHIN + Duration::from_millis(200)).await;
            local_net.send_replace(Some(ready));
        };
        assert_eq!(tokio::join!(attach, boot).0, Ok(ready));
    }
}
