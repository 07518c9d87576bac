//! The events that the engine schedules.

use rialto_protocol::Event;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::lease::{LockRequest, LockResponse};

use super::executor::ContainerStep;
use super::transactions::LockTransaction;

/// An event that a driver queues, and passes to [`Runtime::handle`](super::Runtime::handle) when it is due.
#[derive(Debug)]
pub enum EngineEvent {
    /// A lease renewer's timer fires.
    Keep { machine: usize, process: u64, claim: ClaimId, due_ms: u64 },
    /// A lease renewer's request reaches the lock group.
    Asked { machine: usize, process: u64, claim: ClaimId, number: u64, ask: LockRequest },
    /// A lease renewer's request gets a response or times out.
    Answered { machine: usize, process: u64, claim: ClaimId, number: u64, answer: Result<LockResponse, String> },
    /// A transaction reaches the lock group. `reply_to` is the machine and daemon run that still wait for it.
    Transaction { request: LockTransaction, reply_to: Option<(usize, u64)> },
    /// The copies of block volumes take a step.
    Copies,
    /// A brain's deadline is reached.
    Wake { machine: usize, process: u64, due_ms: u64 },
    /// The disk has written all transactions up to this number.
    Durable { machine: usize, process: u64, number: u64 },
    /// A brain receives an event.
    Feed { machine: usize, process: u64, event: Event },
    /// A brain receives an input, unless it is paused.
    Tell { machine: usize, process: u64, input: Box<rialto_protocol::Input> },
    /// A container changes state.
    Container { machine: usize, boot: u64, claim: ClaimId, course: ContainerStep },
    /// The daemon samples its machine's load.
    Measure { machine: usize, process: u64 },
    /// A machine tries to join.
    Hello { newcomer: usize },
    /// A joining machine's `hello` reaches the introducer.
    Admit { newcomer: usize, introducer: usize, secret_hash: [u8; 32], invitation: [u8; 16] },
    /// A daemon starts.
    Start { machine: usize },
    /// A connection attempt starts.
    Dial { pair: (usize, usize) },
    /// A connection's handshake ends.
    Dialed { pair: (usize, usize), epoch: u64 },
    /// One end notices that the connection is gone.
    Noticed { pair: (usize, usize), side: usize },
    /// A link that neither end wants is closed.
    Unwanted { pair: (usize, usize), epoch: u64 },
}
