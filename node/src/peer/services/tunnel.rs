//! Keeps the tunnel's table equal to the brain's view of the members, and publishes the tunnel's key and relays. It also
//! moves the pairs of upgraded machines to the tunnel once that works. The tunnel runs while a pair needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rialto_node_mesh::Mesh;
use rialto_node_network::{Findings, Network, PathHealth, path};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_node_tunnel::client::{PREAMBLE, Settings, Tunnel};
use rialto_node_tunnel::table::{self, Peer, Table};
use rialto_protocol::Input;
use rialto_protocol::base::codec::{decode, encode};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::place::{PairMode, PlaceFact, Reach, TunnelRecord};
use rialto_protocol::view::Pair;
use rialto_protocol::view::View;
use rialto_storage::state_file;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::task_network::Pace;
use crate::peer::context::{Context, blocking};

/// The file in the data directory that stores the [`Findings`].
const FINDINGS_FILE: &str = "paths.cbor";
/// The interval between the probes of the pairs that have yet to switch, and between attempts to store the findings.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long the tunnel waits for the routes. A machine without a subnet gets none, but can still relay.
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most pairs that are probed at once.
const PROBED_MAX: usize = 128;

/// What the service needs from the rest of the peer.
pub struct TunnelService {
    pub network: Network,
    pub mesh: Mesh,
}

impl TunnelService {
    /// Adopts the tunnel of an earlier daemon, and follows the view until `closing` is cancelled. Call it before the
    /// task network's first update. `listen` is the mesh's address.
    pub async fn start(self, cx: &Context, listen: SocketAddr, volume_port: u16) {
        let mut settings = Settings::new(&cx.data, self.network.tunnel_device(), path::mac(&cx.me), listen);
        let packets = self.network.packet_settings();
        (settings.mtu, settings.no_offload) = (packets.mtu, packets.no_offload);
        let tunnel = Tunnel::start(settings, cx.closing.clone());
        self.network.attach_tunnel(tunnel.clone(), listen.port(), volume_port);
        let file = cx.data.join(FINDINGS_FILE);
        let stored =
            load(&file).inspect_err(|error| tracing::warn!(%error, "cannot read which pairs use the tunnel")).ok();
        let mut findings = stored.clone().unwrap_or_default();
        if stored.is_none() {
            // Any pair may have switched.
            let pairs = cx.read(|view| view.pairs()).await.unwrap_or_default();
            findings.switched = pairs.iter().map(|pair| pair.peer).collect();
        }
        self.network.findings().send_replace(findings);
        let connections = self.mesh.tunnel_connections(PREAMBLE[0]);
        let state = (self, tunnel, connections, stored);
        cx.supervise(Name::TunnelTable, state, |cx, (service, tunnel, connections, stored)| {
            Box::pin(async move {
                let pairs = watch::Sender::new(Vec::new());
                let file = cx.data.join(FINDINGS_FILE);
                tokio::select! {
                    ended = service.follow_view(cx, tunnel, &pairs) => ended,
                    ended = service.follow_paths(tunnel, pairs.subscribe(), file, stored) => ended,
                    () = accept(tunnel, connections) => Ok(()),
                }
            })
        });
    }

    /// Sets the table, and publishes what the tunnel announces. Returns when the brain has stopped.
    async fn follow_view(
        &self,
        cx: &Context,
        tunnel: &Tunnel,
        pairs: &watch::Sender<Vec<Pair>>,
    ) -> Result<(), Failure> {
        let (mut status, me) = (tunnel.status(), cx.me);
        let mut is_wanted = status.wait_for(|status| status.is_known).await.or_closed()?.announcement.is_some();
        // The ledger on disk may lack the last records from which the adopted tunnel's table was made.
        if is_wanted {
            cx.first_contact().await?;
        }
        let (mut published, mut encrypted, mut pace) = (None, BTreeSet::new(), Pace::full());
        let mut unadvertised = self.mesh.unadvertised_addresses();
        loop {
            let changed = cx.handle.cluster_change();
            let read = cx.watch(move |view| wanted(view, me, is_wanted)).await?;
            let (mut table, members) = read.unzip();
            let members = members.unwrap_or_default();
            let stays = |pair: &Pair| pair.mode == PairMode::Undecided && encrypted.contains(&pair.peer);
            encrypted =
                members.iter().filter(|pair| pair.mode.uses_tunnel() || stays(pair)).map(|pair| pair.peer).collect();
            let found = unadvertised.borrow_and_update().clone();
            if let Some(table) = &mut table {
                table.peers = members.iter().filter_map(|pair| peer(pair, encrypted.contains(&pair.peer))).collect();
                for peer in &mut table.peers {
                    let address = found.get(&PeerId(peer.id)).filter(|address| !peer.addresses.contains(address));
                    peer.addresses.splice(..0, address.copied());
                }
            }
            if table.is_some() && !is_wanted {
                // The replies to the tunnel's first packets must not leave in plain text.
                let _ = timeout(FENCE_TIMEOUT, self.network.fenced()).await;
            }
            is_wanted = table.is_some();
            tunnel.set_table(table);
            pairs.send_if_modified(|pairs| std::mem::replace(pairs, members) != *pairs);

            let announced = status.borrow_and_update().announcement.clone().filter(|_| is_wanted);
            let record = announced
                .map(|own| TunnelRecord::new(own.key, own.observed, own.relays.into_iter().map(PeerId).collect()));
            // While the process starts, the record keeps its earlier value.
            if (record.is_some() || !is_wanted) && published.replace(record.clone()).as_ref() != Some(&record) {
                cx.send(Input::Place(Box::new(PlaceFact::Tunnel(record)))).await?;
            }
            if let Some(turn) = pace.next_turn(Instant::now()) {
                sleep_until(turn).await;
            }
            tokio::select! {
                is_running = changed => is_running.or_closed()?,
                Ok(()) = status.changed() => {}
                Ok(()) = unadvertised.changed() => {}
            }
        }
    }

    /// Tells the mesh about new and moved paths, switches the pairs whose tunnel works, and keeps `file` up to date. `stored` is the
    /// file's content, if it is readable.
    async fn follow_paths(
        &self,
        tunnel: &Tunnel,
        mut pairs: watch::Receiver<Vec<Pair>>,
        file: PathBuf,
        stored: &mut Option<Findings>,
    ) -> Result<(), Failure> {
        let (mut reports, mut changes) = (tunnel.reports(), self.network.findings().subscribe());
        let (mut answering, mut next_retry, mut turn) = (BTreeMap::new(), Instant::now(), 0);
        loop {
            let report = reports.borrow_and_update().clone().unwrap_or_default();
            let working = || report.paths.iter().filter(|path| path.is_answering);
            let hops = working().map(|path| (PeerId(path.peer), (path.relay, path.address)));
            let before = std::mem::replace(&mut answering, hops.collect());
            let new = answering.iter().filter(|(peer, hop)| before.get(*peer) != Some(*hop));
            let new: Vec<PeerId> = new.map(|(peer, _)| *peer).collect();
            if !new.is_empty() {
                self.mesh.path_came_up(&new);
            }

            let mut findings = changes.borrow_and_update().clone();
            let is_waiting = |pair: &&Pair| {
                pair.mode == PairMode::Switching && !pair.is_down && !findings.switched.contains(&pair.peer)
            };
            let waiting: BTreeSet<PeerId> =
                pairs.borrow_and_update().iter().filter(is_waiting).map(|pair| pair.peer).collect();
            let plain = if waiting.is_empty() { Vec::new() } else { self.network.paths() };
            let is_silent = |peer| plain.iter().any(|path| path.peer == peer && path.health == PathHealth::Silent);
            for (peer, path) in working().map(|path| (PeerId(path.peer), path)) {
                if waiting.contains(&peer) && may_switch(path, is_silent(peer)) {
                    tracing::info!(%peer, "the tunnel reaches this machine; encrypting the traffic of tasks from now on");
                    findings.switched.insert(peer);
                }
            }
            if stored.as_ref() != Some(&findings) {
                let (file, content) = (file.clone(), encode(&findings));
                match blocking(move || state_file::write(&file, &content)).await? {
                    Ok(()) => *stored = Some(findings.clone()),
                    Err(error) => tracing::debug!(%error, "cannot store which pairs use the tunnel; retrying"),
                }
            }
            // The other machine switches too, so a full disk must not hold this one back.
            let switched = findings.switched.clone();
            self.network
                .findings()
                .send_if_modified(|now| std::mem::replace(&mut now.switched, switched) != now.switched);

            if !waiting.is_empty() && Instant::now() >= next_retry {
                let next = waiting.iter().cycle().skip(turn % waiting.len()).take(waiting.len().min(PROBED_MAX));
                tunnel.probe(next.map(|peer| peer.0).collect());
                (next_retry, turn) = (Instant::now() + RETRY_INTERVAL, turn % waiting.len() + PROBED_MAX);
            }
            succeeded();
            tokio::select! {
                Ok(()) = reports.changed() => {}
                changed = pairs.changed() => changed.or_closed()?,
                Ok(()) = changes.changed() => {}
                () = sleep(RETRY_INTERVAL), if !waiting.is_empty() || stored.as_ref() != Some(&findings) => {}
            }
        }
    }
}

async fn accept(tunnel: &Tunnel, connections: &mut mpsc::Receiver<TcpStream>) {
    while let Some(connection) = connections.recv().await {
        tunnel.accept(connection);
    }
}

fn load(file: &Path) -> io::Result<Findings> {
    match state_file::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Findings::default()),
        content => decode(&content?).map_err(|error| state_file::damaged(file, error)),
    }
}

/// Whether a pair may leave its plain path for this answering one. A relay or TCP is slower than a plain path that
/// works. That path also falls silent when the other machine has switched, so this one follows.
fn may_switch(path: &table::Path, is_plain_silent: bool) -> bool {
    is_plain_silent || path.relay.is_none() && !path.is_tcp
}

/// Returns the table without its peers, and the other members. Returns `None` if the tunnel must not run.
fn wanted(view: View<'_>, me: PeerId, is_running: bool) -> Option<(Table, Vec<Pair>)> {
    let is_needed = view.needs_tunnel();
    // A removed machine hears of no further change.
    if !is_needed && !is_running || view.has_departed(&me) {
        return None;
    }
    let members = view.pairs();
    if !is_needed && !members.iter().any(|pair| pair.mode == PairMode::Undecided && pair.tunnel.is_some()) {
        return None;
    }
    let mut table = Table::new(me.0);
    table.is_relay = view.place(&me).is_some_and(|place| !place.settings.never_relays);
    let ranges = view.network_machines().ranges();
    table.task_ranges =
        ranges.iter().flat_map(|ranges| ranges.blocks()).map(|block| (block.base, block.prefix)).collect();
    table.addresses = view.machine_addresses(&me);
    Some((table, members))
}

/// Returns a member's entry in the table, if it has a tunnel.
fn peer(pair: &Pair, is_encrypted: bool) -> Option<Peer> {
    let record = pair.tunnel.as_ref()?;
    let mut peer = Peer::new(pair.peer.0, record.key, path::mac(&pair.peer));
    (peer.addresses, peer.observed) = (pair.addresses.clone(), record.observed.clone());
    peer.relays = record.relays.iter().map(|relay| relay.0).collect();
    (peer.is_encrypted, peer.is_relay) = (is_encrypted, pair.is_relay);
    (peer.is_reachable, peer.is_public) = (pair.reach != Reach::Local, pair.reach == Reach::Public);
    Some(peer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_working_plain_path_gives_way_only_to_direct_udp() {
        for (relay, is_tcp, expected) in [(None, false, true), (None, true, false), (Some([1; 32]), false, false)] {
            let mut path = table::Path::default();
            (path.relay, path.is_tcp) = (relay, is_tcp);
            assert_eq!((may_switch(&path, false), may_switch(&path, true)), (expected, true));
        }
    }

    #[test]
    fn damaged_findings_differ_from_none() {
        let dir = tempfile::tempdir().unwrap();
        let (file, mut findings) = (dir.path().join(FINDINGS_FILE), Findings::default());
        assert_eq!(load(&file).unwrap(), findings);
        findings.switched.insert(PeerId([1; 32]));
        findings.addresses.insert(PeerId([2; 32]), [100, 101, 0, 2].into());
        state_file::write(&file, &encode(&findings)).unwrap();
        assert_eq!(load(&file).unwrap(), findings);
        std::fs::write(&file, b"damaged").unwrap();
        assert!(load(&file).is_err());
    }
}
