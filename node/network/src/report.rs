//! Tracks the path to each other machine and whether it carries packets, for status output.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rialto_data::api::LinkRow;
use rialto_data::base::ids::PeerId;
use rialto_data::model::Subnet;
use rialto_data::model::desired_network::MachineNet;
use rialto_node_tunnel::table::Path as TunnelPath;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Network;
use super::netlink::Address;
use super::path::Path;
use super::ping::{Ping, RoundTrip};
use super::return_probe::PROBE_MARK;

/// A path is silent once it has missed this many probes in a row, the first of them at least [`SILENT_AFTER`] ago.
const MISSES_MAX: u32 = 3;
const SILENT_AFTER: Duration = Duration::from_secs(3);
/// A path that has had no probe for this long is untested.
const FRESH_FOR: Duration = Duration::from_secs(30);
/// [`Network::probe_paths`] sends this many probes to a path that does not answer, each after at least this time.
const TRIES: u32 = 4;
const TRY_INTERVAL: Duration = Duration::from_millis(400);
/// How soon it notices that all paths have answered.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The most paths that it probes.
const PROBED_MAX: usize = 256;

/// The path from this machine to the tasks of another that is not down.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PathReport {
    pub peer: PeerId,
    pub machine: String,
    pub subnet: Subnet,
    pub kind: PathKind,
    pub health: PathHealth,
    /// The round trip of the last probe that was answered.
    pub round_trip: Option<Duration>,
    /// Whether the path is plain only until the tunnel has carried probes.
    pub is_switching: bool,
}

/// How packets travel to a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathKind {
    /// Plain, by a route through this address.
    Route(IpAddr),
    /// Plain, through VXLAN to this address.
    Vxlan(IpAddr),
    /// Encrypted, through the tunnel to this endpoint. It is unknown over TCP.
    Direct { endpoint: Option<SocketAddr>, is_tcp: bool },
    /// Encrypted, through the tunnel and a relay. `is_tcp` concerns this machine's link to the relay.
    Relayed { relay: PeerId, is_tcp: bool },
    /// Encrypted, but the tunnel has no path at present.
    Unconnected,
    /// It is not known yet whether the pair is encrypted, so no packet leaves.
    Undecided,
}

/// Whether a path carries packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathHealth {
    /// It answers no probes, or it has no route.
    Silent,
    /// It is new or idle. [`Network::probe_paths`] tests it.
    Untested,
    /// It has answered recent probes.
    Working,
}

/// Where the route to a machine leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Plain(Path),
    Tunnel,
    /// The pair is encrypted, but the tunnel's device is missing.
    NoDevice,
    Undecided,
}

/// The route to one machine, and the fate of the probes on it.
#[derive(Clone, Debug)]
pub struct Hop {
    peer: PeerId,
    name: String,
    subnet: Subnet,
    way: Way,
    is_switching: bool,
    echoes: Echoes,
}

#[derive(Clone, Copy, Debug, Default)]
struct Echoes {
    last_probe: Option<Instant>,
    /// The number of probes since the last reply, and the time of the first.
    missed: Option<(u32, Instant)>,
    is_silent: bool,
    round_trip: Option<Duration>,
}

impl Echoes {
    fn send(&mut self, now: Instant, patience: Duration) {
        if self.last_probe.is_some_and(|at| now - at >= FRESH_FOR) {
            *self = Self::default();
        }
        let (count, since) = self.missed.get_or_insert((0, now));
        self.is_silent |= *count >= MISSES_MAX && now - *since >= patience;
        (*count, self.last_probe) = (count.saturating_add(1), Some(now));
    }

    fn health(&self, now: Instant) -> PathHealth {
        match self.last_probe.is_some_and(|at| now - at < FRESH_FOR) {
            true if self.is_silent => PathHealth::Silent,
            true if self.round_trip.is_some() => PathHealth::Working,
            _ => PathHealth::Untested,
        }
    }
}

impl Hop {
    pub fn new(machine: &MachineNet, way: Way, is_switching: bool) -> Self {
        let (name, echoes) = (machine.name.clone(), Echoes::default());
        Self { peer: machine.peer, name, subnet: machine.subnet, way, is_switching, echoes }
    }

    /// `tunnel` is the tunnel's path to the machine, if it has one.
    fn report(&self, tunnel: Option<&TunnelPath>, is_running: bool, now: Instant) -> PathReport {
        let (echoed, mut round_trip) = (self.echoes.health(now), self.echoes.round_trip);
        let (kind, health) = match (self.way, tunnel) {
            (Way::Plain(Path::Direct(via)), _) => (PathKind::Route(via), echoed),
            (Way::Plain(Path::Tunnel(via)), _) => (PathKind::Vxlan(via), echoed),
            (Way::Undecided, _) => (PathKind::Undecided, PathHealth::Silent),
            (Way::Tunnel, Some(path)) if path.is_answering => {
                let is_tcp = path.is_tcp;
                let relayed = path.relay.map(|relay| PathKind::Relayed { relay: PeerId(relay), is_tcp });
                round_trip = path.round_trip_us.map(Duration::from_micros).or(round_trip);
                // The tunnel's own probes pass neither machine's device or firewall.
                let health = if echoed == PathHealth::Silent { echoed } else { PathHealth::Working };
                (relayed.unwrap_or(PathKind::Direct { endpoint: path.address, is_tcp }), health)
            }
            (Way::Tunnel, None) if is_running => (PathKind::Unconnected, echoed.min(PathHealth::Untested)),
            (Way::Tunnel | Way::NoDevice, _) => (PathKind::Unconnected, PathHealth::Silent),
        };
        let (machine, round_trip) = (self.name.clone(), round_trip.filter(|_| health == PathHealth::Working));
        let Self { peer, subnet, is_switching, .. } = *self;
        PathReport { peer, machine, subnet, kind, health, round_trip, is_switching }
    }
}

/// The routes to the other machines that are not down. Clones share their state.
#[derive(Clone)]
pub struct Hops {
    hops: Arc<Mutex<BTreeMap<Subnet, Hop>>>,
    round_trip: RoundTrip,
    silent: watch::Sender<BTreeSet<PeerId>>,
}

impl Hops {
    pub fn new(round_trip: RoundTrip) -> Self {
        Self { hops: Arc::default(), round_trip, silent: watch::Sender::default() }
    }

    /// Sets the routes. An unchanged one keeps the results of its probes.
    pub fn replace(&self, new: impl Iterator<Item = Hop>) {
        let mut hops = self.lock();
        let before = std::mem::take(&mut *hops);
        for mut hop in new {
            if let Some(same) = before.get(&hop.subnet).filter(|old| (old.peer, old.way) == (hop.peer, hop.way)) {
                hop.echoes = same.echoes;
            }
            hops.insert(hop.subnet, hop);
        }
    }

    pub fn way(&self, subnet: Subnet) -> Option<Way> {
        self.lock().get(&subnet).map(|hop| hop.way)
    }

    /// Whether the route to a machine has answered recent probes.
    pub fn is_working(&self, subnet: Subnet) -> bool {
        self.lock().get(&subnet).is_some_and(|hop| hop.echoes.health(Instant::now()) == PathHealth::Working)
    }

    /// Publishes those of the `doubted` machines whose plain path answers no probe of any kind. A peer on this host
    /// never answers, and needs no path.
    pub fn publish_silent(&self, doubted: &BTreeSet<Subnet>, own: &[Address]) {
        let (hops, now) = (self.lock(), Instant::now());
        let is_silent = |hop: &&Hop| {
            let Way::Plain(Path::Direct(at) | Path::Tunnel(at)) = hop.way else { return false };
            hop.echoes.health(now) == PathHealth::Silent && !at.is_loopback() && own.iter().all(|own| own.ip != at)
        };
        let silent =
            doubted.iter().filter_map(|subnet| hops.get(subnet)).filter(is_silent).map(|hop| hop.peer).collect();
        self.silent.send_if_modified(|before| std::mem::replace(before, silent) != *before);
    }

    /// Sends the probe of `return_probe` to each machine, and reports the replies that arrive meanwhile. Those in
    /// `doubted` also get a probe that needs no return path, unless their route is direct.
    pub async fn probe(
        &self,
        ping: &Ping,
        subnets: &[Subnet],
        doubted: impl Fn(&Subnet) -> bool,
        replied: &mut impl FnMut(Ipv4Addr),
    ) -> io::Result<()> {
        let (now, patience, mut bases) = (Instant::now(), self.round_trip.wait(SILENT_AFTER, 10), Vec::new());
        for subnet in subnets {
            if let Some(hop) = self.lock().get_mut(subnet) {
                hop.echoes.send(now, patience);
                let is_direct = matches!(hop.way, Way::Plain(Path::Direct(_)));
                bases.extend((!is_direct && doubted(subnet)).then(|| subnet.base()));
            }
        }
        let gateways: Vec<Ipv4Addr> = subnets.iter().map(Subnet::gateway).collect();
        ping.send(&gateways, PROBE_MARK, replied).await?;
        ping.send(&bases, 0, replied).await
    }

    /// Records a reply to [`Hops::probe`].
    pub fn record(&self, ping: &Ping, from: Ipv4Addr) {
        if let (Some(hop), Some(round_trip)) = (self.lock().get_mut(&Subnet::of(from)), ping.since_request(from)) {
            hop.echoes = Echoes { last_probe: Some(Instant::now()), round_trip: Some(round_trip), ..Echoes::default() };
        }
    }

    /// Probes these machines until all have answered, and marks those that never do as silent.
    async fn test(&self, mut open: BTreeSet<Subnet>) -> io::Result<()> {
        let ping = Ping::open()?;
        for _ in 0..TRIES {
            let (subnets, end) =
                (Vec::from_iter(open.iter().copied()), Instant::now() + self.round_trip.wait(TRY_INTERVAL, 2));
            let replied = |open: &mut BTreeSet<Subnet>, from: Ipv4Addr| {
                if open.remove(&Subnet::of(from)) {
                    self.record(&ping, from);
                }
            };
            self.probe(&ping, &subnets, |_| true, &mut |from| replied(&mut open, from)).await?;
            while !open.is_empty() && Instant::now() < end {
                ping.receive(Instant::now() + POLL_INTERVAL, &mut |from| replied(&mut open, from)).await?;
            }
        }
        self.lock().values_mut().filter(|hop| open.contains(&hop.subnet)).for_each(|hop| hop.echoes.is_silent = true);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Subnet, Hop>> {
        self.hops.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Network {
    /// Watches the machines whose plain path answers no probes.
    #[doc(hidden)]
    pub fn silent_paths(&self) -> watch::Receiver<BTreeSet<PeerId>> {
        self.0.hops.silent.subscribe()
    }

    /// Returns the paths as the last probes found them, sorted by peer. It sends nothing.
    #[doc(hidden)]
    pub fn paths(&self) -> Vec<PathReport> {
        let report = self.tunnel().and_then(|tunnel| tunnel.reports().borrow().clone());
        let tunnel: BTreeMap<_, _> =
            report.iter().flat_map(|report| &report.paths).map(|path| (path.peer, path)).collect();
        let (now, is_running) = (Instant::now(), report.is_some());
        let of = |hop: &Hop| hop.report(tunnel.get(&hop.peer.0).copied(), is_running, now);
        let mut paths: Vec<PathReport> = self.0.hops.lock().values().map(of).collect();
        paths.sort_by_key(|path| path.peer);
        paths
    }

    /// Probes a limited number of paths now, those in doubt first, and returns all paths. It returns as soon as they have
    /// answered, and otherwise after 1.6 s or eight round trips.
    #[doc(hidden)]
    pub async fn probe_paths(&self) -> Vec<PathReport> {
        let mut paths = self.paths();
        paths.retain(|path| path.kind != PathKind::Undecided);
        paths.sort_by_key(|path| path.health);
        if let Err(error) = self.0.hops.test(paths.iter().take(PROBED_MAX).map(|path| path.subnet).collect()).await {
            tracing::debug!(%error, "cannot probe the paths to other machines");
        }
        // The tunnel reports a new path shortly after its first packets.
        let is_unreported = |hop: &Hop, paths: &[PathReport]| {
            let is_idle = |path: &PathReport| path.peer == hop.peer && path.kind == PathKind::Unconnected;
            hop.echoes.health(Instant::now()) == PathHealth::Working && paths.iter().any(is_idle)
        };
        let end = Instant::now() + self.0.round_trip.wait(TRY_INTERVAL, 2);
        loop {
            let paths = self.paths();
            let idle: Vec<PathReport> =
                paths.iter().filter(|path| path.kind == PathKind::Unconnected).cloned().collect();
            if Instant::now() >= end || !self.0.hops.lock().values().any(|hop| is_unreported(hop, &idle)) {
                return paths;
            }
            tokio::time::sleep(5 * POLL_INTERVAL).await;
        }
    }

    /// Returns the routes to the tasks of other machines.
    pub fn links(&self) -> Vec<LinkRow> {
        let row = |path: PathReport| {
            let (word, via, encrypted) = match path.kind {
                PathKind::Route(via) => (Path::Direct(via).word(), via, false),
                PathKind::Vxlan(via) => (Path::Tunnel(via).word(), via, false),
                // Every user may read these rows, so they show no public address.
                PathKind::Relayed { .. } => ("relayed", path.subnet.gateway().into(), true),
                PathKind::Direct { .. } | PathKind::Unconnected => ("tunnel", path.subnet.gateway().into(), true),
                PathKind::Undecided => return None,
            };
            let (subnet, via) = (path.subnet.to_string(), via.to_string());
            Some(LinkRow { machine: path.machine, subnet, path: word.into(), via, encrypted })
        };
        self.paths().into_iter().filter_map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use rialto_data::model::Range;

    use super::*;

    #[test]
    fn a_path_works_only_while_its_probes_come_back() {
        let machine = MachineNet {
            peer: PeerId([2; 32]),
            name: "m2".into(),
            subnet: Range::DEFAULT.subnet(2),
            addresses: Vec::new(),
        };
        let (start, mut answering) = (Instant::now(), TunnelPath::default());
        (answering.is_answering, answering.relay) = (true, Some([3; 32]));
        for way in [Way::Plain(Path::Tunnel([192, 0, 2, 2].into())), Way::Tunnel] {
            let mut hop = Hop::new(&machine, way, false);
            let health = |hop: &Hop, path, now| hop.report(path, true, now).health;
            assert_eq!(health(&hop, None, start), PathHealth::Untested);
            hop.echoes = Echoes { last_probe: Some(start), round_trip: Some(Duration::ZERO), ..Echoes::default() };
            let at = |number: u32| start + number * SILENT_AFTER;
            for number in 0..=MISSES_MAX {
                assert_eq!(health(&hop, Some(&answering), at(number)), PathHealth::Working);
                hop.echoes.send(at(number), SILENT_AFTER);
            }
            assert_eq!(health(&hop, Some(&answering), at(MISSES_MAX)), PathHealth::Silent);
            assert_eq!(health(&hop, None, at(MISSES_MAX) + FRESH_FOR), PathHealth::Untested);
        }
        let hop = Hop::new(&machine, Way::Tunnel, false);
        assert_eq!(hop.report(None, false, start).health, PathHealth::Silent, "the process has died");
        assert_eq!(hop.report(Some(&TunnelPath::default()), true, start).health, PathHealth::Silent);
    }
}
