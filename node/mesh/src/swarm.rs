//! The task that owns the libp2p swarm. It dials, accepts and closes connections.

use std::collections::{HashMap, VecDeque};
use std::future::ready;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::core::ConnectedPoint;
use libp2p::core::upgrade::Version;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, DialError, NetworkBehaviour, SwarmEvent};
use libp2p::{Swarm, SwarmBuilder, Transport, TransportError, identity, noise, tcp, yamux};
use nix::sys::socket::{setsockopt, sockopt};
use rialto_node_base::identity::Identity;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::floating::is_floating_label;
use rialto_protocol::wire::CONNECTION_IDLE_MS;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::access::{PeerAccess, STREAMS_MAX, StreamKind};
use super::address::{libp2p_peer, multiaddr, peer_of, socket_addr};
use super::behaviour::{Arrival, OpenRequest, Streams};
use super::context::{Identify, Open, Shared};
use super::stream::PeerStream;
use super::{MeshError, MeshEvent, OpenError, hello, inbox};

/// Timeout for establishing a connection.
const HANDSHAKE_MAX: Duration = Duration::from_secs(4);
/// The TCP user timeout. Sent data must be acknowledged within this time, which detects a dead link.
const UNACKNOWLEDGED_MS_MAX: u32 = 5_000;
/// The TCP keepalive idle time and probe interval.
const PROBE_S: u32 = 5;
/// A connection without streams closes after this time.
const IDLE: Duration = Duration::from_millis(CONNECTION_IDLE_MS);
/// Time that a non-member gets to open a `hello` stream.
const STRANGER_MAX: Duration = Duration::from_secs(2);
/// A non-member that has opened a `hello` stream gets this many further periods to be admitted.
const HELLO_EXTENSIONS_MAX: u32 = 8;
/// Minimum interval between log lines about one non-member, and the number of non-members tracked for that.
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(600);
const LOGGED_MAX: usize = 256;
/// Maximum number of inbound handshakes in progress, and of connections per peer.
const PENDING_MAX: u32 = 256;
const CONNECTIONS_MAX: u32 = 8;
/// Maximum number of stream requests waiting for one peer's dial.
const WAITING_MAX: usize = 128;
/// Timeout for closing all connections at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Time that a listener on port 0 waits for the machine's first address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(NetworkBehaviour)]
struct Behaviour {
    limits: connection_limits::Behaviour,
    streams: Streams,
}

pub(super) struct Task {
    swarm: Swarm<Behaviour>,
    shared: Arc<Shared>,
    opens: mpsc::Receiver<Open>,
    identifies: mpsc::Receiver<Identify>,
    arrivals: mpsc::Receiver<Arrival>,
    /// The dials to addresses whose peer is unknown.
    identifying: HashMap<ConnectionId, oneshot::Sender<Result<PeerId, OpenError>>>,
    /// Stream requests that are waiting for a dial to succeed.
    waiting: HashMap<libp2p::PeerId, Vec<OpenRequest>>,
    /// Connections of non-members, oldest first.
    strangers: VecDeque<Stranger>,
    /// When each non-member was last logged.
    logged: HashMap<PeerId, Instant>,
}

struct Stranger {
    due: Instant,
    /// How many times its deadline has been extended.
    extensions: u32,
    id: ConnectionId,
    peer: PeerId,
    peer_access: Arc<PeerAccess>,
    address: String,
}

impl Task {
    /// Creates a listening swarm and returns it with its listen addresses.
    pub(super) async fn new(
        shared: Arc<Shared>,
        identity: &Identity,
        listen: SocketAddr,
        opens: mpsc::Receiver<Open>,
        identifies: mpsc::Receiver<Identify>,
    ) -> Result<(Self, Vec<SocketAddr>), MeshError> {
        let failed = |error| MeshError::Listen(listen, error);
        claim(listen).map_err(failed)?;
        let (arrived, arrivals) = mpsc::channel(1024);
        let limits = ConnectionLimits::default()
            .with_max_pending_incoming(Some(PENDING_MAX))
            .with_max_established_per_peer(Some(CONNECTIONS_MAX));
        let streams = Streams::new(shared.access.clone(), arrived);
        let behaviour = Behaviour { limits: connection_limits::Behaviour::new(limits), streams };
        let mut swarm = swarm(identity, behaviour)?;
        swarm.listen_on(multiaddr(listen)).map_err(|error| failed(io::Error::other(error)))?;
        let (waiting, strangers, logged) = (HashMap::new(), VecDeque::new(), HashMap::new());
        let mut task = Self {
            swarm,
            shared,
            opens,
            identifies,
            arrivals,
            identifying: HashMap::new(),
            waiting,
            strangers,
            logged,
        };
        let port = match listen.port() {
            0 => task.assigned_port().await.map_err(failed)?,
            port => port,
        };
        let listening = addresses(SocketAddr::new(listen.ip(), port)).map_err(failed)?;
        if listening.is_empty() {
            tracing::warn!(%listen, "this machine has no network address yet; other peers cannot reach it");
        }
        if listen.ip() == Ipv6Addr::UNSPECIFIED {
            // These sockets are IPv6-only, and the host may get an IPv4 address later. If the IPv4 port is taken,
            // continue with IPv6 only.
            let everywhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
            if let Err(error) = task.swarm.listen_on(multiaddr(everywhere)) {
                tracing::debug!(%error, "cannot listen on IPv4; accepting only IPv6 connections");
            }
        }
        Ok((task, listening))
    }

    /// Returns the port that the kernel has chosen. The swarm reports it only together with an address.
    async fn assigned_port(&mut self) -> io::Result<u16> {
        let reported = async {
            loop {
                match self.swarm.select_next_some().await {
                    SwarmEvent::NewListenAddr { address, .. } => {
                        if let Some(address) = socket_addr(&address) {
                            return Ok(address.port());
                        }
                    }
                    SwarmEvent::ListenerClosed { reason: Err(error), .. } | SwarmEvent::ListenerError { error, .. } => {
                        return Err(error);
                    }
                    other => self.on_swarm(other),
                }
            }
        };
        let reported = timeout(ADDRESS_TIMEOUT, reported).await;
        reported.unwrap_or_else(|_| Err(io::Error::other("this machine has no network address")))
    }

    pub(super) async fn run(mut self) {
        let halt = self.shared.halt.clone();
        let shared = self.shared.clone();
        loop {
            let due = self.strangers.front().map(|stranger| stranger.due);
            tokio::select! {
                event = self.swarm.select_next_some() => self.on_swarm(event),
                Some(open) = self.opens.recv() => self.open(open),
                Some(identify) = self.identifies.recv() => self.identify(identify),
                Some(arrival) = self.arrivals.recv() => self.arrive(arrival),
                () = shared.expulsion.notified() => self.expel(),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.check_stranger(),
                () = halt.cancelled() => break,
            }
        }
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
            SwarmEvent::OutgoingConnectionError { connection_id, peer_id, error } => {
                match (self.identifying.remove(&connection_id), peer_id) {
                    (Some(reply), _) => drop(reply.send(Err(OpenError::Unreachable(reason(&error))))),
                    (None, Some(peer)) => self.dial_failed(peer, &error),
                    (None, None) => {}
                }
            }
            SwarmEvent::IncomingConnectionError { send_back_addr, error, .. } => {
                self.shared.counters.handshakes_failed.add(1);
                if self.shared.log_limits.handshake.allows() {
                    tracing::info!(address = %send_back_addr, %error, "inbound connection failed the peer handshake");
                }
            }
            SwarmEvent::ListenerError { error, .. } => tracing::warn!(%error, "cannot accept a connection"),
            SwarmEvent::ListenerClosed { reason, .. } => tracing::error!(?reason, "the mesh listener closed"),
            _ => {}
        }
    }

    fn established(&mut self, theirs: libp2p::PeerId, id: ConnectionId, endpoint: &ConnectedPoint) {
        let Some(peer) = peer_of(&theirs) else { return };
        let is_member = self.shared.access.is_member(&peer);
        match endpoint {
            ConnectedPoint::Dialer { address, .. } if is_member => {
                if let Some(address) = socket_addr(address) {
                    self.shared.address_cache.lock().expect("the lock is not poisoned").confirm(peer, address);
                    self.shared.cache_changed.notify_one();
                }
            }
            ConnectedPoint::Listener { send_back_addr, .. } if !is_member => {
                let (due, address) = (Instant::now() + STRANGER_MAX, send_back_addr.to_string());
                let peer_access = self.shared.access.peer_access(&peer);
                self.strangers.push_back(Stranger { due, extensions: 0, id, peer, peer_access, address });
            }
            _ => {}
        }
        if let Some(reply) = self.identifying.remove(&id) {
            let _ = reply.send(Ok(peer));
        }
        for request in self.waiting.remove(&theirs).unwrap_or_default() {
            let _ = self.swarm.behaviour_mut().streams.open(&theirs, request);
        }
        let outboxes = self.shared.outboxes.lock().expect("the lock is not poisoned");
        if let Some(outbox) = outboxes.get(&peer) {
            outbox.wake();
        }
    }

    fn dial_failed(&mut self, theirs: libp2p::PeerId, error: &DialError) {
        let attempts = if let DialError::Transport(attempts) = error { &attempts[..] } else { &[] };
        let mistaken = attempts.iter().filter(|(_, error)| cause(error).is::<Mistaken>());
        let mistaken: Vec<SocketAddr> = mistaken.filter_map(|(address, _)| socket_addr(address)).collect();
        if let Some(peer) = peer_of(&theirs).filter(|_| !mistaken.is_empty()) {
            let mut address_cache = self.shared.address_cache.lock().expect("the lock is not poisoned");
            mistaken.iter().for_each(|at| address_cache.refute(&peer, at));
            self.shared.cache_changed.notify_one();
            tracing::debug!(%peer, addresses = ?mistaken, "a different peer responded at these addresses");
        }
        let reason = reason(error);
        let is_other = !mistaken.is_empty() && mistaken.len() == attempts.len();
        let why = if is_other { OpenError::Mistaken } else { OpenError::Unreachable };
        for request in self.waiting.remove(&theirs).unwrap_or_default() {
            let _ = request.reply.send(Err(why(reason.clone())));
        }
    }

    fn open(&mut self, Open { peer, addresses, request }: Open) {
        let Some(theirs) = libp2p_peer(&peer).filter(|_| peer != self.shared.me) else {
            let _ = request.reply.send(Err(OpenError::Unreachable("its id is not a valid remote peer's key".into())));
            return;
        };
        let Err(request) = self.swarm.behaviour_mut().streams.open(&theirs, request) else { return };
        let waiting = self.waiting.entry(theirs).or_default();
        if waiting.len() >= WAITING_MAX {
            let _ = request
                .reply
                .send(Err(OpenError::Unreachable("too many streams are already waiting for its connection".into())));
            return;
        }
        waiting.push(request);
        let opts = DialOpts::peer_id(theirs)
            .condition(PeerCondition::DisconnectedAndNotDialing)
            .addresses(addresses.into_iter().map(multiaddr).collect())
            .allocate_new_port()
            .build();
        match self.swarm.dial(opts) {
            // A dial in progress serves this request too.
            Ok(()) | Err(DialError::DialPeerConditionFalse(_)) => {}
            Err(error) => self.dial_failed(theirs, &error),
        }
    }

    fn identify(&mut self, Identify { address, reply }: Identify) {
        let opts = DialOpts::unknown_peer_id().address(multiaddr(address)).allocate_new_port().build();
        let id = opts.connection_id();
        match self.swarm.dial(opts) {
            Ok(()) => drop(self.identifying.insert(id, reply)),
            Err(error) => drop(reply.send(Err(OpenError::Unreachable(reason(&error))))),
        }
    }

    fn arrive(&mut self, Arrival { from, kind, stream, lifeline, permit }: Arrival) {
        let shared = self.shared.clone();
        match (kind, permit) {
            (StreamKind::Hello, permit) => {
                let introduce = hello::introduce(shared.clone(), from, stream, permit);
                self.shared.spawn(async move {
                    // `None` means shutdown. The joining machine will retry.
                    let _: Option<()> = shared.stop.run_until_cancelled(introduce).await;
                });
            }
            (StreamKind::Link, Some(permit)) => self.shared.spawn(inbox::read(shared, from, stream, permit)),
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
        if peer_access.has_greeted() && stranger.extensions < HELLO_EXTENSIONS_MAX {
            let (due, extensions) = (Instant::now() + STRANGER_MAX, stranger.extensions + 1);
            self.strangers.push_back(Stranger { due, extensions, ..stranger });
            return;
        }
        self.swarm.close_connection(stranger.id);
        if !peer_access.has_greeted() {
            self.shared.counters.strangers.add(1);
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

fn swarm(identity: &Identity, behaviour: Behaviour) -> Result<Swarm<Behaviour>, MeshError> {
    let keypair =
        identity::Keypair::ed25519_from_bytes(identity.secret()).expect("any 32 bytes are a valid secret key");
    let noise = noise::Config::new(&keypair).map_err(|error| MeshError::Transport(error.to_string()))?;
    let mut streams = yamux::Config::default();
    streams.set_max_num_streams(STREAMS_MAX);
    let transport = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true))
        .map(|stream, _| {
            watch(&stream.0);
            stream
        })
        .upgrade(Version::V1Lazy)
        .authenticate(noise)
        .multiplex(streams)
        .timeout(HANDSHAKE_MAX)
        .and_then(|(peer, connection), end| {
            // Wrap the error, because outer layers expose only an error's source.
            ready(is_meant(&end, &peer).then_some((peer, connection)).ok_or(TransportError::Other(Mistaken)))
        });
    let builder = SwarmBuilder::with_existing_identity(keypair).with_tokio();
    let builder = builder.with_other_transport(|_| transport).expect("the transport is already built");
    let builder = builder.with_behaviour(|_| behaviour).expect("the behaviour is already built");
    Ok(builder.with_swarm_config(|config| config.with_idle_connection_timeout(IDLE)).build())
}

/// The peer that responded is not the one that was dialled. This fails only the one attempt. Libp2p itself compares ids
/// only after the first attempt succeeds, when it has already cancelled the others.
#[derive(Debug, thiserror::Error)]
#[error("a different peer responded")]
struct Mistaken;

/// Whether the remote peer is the one that was dialled. Always true for inbound connections.
fn is_meant(end: &ConnectedPoint, peer: &libp2p::PeerId) -> bool {
    let ConnectedPoint::Dialer { address, .. } = end else { return true };
    !address.iter().any(|part| matches!(part, Protocol::P2p(meant) if meant != *peer))
}

/// Sets TCP timeouts that detect a dead connection. Heartbeats alone would take hours to fill the socket's buffer and
/// block a write.
fn watch(stream: &tokio::net::TcpStream) {
    let socket = stream.as_fd();
    let set = || {
        setsockopt(&socket, sockopt::TcpUserTimeout, &UNACKNOWLEDGED_MS_MAX)?;
        setsockopt(&socket, sockopt::KeepAlive, &true)?;
        setsockopt(&socket, sockopt::TcpKeepIdle, &PROBE_S)?;
        setsockopt(&socket, sockopt::TcpKeepInterval, &PROBE_S)?;
        setsockopt(&socket, sockopt::TcpKeepCount, &2)
    };
    if let Err(error) = set() {
        tracing::debug!(%error, "cannot set TCP timeouts; using the kernel's defaults");
    }
}

/// Checks that the address is free. Libp2p sets `SO_REUSEPORT`, so a second peer on the same port would silently take
/// half of the connections.
fn claim(listen: SocketAddr) -> io::Result<()> {
    std::net::TcpListener::bind(listen).map(drop)
}

/// Returns the addresses of a listener. A wildcard address expands to one per interface, and there may be none yet.
fn addresses(listen: SocketAddr) -> io::Result<Vec<SocketAddr>> {
    if !listen.ip().is_unspecified() {
        return Ok(vec![listen]);
    }
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address.filter(|_| !is_floating_label(&interface.interface_name))?;
        let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::new(v4.ip().into(), listen.port()));
        let v6 = address.as_sockaddr_in6().map(|v6| SocketAddr::new(v6.ip().into(), listen.port()));
        v4.or(v6).filter(|one| one.is_ipv4() == listen.is_ipv4())
    });
    Ok(addresses.collect())
}

/// Formats a dial error on one line.
fn reason(error: &DialError) -> String {
    match error {
        DialError::NoAddresses => "no address is known for it".into(),
        DialError::LocalPeerId { .. } => "the address is that of this peer".into(),
        DialError::Transport(attempts) => {
            let lines = attempts.iter().map(|(address, error)| {
                let address = socket_addr(address).map_or_else(|| address.to_string(), |a| a.to_string());
                format!("{address}: {}", cause(error))
            });
            lines.collect::<Vec<_>>().join("; ")
        }
        other => other.to_string(),
    }
}

/// Returns the root cause of a transport error.
fn cause(error: &TransportError<io::Error>) -> &(dyn std::error::Error + 'static) {
    let mut cause: &(dyn std::error::Error + 'static) = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    cause
}
