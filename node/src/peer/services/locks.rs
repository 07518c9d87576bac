//! Connects the lock group's replica to other peers.
//!
//! Replicas communicate over mesh streams, one per direction, that stay open while in use.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rialto_locks::voters::{Candidate, PeerStatus, SETTLED_MS_MIN};
use rialto_locks::{KeySpace, RequestError, node_id};
use rialto_locks_service::{Group, LogError, Settings, Slot, Transport, start};
use rialto_node_api::{Duplex, Voters};
use rialto_node_base::background;
use rialto_node_base::identity::random;
use rialto_node_driver::handle::Handle;
use rialto_node_mesh::{FORWARDED_LOCK_STREAMS_MAX, Mesh, PeerStream};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::event::Request;
use rialto_protocol::model::Machine;
use rialto_protocol::rights::{RightsRequest, RightsResponse};
use rialto_protocol::wire::PROTOCOL_SAFETY;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::key_spaces::{preamble, read_preamble};
use super::lock_monitor::ClientUrls;
use crate::peer::context::Context;

// Each connection that a non-voter forwards takes one of the mesh's streams to a voter.
const _: () = assert!(Slot::Forwarded.total_max() == FORWARDED_LOCK_STREAMS_MAX);

/// Maximum number of messages queued for one peer. Excess messages are dropped and later resent. Each renewal that
/// a follower forwards is a message, and a burst of them must not displace Raft's.
const QUEUE_MAX: usize = 512 + Slot::Renewal.total_max();
/// Maximum size of a message: a snapshot of a full store.
const MESSAGE_BYTES_MAX: usize = rialto_locks::wire::ENVELOPE_BYTES_MAX;
/// Interval between membership updates to the replica.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(500);
/// The same interval once all machines have been up for [`SETTLED_MS_MIN`]. A change to a machine ends it early.
const SETTLED_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying an unreachable peer.
pub(super) const BACKOFF: Duration = Duration::from_millis(250);
/// Timeout for opening a stream and for a request, on a LAN.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of peers queried for the voter list.
const QUERIES_MAX: usize = 8;

/// The first byte of a stream, which states its purpose.
const REPLICA: u8 = b'r';
pub(super) const CLIENT: u8 = b'c';
const LIST_VOTERS: u8 = b'w';
pub(super) const LEASE: u8 = b'k';
pub(super) const REGISTER: u8 = b'v';
pub(super) const ETCD_ADDRESS: u8 = b'e';
/// Precedes the purpose of a stream that belongs to a namespace other than `default`.
pub(super) const IN_NAMESPACE: u8 = b'n';

/// This peer's lock group replica and its networking.
#[derive(Clone)]
pub struct Locks {
    pub group: Group,
    mesh: Mesh,
    pub(super) handle: Handle,
    directory: Arc<Directory>,
    pub(super) closing: CancellationToken,
}

/// Maps replica ids to peers and their links.
#[derive(Default)]
struct Directory {
    peers: Mutex<HashMap<u64, (PeerId, String)>>,
    links: Mutex<HashMap<u64, mpsc::Sender<Vec<u8>>>>,
    /// The voter list most recently received from another peer.
    cached_voters: Mutex<Vec<u64>>,
    client_urls: ClientUrls,
    /// Peers that were removed from the cluster.
    removed: watch::Sender<BTreeSet<PeerId>>,
}

impl Directory {
    fn peer(&self, node: u64) -> Option<PeerId> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner).get(&node).map(|(peer, _)| *peer)
    }

    fn learn(&self, peer: PeerId, name: Option<&str>) {
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = peers.entry(node_id(&peer.0)).or_insert_with(|| (peer, String::new()));
        if let Some(name) = name {
            entry.1 = name.to_owned();
        }
    }
}

/// Sends replica messages over the mesh.
struct Wire {
    mesh: Mesh,
    handle: Handle,
    directory: Arc<Directory>,
    /// Set when the group has started.
    group: OnceLock<Group>,
}

/// The group's handle on the transport.
struct Carrier(Arc<Wire>);

impl Transport for Carrier {
    fn carry(&self, to: u64, bytes: Vec<u8>) -> bool {
        let wire = &self.0;
        let Some(peer) = wire.directory.peer(to) else { return false };
        let mut links = wire.directory.links.lock().unwrap_or_else(PoisonError::into_inner);
        let link = links.entry(to).or_insert_with(|| {
            let (link, queue) = mpsc::channel(QUEUE_MAX);
            background::spawn(wire.clone().empty(to, peer, queue));
            link
        });
        link.try_send(bytes).is_ok()
    }

    fn directory(&self, node: u64) -> (String, Vec<String>) {
        let peers = self.0.directory.peers.lock().unwrap_or_else(PoisonError::into_inner);
        (peers.get(&node).map(|(_, name)| name.clone()).unwrap_or_default(), self.0.directory.client_urls.of(node))
    }

    fn round_trip_ms(&self) -> u64 {
        self.0.handle.round_trip_ms()
    }

    fn require_upgraded_peers(&self, feature: &'static str) -> BoxFuture<'_, Result<(), String>> {
        let request = Request::RequireProtocol { protocol: PROTOCOL_SAFETY, feature: feature.into() };
        Box::pin(async move { self.0.handle.request(request).await.map(drop).map_err(|error| error.to_string()) })
    }
}

impl Wire {
    /// Sends the queued messages to a peer until an error occurs.
    async fn empty(self: Arc<Self>, to: u64, peer: PeerId, mut queue: mpsc::Receiver<Vec<u8>>) {
        if let Err(error) = self.send(peer, &mut queue).await {
            tracing::debug!(%peer, %error, "lock group cannot reach a peer");
        }
        // Messages to this peer count as lost until the retry.
        sleep(BACKOFF).await;
        self.directory.links.lock().unwrap_or_else(PoisonError::into_inner).remove(&to);
        if let Some(group) = self.group.get() {
            group.unreachable(to).await;
        }
    }

    async fn send(&self, peer: PeerId, queue: &mut mpsc::Receiver<Vec<u8>>) -> io::Result<()> {
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, "timed out opening a stream");
        let stream =
            timeout(self.handle.exchange_time(REQUEST_TIMEOUT), self.mesh.open_locks(peer)).await.map_err(late)?;
        let mut stream = stream.map_err(io::Error::other)?;
        stream.write_all(&[REPLICA]).await?;
        while let Some(bytes) = queue.recv().await {
            let mut frame = Vec::with_capacity(bytes.len() + 4);
            frame.extend((bytes.len() as u32).to_be_bytes());
            frame.extend(bytes);
            while let Ok(more) = queue.try_recv() {
                frame.extend((more.len() as u32).to_be_bytes());
                frame.extend(more);
            }
            stream.write_all(&frame).await?;
            stream.flush().await?;
        }
        Ok(())
    }
}

impl Locks {
    /// Starts this peer's replica.
    pub fn start(cx: &Context, cluster: ClusterId, mesh: Mesh) -> Result<Self, LogError> {
        let Context { me, data, handle, closing, .. } = cx.clone();
        let directory = Arc::new(Directory::default());
        directory.learn(me, None);
        let wire = Arc::new(Wire {
            mesh: mesh.clone(),
            handle: handle.clone(),
            directory: directory.clone(),
            group: OnceLock::new(),
        });
        let seed = random().map(u64::from_be_bytes).map_err(|error| LogError::Damaged(error.to_string()))?;
        let mut first = [0; 8];
        first.copy_from_slice(&cluster.0[..8]);
        let settings = Settings { node: node_id(&me.0), cluster: u64::from_be_bytes(first), folder: data, seed };
        let group = start(settings, Arc::new(Carrier(wire.clone())), closing.clone())?;
        // This is the only place that sets it.
        let _ = wire.group.set(group.clone());
        let locks = Self { group, mesh, handle, directory, closing };
        cx.supervise(Name::LockMembers, locks.clone(), |_, locks| Box::pin(locks.report_membership()));
        cx.supervise(Name::KeySpaces, locks.clone(), |_, locks| Box::pin(locks.sweep_key_spaces()));
        Ok(locks)
    }

    /// Returns a handle whose requests and clients use another key space, here or at a voter.
    pub(super) async fn in_key_space(&self, space: KeySpace) -> Result<Self, RequestError> {
        Ok(Self { group: self.group.in_key_space(space).await?, ..self.clone() })
    }

    /// Serves a stream that a peer has opened. The stream is closed if that peer is removed.
    pub async fn stream(self, from: PeerId, stream: PeerStream) {
        let mut removed = self.directory.removed.subscribe();
        tokio::select! {
            () = self.exchange(from, stream) => {}
            _ = removed.wait_for(|removed| removed.contains(&from)) => {}
        }
    }

    async fn exchange(&self, from: PeerId, mut stream: PeerStream) {
        self.directory.learn(from, None);
        let ended = match stream.read_u8().await {
            Ok(REPLICA) => {
                let ended = self.receive_messages(node_id(&from.0), stream).await;
                // A resting replica notices the death of its leader sooner this way.
                self.group.unreachable(node_id(&from.0)).await;
                ended
            }
            Ok(CLIENT) => {
                self.serve_here(stream).await;
                Ok(())
            }
            Ok(LEASE) => self.serve_lease_request(stream).await,
            Ok(REGISTER) => self.serve_register_request(from, stream).await,
            Ok(IN_NAMESPACE) => self.exchange_in_namespace(stream).await,
            Ok(LIST_VOTERS) => self.send_voters(stream).await,
            Ok(ETCD_ADDRESS) => self.client_urls().send_own(stream).await,
            Ok(_) => Err(io::Error::other("unknown stream type")),
            Err(error) => Err(error),
        };
        if let Err(error) = ended {
            tracing::debug!(peer = %from, %error, "lock group stream ended");
        }
    }

    async fn exchange_in_namespace(&self, mut stream: PeerStream) -> io::Result<()> {
        let locks = self.in_key_space(read_preamble(&mut stream).await?).await.map_err(io::Error::other)?;
        match stream.read_u8().await? {
            CLIENT => locks.serve_here(stream).await,
            LEASE => locks.serve_lease_request(stream).await?,
            _ => return Err(io::Error::other("unknown stream type")),
        }
        Ok(())
    }

    async fn receive_messages(&self, from: u64, stream: PeerStream) -> io::Result<()> {
        let mut stream = tokio::io::BufReader::new(stream);
        loop {
            let bytes = stream.read_u32().await? as usize;
            if bytes > MESSAGE_BYTES_MAX {
                return Err(io::Error::other(format!("message of {bytes} bytes is too large")));
            }
            // Grow the buffer as data arrives, so that a bare length prefix allocates nothing.
            let mut message = Vec::new();
            (&mut stream).take(bytes as u64).read_to_end(&mut message).await?;
            if message.len() < bytes {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.group.deliver(from, message).await;
        }
    }

    async fn send_voters(&self, mut stream: PeerStream) -> io::Result<()> {
        let status = self.group.told().voters;
        let voters = if status.is_empty() { self.cached_voters() } else { status };
        let bytes: Vec<u8> = voters.iter().take(16).flat_map(|node| node.to_be_bytes()).collect();
        stream.write_all(&bytes).await?;
        stream.shutdown().await
    }

    fn cached_voters(&self) -> Vec<u64> {
        self.directory.cached_voters.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Discovers the current voters. Only a voter's own list is trusted; lists from other peers may be stale and only
    /// suggest whom to query next. After those, the oldest peers are queried first.
    pub async fn voters(&self) -> Vec<u64> {
        let status = self.group.told();
        if status.votes() {
            return status.voters;
        }
        let Some(mut rows) = self.handle.view(|view| view.machines()).await else { return Vec::new() };
        rows.retain(|row| !row.this && row.state != "left" && row.state != "down");
        rows.sort_by_key(|row| std::cmp::Reverse(row.age_seconds));
        for (row, peer) in rows.iter().filter_map(|row| Some((row, PeerId::from_hex(&row.id)?))) {
            self.directory.learn(peer, Some(&row.name));
        }
        let live: Vec<u64> =
            rows.iter().filter_map(|row| PeerId::from_hex(&row.id)).map(|peer| node_id(&peer.0)).collect();
        let mut next: VecDeque<u64> =
            status.voters.into_iter().chain(self.cached_voters()).chain(live.iter().copied()).collect();
        let mut asked = BTreeSet::new();
        while asked.len() < QUERIES_MAX
            && let Some(node) = next.pop_front()
        {
            let Some(peer) = self.directory.peer(node).filter(|_| live.contains(&node) && asked.insert(node)) else {
                continue;
            };
            let Ok(Ok(voters)) = timeout(self.handle.exchange_time(REQUEST_TIMEOUT), self.query_voters(peer)).await
            else {
                continue;
            };
            if voters.contains(&node) {
                *self.directory.cached_voters.lock().unwrap_or_else(PoisonError::into_inner) = voters.clone();
                return voters;
            }
            voters.into_iter().for_each(|hint| next.push_front(hint));
        }
        Vec::new()
    }

    pub(super) async fn query_voters(&self, peer: PeerId) -> io::Result<Vec<u64>> {
        let mut stream = self.mesh.open_locks(peer).await.map_err(io::Error::other)?;
        stream.write_all(&[LIST_VOTERS]).await?;
        stream.flush().await?;
        let mut bytes = Vec::new();
        stream.take(16 * 8).read_to_end(&mut bytes).await?;
        let node = |bytes: &[u8]| bytes.try_into().map(u64::from_be_bytes).ok();
        Ok(bytes.chunks_exact(8).filter_map(node).collect())
    }

    /// Returns the cached voters, which may be out of date.
    pub(super) fn cached_voter_peers(&self) -> Vec<PeerId> {
        self.cached_voters().into_iter().filter_map(|node| self.directory.peer(node)).collect()
    }

    /// Makes a voter that has responded the first of the cached ones.
    pub(super) fn prefer_voter(&self, voter: PeerId) {
        let mut voters = self.directory.cached_voters.lock().unwrap_or_else(PoisonError::into_inner);
        voters.sort_by_key(|node| *node != node_id(&voter.0));
    }

    pub(super) fn client_urls(&self) -> &ClientUrls {
        &self.directory.client_urls
    }

    pub(super) fn peer_of(&self, node: u64) -> Option<PeerId> {
        self.directory.peer(node)
    }

    /// Opens a stream for this handle's key space.
    pub(super) async fn open(&self, peer: PeerId) -> io::Result<PeerStream> {
        let mut stream = self.mesh.open_locks(peer).await.map_err(io::Error::other)?;
        stream.write_all(&preamble(self.group.key_space())).await?;
        Ok(stream)
    }

    /// Discovers the current voters and returns their peer ids.
    pub(super) async fn voting(&self) -> Vec<PeerId> {
        self.voters().await.into_iter().filter_map(|node| self.directory.peer(node)).collect()
    }

    /// Reports the machines' liveness to the replica while it is part of the group.
    async fn report_membership(&self) -> Result<(), Failure> {
        let mut since: HashMap<u64, (bool, Instant)> = HashMap::new();
        let mut changes = self.group.changes();
        loop {
            succeeded();
            let takes_part = !changes.borrow_and_update().voters.is_empty();
            tokio::select! {
                () = sleep(MEMBERSHIP_INTERVAL), if takes_part => {}
                changed = changes.changed(), if !takes_part => changed.or_closed()?,
            }
            let machines_changed = self.handle.cluster_change();
            let read = self.handle.watch(|brain, now| {
                let view = brain.view(now);
                (view.machines(), view.pooled_machines(), now.wall)
            });
            let (rows, pooled, wall) = read.await.or_closed()?;
            let now = Instant::now();
            let removed: BTreeSet<PeerId> =
                rows.iter().filter(|row| row.state == "left").filter_map(|row| PeerId::from_hex(&row.id)).collect();
            self.directory.removed.send_if_modified(|known| std::mem::replace(known, removed.clone()) != removed);
            let mut candidates = Vec::with_capacity(rows.len());
            for row in rows {
                let Some(peer) = PeerId::from_hex(&row.id) else { continue };
                self.directory.learn(peer, Some(&row.name));
                let node = node_id(&peer.0);
                let is_up = !matches!(row.state.as_str(), "down" | "left" | "suspect");
                let seen = since.entry(node).or_insert((is_up, now));
                if seen.0 != is_up {
                    *seen = (is_up, now);
                }
                let for_ms = (now - seen.1).as_millis() as u64;
                let standing = match row.state.as_str() {
                    "left" => PeerStatus::Departed,
                    "draining" => PeerStatus::Draining(for_ms),
                    _ if is_up => PeerStatus::Alive(for_ms),
                    _ => PeerStatus::Down(for_ms),
                };
                let since_ms = wall.saturating_sub(row.age_seconds * 1000);
                let site = row.labels.get(Machine::SITE_LABEL).map_or(Machine::DEFAULT_SITE, String::as_str);
                let rack = row.labels.get("rack").cloned();
                let candidate = Candidate { node, standing, since_ms, rack }.in_site(site);
                candidates.push(if pooled.contains(&peer) { candidate.disposable() } else { candidate });
            }
            since.retain(|node, _| candidates.iter().any(|candidate| candidate.node == *node));
            self.group.candidates(candidates).await;
            if since.values().all(|(is_up, at)| *is_up && now - *at > Duration::from_millis(SETTLED_MS_MIN)) {
                let _ = timeout(SETTLED_INTERVAL, machines_changed).await;
            }
        }
    }
}

/// Voter discovery for the API. It finds none if this peer's replica has failed.
pub struct VoterFinder(pub Option<Locks>);

impl Voters for VoterFinder {
    fn rights(&self, request: RightsRequest) -> BoxFuture<'_, Result<RightsResponse, String>> {
        Box::pin(async move { self.0.as_ref().ok_or("this peer's replica has failed")?.rights_request(request).await })
    }

    fn last_found(&self) -> Vec<u64> {
        self.0.as_ref().map(Locks::cached_voters).unwrap_or_default()
    }

    fn open_etcd(&self, voter: PeerId, space: KeySpace) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        Box::pin(async move {
            let locks = self.0.as_ref().ok_or_else(|| io::Error::other("this peer's replica has failed"))?;
            let mut stream = locks.mesh.open_locks(voter).await.map_err(io::Error::other)?;
            stream.write_all(&preamble(&space)).await?;
            stream.write_all(&[CLIENT]).await?;
            Ok(Box::new(stream) as Box<dyn Duplex>)
        })
    }

    fn find(&self) -> BoxFuture<'_, Vec<PeerId>> {
        Box::pin(async move {
            match &self.0 {
                Some(locks) => locks.voting().await,
                None => Vec::new(),
            }
        })
    }
}
