//! The released ports, and their conversion to the current ones. This module only converts.
//!
//! A released trait could gain a method only with a default, so a forgotten method compiles and does nothing. The daemon
//! implements the traits of [`crate::ports`] instead, which have no defaults.

use std::net::SocketAddr;
use std::sync::Arc;

use rialto_node_base::released::Tasks;
use rialto_protocol::base::ids::{ClaimId, MoveId, PeerId, VolumeId};
use rialto_protocol::lease::Need;
use rialto_protocol::ledger::record::Frame;
use rialto_protocol::model::copies::CopyOrder;
use rialto_protocol::model::place::Proof;
use rialto_protocol::model::volume_move::Transfer;
use rialto_protocol::model::{Resources, TaskSpec};
use rialto_protocol::permits::PermitRequest;
use rialto_protocol::rights::RightsRequest;
use rialto_protocol::wire::{Message, PeerMessage};
use tokio::sync::oneshot;

use crate::counters::Counters;
use crate::events::EventLog;
use crate::ports::{DriverPorts, LeasePort, NetworkPort, TaskPort};
use crate::store::Sign;

/// Sends messages to other peers. Calls never block; a message that cannot be sent soon is dropped and counted.
pub trait Network: Send {
    fn send(&self, to: PeerId, message: Message);
    /// Sends a frame to a peer that reads the packed encoding.
    fn send_packed(&self, to: PeerId, frame: Arc<Frame>) {
        self.send(to, Message::Frame(frame));
    }
    /// Sends a message that is newer than [`Message`].
    fn send_newer(&self, _to: PeerId, _message: PeerMessage) {}
    fn links(&self, peers: Vec<(PeerId, Vec<String>)>);
    fn members(&self, peers: Vec<(PeerId, Vec<String>)>);
    /// Allows or refuses new connections of the lock group.
    fn lock_traffic(&self, _allowed: bool) {}
    /// Starts work on the data of a volume move. Its result arrives as an event.
    fn transfer(&self, _id: MoveId, _transfer: Transfer) {}
    /// Replaces the order for this machine's copy of a block volume. Its reports arrive as inputs.
    fn order_copy(&self, _volume: VolumeId, _order: CopyOrder) {}
    /// Whether the kernel is retransmitting to a member and gets no acknowledgement.
    fn is_unacknowledged(&self, _peer: PeerId) -> bool {
        false
    }
    /// Dials a member at exactly this address. Returns the channel for the result, or `None` if it cannot.
    fn prove(&self, _peer: PeerId, _address: SocketAddr, _is_older: bool) -> Option<oneshot::Receiver<Proof>> {
        None
    }
}

/// Acquires and releases the leases of tasks. Calls never block; results arrive as events.
pub trait Leases: Send + Sync {
    fn acquire(&self, claim: ClaimId, need: Need);
    fn release(&self, claim: ClaimId);

    /// Sends a request about the rights under a hard limit. Without a response, the machine gets no rights.
    fn rights(&self, _request: RightsRequest) {}

    /// Sends a request about the permits under a disruption budget. Without a response, the task keeps running.
    fn permits(&self, _request: PermitRequest) {}
}

/// The ports of one peer.
pub struct Ports {
    pub me: PeerId,
    /// Signs a 32-byte hash with this peer's key.
    pub sign: Sign,
    /// Checks every signature in a message.
    pub verify: Box<dyn Fn(&Message) -> bool + Send>,
    pub network: Box<dyn Network>,
    pub tasks: Arc<dyn Tasks>,
    pub leases: Arc<dyn Leases>,
    pub events: EventLog,
    pub counters: Counters,
}

impl From<Ports> for DriverPorts {
    fn from(ports: Ports) -> Self {
        let Ports { me, sign, verify, network, tasks, leases, events, counters } = ports;
        Self {
            me,
            sign,
            verify,
            network: Box::new(Adapter(network)),
            tasks: Arc::new(Adapter(tasks)),
            leases: Arc::new(Adapter(leases)),
            events,
            counters,
        }
    }
}

/// Implements a current port with a released one.
struct Adapter<T>(T);

impl NetworkPort for Adapter<Box<dyn Network>> {
    fn send(&self, to: PeerId, message: PeerMessage) {
        match message {
            PeerMessage::Message(message) => self.0.send(to, message),
            newer => self.0.send_newer(to, newer),
        }
    }

    fn send_packed(&self, to: PeerId, frame: Arc<Frame>) {
        self.0.send_packed(to, frame);
    }

    fn links(&self, peers: Vec<(PeerId, Vec<String>)>) {
        self.0.links(peers);
    }

    fn members(&self, peers: Vec<(PeerId, Vec<String>)>) {
        self.0.members(peers);
    }

    fn lock_traffic(&self, allowed: bool) {
        self.0.lock_traffic(allowed);
    }

    fn transfer(&self, id: MoveId, transfer: Transfer) {
        self.0.transfer(id, transfer);
    }

    fn order_copy(&self, volume: VolumeId, order: CopyOrder) {
        self.0.order_copy(volume, order);
    }

    fn is_unacknowledged(&self, peer: PeerId) -> bool {
        self.0.is_unacknowledged(peer)
    }

    fn prove(&self, peer: PeerId, address: SocketAddr, is_older: bool) -> Option<oneshot::Receiver<Proof>> {
        self.0.prove(peer, address, is_older)
    }
}

impl TaskPort for Adapter<Arc<dyn Tasks>> {
    fn start(&self, claim: ClaimId, spec: Arc<TaskSpec>) {
        self.0.start(claim, spec);
    }

    fn stop(&self, claim: ClaimId, grace_ms: u64) {
        self.0.stop(claim, grace_ms);
    }

    fn forget(&self, claim: ClaimId) {
        self.0.forget(claim);
    }

    fn prepare(&self, job: ClaimId, spec: Arc<TaskSpec>) -> Option<oneshot::Receiver<Result<(), String>>> {
        self.0.prepare(job, spec)
    }

    fn discard(&self, job: ClaimId) {
        self.0.discard(job);
    }

    fn resize(&self, claim: ClaimId, cpu_millis: u64, limits: Resources) {
        self.0.resize(claim, cpu_millis, limits);
    }

    fn await_requests(&self, claim: ClaimId, ports: Vec<u16>) -> Option<oneshot::Receiver<()>> {
        self.0.await_requests(claim, ports)
    }
}

impl LeasePort for Adapter<Arc<dyn Leases>> {
    fn acquire(&self, claim: ClaimId, need: Need) {
        self.0.acquire(claim, need);
    }

    fn release(&self, claim: ClaimId) {
        self.0.release(claim);
    }

    fn rights(&self, request: RightsRequest) {
        self.0.rights(request);
    }

    fn permits(&self, request: PermitRequest) {
        self.0.permits(request);
    }
}
