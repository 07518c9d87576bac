//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The mesh: connections between peers. This is the only crate that uses libp2p.
//!
//! A peer listens on one TCP port. Every connection is encrypted and mutually authenticated (Noise) and multiplexes
//! streams (yamux). Each stream has a versioned protocol:
//!
//! - `/rialto/hello/1` lets a joining machine present its invitation. It is open to all peers; the other protocols are
//!   for members only, see [`Mesh::set_members`].
//! - `/rialto/link/1` carries messages in one direction, except for the responses to check-ins. A *persistent link* ([`Mesh::set_links`]) has one stream each
//!   way, and both peers get an event when it comes up or goes down. A message to any other peer opens a stream on
//!   demand, which closes when idle.
//! - `/rialto/api/1` carries HTTP between peers, see [`Mesh::open`].
//! - `/rialto/locks/1` carries the lock group's traffic, see [`Mesh::open_locks`].
//! - `/rialto/forward/1` carries a joining machine's bytes from a relay to its inviter.
//!
//! Delivery is best effort: a message is dropped and counted if a queue is full or the receiver is unreachable.
//! Messages on one persistent link keep their order. The mesh authenticates the sender but does not check the
//! signatures inside messages.
//!
//! - `listener` and `dial` make TCP connections, `socket` sets their timeouts, and `handshake` authenticates them.
//! - `paths` has what a cluster over several sites needs.
//! - `swarm` is the task that owns the libp2p swarm, and `behaviour` opens and accepts its streams.
//! - `outbox` has one sending task per peer, and `inbox` has one reading task per inbound stream.
//! - `access` holds the allow list and stream limits, and `hello`, `inquiry` and `forward` implement joining.
//! - `address_cache` persists working addresses, and `context` holds the shared state.
//! - `liveness` ends the streams of a peer that has rebooted or is frozen.
//! - `notice` wraps [`MeshEvent`] for the daemon.
//! - `address`, `backoff`, `counters`, `frames` and `stream` are small helpers.

mod access;
mod address;
mod address_cache;
mod backoff;
mod behaviour;
mod context;
mod counters;
mod dial;
mod forward;
mod frames;
mod handshake;
mod hello;
mod inbox;
mod inquiry;
mod listener;
mod liveness;
mod notice;
mod outbox;
mod paths;
mod socket;
mod stream;
mod swarm;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::Duration;

use libp2p::{identity, noise};
use rialto_data::base::ids::{ClusterId, InvitationId, PeerId};
use rialto_data::ledger::record::Stored;
use rialto_data::wire::Message;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::identity::Identity;
use rialto_node_base::invitation::Invitation;
use rialto_node_runner::{Failure, Name, joined, succeeded, supervise};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use access::FORWARDED_LOCK_STREAMS_MAX;
pub use address_cache::cached_members;
pub use counters::{Flow, MeshCounters};
pub use forward::{Forwarded, Forwarding};
pub use frames::Packet;
pub use hello::{HelloError, HelloResponse};
pub use notice::MeshNotice;
pub use paths::Proof;
pub use stream::PeerStream;

use access::{AccessControl, StreamKind};
use context::{Directory, Shared};
use inquiry::InvitationLookup;
use notice::Sink;
use outbox::Outbox;

/// Maximum number of events queued for the driver. Reading pauses while the queue is full.
const EVENTS_MAX: usize = 1024;
/// Maximum number of queued requests to open a stream.
const OPENS_MAX: usize = 256;
/// Minimum interval between writes of the address cache.
const CACHE_WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for each of the two shutdown phases.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings for starting a mesh.
#[derive(Clone, Debug)]
pub struct Config {
    pub identity: Identity,
    /// The listen address. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// `None` while this peer is joining. It then rejects all join requests.
    pub cluster: Option<ClusterId>,
    /// The data directory, which holds the address cache.
    pub data: PathBuf,
}

/// The reason why the mesh could not start.
#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    #[error("cannot listen on {0}: {1}")]
    Listen(SocketAddr, #[source] std::io::Error),
    #[error("cannot set up the transport: {0}")]
    Transport(String),
}

/// The reason why a stream could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("the peer cannot be reached: {0}")]
    Unreachable(String),
    /// A different peer now has the address.
    #[error("the peer cannot be reached: {0}")]
    Mistaken(String),
    #[error("the peer does not accept {0}: it runs another version, or does not know this peer as a member")]
    Unsupported(&'static str),
    #[error("this peer is shutting down")]
    Stopped,
}

/// An event from the mesh.
#[derive(Debug)]
pub enum MeshEvent {
    /// A persistent link came up in both directions, or went down. The events for one peer are ordered.
    Link { peer: PeerId, up: bool },
    /// A member sent a message.
    Message { from: PeerId, message: Message },
    /// A member sent a message that cannot be parsed. Its stream was closed.
    Malformed { from: PeerId, why: String },
    /// A member opened an API stream.
    ApiStream { from: PeerId, stream: PeerStream },
    /// A member opened a lock group stream.
    LocksStream { from: PeerId, stream: PeerStream },
    /// A joining machine presented an invitation to this cluster. The reply is its chain of admissions, or a
    /// human-readable reason for the rejection.
    Hello {
        from: PeerId,
        cluster: ClusterId,
        invitation: InvitationId,
        secret_hash: [u8; 32],
        reply: oneshot::Sender<Result<Vec<Arc<Stored>>, String>>,
    },
}

/// A handle to the running mesh.
#[derive(Clone)]
pub struct Mesh {
    shared: Arc<Shared>,
    /// Tracks the swarm's task, which outlives the others.
    swarm: TaskTracker,
    listening: Arc<Vec<SocketAddr>>,
}

impl Mesh {
    /// Starts listening, and serves until [`Mesh::shutdown`]. The caller must drain the event receiver, because reading
    /// from peers pauses while it is full.
    pub async fn start(config: Config) -> Result<(Mesh, mpsc::Receiver<MeshEvent>), MeshError> {
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        Ok((Self::listen(config, None, Sink::Events(events))?, receiver))
    }

    /// Like [`Mesh::start`], but it also reports what a [`MeshEvent`] cannot express.
    #[doc(hidden)]
    pub async fn start_with_notices(config: Config) -> Result<(Mesh, mpsc::Receiver<MeshNotice>), MeshError> {
        Self::start_with_mtu(config, None).await
    }

    /// Like [`Mesh::start_with_notices`], with the size of the largest packet. The default suits nearly every path.
    #[doc(hidden)]
    pub async fn start_with_mtu(
        config: Config,
        mtu: Option<u32>,
    ) -> Result<(Mesh, mpsc::Receiver<MeshNotice>), MeshError> {
        let (notices, receiver) = mpsc::channel(EVENTS_MAX);
        Ok((Self::listen(config, mtu, Sink::Notices(notices))?, receiver))
    }

    fn listen(config: Config, mtu: Option<u32>, events: Sink) -> Result<Mesh, MeshError> {
        let failed = |error| MeshError::Listen(config.listen, error);
        let listeners = listener::bind_all(config.listen, mtu).map_err(failed)?;
        let listen = listeners[0].local_addr().map_err(failed)?;
        let listening = listener::addresses(listen).map_err(failed)?;
        if listening.is_empty() {
            tracing::warn!(%listen, "this machine has no network address yet; other peers cannot reach it");
        }
        let keypair = identity::Keypair::ed25519_from_bytes(config.identity.secret())
            .expect("any 32 bytes are a valid secret key");
        let (commands, stalls, established) =
            (mpsc::channel(OPENS_MAX), mpsc::channel(OPENS_MAX), mpsc::unbounded_channel());
        let shared = Arc::new(Shared {
            me: config.identity.peer(),
            listen,
            mtu,
            noise: noise::Config::new(&keypair).map_err(|error| MeshError::Transport(error.to_string()))?,
            wires: Arc::default(),
            paths: paths::Paths::new(),
            cluster: RwLock::new(config.cluster),
            access: Arc::new(AccessControl::default()),
            directory: Mutex::new(Directory::default()),
            address_cache: Mutex::new(address_cache::AddressCache::open(&config.data)),
            cache_changed: Notify::new(),
            expelled: Mutex::default(),
            expulsion: Notify::new(),
            locks_allowed: watch::Sender::new(true),
            outboxes: Mutex::default(),
            invitations: OnceLock::new(),
            forwarding: OnceLock::new(),
            joiner: OnceLock::new(),
            forwards: StreamKind::Forward.semaphore(),
            counters: counters::Counters::default(),
            outgoing: counters::Traffic::default(),
            incoming: counters::Traffic::default(),
            log_limits: counters::LogLimits::default(),
            ready_at: OnceLock::new(),
            events,
            commands: commands.0,
            stalls: stalls.0,
            established: established.0,
            runtime: tokio::runtime::Handle::current(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            halt: CancellationToken::new(),
        });
        let queues = swarm::Queues { commands: commands.1, stalls: stalls.1, established: established.1 };
        let task = swarm::Task::new(shared.clone(), keypair.public().to_peer_id(), queues);
        if !listeners.iter().any(|one| one.local_addr().is_ok_and(|address| address.ip() == Ipv4Addr::UNSPECIFIED)) {
            shared.spawn_until_stopped(paths::serve_gateway(shared.clone()));
        }
        listeners.into_iter().for_each(|one| shared.spawn_until_stopped(listener::serve(shared.clone(), one)));
        let persisting = supervise(Name::AddressCache, &CancellationToken::new(), shared.clone(), |shared| {
            Box::pin(persist_address_cache(shared))
        });
        shared.spawn(async move { drop(persisting.await) });
        let swarm = TaskTracker::new();
        swarm.spawn(task.run());
        swarm.close();
        Ok(Mesh { shared, swarm, listening: Arc::new(listening) })
    }

    /// Returns this peer's id.
    pub fn peer(&self) -> PeerId {
        self.shared.me
    }

    /// Returns the listen addresses. A wildcard address is expanded to the interfaces' addresses at startup.
    pub fn listening(&self) -> &[SocketAddr] {
        &self.listening
    }

    /// Sets the cluster after joining, which lets this peer admit others.
    pub fn set_cluster(&self, cluster: ClusterId) {
        *self.shared.cluster.write().expect("the lock is not poisoned") = Some(cluster);
    }

    /// Notes that the peer has loaded its list of members. Until shortly after that, it does not warn of non-members.
    #[doc(hidden)]
    pub fn note_ready(&self) {
        let _ = self.shared.ready_at.set(tokio::time::Instant::now());
    }

    /// Replaces the allow list and the members' advertised addresses (`IP:PORT`). It applies immediately, also to open
    /// connections. Connections to removed members are closed.
    pub fn set_members(&self, members: Vec<(PeerId, Vec<String>)>) {
        let names: HashSet<PeerId> = members.iter().map(|(peer, _)| *peer).collect();
        let added = self.shared.access.unknown(&names);
        let expelled = self.shared.access.admit_only(names);
        paths::members_changed(&self.shared, &added, &expelled);
        if self.shared.address_cache.lock().expect("the lock is not poisoned").add_members(&members) {
            self.shared.cache_changed.notify_one();
        }
        self.shared.directory.lock().expect("the lock is not poisoned").members = members.into_iter().collect();
        if expelled.is_empty() {
            return;
        }
        self.shared
            .address_cache
            .lock()
            .expect("the lock is not poisoned")
            .keep_only(|peer| self.shared.access.is_member(peer));
        self.shared.cache_changed.notify_one();
        for outbox in expelled.iter().filter_map(|peer| self.outbox(peer)) {
            outbox.want(false);
        }
        self.shared.expelled.lock().expect("the lock is not poisoned").extend(expelled);
        self.shared.expulsion.notify_one();
    }

    /// Replaces the set of persistent links and their addresses. These peers are redialled indefinitely. A removed link
    /// is reported as down immediately and closes when idle.
    pub fn set_links(&self, links: Vec<(PeerId, Vec<String>)>) {
        let links: HashMap<PeerId, Vec<String>> =
            links.into_iter().filter(|(peer, _)| *peer != self.shared.me).collect();
        let gone: Vec<PeerId> = {
            let mut directory = self.shared.directory.lock().expect("the lock is not poisoned");
            let before = std::mem::replace(&mut directory.links, links.clone());
            before.into_keys().filter(|peer| !links.contains_key(peer)).collect()
        };
        for outbox in gone.iter().filter_map(|peer| self.outbox(peer)) {
            outbox.want(false);
        }
        for peer in links.into_keys() {
            Outbox::of(&self.shared, peer).want(true);
        }
    }

    /// Queues a message to a member without blocking. Returns `false` if the message was dropped.
    pub fn send(&self, to: PeerId, packet: impl Into<Packet>) -> bool {
        let packet = packet.into();
        let may = packet.fits() && to != self.shared.me && self.shared.access.is_member(&to);
        let sent = may && !self.shared.stop.is_cancelled() && Outbox::send(&self.shared, to, packet);
        if !sent {
            self.shared.counters.dropped.add(1);
        }
        sent
    }

    /// Sends a message back on every link stream that a member has opened. Unlike [`Mesh::send`], this reaches each
    /// daemon that uses the member's identity. A peer of protocol 2 closes the stream in response.
    #[doc(hidden)]
    pub fn respond(&self, to: PeerId, packet: Packet) {
        if !self.outbox(&to).is_some_and(|outbox| outbox.respond(packet)) {
            self.shared.counters.dropped.add(1);
        }
    }

    /// Allows or refuses new lock group streams in both directions.
    #[doc(hidden)]
    pub fn allow_locks(&self, allowed: bool) {
        self.shared.locks_allowed.send_replace(allowed);
    }

    /// Opens an API stream to a member. `addresses` are tried before the known ones. Waits while the member's stream
    /// limit is reached.
    pub async fn open(&self, peer: PeerId, addresses: &[String]) -> Result<PeerStream, OpenError> {
        self.open_at(StreamKind::Api, peer, addresses).await
    }

    /// Opens a lock group stream to a member.
    pub async fn open_locks(&self, peer: PeerId) -> Result<PeerStream, OpenError> {
        if !self.shared.may_use_locks().await {
            return Err(OpenError::Unreachable("this machine's identity is not confirmed".into()));
        }
        self.open_at(StreamKind::Locks, peer, &[]).await
    }

    async fn open_at(&self, kind: StreamKind, peer: PeerId, addresses: &[String]) -> Result<PeerStream, OpenError> {
        let permit = self.shared.access.peer_access(&peer).leave(kind).await;
        let (stream, lifeline) = self.shared.open(peer, kind, addresses).await?;
        Ok(PeerStream::new(stream, lifeline, permit))
    }

    /// Presents an invitation to its inviter.
    pub async fn hello(&self, invitation: &Invitation) -> Result<HelloResponse, HelloError> {
        hello::greet(&self.shared, invitation).await
    }

    /// Sets what [`Mesh::hello`] says about this machine: whether it has `--encrypt always`, and whether all its
    /// addresses are private. Only the first call has an effect.
    #[doc(hidden)]
    pub fn describe_joiner(&self, encrypts_always: bool, is_private: bool) {
        let _ = self.shared.joiner.set(hello::Joiner { encrypts_always, is_private });
    }

    /// Presents an invitation to its inviter through the member at `relay`.
    #[doc(hidden)]
    pub async fn hello_through(&self, invitation: &Invitation, relay: SocketAddr) -> Result<Forwarded, HelloError> {
        forward::greet(&self.shared, invitation, relay).await
    }

    /// Lets this peer be the relay or the inviter of [`Mesh::hello_through`]. Only the first call has an effect.
    #[doc(hidden)]
    pub fn serve_forwarding(&self, ledger: impl Forwarding) {
        let _ = self.shared.forwarding.set(Box::new(ledger));
    }

    /// Asks the unknown peer at `address` where to present an invitation. The result names an authenticated member.
    #[doc(hidden)]
    pub async fn locate(&self, invitation: &Invitation, address: SocketAddr) -> Result<Invitation, HelloError> {
        inquiry::locate(&self.shared, invitation, address).await
    }

    /// Lets this peer respond to [`Mesh::locate`]. Only the first call has an effect.
    #[doc(hidden)]
    pub fn serve_inquiries(&self, lookup: InvitationLookup) {
        let _ = self.shared.invitations.set(lookup);
    }

    /// Connects to the peer at `address`. If it is a member, the mesh caches the address and uses the connection.
    #[doc(hidden)]
    pub async fn identify(&self, address: SocketAddr) -> Result<PeerId, OpenError> {
        self.shared.identify(address).await
    }

    /// Whether a connection to any member is open.
    #[doc(hidden)]
    pub fn reaches_member(&self) -> bool {
        self.shared.access.reaches_member()
    }

    /// Whether the kernel is retransmitting to a peer on the LAN and gets no acknowledgement. That is never the case
    /// while the peer's machine is reachable, even if its daemon is frozen or has exited.
    #[doc(hidden)]
    pub fn is_unacknowledged(&self, peer: &PeerId) -> bool {
        self.shared.wires.is_unacknowledged(peer)
    }

    /// Returns the counters since the start.
    pub fn counters(&self) -> MeshCounters {
        self.shared.counters.read()
    }

    /// Returns the sent and the received link traffic, by message kind.
    pub fn traffic(&self) -> (Vec<Flow>, Vec<Flow>) {
        (self.shared.outgoing.read(), self.shared.incoming.read())
    }

    /// Returns the number of open connections and of connected peers.
    pub fn connections(&self) -> (usize, usize) {
        self.shared.access.connections()
    }

    /// Flushes queued messages and closes all connections, within two seconds.
    pub async fn shutdown(&self) {
        self.shared.stop.cancel();
        self.shared.tasks.close();
        let _ = timeout(SHUTDOWN_TIMEOUT, self.shared.tasks.wait()).await;
        self.shared.halt.cancel();
        let _ = timeout(SHUTDOWN_TIMEOUT, self.swarm.wait()).await;
    }

    /// Completes when the mesh no longer serves. Before [`Mesh::shutdown`], only a panic causes that.
    #[doc(hidden)]
    pub async fn halted(&self) {
        self.swarm.wait().await;
    }

    fn outbox(&self, peer: &PeerId) -> Option<Arc<Outbox>> {
        self.shared.outboxes.lock().expect("the lock is not poisoned").get(peer).cloned()
    }
}

/// Writes the address cache after changes, and once more at shutdown.
async fn persist_address_cache(shared: &Shared) -> Result<(), Failure> {
    loop {
        succeeded();
        tokio::select! {
            () = shared.cache_changed.notified() => {}
            () = shared.stop.cancelled() => {}
        }
        let serialized = shared.address_cache.lock().expect("the lock is not poisoned").serialized();
        if let Some(serialized) = serialized {
            // Syncing a file blocks, so keep it off the threads that carry messages.
            joined(spawn_blocking(move || serialized.write()).await)?;
        }
        if shared.stop.is_cancelled() {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(CACHE_WRITE_INTERVAL) => {}
            () = shared.stop.cancelled() => {}
        }
    }
}
