//! The libp2p behaviour that opens and accepts streams.
//!
//! The crate `libp2p-stream` (0.5.0-alpha) is similar, and the tests use it as the remote side. It is unsuitable here
//! for four reasons. It drops an inbound stream while another is waiting to be accepted (up to 10 of 50 opened at
//! once). It opens streams on any connection instead of the newest. It leaks state for every connection. It offers all
//! protocols to every peer.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{InboundUpgrade, ReadyUpgrade, UpgradeInfo};
use libp2p::core::{Endpoint, Multiaddr};
use libp2p::swarm::behaviour::{ConnectionClosed, ConnectionEstablished};
use libp2p::swarm::handler::{ConnectionEvent, DialUpgradeError, FullyNegotiatedInbound, FullyNegotiatedOutbound};
use libp2p::swarm::{
    CloseConnection, ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm,
    NetworkBehaviour, NotifyHandler, StreamUpgradeError, SubstreamProtocol, THandler, THandlerInEvent,
    THandlerOutEvent, ToSwarm,
};
use libp2p::{Stream, StreamProtocol};
use rialto_data::base::ids::PeerId;
use tokio::sync::{mpsc, oneshot};

use super::OpenError;
use super::access::{AccessControl, PeerAccess, StreamKind, StreamPermit};
use super::address::peer_of;
use super::handshake;
use super::liveness::{Lifeline, Liveness, PROBE, PROBE_TIMEOUT};
use super::socket::{Lane, WAIT_MAX, Wires};

/// Two connections established within this time may be simultaneous dials, so both are kept. An older connection is
/// stale, because a connected peer does not dial again.
const SIMULTANEOUS: Duration = Duration::from_secs(2);
/// The same in round trips.
const SIMULTANEOUS_ROUND_TRIPS: u32 = 8;
/// A peer on the LAN that does not complete stream negotiation within this time is considered gone.
const NEGOTIATION_MAX: Duration = Duration::from_secs(5);
/// Maximum number of connected non-members.
const STRANGERS_MAX: usize = 64;

/// A request to open a stream.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub kind: StreamKind,
    pub reply: oneshot::Sender<Result<(Stream, Lifeline), OpenError>>,
}

/// An inbound stream.
pub(super) struct Arrival {
    pub from: PeerId,
    pub kind: StreamKind,
    pub stream: Stream,
    pub lifeline: Lifeline,
    /// `None` if too many streams are open and this one must be rejected.
    pub permit: Option<StreamPermit>,
}

/// All connections to one peer in one lane.
struct Connections {
    peer: PeerId,
    /// Ordered from oldest to newest.
    all: Vec<(ConnectionId, Instant)>,
}

/// Opens streams on the newest connection, and accepts the streams that access control permits.
pub(super) struct Streams {
    access: Arc<AccessControl>,
    wires: Arc<Wires>,
    arrivals: mpsc::Sender<Arrival>,
    connections: HashMap<(libp2p::PeerId, Lane), Connections>,
    actions: VecDeque<ToSwarm<Infallible, OpenRequest>>,
    waker: Option<Waker>,
}

impl Streams {
    pub(super) fn new(access: Arc<AccessControl>, wires: Arc<Wires>, arrivals: mpsc::Sender<Arrival>) -> Self {
        let (connections, actions) = (HashMap::new(), VecDeque::new());
        Self { access, wires, arrivals, connections, actions, waker: None }
    }

    /// Opens a stream on the newest connection. Returns the request if the peer is not connected.
    pub(super) fn open(&mut self, peer: &libp2p::PeerId, lane: Lane, request: OpenRequest) -> Result<(), OpenRequest> {
        let Some((newest, _)) = self.connections.get(&(*peer, lane)).and_then(|known| known.all.last()) else {
            return Err(request);
        };
        let handler = NotifyHandler::One(*newest);
        self.act(ToSwarm::NotifyHandler { peer_id: *peer, handler, event: request });
        Ok(())
    }

    fn close(&mut self, peer_id: libp2p::PeerId, id: ConnectionId) {
        self.act(ToSwarm::CloseConnection { peer_id, connection: CloseConnection::One(id) });
    }

    fn act(&mut self, action: ToSwarm<Infallible, OpenRequest>) {
        self.actions.push_back(action);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn handler(&self, peer: &libp2p::PeerId, lane: Lane) -> Result<Handler, ConnectionDenied> {
        let peer = peer_of(peer).ok_or_else(|| ConnectionDenied::new("the peer's identity is not an ed25519 key"))?;
        let peer_access = self.access.peer_access(&peer);
        let (requests, stalled, liveness) = (VecDeque::new(), false, Liveness::default());
        let (wires, arrivals) = (self.wires.clone(), self.arrivals.clone());
        Ok(Handler { peer, lane, peer_access, wires, arrivals, requests, stalled, liveness })
    }
}

impl NetworkBehaviour for Streams {
    type ConnectionHandler = Handler;
    type ToSwarm = Infallible;

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        peer: libp2p::PeerId,
        label: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        let is_stranger = |peer: &PeerId| !self.access.is_member(peer);
        let strangers = || self.connections.values().filter(|known| is_stranger(&known.peer)).count();
        let is_limited = !handshake::is_dialled(label) && peer_of(&peer).is_none_or(|peer| is_stranger(&peer));
        if is_limited && strangers() >= STRANGERS_MAX {
            return Err(ConnectionDenied::new("too many non-members are connected"));
        }
        self.handler(&peer, handshake::lane(label))
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        peer: libp2p::PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handler(&peer, Lane::Main)
    }

    fn on_swarm_event(&mut self, event: FromSwarm) {
        match event {
            FromSwarm::ConnectionEstablished(ConnectionEstablished { peer_id, connection_id, endpoint, .. }) => {
                let Some(peer) = peer_of(&peer_id) else { return };
                self.access.connected(&peer);
                let fresh = || Connections { peer, all: Vec::new() };
                let simultaneous = SIMULTANEOUS.max(SIMULTANEOUS_ROUND_TRIPS * self.wires.round_trip(&peer));
                let known = self
                    .connections
                    .entry((peer_id, handshake::lane(handshake::label(endpoint))))
                    .or_insert_with(fresh);
                let stale = known.all.iter().filter(|(_, since)| since.elapsed() > simultaneous);
                let stale: Vec<_> = stale.map(|(id, _)| *id).collect();
                known.all.push((connection_id, Instant::now()));
                stale.into_iter().for_each(|id| self.close(peer_id, id));
            }
            FromSwarm::ConnectionClosed(ConnectionClosed { peer_id, connection_id, endpoint, .. }) => {
                let key = (peer_id, handshake::lane(handshake::label(endpoint)));
                let Some(known) = self.connections.get_mut(&key) else { return };
                known.all.retain(|(id, _)| *id != connection_id);
                self.access.disconnected(&known.peer);
                if known.all.is_empty() {
                    self.connections.remove(&key);
                }
            }
            _ => {}
        }
    }

    fn on_connection_handler_event(&mut self, peer: libp2p::PeerId, id: ConnectionId, _: THandlerOutEvent<Self>) {
        self.close(peer, id);
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        if let Some(action) = self.actions.pop_front() {
            return Poll::Ready(action);
        }
        self.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// The per-connection handler of [`Streams`].
pub(super) struct Handler {
    peer: PeerId,
    lane: Lane,
    peer_access: Arc<PeerAccess>,
    wires: Arc<Wires>,
    arrivals: mpsc::Sender<Arrival>,
    requests: VecDeque<OpenRequest>,
    stalled: bool,
    liveness: Liveness,
}

impl Handler {
    /// In the bulk lane, a negotiation may wait behind a transfer.
    fn negotiation_max(&self) -> Duration {
        match self.lane {
            Lane::Main => self.wires.patience(&self.peer, NEGOTIATION_MAX),
            Lane::Bulk => WAIT_MAX,
        }
    }
}

/// Signals that the remote peer is unresponsive.
#[derive(Debug)]
pub(super) struct Stalled;

impl ConnectionHandler for Handler {
    type FromBehaviour = OpenRequest;
    type ToBehaviour = Stalled;
    type InboundProtocol = Offer;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    /// `None` for a probe.
    type OutboundOpenInfo = Option<OpenRequest>;

    fn listen_protocol(&self) -> SubstreamProtocol<Offer> {
        SubstreamProtocol::new(Offer(self.peer_access.offers()), ()).with_timeout(2 * self.negotiation_max())
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, Option<OpenRequest>, Stalled>> {
        if std::mem::take(&mut self.stalled) {
            return Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(Stalled));
        }
        if self.liveness.poll_probe(cx) {
            let protocol = SubstreamProtocol::new(ReadyUpgrade::new(PROBE), None).with_timeout(PROBE_TIMEOUT);
            return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
        }
        // The connection polls again after each request and event, so no waker is needed.
        let Some(request) = self.requests.pop_front() else { return Poll::Pending };
        let upgrade = ReadyUpgrade::new(request.kind.protocol());
        let protocol = SubstreamProtocol::new(upgrade, Some(request)).with_timeout(self.negotiation_max());
        Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol })
    }

    fn on_behaviour_event(&mut self, request: OpenRequest) {
        self.requests.push_back(request);
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<Self::InboundProtocol, Self::OutboundProtocol, (), Self::OutboundOpenInfo>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(FullyNegotiatedInbound { protocol: (stream, kind), .. }) => {
                let (permit, lifeline) = (self.peer_access.enter(kind), self.liveness.lifeline(kind));
                // If the inbound queue is full, the stream is dropped, which resets it.
                let _ = self.arrivals.try_send(Arrival { from: self.peer, kind, stream, lifeline, permit });
            }
            ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound {
                protocol: stream,
                info: Some(request),
            }) => {
                let _ = request.reply.send(Ok((stream, self.liveness.lifeline(request.kind))));
            }
            ConnectionEvent::DialUpgradeError(DialUpgradeError { info: None, error }) => {
                self.stalled |= matches!(error, StreamUpgradeError::Timeout);
            }
            ConnectionEvent::DialUpgradeError(DialUpgradeError { info: Some(request), error }) => {
                let error = match error {
                    StreamUpgradeError::NegotiationFailed => OpenError::Unsupported(request.kind.name()),
                    StreamUpgradeError::Timeout => {
                        self.stalled = true;
                        OpenError::Unreachable("stream negotiation timed out".into())
                    }
                    // The dropped request reports a broken connection.
                    StreamUpgradeError::Io(_) => return,
                    StreamUpgradeError::Apply(never) => match never {},
                };
                let _ = request.reply.send(Err(error));
            }
            _ => {}
        }
    }
}

/// The protocols that a peer may choose from when it opens a stream.
pub(super) struct Offer([Option<StreamProtocol>; StreamKind::ALL.len()]);

impl UpgradeInfo for Offer {
    type Info = StreamProtocol;
    type InfoIter = std::iter::Flatten<std::array::IntoIter<Option<StreamProtocol>, { StreamKind::ALL.len() }>>;

    fn protocol_info(&self) -> Self::InfoIter {
        self.0.clone().into_iter().flatten()
    }
}

impl InboundUpgrade<Stream> for Offer {
    type Output = (Stream, StreamKind);
    type Error = Infallible;
    type Future = Ready<Result<Self::Output, Infallible>>;

    fn upgrade_inbound(self, stream: Stream, chosen: StreamProtocol) -> Self::Future {
        ready(Ok((stream, StreamKind::of(&chosen).expect("the chosen protocol was offered"))))
    }
}
