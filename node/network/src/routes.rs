//! Installs the routes to the tasks of other machines: direct ones, through VXLAN, or through the tunnel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::PoisonError;

use nix::sys::socket::{getsockopt, sockopt};
use rialto_data::base::ids::PeerId;
use rialto_data::model::desired_network::MachineNet;
use rialto_data::model::network::{Block, SUBNET_BITS};
use rialto_data::model::place::{PairMode, is_inner, is_private};
use rialto_data::model::{Ranges, Subnet};

use super::fallback::{Fallback, PROBE_PREFIX};
use super::netlink::{Address, Route};
use super::pairs::Pairs;
use super::path::{Path, VXLAN_NUMBER, VXLAN_PORT, mac, private_guard, public_links};
use super::path_mtu::{PACKET_MIN, PathMtu, Target};
use super::report::{Hop, Way};
use super::tables::Tables;
use super::{Network, Overlay, RoutingFaults, packet_settings, rules};

/// The MTU of task interfaces, and of the VXLAN interface.
pub const PACKET_MAX: u32 = 1_500;
const PREFIX: u8 = SUBNET_BITS as u8;

/// The machines to which routes must lead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub range: Ranges,
    pub subnet: Subnet,
    /// The other machines that are not down.
    pub others: Vec<MachineNet>,
    pub pairs: Pairs,
    /// The addresses that have proved better than a machine's first.
    pub addresses: BTreeMap<PeerId, IpAddr>,
    /// Whether a task has an address in the subnet of no known machine.
    pub has_strangers: bool,
}

/// The routes that are in place.
pub struct Routes {
    network: Network,
    /// The installed routes, or `None` if an earlier run may have left some.
    installed: Option<BTreeSet<Route>>,
    /// The blocks that have an `unreachable` route, or `None` if an earlier run may have left some.
    fenced: Option<Vec<Block>>,
    /// The plain path to each machine, before any fallback.
    chosen: BTreeMap<Subnet, Path>,
    /// The index and source address of the VXLAN interface.
    vxlan: Option<(u32, IpAddr)>,
    /// The index of the tunnel's device.
    pub tap: Option<u32>,
    /// The subnets whose packets may pass only through the tunnel.
    pub sealed: BTreeSet<Subnet>,
    /// This machine's addresses outside the task network.
    pub own: Vec<Address>,
    pub fallback: Fallback,
    pub mtus: PathMtu,
}

/// What one update has decided so far.
#[derive(Default)]
struct Draft {
    routes: BTreeSet<Route>,
    /// How packets travel to each subnet.
    ways: BTreeMap<Subnet, Way>,
    /// The next value of [`Routes::chosen`].
    chosen: BTreeMap<Subnet, Path>,
    /// The next value of [`Routes::sealed`].
    sealed: BTreeSet<Subnet>,
    faults: RoutingFaults,
}

impl Routes {
    /// Call it within a Tokio runtime.
    pub fn new(network: Network) -> Self {
        let (fallback, (chosen, sealed, own)) = (Fallback::new(network.0.round_trip.clone()), Default::default());
        let drift = network.0.drift.clone();
        let mtus = PathMtu::new(network.0.round_trip.clone(), move || drift.notify_one());
        Self { network, installed: None, fenced: None, chosen, vxlan: None, tap: None, sealed, own, fallback, mtus }
    }

    /// Makes the next update read the routes from the kernel.
    pub fn forget(&mut self) {
        (self.installed, self.vxlan) = (None, None);
    }

    /// Gives the VXLAN interface its settings again. The next update replaces one that is gone.
    pub async fn restore_vxlan(&mut self, subnet: Subnet) -> io::Result<()> {
        let (inner, Some((index, _))) = (&self.network.0, self.vxlan) else { return Ok(()) };
        if inner.netlink.restore(&inner.names.tunnel, mac(&inner.settings.me), Some(PACKET_MAX)).await? == Some(index) {
            return inner.netlink.address(index, subnet.base(), 32).await;
        }
        self.vxlan = None;
        Ok(())
    }

    /// Returns the routes that carry the packets of tasks.
    pub fn of_tasks(&self) -> impl Iterator<Item = &Route> {
        self.installed.iter().flatten().filter(|route| route.prefix != PROBE_PREFIX)
    }

    /// Installs the routes. An unreachable machine does not block the others.
    pub async fn update(&mut self, wanted: &Wanted, tables: &Tables) -> io::Result<()> {
        let inner = self.network.0.clone();
        let Wanted { range, others, pairs, .. } = wanted;

        // This holds even if a step below fails.
        self.sealed
            .extend(pairs.values().filter(|pair| pair.mode == PairMode::Encrypted).filter_map(|pair| pair.subnet));

        let addresses = inner.netlink.addresses().await?;
        let is_outside = |own: &&Address| !matches!(own.ip, IpAddr::V4(ip) if range.contains(ip));
        self.own = addresses.iter().filter(is_outside).copied().collect();
        // The kernel cannot send from an address that the machine no longer has.
        self.vxlan = self.vxlan.filter(|(_, local)| self.own.iter().any(|own| own.ip == *local));

        let is_first = self.installed.is_none();
        if is_first {
            self.adopt_left_routes().await;
        }
        let tap_result = self.update_fence_and_tap(wanted, &addresses).await;

        let before: BTreeMap<Subnet, Route> = self.of_tasks().map(|route| (Subnet::of(route.to), *route)).collect();
        self.follow_source(pairs);
        let mut draft = Draft::default();
        let plain_result = self.draft_plain_routes(wanted, &before, &mut draft).await;
        let sealed_result = self.draft_sealed_routes(pairs, &before, &mut draft).await;
        let mut reached = plain_result.and(tap_result).and(sealed_result);

        let Draft { routes, ways, chosen, sealed, faults } = draft;
        self.chosen = chosen;
        self.sealed = sealed;
        reached = reached.and(self.replace(routes, tables).await);

        if self.vxlan.is_some() {
            let plain = others.iter().filter(|machine| !self.sealed.contains(&machine.subnet));
            let neighbours = pairs.values().flat_map(|pair| pair.neighbour_at.iter().copied());
            let name = &inner.names.tunnel;
            let guard = rules::tunnel(name, plain) + &private_guard(name, &self.own, neighbours);
            reached = reached.and(tables.guard_tunnel(guard).await);
        } else if is_first && inner.netlink.index(&inner.names.tunnel).await?.is_some() {
            // The interface of an earlier run would accept plain packets from machines that are now encrypted.
            reached = reached.and(tables.remove_tunnel(&self.network).await);
        }

        inner.hops.replace(others.iter().filter_map(|machine| self.hop_to(machine, &ways, pairs)));
        inner.seen.lock().unwrap_or_else(PoisonError::into_inner).faults = faults;
        reached
    }

    /// Takes over the routes that an earlier run has left in the kernel.
    async fn adopt_left_routes(&mut self) {
        let left = self.network.left_routes().await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot list the routes of the previous run; leaving them in place");
            BTreeSet::new()
        });
        self.fallback.adopt(&left);
        self.installed = Some(left);
    }

    /// Sets up the tunnel's device, and the `unreachable` routes that keep the packets of tasks off the default route.
    async fn update_fence_and_tap(&mut self, wanted: &Wanted, addresses: &[Address]) -> io::Result<()> {
        let Wanted { range, subnet, others, pairs, .. } = wanted;

        // A packet may arrive as soon as the device is up, and its reply must not follow the default route.
        let is_plain = pairs.values().all(|pair| pair.mode == PairMode::Plain);
        // A route through a private network vanishes with its interface.
        let is_exposed = !pairs.is_empty() && !public_links(&self.own).is_empty();
        let needs_fence = wanted.has_strangers || !is_plain || is_exposed;
        let mut fenced = if needs_fence { self.fence(range.tasks().collect()).await } else { Ok(()) };

        let needs_tap =
            others.iter().any(|machine| pairs.get(&machine.peer).is_some_and(|pair| pair.mode.uses_tunnel()));
        let tap = self.network.set_up_tap(*subnet, addresses, needs_tap).await;
        self.tap = tap.as_ref().ok().copied().flatten();

        if !needs_fence {
            // The device outlasts the last encrypted machine, to which connections may still send.
            let blocks = if self.tap.is_some() { range.tasks().collect() } else { Vec::new() };
            fenced = self.fence(blocks).await;
        }

        tap.map_err(|error| io::Error::other(format!("cannot set up the tunnel's device: {error}")))?;
        fenced
    }

    /// Adds the routes that are direct or lead through VXLAN. It continues after an error, and returns the last one.
    async fn draft_plain_routes(
        &mut self,
        wanted: &Wanted,
        before: &BTreeMap<Subnet, Route>,
        draft: &mut Draft,
    ) -> io::Result<()> {
        let mut reached = Ok(());
        let mut near = BTreeSet::new();
        self.mtus.paths.clear();

        for machine in &wanted.others {
            let Some(mut path) = self.plain_path(wanted, machine, before.get(&machine.subnet)) else { continue };
            draft.chosen.insert(machine.subnet, path);

            // The choice of VXLAN outlasts a moment in which this machine lacks its address.
            if self.fallback.is_tunnelled(machine.subnet) {
                near.insert(machine.subnet);
            }
            if let Path::Direct(at) = path {
                near.insert(machine.subnet);
                let is_tunnelled = self.fallback.is_tunnelled(machine.subnet);
                if is_tunnelled || self.fallback.is_suspect(machine.subnet) {
                    draft.routes.extend(self.probe_route(wanted.subnet, machine, at).await);
                    let listed = if is_tunnelled { &mut draft.faults.tunnelled } else { &mut draft.faults.silent };
                    listed.push(machine.name.clone());
                }
                if is_tunnelled {
                    path = Path::Tunnel(at);
                }
            }

            draft.ways.insert(machine.subnet, Way::Plain(path));
            match self.route_to(wanted.subnet, machine, path).await {
                Ok(route) => draft.routes.extend(route),
                Err(error) => reached = Err(route_error(&machine.name, &error)),
            }
        }

        self.fallback.set_near(near);
        reached
    }

    /// Seals the subnets of the pairs that are not plain and have no plain route, and adds their routes through the tunnel.
    /// It continues after an error, and returns the first one.
    async fn draft_sealed_routes(
        &mut self,
        pairs: &Pairs,
        before: &BTreeMap<Subnet, Route>,
        draft: &mut Draft,
    ) -> io::Result<()> {
        let mut reached = Ok(());
        for (peer, pair) in pairs.iter().filter(|(_, pair)| pair.mode != PairMode::Plain) {
            let Some(theirs) = pair.subnet.filter(|theirs| !draft.ways.contains_key(theirs)) else { continue };
            draft.sealed.insert(theirs);

            let has_used_tap = self.tap.is_some() && before.get(&theirs).is_some_and(|route| route.link == self.tap);
            if pair.mode != PairMode::Encrypted && !has_used_tap {
                continue;
            }

            // The route stays while the machine is down, because the mesh may need it to reach the machine again.
            let Some(tap) = self.tap else {
                draft.ways.insert(theirs, Way::NoDevice);
                continue;
            };
            draft.ways.insert(theirs, Way::Tunnel);
            let to = theirs.base();
            draft.routes.insert(Route { to, prefix: PREFIX, via: Some(to), link: Some(tap), on_link: true, mtu: None });
            reached = reached.and(self.network.0.netlink.fixed_neighbour(tap, to, mac(peer)).await);
        }
        reached
    }

    /// Describes how packets travel to a machine. Returns `None` if its subnet has no way and is not sealed.
    fn hop_to(&self, machine: &MachineNet, ways: &BTreeMap<Subnet, Way>, pairs: &Pairs) -> Option<Hop> {
        let way = match ways.get(&machine.subnet) {
            Some(way) => *way,
            None if self.sealed.contains(&machine.subnet) => Way::Undecided,
            None => return None,
        };
        let is_switching = pairs.get(&machine.peer).is_some_and(|pair| pair.mode == PairMode::Switching);
        Some(Hop::new(machine, way, is_switching && way != Way::Tunnel))
    }

    /// Gives up the VXLAN interface if its source address suits no neighbour, as after a move to a private network.
    fn follow_source(&mut self, pairs: &Pairs) {
        let plain = || pairs.values().filter(|pair| pair.mode == PairMode::Plain);
        let Some((_, local)) = self.vxlan.filter(|_| plain().all(|pair| !pair.neighbour_at.is_empty())) else { return };
        let mut sources = plain().flat_map(|pair| &pair.neighbour_at).filter_map(|at| local_for(*at, &self.own).ok());
        let is_public = |ip: IpAddr| !is_private(ip) && !is_inner(ip);
        if is_public(local) && sources.next().is_some_and(|first| !is_public(first) && !sources.any(is_public)) {
            self.vxlan = None;
        }
    }

    /// Returns the path to a machine, unless its packets must not travel in plain text. `before` is its present route.
    fn plain_path(&self, wanted: &Wanted, machine: &MachineNet, before: Option<&Route>) -> Option<Path> {
        let pair = wanted.pairs.get(&machine.peer);
        let choose = || Path::choose(&self.own, &addresses_of(wanted, machine), self.network.0.settings.overlay);
        match pair.map_or(PairMode::Plain, |pair| pair.mode) {
            // The pair may have switched while the disk was full.
            PairMode::Switching if self.tap.is_some() && before.is_some_and(|route| route.link == self.tap) => None,
            PairMode::Plain | PairMode::Switching => choose(),
            PairMode::Undecided => {
                let route = before.filter(|route| self.tap.is_none() || route.link != self.tap)?;
                // The route may be that of an earlier run.
                let direct = route.via.filter(|via| *via != route.to).map(|via| Path::Direct(via.into()));
                self.chosen.get(&machine.subnet).copied().or(direct).or_else(choose)
            }
            _ => None,
        }
    }

    /// Keeps the packets for these blocks from the default route.
    async fn fence(&mut self, blocks: Vec<Block>) -> io::Result<()> {
        if !blocks.is_empty() || self.fenced.as_ref() != Some(&blocks) {
            // Another peer on this host may need its routes.
            if !blocks.is_empty() || !self.network.shares_host().await? {
                self.network.0.netlink.set_unreachable(&blocks).await?;
            }
            self.network.0.is_fenced.send_replace(!blocks.is_empty());
            self.fenced = Some(blocks);
        }
        Ok(())
    }

    /// Installs these routes and removes all others, and also a VXLAN interface that none of them uses.
    async fn replace(&mut self, routes: BTreeSet<Route>, tables: &Tables) -> io::Result<()> {
        let inner = self.network.0.clone();
        let before = self.installed.take().unwrap_or_default();
        let uses_vxlan = routes.iter().any(|route| route.link.is_some() && route.link != self.tap);
        let (mut replaced, mut made) = (Ok(()), BTreeSet::new());
        for route in routes {
            match inner.netlink.route(route).await {
                Ok(()) => drop(made.insert(route)),
                Err(error) => replaced = Err(route_error(&route.to.to_string(), &error)),
            }
        }
        // This includes a plain route that could not be replaced.
        let kept: BTreeSet<(Ipv4Addr, u8)> = made.iter().map(|route| (route.to, route.prefix)).collect();
        for gone in before.into_iter().filter(|gone| !kept.contains(&(gone.to, gone.prefix))) {
            if let Err(error) = inner.netlink.no_route(gone).await {
                tracing::debug!(%error, to = %gone.to, "cannot remove an unused route");
            }
        }
        self.installed = Some(made);
        if !uses_vxlan && inner.settings.overlay != Overlay::Always && self.vxlan.take().is_some() {
            replaced = replaced.and(tables.remove_tunnel(&self.network).await);
        }
        replaced
    }

    /// Returns the route for probes through VXLAN. A machine without VXLAN keeps its direct routes.
    async fn probe_route(&mut self, subnet: Subnet, machine: &MachineNet, at: IpAddr) -> Option<Route> {
        let route = self.route_to(subnet, machine, Path::Tunnel(at)).await;
        let route = route.inspect_err(|error| tracing::debug!(%error, "cannot set up VXLAN for probes")).ok()??;
        Some(Route { prefix: PROBE_PREFIX, ..route })
    }

    /// Returns the plain route to one machine's tasks, and sets up VXLAN if it needs that.
    async fn route_to(&mut self, subnet: Subnet, machine: &MachineNet, path: Path) -> io::Result<Option<Route>> {
        let (to, prefix) = (machine.subnet.base(), PREFIX);
        Ok(match path {
            Path::Direct(IpAddr::V4(via)) => {
                let mtu = self.mtu(machine.subnet, path);
                Some(Route { to, prefix, via: Some(via), link: None, on_link: false, mtu })
            }
            Path::Direct(IpAddr::V6(_)) => None,
            Path::Tunnel(at) => {
                let vxlan = self.vxlan(subnet, at).await?;
                // Repeat this even for an unchanged route: the neighbour table may have been flushed.
                self.network.0.netlink.neighbour(vxlan, to, mac(&machine.peer), at).await?;
                Some(Route {
                    to,
                    prefix,
                    via: Some(to),
                    link: Some(vxlan),
                    on_link: true,
                    mtu: self.mtu(machine.subnet, path),
                })
            }
        })
    }

    /// Returns the MTU of a plain route, and has the path measured. Larger packets would be lost or fragmented, and many
    /// networks drop fragments. Returns `None` while the machine is unreachable, and if the interface's MTU is right.
    fn mtu(&mut self, subnet: Subnet, path: Path) -> Option<u32> {
        let (at, headers) = match path {
            Path::Direct(at) => (at, 0),
            Path::Tunnel(at) => (at, if at.is_ipv4() { 50 } else { 70 }),
        };
        let known = u32::try_from(getsockopt(&towards(at).ok()?, sockopt::IpMtu).ok()?).ok()?;
        let outer = known.min(self.network.packet_settings().mtu.unwrap_or(u32::MAX));
        let ceiling = outer.saturating_sub(headers).clamp(PACKET_MIN, PACKET_MAX);
        let mtu = self.mtus.add(subnet, Target { is_direct: headers == 0, ceiling });
        (headers > 0 || mtu < known.min(PACKET_MAX)).then_some(mtu)
    }

    /// Returns the index of the VXLAN interface, creating it on first use.
    async fn vxlan(&mut self, subnet: Subnet, at: IpAddr) -> io::Result<u32> {
        if let Some((vxlan, _)) = self.vxlan {
            return Ok(vxlan);
        }
        let inner = &self.network.0;
        let local = local_for(at, &self.own)?;
        // An interface from an earlier run may have a different source address.
        inner.netlink.delete(&inner.names.tunnel).await?;
        let mac = mac(&inner.settings.me);
        let make = || inner.netlink.tunnel(&inner.names.tunnel, VXLAN_NUMBER, VXLAN_PORT, local, mac);
        let vxlan = match make().await {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.network.remove_abandoned().await?;
                make().await?
            }
            Err(error) => {
                return Err(io::Error::new(error.kind(), super::trial::no_device("vxlan", "CONFIG_VXLAN", &error)));
            }
            Ok(made) => made,
        };
        if self.network.packet_settings().no_offload
            && let Err(error) = packet_settings::disable_offload(&inner.names.tunnel)
        {
            tracing::warn!(%error, "cannot turn off the offload of the VXLAN interface");
        }
        inner.netlink.address(vxlan, subnet.base(), 32).await?;
        self.vxlan = Some((vxlan, local));
        Ok(vxlan)
    }
}

/// Returns the addresses to which a machine's plain packets may go, with the most likely first.
fn addresses_of(wanted: &Wanted, machine: &MachineNet) -> Vec<IpAddr> {
    let pair = wanted.pairs.get(&machine.peer);
    if let Some(pair) = pair.filter(|pair| !pair.neighbour_at.is_empty()) {
        return pair.neighbour_at.clone();
    }
    let is_wrong = |ip: &IpAddr| {
        matches!(ip, IpAddr::V4(ip) if wanted.range.contains(*ip)) || pair.is_some_and(|pair| pair.twins.contains(ip))
    };
    let (wrong, mut theirs): (Vec<IpAddr>, Vec<IpAddr>) =
        machine.addresses.iter().filter_map(|address| rules::ip_of(address)).partition(is_wrong);
    // The sort is stable.
    theirs.sort_by_key(|ip| wanted.addresses.get(&machine.peer) != Some(ip));
    if theirs.is_empty() { wrong } else { theirs }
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

/// Returns a UDP socket connected to `at`, for route lookups. Nothing is sent.
fn towards(at: IpAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if at.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((at, VXLAN_PORT))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use rialto_data::model::Range;

    use super::super::pairs::Pair;
    use super::*;

    #[test]
    fn a_proved_address_comes_first_and_that_of_another_host_is_left_out() {
        let [home, public, vpn] = ["192.168.1.5", "203.0.113.5", "100.101.0.2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let (range, peer) = (Range::DEFAULT, PeerId([2; 32]));
        let addresses = [home, public, [10, 208, 8, 1].into(), vpn].map(|ip| format!("{ip}:7400")).into();
        let machine = MachineNet { peer, name: "m2".into(), subnet: range.subnet(2), addresses };
        let of = |neighbour_at, twins, found: Option<IpAddr>| {
            let pairs = [(peer, Pair { mode: PairMode::Plain, subnet: None, neighbour_at, twins })].into();
            let (subnet, addresses) = (range.subnet(1), found.map(|ip| (peer, ip)).into_iter().collect());
            let wanted =
                Wanted { range: range.into(), subnet, others: Vec::new(), pairs, addresses, has_strangers: false };
            addresses_of(&wanted, &machine)
        };
        assert_eq!(of(vec![], vec![], None), [home, public, vpn]);
        assert_eq!(of(vec![], vec![home], Some(vpn)), [vpn, public]);
        assert_eq!(of(vec![home], vec![], Some(vpn)), [home]);
    }
}
