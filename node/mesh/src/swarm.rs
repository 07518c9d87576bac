//! The task that owns the libp2p swarm. It starts dials, and opens streams on connections and closes them.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::core::ConnectedPoint;
use libp2p::swarm::{ConnectionId, NetworkBehaviour, SwarmEvent};
use libp2p::{Swarm, Transport};
use rialto_data::base::ids::PeerId;
use rialto_data::wire::CONNECTION_IDLE_MS;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use super::access::{PeerAccess, StreamKind};
use super::address::{libp2p_peer, peer_of};
use super::behaviour::{Arrival, OpenRequest, Streams};
use super::context::{Command, Shared};
use super::handshake::{self, Connection, Established};
use super::socket::Lane;
use super::stream::PeerStream;
use super::{MeshEvent, OpenError, dial, forward, hello, inbox};

/// A connection without streams closes after this time.
const IDLE: Duration = Duration::from_millis(CONNECTION_IDLE_MS);
/// Time that a non-member on the LAN gets to open a `hello` stream.
const STRANGER_MAX: Duration = Duration::from_secs(2);
/// A non-member that has opened a `hello` stream gets this many further periods to be admitted.
const HELLO_EXTENSIONS_MAX: u32 = 8;
/// The time that a started peer gets to learn of the machines that have joined in its absence.
const CATCH_UP: Duration = Duration::from_secs(30);
/// Minimum interval between log lines about one non-member, and the number of non-members tracked for that.
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(600);
const LOGGED_MAX: usize = 256;
/// Maximum number of connections per peer.
const CONNECTIONS_MAX: u32 = 8;
/// Maximum number of stream requests waiting for one peer's dial.
const WAITING_MAX: usize = 128;
/// Timeout for closing all connections at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(NetworkBehaviour)]
struct Behaviour {
    limits: connection_limits::Behaviour,
    streams: Streams,
}

/// The queues that the task reads.
pub(super) struct Queues {
    pub commands: mpsc::Receiver<Command>,
    pub stalls: mpsc::Receiver<PeerId>,
    pub established: mpsc::UnboundedReceiver<Connection>,
}

pub(super) struct Task {
    swarm: Swarm<Behaviour>,
    shared: Arc<Shared>,
    commands: mpsc::Receiver<Command>,
    stalls: mpsc::Receiver<PeerId>,
    arrivals: mpsc::Receiver<Arrival>,
    dials: JoinSet<((PeerId, Lane), Result<Connection, OpenError>)>,
    /// It has an entry from the start of a dial until the swarm has the connection.
    waiting: HashMap<(PeerId, Lane), Waiting>,
    /// Connections of non-members, oldest first.
    strangers: VecDeque<Stranger>,
    /// When each non-member was last logged.
    logged: HashMap<PeerId, Instant>,
}

/// What waits for a connection.
#[derive(Default)]
struct Waiting {
    dial: Option<AbortHandle>,
    requests: Vec<OpenRequest>,
    adoptions: Vec<oneshot::Sender<()>>,
}

struct Stranger {
    due: Instant,
    /// On a slow link, the first deadline lasts until then.
    earliest_close: Instant,
    /// How many times its deadline has been extended.
    extensions: u32,
    id: ConnectionId,
    peer: PeerId,
    peer_access: Arc<PeerAccess>,
    address: String,
}

impl Task {
    pub(super) fn new(shared: Arc<Shared>, me: libp2p::PeerId, queues: Queues) -> Self {
        let Queues { commands, stalls, established } = queues;
        let (arrived, arrivals) = mpsc::channel(1024);
        let limits = ConnectionLimits::default().with_max_established_per_peer(Some(CONNECTIONS_MAX));
        let streams = Streams::new(shared.access.clone(), shared.wires.clone(), arrived);
        let behaviour = Behaviour { limits: connection_limits::Behaviour::new(limits), streams };
        let config = libp2p::swarm::Config::with_tokio_executor().with_idle_connection_timeout(IDLE);
        let swarm = Swarm::new(Established(established).boxed(), behaviour, me, config);
        let (dials, waiting, strangers, logged) = (JoinSet::new(), HashMap::new(), VecDeque::new(), HashMap::new());
        Self { swarm, shared, commands, stalls, arrivals, dials, waiting, strangers, logged }
    }

    pub(super) async fn run(mut self) {
        let halt = self.shared.halt.clone();
        let shared = self.shared.clone();
        loop {
            let due = self.strangers.front().map(|stranger| stranger.due);
            tokio::select! {
                event = self.swarm.select_next_some() => self.on_swarm(event),
                Some(command) = self.commands.recv() => self.obey(command),
                // The new connection replaces the stalled one. A new tunnel process needs that to publish its key.
                Some(peer) = self.stalls.recv() => self.dial((peer, Lane::Main), shared.addresses(&peer, &[])),
                // An error means that the dial was cancelled.
                Some(ended) = self.dials.join_next() => if let Ok(ended) = ended { self.dial_ended(ended) },
                Some(arrival) = self.arrivals.recv() => self.arrive(arrival),
                () = shared.expulsion.notified() => self.expel(),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.check_stranger(),
                () = halt.cancelled() => break,
            }
        }
        self.dials.abort_all();
        let peers: Vec<_> = self.swarm.connected_peers().copied().collect();
        for peer in peers {
            // An error only means that the peer has already disconnected.
            let _ = self.swarm.disconnect_peer_id(peer);
        }
        let closed = async {
            while self.swarm.connected_peers().next().is_some() {
                self.swarm.select_next_some().await;
            }
        };
        let _ = timeout(SHUTDOWN_TIMEOUT, closed).await;
    }

    fn on_swarm(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, endpoint, .. } => {
                self.established(peer_id, connection_id, &endpoint);
            }
            SwarmEvent::IncomingConnectionError { local_addr, send_back_addr, error, peer_id, .. } => {
                self.shared.counters.handshakes_failed.add(1);
                if self.shared.log_limits.handshake.allows() {
                    tracing::info!(address = %send_back_addr, %error, "refused a connection");
                }
                if let Some(peer) = peer_id.as_ref().and_then(peer_of).filter(|_| handshake::is_dialled(&local_addr)) {
                    self.fail((peer, handshake::lane(&local_addr)), &OpenError::Unreachable(error.to_string()));
                }
            }
            _ => {}
        }
    }

    fn established(&mut self, theirs: libp2p::PeerId, id: ConnectionId, endpoint: &ConnectedPoint) {
        let (Some(peer), label) = (peer_of(&theirs), handshake::label(endpoint)) else { return };
        if !handshake::is_dialled(label) && !self.shared.access.is_member(&peer) {
            let (now, address) = (Instant::now(), endpoint.get_remote_address().to_string());
            let (due, earliest_close) = (now + STRANGER_MAX, now + self.shared.wires.patience(&peer, STRANGER_MAX));
            let peer_access = self.shared.access.peer_access(&peer);
            self.strangers.push_back(Stranger { due, earliest_close, extensions: 0, id, peer, peer_access, address });
        }
        let lane = handshake::lane(label);
        let Waiting { dial, requests, adoptions } = self.waiting.remove(&(peer, lane)).unwrap_or_default();
        // A late success would replace this connection.
        dial.inspect(AbortHandle::abort);
        for request in requests {
            let _ = self.swarm.behaviour_mut().streams.open(&theirs, lane, request);
        }
        for adoption in adoptions {
            let _ = adoption.send(());
        }
        let outboxes = self.shared.outboxes.lock().expect("the lock is not poisoned");
        if let Some(outbox) = outboxes.get(&peer) {
            outbox.wake();
        }
    }

    fn obey(&mut self, command: Command) {
        match command {
            Command::Open { peer, lane, addresses, request } => self.open((peer, lane), addresses, request),
            Command::Adopt { connection, done } => {
                self.waiting.entry((connection.peer, Lane::Main)).or_default().adoptions.push(done);
                self.shared.establish(*connection);
            }
        }
    }

    fn open(&mut self, (peer, lane): (PeerId, Lane), addresses: Vec<SocketAddr>, request: OpenRequest) {
        let Some(theirs) = libp2p_peer(&peer).filter(|_| peer != self.shared.me) else {
            let _ = request.reply.send(Err(OpenError::Unreachable("its id is not a valid remote peer's key".into())));
            return;
        };
        let Err(request) = self.swarm.behaviour_mut().streams.open(&theirs, lane, request) else { return };
        self.dial((peer, lane), addresses);
        let requests = &mut self.waiting.entry((peer, lane)).or_default().requests;
        if requests.len() < WAITING_MAX {
            requests.push(request);
        } else {
            let why = "too many streams are already waiting for its connection";
            let _ = request.reply.send(Err(OpenError::Unreachable(why.into())));
        }
    }

    /// Starts a dial, unless one is in progress.
    fn dial(&mut self, to: (PeerId, Lane), addresses: Vec<SocketAddr>) {
        let (shared, dials) = (self.shared.clone(), &mut self.dials);
        self.waiting.entry(to).or_insert_with(|| {
            let dial = dials.spawn(async move { (to, dial::race(&shared, to, addresses).await) });
            Waiting { dial: Some(dial), ..Waiting::default() }
        });
    }

    fn dial_ended(&mut self, (to, result): ((PeerId, Lane), Result<Connection, OpenError>)) {
        match result {
            Ok(connection) => self.shared.establish(connection),
            Err(error) => self.fail(to, &error),
        }
    }

    fn fail(&mut self, to: (PeerId, Lane), error: &OpenError) {
        for request in self.waiting.remove(&to).unwrap_or_default().requests {
            let _ = request.reply.send(Err(error.clone()));
        }
    }

    fn arrive(&mut self, Arrival { from, kind, stream, lifeline, permit }: Arrival) {
        let shared = self.shared.clone();
        match (kind, permit) {
            (StreamKind::Hello, permit) => {
                self.shared.spawn_until_stopped(hello::introduce(shared, from, stream, permit, None));
            }
            (StreamKind::Forward, Some(permit)) => {
                self.shared.spawn_until_stopped(forward::introduce(shared, from, stream, permit));
            }
            (StreamKind::Link, Some(permit)) => self.shared.spawn(inbox::read(shared, from, stream, lifeline, permit)),
            (StreamKind::Api, Some(permit)) => {
                let event = MeshEvent::ApiStream { from, stream: PeerStream::new(stream, lifeline, permit) };
                // Spawn a task, because the swarm must not wait for the driver.
                self.shared.spawn(async move { shared.emit(event).await });
            }
            (StreamKind::Locks, Some(permit)) => {
                let event = MeshEvent::LocksStream { from, stream: PeerStream::new(stream, lifeline, permit) };
                self.shared.spawn(async move {
                    if shared.may_use_locks().await {
                        shared.emit(event).await;
                    }
                });
            }
            (_, None) => {
                shared.counters.streams_refused.add(1);
                if shared.log_limits.streams.allows() {
                    tracing::warn!(peer = %from, protocol = kind.name(), "too many open streams; rejecting a new one");
                }
            }
        }
    }

    /// Closes the connections of removed members.
    fn expel(&mut self) {
        let expelled = std::mem::take(&mut *self.shared.expelled.lock().expect("the lock is not poisoned"));
        for peer in expelled.iter().filter(|peer| !self.shared.access.is_member(peer)).filter_map(libp2p_peer) {
            // An error only means that the peer is not connected.
            let _ = self.swarm.disconnect_peer_id(peer);
        }
    }

    /// Handles the deadline of the oldest non-member connection: keeps it, extends it or closes it.
    fn check_stranger(&mut self) {
        let Some(stranger) = self.strangers.pop_front() else { return };
        let peer_access = &stranger.peer_access;
        if peer_access.is_member() {
            return;
        }
        let is_greeting = peer_access.has_greeted() && stranger.extensions < HELLO_EXTENSIONS_MAX;
        if is_greeting || Instant::now() < stranger.earliest_close {
            let (due, extensions) = (Instant::now() + STRANGER_MAX, stranger.extensions + 1);
            self.strangers.push_back(Stranger { due, extensions, ..stranger });
            return;
        }
        self.swarm.close_connection(stranger.id);
        if !peer_access.has_greeted() {
            self.shared.counters.strangers.add(1);
            // A starting peer does not know all members yet. A real non-member dials again, and is logged then.
            if self.shared.ready_at.get().is_none_or(|ready_at| ready_at.elapsed() < CATCH_UP) {
                return;
            }
            // A removed peer redials forever, so log it only occasionally.
            let now = Instant::now();
            if self.logged.len() >= LOGGED_MAX {
                self.logged.clear();
            }
            let is_new = self.logged.get(&stranger.peer).is_none_or(|logged| now - *logged > LOG_AGAIN_AFTER);
            if is_new && self.shared.log_limits.stranger.allows() {
                self.logged.insert(stranger.peer, now);
                let Stranger { peer, address, .. } = &stranger;
                tracing::warn!(%peer, address, "closed the connection of a non-member that presented no invitation");
            }
        }
    }
}
