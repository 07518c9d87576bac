//! Makes the kernel match the peer's view of the network: bridge, tunnel, routes, rules and published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::PoisonError;
use std::time::Instant;

use rialto_data::base::ids::PeerId;
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::desired_network::Pair;
use rialto_data::model::desired_network::Tenancy;
use rialto_data::model::desired_network::{AppNet, Machines};
use rialto_data::model::namespace::unqualify;
use rialto_data::model::port_report::PortReport;
use rialto_data::model::ports::HostPorts;
use rialto_data::model::{Ranges, Subnet};
use rialto_node_base::background::spawn_blocking;
use rialto_node_runner::{Name, supervise};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::client_address::ClientAddresses;
use super::departures::Departures;
use super::encryption::Encryption;
use super::fallback::SUSPECT_AFTER;
use super::faults::{Part, as_piece};
use super::forwarding::{self, Forwarding};
use super::netlink::Route;
use super::owners::Owners;
use super::pairs::{self, Pairs};
use super::path::mac;
use super::published_ports::PublishedPorts;
use super::routes::{Routes, Wanted};
use super::rules::{self, Desired};
use super::stale_flows::StaleFlows;
use super::tables::Tables;
use super::ufw::Ufw;
use super::vxlan_address::AddressSearch;
use super::{
    LocalNetwork, Network, Separation, bridge_is_filtered, conntrack, drift, firewall, ingress, link_of, proxy_ports,
    translations,
};

/// Applies the desired network state and remembers which parts are in place.
pub struct Reconciler {
    network: Network,
    local_net: Option<LocalNetwork>,
    routes: Routes,
    /// The input of the routes, while they are in place.
    routed: Option<Wanted>,
    /// Whether another program may have changed the interfaces.
    has_drifted: bool,
    _monitoring: Option<AbortOnDropHandle<()>>,
    pairs: Pairs,
    serves_on_host: bool,
    address_search: AddressSearch,
    /// Whether the bridge ports are configured for `br_netfilter`.
    filtered: bool,
    /// Warnings about the host's firewall.
    firewall_warnings: Vec<String>,
    /// The listeners of the proxy.
    proxy: Vec<SocketAddrV4>,
    ufw: Ufw,
    forwarding: Forwarding,
    tables: Tables,
    published_ports: PublishedPorts,
    client_addresses: ClientAddresses,
    departures: Departures,
    _resetting: AbortOnDropHandle<()>,
    stale_flows: StaleFlows,
    _sweeping: AbortOnDropHandle<()>,
    /// Present once the rules separate namespaces.
    owners: Option<Owners>,
}

impl Reconciler {
    /// Call it within a Tokio runtime.
    pub fn new(network: Network) -> Self {
        let departures = Departures::default();
        let stale_flows = StaleFlows::default();
        let never = CancellationToken::new();
        let state = (departures.clone(), network.clone());
        let resetting = supervise(Name::ConnectionResets, &never, state, |(departures, network)| {
            Box::pin(departures.reset_connections(network))
        });
        let sweeping =
            supervise(Name::StaleFlows, &never, (stale_flows.clone(), network.clone()), |(flows, network)| {
                let table = network.0.names.table.clone();
                let network = network.clone();
                Box::pin(flows.clone().run(
                    move |removed| translations::may_have_flows(&table, removed),
                    move |is_stale| conntrack::forget_stale(network.ranges(), &network.0.round_trip, is_stale),
                ))
            });
        Self {
            _resetting: AbortOnDropHandle::new(resetting),
            _sweeping: AbortOnDropHandle::new(sweeping),
            tables: Tables::new(network.0.names.clone()),
            local_net: None,
            routes: Routes::new(network.clone()),
            routed: None,
            has_drifted: true,
            _monitoring: drift::start(&network),
            pairs: Pairs::new(),
            serves_on_host: false,
            address_search: AddressSearch::default(),
            filtered: bridge_is_filtered(),
            firewall_warnings: Vec::new(),
            proxy: Vec::new(),
            ufw: Ufw::default(),
            forwarding: Forwarding::new(),
            published_ports: PublishedPorts::new(departures.clone(), network.0.round_trip.clone()),
            client_addresses: ClientAddresses::new(&network),
            network,
            departures,
            stale_flows,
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
        let applied = self.apply_steps(machines, apps, separation).await;

        let describe = |error: &io::Error| {
            format!("cannot set up the bridge or its rules: {}; see the peer's log and `dmesg`", as_piece(error))
        };
        self.network.0.faults.note(Part::Setup, applied.as_ref().err().map(describe));
        applied.flatten()
    }

    /// An outer error keeps tasks from starting. An inner one does not: it may concern the path to a single machine,
    /// which says nothing about this machine's fitness.
    async fn apply_steps(
        &mut self,
        machines: &Machines,
        apps: &BTreeMap<String, AppNet>,
        separation: Option<Separation<'_>>,
    ) -> io::Result<io::Result<()>> {
        let Some((range, (_, subnet))) = machines.ranges().zip(machines.own) else { return Ok(Ok(())) };
        self.network.set_ranges(range);
        let apps = &*self.network.0.probes.add_to(apps);
        let restored = if self.has_drifted { self.restore_interfaces(range, subnet).await } else { Ok(()) };
        self.has_drifted = restored.is_err();
        if self.local_net.is_none_or(|local_net| local_net.subnet != subnet) {
            self.set_up_bridge(range, subnet).await?;
        }
        let live = live_tasks(apps);
        // An unreachable machine must not block the remaining steps.
        let reached = self.reach(range, subnet, machines, &live).await;
        self.client_addresses.update(&self.network, subnet, &machines.others).await;
        let desired_ports = ingress::published_ports(apps);
        let behind = ingress::behind(apps, &desired_ports);
        self.departures.update(live.clone(), &behind);
        let own: Vec<IpAddr> = self.routes.own.iter().map(|own| own.ip).collect();
        self.published_ports.open(&desired_ports, &own).await;
        let held = self.published_ports.held();
        let (sealed, twins) = (&self.routes.sealed, &self.twins());
        let desired = Desired {
            range,
            subnet,
            machines: &machines.others,
            apps,
            held: &held,
            own: &own,
            sealed,
            twins,
            separation,
        };
        let mut content = rules::rules(&desired);
        self.published_ports.add_rules(&mut content);
        self.encryption().add_rules(&desired, &mut content);
        self.client_addresses.add_rules(&desired, machines, &mut content);
        self.ufw.add_rules(&mut content);
        self.forwarding.add_rules(&mut content);
        self.stale_flows.before_load(&behind);
        self.tables.load(&desired, content).await?;
        self.stale_flows.after_load(behind, &live);
        let can_separate = self.follow_bridge_table(apps).await?;
        self.forwarding.enable()?;
        let published = desired_ports.values().flatten().map(|(task, _)| Subnet::of(*task)).collect();
        self.client_addresses.probe(sealed, &published);
        self.routes.fallback.probe();
        self.routes.mtus.probe(|subnet| self.network.0.hops.is_working(subnet));
        let mut troubles = unknown_addresses(desired_ports.keys(), &held, machines);
        troubles.extend(self.client_addresses.trouble(&desired));
        match separation {
            Some(separation) => self.admit(subnet, apps, separation.tenancy, can_separate).await?,
            None => {
                self.owners = None;
                self.network.0.sources.publish(subnet, None);
            }
        }
        self.show(troubles);
        // Tasks may start from here on. The rules of the previous run stayed in force until now.
        self.network.0.local_net.send_if_modified(|ready| std::mem::replace(ready, self.local_net) != self.local_net);
        self.network.0.probes.set_loaded(apps, &desired_ports, &held);
        Ok(reached.and(restored))
    }

    /// Returns the state of each published port after the last update.
    #[doc(hidden)]
    pub fn port_reports(&self) -> BTreeMap<HostPorts, PortReport> {
        self.published_ports.reports()
    }

    /// Sets the mode of each pair for the next update. `machines` must come from the same view, and gets the addresses
    /// of neighbours added.
    #[doc(hidden)]
    pub fn set_pairs(&mut self, members: Vec<Pair>, machines: &mut Machines) {
        self.pairs = pairs::of(members, machines);
    }

    /// Sets for the next update whether a task on the host network must be reachable through the tunnel.
    #[doc(hidden)]
    pub fn set_serves_on_host(&mut self, serves_on_host: bool) {
        self.serves_on_host = serves_on_host;
    }

    /// Makes the next update restore the interfaces and repeat the routes.
    #[doc(hidden)]
    pub fn device_changed(&mut self) {
        (self.has_drifted, self.routed) = (true, None);
    }

    /// Waits until the host has changed the task network, or the MTU of a path has changed. Cancel-safe. Call
    /// [`Reconciler::device_changed`] next.
    #[doc(hidden)]
    pub async fn needs_repair(&self) {
        self.network.0.drift.notified().await;
    }

    /// Sets the cluster's floating addresses for the next update.
    #[doc(hidden)]
    pub fn set_floating(&mut self, addresses: Vec<Ipv4Addr>) {
        self.published_ports.floating = addresses;
    }

    /// Checks for outside changes: new host addresses, flushed rules, a newly enabled firewall or ports that became
    /// free.
    pub async fn look_again(&mut self) {
        self.device_changed();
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
        let port = self.tunnel_port();
        self.firewall_warnings = firewall::open(bridge, &listed, port).await;
        // The rules above may have moved the others.
        let has_ports = !self.proxy.is_empty() || port.is_some();
        let listed = if has_ports { firewall::list().await.unwrap_or_default() } else { listed };
        self.firewall_warnings.extend(proxy_ports::open(bridge, &listed, &self.proxy, port).await);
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
        self.routes.fallback.changes()
    }

    /// Gives the bridge and the VXLAN interface their settings again. The update then replaces those that are gone, and
    /// restores the tunnel's device.
    async fn restore_interfaces(&mut self, range: Ranges, subnet: Subnet) -> io::Result<()> {
        let inner = self.network.0.clone();
        let own = mac(&inner.settings.me);
        self.routed = None;
        let bridge = inner.netlink.restore(&inner.names.bridge, own, None).await?;
        self.local_net = self.local_net.filter(|local_net| Some(local_net.bridge) == bridge);
        let Some(local_net) = self.local_net.filter(|local_net| local_net.subnet == subnet) else { return Ok(()) };
        self.address_bridge(range, local_net).await?;
        self.routes.restore_vxlan(subnet).await
    }

    /// Gives the bridge the gateway address, and the route to the services.
    async fn address_bridge(&self, range: Ranges, LocalNetwork { subnet, bridge }: LocalNetwork) -> io::Result<()> {
        let netlink = &self.network.0.netlink;
        netlink.address(bridge, subnet.gateway(), rialto_data::model::network::SUBNET_BITS as u8).await?;
        let (to, prefix) = range.services();
        // Service addresses are translated before a packet leaves, but the host needs a route to send the packet at
        // all.
        netlink.route(Route { to, prefix, via: None, link: Some(bridge), on_link: false, mtu: None }).await
    }

    /// Creates the bridge and gives it the gateway address.
    async fn set_up_bridge(&mut self, range: Ranges, subnet: Subnet) -> io::Result<()> {
        let inner = &self.network.0;
        let names = &inner.names;
        (self.local_net, self.routed) = (None, None);
        self.routes.forget();
        self.routes.tap = inner.netlink.index(&names.tap).await?;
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
        self.address_bridge(range, LocalNetwork { subnet, bridge }).await?;
        if left.is_none() {
            // Tasks outlive a bridge that another program has deleted.
            self.network.reconnect_tasks(bridge, None).await;
        }
        if left.is_some() && forwarding::warn_after_upgrade(&names.table).await {
            inner.seen.lock().unwrap_or_else(PoisonError::into_inner).has_inherited_routing = true;
        }
        self.forwarding.read(&inner.netlink).await?;
        self.check_firewall().await;
        self.local_net = Some(LocalNetwork { subnet, bridge });
        Ok(())
    }

    /// Installs the routes to the tasks of other machines, unless they are in place. `live` has the addresses of all tasks.
    async fn reach(
        &mut self,
        range: Ranges,
        subnet: Subnet,
        machines: &Machines,
        live: &BTreeSet<Ipv4Addr>,
    ) -> io::Result<()> {
        let inner = self.network.0.clone();
        let silent = self.client_addresses.silent_for(inner.round_trip.wait(SUSPECT_AFTER, 10));
        let needs_other_paths = self.routes.fallback.update(&silent);
        inner.hops.publish_silent(&silent, &self.routes.own);
        let doubted = machines.others.iter().filter(|machine| silent.contains(&machine.subnet));
        self.address_search.update(&self.network, &self.routes.own, doubted);
        let (findings, others) = (inner.findings.borrow().clone(), machines.others.clone());
        let known: BTreeSet<Subnet> = others.iter().map(|machine| machine.subnet).chain([subnet]).collect();
        let has_strangers = live.iter().any(|task| !known.contains(&Subnet::of(*task)));
        let pairs = findings.apply_to(&self.pairs);
        let wanted = Wanted { range, subnet, others, pairs, addresses: findings.addresses, has_strangers };
        if !needs_other_paths && self.routed.as_ref() == Some(&wanted) {
            return Ok(());
        }
        let port = self.tunnel_port();
        let reached = self.routes.update(&wanted, &self.tables).await;
        self.client_addresses.set_routes(self.routes.of_tasks().filter(|route| known.contains(&Subnet::of(route.to))));
        self.routed = reached.is_ok().then_some(wanted);
        if port != self.tunnel_port() {
            self.check_firewall().await;
        }
        reached
    }

    /// Returns the tunnel's port, while its device exists.
    fn tunnel_port(&self) -> Option<u16> {
        self.routes.tap.and(self.network.0.tunnel.get()).map(|tunnel| tunnel.port)
    }

    fn encryption(&self) -> Encryption<'_> {
        let inner = &self.network.0;
        let ports = self.routes.tap.and(inner.tunnel.get()).map(|tunnel| vec![tunnel.port, tunnel.volume_port]);
        Encryption {
            bridge: &inner.names.bridge,
            tap: &inner.names.tap,
            sealed: &self.routes.sealed,
            udp_port: self.tunnel_port(),
            tcp_ports: ports.unwrap_or_default(),
            serves_on_host: self.serves_on_host,
        }
    }

    /// Returns the addresses that members on other segments share with hosts on this machine's.
    fn twins(&self) -> BTreeSet<(PeerId, Ipv4Addr)> {
        let all = self.pairs.iter().flat_map(|(peer, pair)| pair.twins.iter().map(move |ip| (*peer, *ip)));
        all.filter_map(|(peer, ip)| if let IpAddr::V4(ip) = ip { Some((peer, ip)) } else { None }).collect()
    }

    /// Disconnects the tasks outside the default namespace while the bridge table is missing, because they could send
    /// from any address. Returns whether the table is in place, or not needed.
    async fn follow_bridge_table(&self, apps: &BTreeMap<String, AppNet>) -> io::Result<bool> {
        let error = self.tables.ports_error().await;
        let describe = |error: &String| {
            format!("the bridge table does not load: {}; boot a kernel with CONFIG_NF_TABLES_BRIDGE", as_piece(error))
        };
        self.network.0.faults.note(Part::BridgeTable, error.as_ref().map(describe));

        let mut barred = BTreeSet::new();
        if error.is_some() {
            let separated = apps.iter().filter(|(key, _)| unqualify(key).0 != NAMESPACE);
            barred.extend(separated.flat_map(|(_, app)| &app.here).map(|task| link_of(task.claim)));
        }
        let released = self.network.bar(barred).await?;

        if let Some(local_net) = self.local_net
            && !released.is_empty()
            && error.is_none()
        {
            self.network.reconnect_tasks(local_net.bridge, Some(released)).await;
        }
        Ok(error.is_none())
    }

    /// Ends the connections of addresses that have passed to another namespace, and then lets the new tasks start.
    async fn admit(
        &mut self,
        subnet: Subnet,
        apps: &BTreeMap<String, AppNet>,
        tenancy: &Tenancy,
        can_separate: bool,
    ) -> io::Result<()> {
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
        let mut tasks = self.owners.get_or_insert_default().record(changes, apps, tenancy);
        if !can_separate {
            // A task that is not listed does not start.
            tasks.retain(|_, (_, identity)| identity.as_ref().is_some_and(|identity| identity.namespace == NAMESPACE));
        }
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
