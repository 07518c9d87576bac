//! The state that all tasks of the mesh share.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::Duration;

use libp2p::{Stream, noise};
use rialto_data::base::ids::{ClusterId, PeerId};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::access::{AccessControl, StreamKind};
use super::address_cache::AddressCache;
use super::behaviour::OpenRequest;
use super::counters::{Counters, LogLimits, Traffic};
use super::dial::{self, CONNECT_MAX};
use super::forward::Forwarding;
use super::handshake::Connection;
use super::inquiry::InvitationLookup;
use super::liveness::Lifeline;
use super::notice::Sink;
use super::outbox::Outbox;
use super::paths::Paths;
use super::socket::{Lane, Wires};
use super::{MeshNotice, OpenError};

/// Maximum number of addresses tried per peer.
const ADDRESSES_MAX: usize = 16;
/// How long a lock group stream waits to be allowed. After a restart, that takes one round trip to a neighbour.
const LOCKS_WAIT: Duration = Duration::from_secs(1);
/// How long an API stream waits for its own connection before it takes the main one: this long, or as many round trips.
const BULK_WAIT: (Duration, u32) = (Duration::from_millis(250), 8);
/// The pauses before an API stream is opened again after its connection broke. A connection that the other peer gave up,
/// as in a partition, breaks only at its next use. The pause lets the swarm remove it, so that the next attempt dials.
const REOPEN_PAUSES: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(100), Duration::from_millis(500)];

/// A command for the swarm's task.
pub(super) enum Command {
    /// Opens a stream to a peer, dialling it first if necessary.
    Open { peer: PeerId, lane: Lane, addresses: Vec<SocketAddr>, request: OpenRequest },
    /// Takes over a connection. `done` fires once it can carry streams.
    Adopt { connection: Box<Connection>, done: oneshot::Sender<()> },
}

pub(super) struct Shared {
    pub me: PeerId,
    /// The listen address, with the bound port.
    pub listen: SocketAddr,
    /// The configured size of the largest packet.
    pub mtu: Option<u32>,
    pub noise: noise::Config,
    pub wires: Arc<Wires>,
    pub paths: Paths,
    pub cluster: RwLock<Option<ClusterId>>,
    pub access: Arc<AccessControl>,
    pub directory: Mutex<Directory>,
    pub address_cache: Mutex<AddressCache>,
    /// Notified when the address cache needs to be written.
    pub cache_changed: Notify,
    /// Removed members whose connections must be closed.
    pub expelled: Mutex<Vec<PeerId>>,
    pub expulsion: Notify,
    /// Whether new lock group streams are allowed.
    pub locks_allowed: watch::Sender<bool>,
    pub outboxes: Mutex<HashMap<PeerId, Arc<Outbox>>>,
    /// Set once the brain runs.
    pub invitations: OnceLock<InvitationLookup>,
    pub forwarding: OnceLock<Box<dyn Forwarding>>,
    /// What this machine says about itself when it joins.
    pub joiner: OnceLock<super::hello::Joiner>,
    /// Limits the joins that this peer forwards at once.
    pub forwards: Arc<Semaphore>,
    pub counters: Counters,
    /// Traffic written to and read from link streams.
    pub outgoing: Traffic,
    pub incoming: Traffic,
    pub log_limits: LogLimits,
    /// When the peer finished its start.
    pub ready_at: OnceLock<Instant>,
    pub events: Sink,
    pub commands: mpsc::Sender<Command>,
    /// The peers whose main connection should be replaced.
    pub stalls: mpsc::Sender<PeerId>,
    /// The limits on handshakes and dials pace this queue.
    pub established: mpsc::UnboundedSender<Connection>,
    pub runtime: Handle,
    /// Tracks every task except the swarm's.
    pub tasks: TaskTracker,
    /// Signals those tasks to flush and exit.
    pub stop: CancellationToken,
    /// Signals the swarm's task to close all connections and exit.
    pub halt: CancellationToken,
}

/// The advertised addresses of peers.
#[derive(Default)]
pub(super) struct Directory {
    pub members: HashMap<PeerId, Vec<String>>,
    pub links: HashMap<PeerId, Vec<String>>,
}

impl Shared {
    /// Returns a peer's candidate addresses: the given and advertised ones, then the cached ones.
    pub(super) fn addresses(&self, peer: &PeerId, given: &[String]) -> Vec<SocketAddr> {
        let directory = self.directory.lock().expect("the lock is not poisoned");
        let advertised = [&directory.links, &directory.members].into_iter().filter_map(|all| all.get(peer)).flatten();
        let mut addresses: Vec<SocketAddr> = Vec::new();
        let mut add = |address: SocketAddr| {
            let is_real = !address.ip().is_unspecified() && address.port() != 0;
            if is_real && addresses.len() < ADDRESSES_MAX && !addresses.contains(&address) {
                addresses.push(address);
            }
        };
        given.iter().chain(advertised).filter_map(|text| text.parse().ok()).for_each(&mut add);
        let address_cache = self.address_cache.lock().expect("the lock is not poisoned");
        address_cache.addresses(peer).iter().copied().for_each(&mut add);
        addresses
    }

    /// Opens a stream, connecting first if necessary.
    pub(super) async fn open(
        &self,
        peer: PeerId,
        kind: StreamKind,
        given: &[String],
    ) -> Result<(Stream, Lifeline), OpenError> {
        let has = |lane| self.wires.of(&peer).iter().any(|wire| wire.origin.lane == lane);
        if kind == StreamKind::Api && self.paths.is_remote(&peer) {
            let mut bulk = std::pin::pin!(self.open_in(peer, Lane::Bulk, kind, given));
            let wait = BULK_WAIT.0.max(BULK_WAIT.1 * self.wires.round_trip(&peer));
            let opened = match timeout(wait, &mut bulk).await {
                Err(_) if has(Lane::Bulk) || !has(Lane::Main) => Some(bulk.await),
                opened => opened.ok(),
            };
            // Only the other peer may be able to dial, as when the tunnel is down.
            if let Some(opened) = opened.filter(|opened| opened.is_ok() || !has(Lane::Main)) {
                return opened;
            }
        }
        self.open_in(peer, Lane::Main, kind, given).await
    }

    async fn open_in(
        &self,
        peer: PeerId,
        lane: Lane,
        kind: StreamKind,
        given: &[String],
    ) -> Result<(Stream, Lifeline), OpenError> {
        // Links and the lock group have retries of their own.
        let mut pauses = REOPEN_PAUSES.iter().filter(|_| kind == StreamKind::Api);
        loop {
            let (reply, answer) = oneshot::channel();
            let addresses = self.addresses(&peer, given);
            let open = Command::Open { peer, lane, addresses, request: OpenRequest { kind, reply } };
            self.commands.send(open).await.map_err(|_| OpenError::Stopped)?;
            // Dialling and negotiation have their own timeouts. The reply is dropped if the connection breaks meanwhile.
            match (answer.await, pauses.next()) {
                (Ok(opened), _) => return opened,
                (Err(_), Some(pause)) => sleep(*pause).await,
                (Err(_), None) => return Err(OpenError::Unreachable("the connection was lost".into())),
            }
        }
    }

    /// Connects to an address, and returns the authenticated key of the peer there.
    pub(super) async fn identify(&self, address: SocketAddr) -> Result<PeerId, OpenError> {
        let connected = dial::attempt(self, address, None, Instant::now() + CONNECT_MAX).await;
        let connection =
            Box::new(connected.map_err(|failure| OpenError::Unreachable(format!("{address}: {failure}")))?);
        let (peer, (done, adopted)) = (connection.peer, oneshot::channel());
        self.commands.send(Command::Adopt { connection, done }).await.map_err(|_| OpenError::Stopped)?;
        adopted.await.map(|()| peer).map_err(|_| OpenError::Unreachable("the connection was lost".into()))
    }

    /// Gives the swarm a connection, and caches the address at which a member was dialled directly.
    pub(super) fn establish(&self, connection: Connection) {
        let Connection { peer, wire, .. } = &connection;
        if wire.origin.is_dialled && !wire.origin.is_tunnelled && self.access.is_member(peer) {
            self.address_cache.lock().expect("the lock is not poisoned").confirm(*peer, wire.remote);
            self.cache_changed.notify_one();
            let is_advertised = {
                let directory = self.directory.lock().expect("the lock is not poisoned");
                directory.members.get(peer).into_iter().flatten().any(|text| text.parse() == Ok(wire.remote))
            };
            self.paths.dialled(*peer, (!is_advertised).then_some(wire.remote));
        }
        self.wires.add(*peer, wire);
        // Sending fails only after shutdown.
        let _ = self.established.send(connection);
    }

    /// Forgets a cached address at which a different peer responded.
    pub(super) fn refute(&self, peer: &PeerId, address: &SocketAddr) {
        self.address_cache.lock().expect("the lock is not poisoned").refute(peer, address);
        self.cache_changed.notify_one();
        tracing::debug!(%peer, %address, "a different peer responded at this address");
    }

    /// Whether lock group streams are allowed now or shortly.
    pub(super) async fn may_use_locks(&self) -> bool {
        let mut allowed = self.locks_allowed.subscribe();
        timeout(LOCKS_WAIT, allowed.wait_for(|allowed| *allowed)).await.is_ok()
    }

    /// Sends an event to the driver, waiting while its queue is full.
    pub(super) async fn emit(&self, notice: impl Into<MeshNotice>) {
        self.events.send(notice.into()).await;
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(futures::FutureExt::boxed(task), &self.runtime);
    }

    /// Spawns a task that nothing would replace. Its panic halts the mesh, which [`crate::Mesh::halted`] reports.
    pub(super) fn spawn_essential(&self, task: impl Future<Output = ()> + Send + 'static) {
        let halt = self.halt.clone().drop_guard();
        self.spawn(async move {
            task.await;
            halt.disarm();
        });
    }

    /// Spawns a task that shutdown cancels.
    pub(super) fn spawn_until_stopped<T: Send>(&self, task: impl Future<Output = T> + Send + 'static) {
        let stop = self.stop.clone();
        self.spawn(async move { drop(stop.run_until_cancelled(task).await) });
    }
}
