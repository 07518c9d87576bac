//! Keeps the kernel as the peer believes that the network is: bridge, tunnel, routes, rules, and published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::PoisonError;

use nix::sys::socket::{getsockopt, sockopt};
use rialto_protocol::api::LinkRow;
use rialto_protocol::model::{Range, Subnet};
use rialto_protocol::network::{AppNet, MachineNet, Machines};
use tokio::task::spawn_blocking;

use super::netlink::{Address, Route};
use super::path::{Path, VXLAN_NUMBER, VXLAN_PORT, mac};
use super::published_ports::Doors;
use super::rules::{self, Wanted};
use super::ruleset::Ruleset;
use super::{Ground, Network, bridge_is_filtered, conntrack, firewall, nft};

/// What every link of IPv4 takes in some way (RFC 791), and what links of tasks take.
const PACKET_MIN: u32 = 576;
const PACKET_MAX: u32 = 1_500;

/// What was made of the kernel so far.
pub struct Keeper {
    network: Network,
    ground: Option<Ground>,
    /// This machine's end of all tunnels, and the address that it sends from.
    tunnel: Option<(u32, IpAddr)>,
    /// The table that guards it, as it was loaded; `None`: nobody knows.
    guard: Option<String>,
    /// `None`: an earlier life may have left some.
    routes: Option<BTreeSet<Route>>,
    /// Whether ports were made for a bridge that the rules hold in.
    filtered: bool,
    /// What the machine's firewall keeps out, sentence by sentence.
    kept_out: Vec<String>,
    own: Vec<IpAddr>,
    /// What is in the table; `None`: nobody knows.
    rules: Option<Ruleset>,
    doors: Doors,
    /// The tasks that the rules lead to; `None`: an earlier life's may have led elsewhere.
    behind: Option<BTreeSet<Ipv4Addr>>,
    machines: Option<Machines>,
}

impl Keeper {
    pub fn new(network: Network) -> Self {
        Self {
            network,
            ground: None,
            tunnel: None,
            guard: None,
            routes: None,
            filtered: bridge_is_filtered(),
            kept_out: Vec::new(),
            own: Vec::new(),
            rules: None,
            doors: Doors::default(),
            behind: None,
            machines: None,
        }
    }

    /// Makes everything so. What fails is tried again at the next call.
    pub async fn update(&mut self, machines: &Machines, apps: &BTreeMap<String, AppNet>) -> io::Result<()> {
        let Some((range, subnet)) = machines.own else { return Ok(()) };
        if self.ground.is_none_or(|ground| ground.subnet != subnet) {
            self.stand_on(range, subnet).await?;
        }
        let mut reached = Ok(());
        if self.machines.as_ref() != Some(machines) {
            // What cannot be reached keeps nothing else from being made.
            reached = self.reach(range, subnet, &machines.others).await;
            reached = reached.and(self.guard_tunnel(&machines.others).await);
            self.machines = reached.is_ok().then(|| machines.clone());
        }
        let wanted_doors = rules::doors(apps);
        self.doors.open(&wanted_doors, &self.own);
        self.load(range, subnet, &machines.others, apps).await?;
        self.leave(range, rules::behind(apps, &wanted_doors)).await;
        self.show();
        // Tasks may start from here on. What an earlier life of this peer left was in force until a moment ago.
        self.network.0.ground.send_if_modified(|ready| std::mem::replace(ready, self.ground) != self.ground);
        reached
    }

    /// Looks whether what was made is still there, and may be otherwise now: addresses of the machine, rules that
    /// somebody flushed, a firewall that somebody switched on, ports that have become free.
    pub async fn look_again(&mut self) {
        self.machines = None;
        if self.rules.is_some() && !nft::has_table(&self.network.0.names.table).await {
            tracing::warn!("the rules of the tasks' network are gone; they are loaded again");
            (self.rules, self.guard) = (None, None);
        }
        if self.ground.is_some() {
            self.kept_out = firewall::open(&self.network.0.names.bridge).await;
        }
        let filtered = bridge_is_filtered();
        if let Some(ground) = self.ground.filter(|_| filtered != self.filtered) {
            match self.network.isolate(ground.bridge, !filtered).await {
                Ok(()) => self.filtered = filtered,
                Err(error) => tracing::warn!(%error, "ports of the tasks' bridge are not as they should be"),
            }
        }
    }

    /// The bridge with the machine's address among its tasks.
    async fn stand_on(&mut self, range: Range, subnet: Subnet) -> io::Result<()> {
        let inner = &self.network.0;
        let names = &inner.names;
        (self.ground, self.tunnel, self.routes, self.rules, self.machines) = (None, None, None, None, None);
        let left = inner.netlink.index(&names.bridge).await?;
        let addresses = inner.netlink.addresses().await?;
        let own: Vec<IpAddr> = addresses.iter().filter(|one| Some(one.link) == left).map(|one| one.ip).collect();
        if own.iter().any(IpAddr::is_ipv4) && !own.contains(&subnet.gateway().into()) {
            // The subnet has become another machine's, or the range is another; tasks in it are about to end.
            inner.netlink.delete(&names.bridge).await?;
            self.guard = None;
            self.network.remove_tunnel(&names.tunnel).await?;
        }
        let bridge = inner.netlink.bridge(&names.bridge, mac(&inner.settings.me)).await?;
        for (setting, value) in [("ipv4/conf/{}/send_redirects", "0"), ("ipv6/conf/{}/disable_ipv6", "1")] {
            let _ = fs::write(format!("/proc/sys/net/{}", setting.replace("{}", &names.bridge)), value);
        }
        inner.netlink.address(bridge, subnet.gateway(), rialto_protocol::model::network::SUBNET_BITS as u8).await?;
        let (to, prefix) = range.services();
        // Nobody is there: a service's address is another's before a packet goes anywhere. But it takes a way to start.
        inner.netlink.route(Route { to, prefix, via: None, link: Some(bridge), on_link: false, mtu: None }).await?;
        forward()?;
        self.kept_out = firewall::open(&names.bridge).await;
        self.ground = Some(Ground { subnet, bridge });
        Ok(())
    }

    /// The ways to the tasks of other machines.
    async fn reach(&mut self, range: Range, subnet: Subnet, others: &[MachineNet]) -> io::Result<()> {
        let inner = self.network.0.clone();
        let mut addresses = inner.netlink.addresses().await?;
        addresses.retain(|own| !matches!(own.ip, IpAddr::V4(ip) if range.contains(ip)));
        self.own = addresses.iter().map(|own| own.ip).collect();
        // The kernel sends nothing from an address that this machine has no more.
        self.tunnel = self.tunnel.filter(|(_, local)| self.own.contains(local));
        let mut routes = BTreeSet::new();
        let mut rows = Vec::new();
        let mut reached = Ok(());
        for machine in others {
            let theirs: Vec<IpAddr> = machine.addresses.iter().filter_map(|address| rules::ip_of(address)).collect();
            let Some(path) = Path::choose(&addresses, &theirs, inner.settings.overlay) else { continue };
            match self.way(subnet, machine, path, &addresses).await {
                Ok(route) => routes.extend(route),
                // The ways to the others are none the worse for it.
                Err(error) => {
                    reached = Err(told(&machine.name, &error));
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
        let before = match self.routes.take() {
            Some(before) => before,
            None => self.network.left_routes().await.unwrap_or_else(|error| {
                tracing::debug!(%error, "routes of an earlier life stay");
                BTreeSet::new()
            }),
        };
        for gone in before.iter().filter(|gone| !routes.iter().any(|route| route.to == gone.to)) {
            if let Err(error) = inner.netlink.no_route(*gone).await {
                tracing::debug!(%error, to = %gone.to, "a route that nobody needs stays");
            }
        }
        let made = self.routes.insert(BTreeSet::new());
        for route in routes {
            match inner.netlink.route(route).await {
                Ok(()) => drop(made.insert(route)),
                Err(error) => reached = Err(told(&route.to.to_string(), &error)),
            }
        }
        inner.seen.lock().unwrap_or_else(PoisonError::into_inner).links = rows;
        reached
    }

    /// The route to the tasks of one machine.
    async fn way(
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
                // Also where the way was the same: the kernel's own table may have been flushed.
                self.network.0.netlink.neighbour(tunnel, to, mac(&machine.peer), at).await?;
                Some(Route { to, prefix, via: Some(to), link: Some(tunnel), on_link: true, mtu: room(at) })
            }
        })
    }

    /// This machine's end of all tunnels, made when the first is needed.
    async fn tunnel(&mut self, subnet: Subnet, at: IpAddr, own: &[Address]) -> io::Result<u32> {
        if let Some((tunnel, _)) = self.tunnel {
            return Ok(tunnel);
        }
        let inner = &self.network.0;
        let local = local_for(at, own)?;
        // One that an earlier life left may have had another address.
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

    /// Has the tunnel, where there is one, take packets from these machines alone.
    async fn guard_tunnel(&mut self, others: &[MachineNet]) -> io::Result<()> {
        if self.tunnel.is_none() {
            return Ok(());
        }
        let wanted = rules::tunnel(&self.network.0.names.tunnel, others);
        if self.guard.as_ref() != Some(&wanted) {
            nft::run(&wanted).await?;
            self.guard = Some(wanted);
        }
        Ok(())
    }

    /// The rules: what differs, or everything where nobody knows what is there.
    async fn load(
        &mut self,
        range: Range,
        subnet: Subnet,
        machines: &[MachineNet],
        apps: &BTreeMap<String, AppNet>,
    ) -> io::Result<()> {
        let held = self.doors.held();
        let wanted = rules::rules(&Wanted { range, subnet, machines, apps, held: &held, own: &self.own });
        let names = &self.network.0.names;
        let table = format!("ip {}", names.table);
        if let Some(before) = &self.rules {
            let script = wanted.script(&table, before);
            if script.is_empty() {
                return Ok(());
            }
            match nft::run(&script).await {
                Ok(()) => {
                    self.rules = Some(wanted);
                    return Ok(());
                }
                Err(error) => {
                    tracing::warn!(%error, "rules did not load; all of them are loaded anew");
                    // Whoever flushed these may have flushed the tunnel's, too.
                    (self.rules, self.guard) = (None, None);
                }
            }
        }
        let whole = rules::table(&names.table, &names.bridge, range, subnet) + &wanted.script(&table, &bare());
        nft::run(&whole).await?;
        self.rules = Some(wanted);
        Ok(())
    }

    /// Sends elsewhere what still goes to tasks which the rules no longer lead to: datagrams, and connections that none
    /// of them has answered yet.
    async fn leave(&mut self, range: Range, behind: BTreeSet<Ipv4Addr>) {
        let before = self.behind.replace(behind.clone());
        if before.is_some_and(|before| before.is_subset(&behind)) {
            return;
        }
        let forgotten = spawn_blocking(move || conntrack::forget_others(range, &behind)).await;
        if let Err(error) = forgotten.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, "what is sent again and again may still go to tasks that have ended");
            // To be tried again with the next change.
            self.behind = None;
        }
    }

    fn show(&self) {
        let troubles = self.kept_out.iter().cloned().chain(self.doors.troubles()).collect();
        self.network.0.seen.lock().unwrap_or_else(PoisonError::into_inner).troubles = troubles;
    }
}

/// From now on this machine forwards packets. It goes on when nothing runs here any more: others who rely on it may have
/// come meanwhile, and cannot be told from those who do not.
fn forward() -> io::Result<()> {
    const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
    if fs::read_to_string(FORWARDING)?.trim() == "0" {
        fs::write(FORWARDING, "1")?;
    }
    Ok(())
}

fn told(whose: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("tasks of {whose} cannot be reached: {error}"))
}

/// What a new table has in it already.
fn bare() -> Ruleset {
    let mut bare = Ruleset::default();
    bare.sets.insert("machines".into(), ("ipv4_addr", BTreeSet::new()));
    bare.sets.insert("itself".into(), ("ipv4_addr . ipv4_addr", BTreeSet::new()));
    bare
}

/// The address of this machine from which another is reached: one of the same segment, else what the kernel would take.
fn local_for(at: IpAddr, own: &[Address]) -> io::Result<IpAddr> {
    let near = own.iter().find(|one| Path::choose(&[**one], &[at], super::Overlay::Auto) == Some(Path::Direct(at)));
    match near {
        Some(own) => Ok(own.ip),
        None => Ok(towards(at)?.local_addr()?.ip()),
    }
}

/// The longest packet of a task's that a tunnel to `at` takes whole: what the way there takes, less the heads that VXLAN
/// puts before it. Longer ones would travel in pieces, which many networks drop. `None` while there is no way.
fn room(at: IpAddr) -> Option<u32> {
    let way = getsockopt(&towards(at).ok()?, sockopt::IpMtu).ok()?;
    let heads = if at.is_ipv4() { 50 } else { 70 };
    Some(u32::try_from(way).ok()?.saturating_sub(heads).clamp(PACKET_MIN, PACKET_MAX))
}

/// A socket that knows the way to a machine. Nothing is sent.
fn towards(at: IpAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if at.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((at, VXLAN_PORT))?;
    Ok(socket)
}
