//! Makes the kernel match the peer's view of the network: bridge, tunnel, routes, rules and published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket};
use std::sync::PoisonError;
use std::time::Instant;

use nix::sys::socket::{getsockopt, sockopt};
use rialto_protocol::api::LinkRow;
use rialto_protocol::model::ports::HostPorts;
use rialto_protocol::model::{Ranges, Subnet};
use rialto_protocol::view::network::{AppNet, MachineNet, Machines};
use rialto_protocol::view::network_tenancy::Tenancy;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::task::AbortOnDropHandle;

use super::client_address::ClientAddresses;
use super::departures::Departures;
use super::fallback::{Fallback, PROBE_PREFIX, SUSPECT_AFTER};
use super::forwarding::{self, Forwarding};
use super::netlink::{Address, Route};
use super::owners::Owners;
use super::path::{Path, VXLAN_NUMBER, VXLAN_PORT, mac};
use super::published_ports::PublishedPorts;
use super::rules::{self, Desired};
use super::stale_flows::StaleFlows;
use super::tables::Tables;
use super::ufw::Ufw;
use super::{
    LocalNetwork, Network, Overlay, RoutingFaults, Separation, bridge_is_filtered, conntrack, firewall, ingress,
    link_of, proxy_ports, translations,
};

/// The minimum MTU of IPv4 (RFC 791) and the MTU of task interfaces.
const PACKET_MIN: u32 = 576;
const PACKET_MAX: u32 = 1_500;

/// Applies the desired network state and remembers which parts are in place.
pub struct Reconciler {
    network: Network,
    local_net: Option<LocalNetwork>,
    /// The index and source address of this machine's tunnel interface.
    tunnel: Option<(u32, IpAddr)>,
    /// The installed routes, or `None` if an earlier run may have left some.
    routes: Option<BTreeSet<Route>>,
    /// Whether the bridge ports are configured for `br_netfilter`.
    filtered: bool,
    /// Warnings about the host's firewall.
    firewall_warnings: Vec<String>,
    /// The listeners of the proxy.
    proxy: Vec<SocketAddrV4>,
    ufw: Ufw,
    forwarding: Forwarding,
    own: Vec<IpAddr>,
    tables: Tables,
    published_ports: PublishedPorts,
    client_addresses: ClientAddresses,
    fallback: Fallback,
    departures: Departures,
    _resetting: AbortOnDropHandle<()>,
    stale_flows: StaleFlows,
    _sweeping: AbortOnDropHandle<()>,
    machines: Option<Machines>,
    /// Present once the rules separate namespaces.
    owners: Option<Owners>,
}

impl Reconciler {
    /// Call it within a Tokio runtime.
    pub fn new(network: Network) -> Self {
        let (departures, stale_flows, swept) = (Departures::default(), StaleFlows::default(), network.clone());
        let table = network.0.names.table.clone();
        let sweeping = stale_flows.clone().run(
            move |removed| translations::may_have_flows(&table, removed),
            move |is_stale| conntrack::forget_stale(swept.ranges(), is_stale),
        );
        Self {
            _resetting: AbortOnDropHandle::new(tokio::spawn(departures.clone().reset_connections(network.clone()))),
            _sweeping: AbortOnDropHandle::new(tokio::spawn(sweeping)),
            tables: Tables::new(network.0.names.clone()),
            network,
            local_net: None,
            tunnel: None,
            routes: None,
            filtered: bridge_is_filtered(),
            firewall_warnings: Vec::new(),
            proxy: Vec::new(),
            ufw: Ufw::default(),
            forwarding: Forwarding::new(),
            own: Vec::new(),
            published_ports: PublishedPorts::new(departures.clone()),
            client_addresses: ClientAddresses::new(),
            fallback: Fallback::new(),
            departures,
            stale_flows,
            machines: None,
            owners: None,
        }
    }

    /// Applies the desired state. A step that fails is retried on the next call.
    pub async fn update(&mut self, machines: &Machines, apps: &BTreeMap<String, AppNet>) -> io::Result<()> {
        self.apply(machines, apps, None).await
    }

    /// Like [`Reconciler::update`], and separates namespaces if `separation` is present.
    #[doc(hidden)]
    pub async fn apply(
        &mut self,
        machines: &Machines,
        apps: &BTreeMap<String, AppNet>,
        separation: Option<Separation<'_>>,
    ) -> io::Result<()> {
        let Some((range, (_, subnet))) = machines.ranges().zip(machines.own) else { return Ok(()) };
        self.network.set_ranges(range);
        let apps = &*self.network.0.probes.add_to(apps);
        if self.local_net.is_none_or(|local_net| local_net.subnet != subnet) {
            self.set_up_bridge(range, subnet).await?;
        }
        let mut reached = Ok(());
        let needs_other_paths = self.fallback.update(&self.client_addresses.silent_for(SUSPECT_AFTER));
        if needs_other_paths || self.machines.as_ref() != Some(machines) {
            // An unreachable machine must not block the remaining steps.
            reached = self.reach(range, subnet, &machines.others).await;
            reached = reached.and(self.guard_tunnel(&machines.others).await);
            self.machines = reached.is_ok().then(|| machines.clone());
        }
        self.client_addresses.update(&self.network, subnet, &machines.others).await;
        let desired_ports = ingress::published_ports(apps);
        let behind = ingress::behind(apps, &desired_ports);
        let live = live_tasks(apps);
        self.departures.update(live.clone(), &behind);
        self.published_ports.open(&desired_ports, &self.own).await;
        let held = self.published_ports.held();
        let desired =
            Desired { range, subnet, machines: &machines.others, apps, held: &held, own: &self.own, separation };
        let mut content = rules::rules(&desired);
        self.client_addresses.add_rules(&desired, machines, &mut content);
        self.ufw.add_rules(&mut content);
        self.forwarding.add_rules(&mut content);
        self.stale_flows.before_load(&behind);
        self.tables.load(&desired, content).await?;
        self.stale_flows.after_load(behind, &live);
        self.forwarding.enable()?;
        self.client_addresses.probe();
        self.fallback.probe();
        let mut troubles = unknown_addresses(desired_ports.keys(), &held, machines);
        troubles.extend(self.client_addresses.trouble(&desired));
        match separation {
            Some(separation) => self.admit(subnet, apps, separation.tenancy).await?,
            None => {
                self.owners = None;
                self.network.0.sources.publish(subnet, None);
            }
        }
        self.show(troubles);
        // Tasks may start from here on. The rules of the previous run stayed in force until now.
        self.network.0.local_net.send_if_modified(|ready| std::mem::replace(ready, self.local_net) != self.local_net);
        self.network.0.probes.set_loaded(apps, &desired_ports, &held);
        reached
    }

    /// Sets the cluster's floating addresses for the next update.
    #[doc(hidden)]
    pub fn set_floating(&mut self, addresses: Vec<Ipv4Addr>) {
        self.published_ports.floating = addresses;
    }

    /// Checks for outside changes: new host addresses, flushed rules, a newly enabled firewall or ports that became
    /// free.
    pub async fn look_again(&mut self) {
        self.machines = None;
        self.tables.check().await;
        if self.local_net.is_some() {
            self.check_firewall().await;
            if let Err(error) = self.forwarding.read(&self.network.0.netlink).await {
                tracing::warn!(%error, "cannot read the settings for IP forwarding");
            }
        }
        let filtered = bridge_is_filtered();
        if let Some(local_net) = self.local_net.filter(|_| filtered != self.filtered) {
            match self.network.isolate(local_net.bridge, !filtered).await {
                Ok(_) => self.filtered = filtered,
                Err(error) => tracing::warn!(%error, "cannot update the isolation of the bridge ports"),
            }
        }
    }

    async fn check_firewall(&mut self) {
        let listed = firewall::list().await;
        if let Some(listed) = &listed {
            self.ufw.update(listed, Instant::now());
        }
        let (bridge, listed) = (&self.network.0.names.bridge, listed.unwrap_or_default());
        self.firewall_warnings = firewall::open(bridge, &listed).await;
        // The rules above may have moved the others.
        let listed = if self.proxy.is_empty() { listed } else { firewall::list().await.unwrap_or_default() };
        self.firewall_warnings.extend(proxy_ports::open(bridge, &listed, &self.proxy).await);
    }

    /// Opens the firewall for the proxy's listeners, and keeps published ports from capturing their connections.
    #[doc(hidden)]
    pub async fn set_proxy(&mut self, listeners: &[SocketAddrV4]) {
        if self.proxy == listeners {
            return;
        }
        self.proxy = listeners.to_vec();
        self.network.0.seen.lock().unwrap_or_else(PoisonError::into_inner).proxy = listeners.to_vec();
        listeners.iter().for_each(|listener| self.published_ports.release(*listener));
        if self.local_net.is_some() {
            self.check_firewall().await;
        }
    }

    /// Waits until the host's firewall or its IP forwarding has changed. Cancel-safe.
    #[doc(hidden)]
    pub async fn firewall_changed(&self) {
        tokio::select! {
            () = self.tables.firewall_changed() => {}
            () = self.forwarding.changed() => {}
        }
    }

    /// Returns a channel that changes when probes of other machines call for another update.
    #[doc(hidden)]
    pub fn probe_results(&self) -> watch::Receiver<BTreeSet<Subnet>> {
        self.client_addresses.changes()
    }

    /// Returns a channel that changes when a machine needs another path.
    #[doc(hidden)]
    pub fn path_changes(&self) -> watch::Receiver<BTreeSet<Subnet>> {
        self.fallback.changes()
    }

    /// Creates the bridge and gives it the gateway address.
    async fn set_up_bridge(&mut self, range: Ranges, subnet: Subnet) -> io::Result<()> {
        let inner = &self.network.0;
        let names = &inner.names;
        (self.local_net, self.tunnel, self.routes, self.machines) = (None, None, None, None);
        let left = inner.netlink.index(&names.bridge).await?;
        let addresses = inner.netlink.addresses().await?;
        let own: Vec<IpAddr> = addresses.iter().filter(|one| Some(one.link) == left).map(|one| one.ip).collect();
        if own.iter().any(IpAddr::is_ipv4) && !own.contains(&subnet.gateway().into()) {
            // Another machine has taken the old subnet, or the range has changed. The tasks in that subnet are about to
            // stop.
            inner.netlink.delete(&names.bridge).await?;
            self.tables.remove_tunnel(&self.network).await?;
        }
        let bridge = inner.netlink.bridge(&names.bridge, mac(&inner.settings.me)).await?;
        for (setting, value) in [("ipv4/conf/{}/send_redirects", "0"), ("ipv6/conf/{}/disable_ipv6", "1")] {
            let _ = fs::write(format!("/proc/sys/net/{}", setting.replace("{}", &names.bridge)), value);
        }
        inner.netlink.address(bridge, subnet.gateway(), rialto_protocol::model::network::SUBNET_BITS as u8).await?;
        let (to, prefix) = range.services();
        // Service addresses are translated before a packet leaves, but the host needs a route to send the packet at
        // all.
        inner.netlink.route(Route { to, prefix, via: None, link: Some(bridge), on_link: false, mtu: None }).await?;
        if left.is_some() && forwarding::warn_after_upgrade(&names.table).await {
            inner.seen.lock().unwrap_or_else(PoisonError::into_inner).has_inherited_routing = true;
        }
        self.forwarding.read(&inner.netlink).await?;
        self.check_firewall().await;
        self.local_net = Some(LocalNetwork { subnet, bridge });
        Ok(())
    }

    /// Installs the routes to the tasks of other machines.
    async fn reach(&mut self, range: Ranges, subnet: Subnet, others: &[MachineNet]) -> io::Result<()> {
        let inner = self.network.0.clone();
        let mut addresses = inner.netlink.addresses().await?;
        addresses.retain(|own| !matches!(own.ip, IpAddr::V4(ip) if range.contains(ip)));
        self.own = addresses.iter().map(|own| own.ip).collect();
        // The kernel cannot send from an address that the machine no longer has.
        self.tunnel = self.tunnel.filter(|(_, local)| self.own.contains(local));
        if self.routes.is_none() {
            let left = self.network.left_routes().await.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot list the routes of the previous run; leaving them in place");
                BTreeSet::new()
            });
            self.fallback.adopt(&left);
            self.routes = Some(left);
        }
        let (mut routes, mut near) = (BTreeSet::new(), BTreeSet::new());
        let (mut rows, mut faults) = (Vec::new(), RoutingFaults::default());
        let mut reached = Ok(());
        for machine in others {
            let theirs: Vec<IpAddr> = machine.addresses.iter().filter_map(|address| rules::ip_of(address)).collect();
            let Some(mut path) = Path::choose(&addresses, &theirs, inner.settings.overlay) else { continue };
            if let Path::Direct(at) = path {
                near.insert(machine.subnet);
                let is_tunnelled = self.fallback.is_tunnelled(machine.subnet);
                if is_tunnelled || self.fallback.is_suspect(machine.subnet) {
                    routes.extend(self.probe_route(subnet, machine, at, &addresses).await);
                    let listed = if is_tunnelled { &mut faults.tunnelled } else { &mut faults.silent };
                    listed.push(machine.name.clone());
                }
                if is_tunnelled {
                    path = Path::Tunnel(at);
                }
            }
            match self.route_to(subnet, machine, path, &addresses).await {
                Ok(route) => routes.extend(route),
                // Continue with the other machines.
                Err(error) => {
                    reached = Err(route_error(&machine.name, &error));
                    continue;
                }
            }
            rows.push(LinkRow {
                machine: machine.name.clone(),
                subnet: machine.subnet.to_string(),
                path: path.word().into(),
                via: match path {
                    Path::Direct(ip) | Path::Tunnel(ip) => ip.to_string(),
                },
                encrypted: false,
            });
        }
        self.fallback.set_near(near);
        reached = reached.and(self.replace_routes(routes).await);
        let mut seen = inner.seen.lock().unwrap_or_else(PoisonError::into_inner);
        (seen.links, seen.faults) = (rows, faults);
        reached
    }

    /// Installs these routes and removes all others, and also a tunnel that none of them uses.
    async fn replace_routes(&mut self, routes: BTreeSet<Route>) -> io::Result<()> {
        let inner = self.network.0.clone();
        let wanted: BTreeSet<(Ipv4Addr, u8)> = routes.iter().map(|route| (route.to, route.prefix)).collect();
        for gone in self.routes.take().unwrap_or_default() {
            if !wanted.contains(&(gone.to, gone.prefix))
                && let Err(error) = inner.netlink.no_route(gone).await
            {
                tracing::debug!(%error, to = %gone.to, "cannot remove an unused route");
            }
        }
        let needs_tunnel = inner.settings.overlay == Overlay::Always || routes.iter().any(|route| route.link.is_some());
        let mut replaced = Ok(());
        let made = self.routes.insert(BTreeSet::new());
        for route in routes {
            match inner.netlink.route(route).await {
                Ok(()) => drop(made.insert(route)),
                Err(error) => replaced = Err(route_error(&route.to.to_string(), &error)),
            }
        }
        self.client_addresses.set_routes(made.iter().filter(|route| route.prefix != PROBE_PREFIX));
        if !needs_tunnel && self.tunnel.take().is_some() {
            replaced = replaced.and(self.tables.remove_tunnel(&self.network).await);
        }
        replaced
    }

    /// Returns the route for probes through the tunnel. A machine without VXLAN keeps its direct routes.
    async fn probe_route(
        &mut self,
        subnet: Subnet,
        machine: &MachineNet,
        at: IpAddr,
        own: &[Address],
    ) -> Option<Route> {
        let route = self.route_to(subnet, machine, Path::Tunnel(at), own).await;
        let route = route.inspect_err(|error| tracing::debug!(%error, "cannot create a tunnel for probes")).ok()??;
        Some(Route { prefix: PROBE_PREFIX, ..route })
    }

    /// Returns the route to one machine's tasks, and sets up the tunnel if it needs one.
    async fn route_to(
        &mut self,
        subnet: Subnet,
        machine: &MachineNet,
        path: Path,
        own: &[Address],
    ) -> io::Result<Option<Route>> {
        let (to, prefix) = (machine.subnet.base(), rialto_protocol::model::network::SUBNET_BITS as u8);
        Ok(match path {
            Path::Direct(IpAddr::V4(via)) => {
                Some(Route { to, prefix, via: Some(via), link: None, on_link: false, mtu: None })
            }
            Path::Direct(IpAddr::V6(_)) => None,
            Path::Tunnel(at) => {
                let tunnel = self.tunnel(subnet, at, own).await?;
                // Repeat this even for an unchanged route: the neighbour table may have been flushed.
                self.network.0.netlink.neighbour(tunnel, to, mac(&machine.peer), at).await?;
                Some(Route { to, prefix, via: Some(to), link: Some(tunnel), on_link: true, mtu: tunnel_mtu(at) })
            }
        })
    }

    /// Returns the index of the tunnel interface, creating it on first use.
    async fn tunnel(&mut self, subnet: Subnet, at: IpAddr, own: &[Address]) -> io::Result<u32> {
        if let Some((tunnel, _)) = self.tunnel {
            return Ok(tunnel);
        }
        let inner = &self.network.0;
        let local = local_for(at, own)?;
        // A tunnel from an earlier run may have a different source address.
        inner.netlink.delete(&inner.names.tunnel).await?;
        let mac = mac(&inner.settings.me);
        let make = || inner.netlink.tunnel(&inner.names.tunnel, VXLAN_NUMBER, VXLAN_PORT, local, mac);
        let tunnel = match make().await {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.network.remove_abandoned().await?;
                make().await?
            }
            made => made?,
        };
        inner.netlink.address(tunnel, subnet.base(), 32).await?;
        self.tunnel = Some((tunnel, local));
        Ok(tunnel)
    }

    /// Restricts the tunnel, if there is one, to packets from these machines.
    async fn guard_tunnel(&mut self, others: &[MachineNet]) -> io::Result<()> {
        if self.tunnel.is_none() {
            return Ok(());
        }
        self.tables.guard_tunnel(rules::tunnel(&self.network.0.names.tunnel, others)).await
    }

    /// Ends the connections of addresses that have passed to another namespace, and then lets the new tasks start.
    async fn admit(&mut self, subnet: Subnet, apps: &BTreeMap<String, AppNet>, tenancy: &Tenancy) -> io::Result<()> {
        let mut changes = self.owners.as_ref().unwrap_or(&Owners::default()).changes(subnet, apps, tenancy);
        if let (None, Some(local_net)) = (&self.owners, self.local_net) {
            // An earlier version may have created ports outside the group. Tasks that have a port keep their
            // connections.
            let ports = self.network.isolate(local_net.bridge, !self.filtered).await?;
            for task in apps.values().flat_map(|app| &app.here).filter(|task| ports.contains(&link_of(task.claim))) {
                changes.reused.remove(&task.address);
            }
        }
        let reused = std::mem::take(&mut changes.reused);
        if !reused.is_empty() {
            spawn_blocking(move || conntrack::forget_addresses(&reused)).await.map_err(io::Error::other).flatten()?;
        }
        let tasks = self.owners.get_or_insert_default().record(changes, apps, tenancy);
        self.network.0.sources.publish(subnet, Some(tasks));
        Ok(())
    }

    fn show(&self, more: Vec<String>) {
        let troubles =
            self.firewall_warnings.iter().cloned().chain(self.published_ports.troubles()).chain(more).collect();
        self.network.0.seen.lock().unwrap_or_else(PoisonError::into_inner).troubles = troubles;
    }
}

/// Returns the addresses of the tasks that have not ended, on machines that are not down.
fn live_tasks(apps: &BTreeMap<String, AppNet>) -> BTreeSet<Ipv4Addr> {
    let here = apps.values().flat_map(|app| &app.here).map(|task| &task.address);
    apps.values().flat_map(|app| app.members.values()).flatten().chain(here).copied().collect()
}

/// Returns a warning for each port that is published at an IPv4 address that no machine has.
fn unknown_addresses<'a>(
    ports: impl Iterator<Item = &'a HostPorts>,
    held: &BTreeSet<HostPorts>,
    machines: &Machines,
) -> Vec<String> {
    let is_known = |ip: Ipv4Addr| {
        let is_held = held.iter().any(|held| held.ip == Some(ip.into()));
        ip.is_loopback() || is_held || machines.addresses.values().any(|all| all.contains(&ip))
    };
    let unknown = ports.filter(|ports| matches!(ports.ip, Some(IpAddr::V4(ip)) if !is_known(ip)));
    unknown
        .map(|ports| format!("no machine has the address of published port {ports}; change it in the app file"))
        .collect()
}

fn route_error(whose: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot route to the tasks of {whose}: {error}"))
}

/// Returns the source address for reaching `at`: one on the same segment, or else the kernel's choice.
fn local_for(at: IpAddr, own: &[Address]) -> io::Result<IpAddr> {
    let near = own.iter().find(|one| Path::choose(&[**one], &[at], Overlay::Auto) == Some(Path::Direct(at)));
    match near {
        Some(own) => Ok(own.ip),
        None => Ok(towards(at)?.local_addr()?.ip()),
    }
}

/// Returns the MTU of a tunnel to `at`: the path MTU minus the VXLAN overhead. Larger packets would be fragmented, and
/// many networks drop fragments. Returns `None` while there is no route.
fn tunnel_mtu(at: IpAddr) -> Option<u32> {
    let route_to = getsockopt(&towards(at).ok()?, sockopt::IpMtu).ok()?;
    let heads = if at.is_ipv4() { 50 } else { 70 };
    Some(u32::try_from(route_to).ok()?.saturating_sub(heads).clamp(PACKET_MIN, PACKET_MAX))
}

/// Returns a UDP socket connected to `at`, for route lookups. Nothing is sent.
fn towards(at: IpAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if at.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((at, VXLAN_PORT))?;
    Ok(socket)
}
