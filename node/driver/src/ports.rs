//! The interfaces through which the driver reaches the network, the executor and the lock group.
//!
//! No method of [`NetworkPort`], [`TaskPort`] or [`LeasePort`] has a default, so an implementation that forgets one does not
//! compile. [`Network`], [`Tasks`], [`Leases`] and [`Ports`] are their released forms.

use std::net::SocketAddr;
use std::sync::Arc;

pub use rialto_node_base::released::Tasks;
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

use super::counters::Counters;
use crate::events::EventLog;
pub use crate::released::{Leases, Network, Ports};
use crate::store::Sign;

/// Sends messages to other peers. Calls never block; a message that cannot be sent soon is dropped and counted.
pub trait NetworkPort: Send {
    fn send(&self, to: PeerId, message: PeerMessage);

    /// Sends a frame to a peer that reads the packed encoding.
    fn send_packed(&self, to: PeerId, frame: Arc<Frame>);

    fn links(&self, peers: Vec<(PeerId, Vec<String>)>);

    fn members(&self, peers: Vec<(PeerId, Vec<String>)>);

    /// Allows or refuses new connections of the lock group.
    fn lock_traffic(&self, allowed: bool);

    /// Starts work on the data of a volume move. Its result arrives as an event.
    fn transfer(&self, id: MoveId, transfer: Transfer);

    /// Replaces the order for this machine's copy of a block volume. Its reports arrive as inputs.
    fn order_copy(&self, volume: VolumeId, order: CopyOrder);

    /// Whether the kernel is retransmitting to a member and gets no acknowledgement.
    fn is_unacknowledged(&self, peer: PeerId) -> bool;

    /// Dials a member at exactly this address. Returns the channel for the result, or `None` if it cannot.
    fn prove(&self, peer: PeerId, address: SocketAddr, is_older: bool) -> Option<oneshot::Receiver<Proof>>;
}

/// Starts and stops tasks. Calls never block; results arrive as events.
pub trait TaskPort: Send + Sync {
    fn start(&self, claim: ClaimId, spec: Arc<TaskSpec>);

    fn stop(&self, claim: ClaimId, grace_ms: u64);

    fn forget(&self, claim: ClaimId);

    /// Obtains a task's image, secrets and mounts without starting it. Returns the channel for the result, or `None` if
    /// there is nothing to obtain.
    fn prepare(&self, job: ClaimId, spec: Arc<TaskSpec>) -> Option<oneshot::Receiver<Result<(), String>>>;

    /// Cancels a preparation, or releases its image.
    fn discard(&self, job: ClaimId);

    /// Changes the CPU reservation and the limits of a task without restarting it.
    fn resize(&self, claim: ClaimId, cpu_millis: u64, limits: Resources);

    /// Returns a channel that resolves once no proxy is connected to these ports of a task, or `None` if none can be.
    fn await_requests(&self, claim: ClaimId, ports: Vec<u16>) -> Option<oneshot::Receiver<()>>;
}

/// Acquires and releases the leases of tasks. Calls never block; results arrive as events.
pub trait LeasePort: Send + Sync {
    fn acquire(&self, claim: ClaimId, need: Need);

    fn release(&self, claim: ClaimId);

    /// Sends a request about the rights under a hard limit. Without a response, the machine gets no rights.
    fn rights(&self, request: RightsRequest);

    /// Sends a request about the permits under a disruption budget. Without a response, the task keeps running.
    fn permits(&self, request: PermitRequest);
}

/// The ports of one peer.
pub struct DriverPorts {
    pub me: PeerId,
    /// Signs a 32-byte hash with this peer's key.
    pub sign: Sign,
    /// Checks every signature in a message.
    pub verify: Box<dyn Fn(&Message) -> bool + Send>,
    pub network: Box<dyn NetworkPort>,
    pub tasks: Arc<dyn TaskPort>,
    pub leases: Arc<dyn LeasePort>,
    pub events: EventLog,
    pub counters: Counters,
}
