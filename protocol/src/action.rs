//! Actions: the outputs of a brain. The driver must perform them in order.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::base::ids::{AppId, ClaimId, MoveId, PeerId, VolumeId};
use crate::effect::{BadInput, Note, Reply, RequestError};
use crate::lease::Need;
use crate::ledger::record::Draft;
use crate::ledger::store_op::{Local, StoreOp};
use crate::model::copies::CopyOrder;
use crate::model::volume_move::Transfer;
use crate::model::{Claim, ClockReport, Resources, TaskSpec};
use crate::permits::PermitRequest;
use crate::rights::RightsRequest;
use crate::wire::PeerMessage;

/// One output of [`crate::Brain::react`].
///
/// The enum is exhaustive, and drivers match it without a wildcard. A new action therefore does not compile until every
/// driver performs it.
#[derive(Clone, Debug)]
pub enum Action {
    // Other peers.
    /// Send a message over the persistent link, or else over a new connection. Delivery is best effort.
    Send { to: PeerId, message: PeerMessage },
    /// The complete set of peers to keep persistent links with. Any other link may be closed. The most likely addresses
    /// come first, and the address cache may know more.
    Links { peers: Vec<(PeerId, Vec<String>)> },
    /// The complete set of peers that may use protocols other than `hello`.
    Members { peers: Vec<(PeerId, Vec<String>)> },
    /// Find out whether the kernel is retransmitting to a member over a direct connection and gets no acknowledgement,
    /// then report [`crate::Trigger::LinkProbed`].
    ProbeLink { peer: PeerId },
    /// Find out whether a member completes a handshake at exactly this address, then report
    /// [`PlaceFact::Proof`](crate::model::place::PlaceFact::Proof). `is_older` means a protocol below 4.
    Prove { id: u64, peer: PeerId, address: SocketAddr, is_older: bool },

    // The store and the key.
    /// Sign this peer's records and store them durably with `local` in one transaction, then report
    /// [`crate::Trigger::Committed`]. At most one commit is in progress.
    Commit { commit: u64, drafts: Vec<Draft>, local: Vec<Local> },
    /// Store other peers' records in one transaction. With a token, report [`crate::Trigger::Stored`] once they are
    /// durable. Without one nothing waits, and records lost in a crash are fetched again.
    Store { ops: Vec<StoreOp>, token: Option<u64> },
    /// Sign a clock report, then report [`crate::Trigger::VitalsSigned`].
    SignVitals { vitals: ClockReport },
    /// Stop writing with this identity, because another daemon uses it or has used it since.
    Retire { reason: String },

    // Tasks.
    /// Obtain a task's image, secrets and mounts without starting it, then report [`crate::Trigger::Prepared`]. Keep the
    /// image until [`Action::Discard`].
    Prepare { job: ClaimId, spec: Arc<TaskSpec> },
    /// Cancel an [`Action::Prepare`], or release its image.
    Discard { job: ClaimId },
    /// Start a task unless its container already exists. Report its status as [`crate::Trigger::Task`].
    Start { claim: ClaimId, spec: Arc<TaskSpec> },
    /// Gives a task that was started another [`TaskSpec::reserved_cpu_millis`] and other [`TaskSpec::limits`]. It may be
    /// repeated, and is ignored for a task that has ended. A memory limit never falls below what the task uses.
    Resize { claim: ClaimId, cpu_millis: u64, limits: Resources },
    /// Report [`crate::Trigger::RequestsEnded`] once no proxy is connected to these ports of a stopping task.
    AwaitRequests { claim: ClaimId, ports: Vec<u16> },
    /// Send a task its stop signal, then SIGKILL after the grace period. A task without a container is reported as
    /// ended.
    Stop { claim: ClaimId, grace_ms: u64 },
    /// The claim is no longer in the ledger, so its logs can be deleted.
    Forget { claim: ClaimId },
    /// Count the hours of a task of this machine. It follows each change of a claim whose task has started.
    Meter { claim: Arc<Claim> },

    // The lock group.
    /// Obtain a task's guarantee from the lock group, and report the results as [`crate::Trigger::Lease`]. Renew a lease
    /// until it is released.
    Acquire { claim: ClaimId, need: Need },
    /// Release a task's lease.
    Release { claim: ClaimId },
    /// Send a request to the lock group, and report its result or its timeout once, as [`crate::Trigger::Rights`].
    Rights { request: RightsRequest },
    /// Send a request to the lock group, and report its result or its timeout once, as [`crate::Trigger::Permits`].
    Permits { request: PermitRequest },
    /// Allow or refuse new connections between this peer and the lock group. They are allowed until this is emitted.
    LockTraffic { allowed: bool },

    // Volumes.
    /// Work on the data of a volume move, and report it as [`crate::Trigger::Transfer`].
    Transfer { id: MoveId, transfer: Transfer },
    /// Replaces the order for one of this machine's copies of a block volume. The copy reports [`crate::Trigger::Copy`].
    Copy { volume: VolumeId, order: Box<CopyOrder> },

    // Clients and operators.
    /// Respond to a request.
    Reply { request: u64, reply: Result<Reply, RequestError> },
    /// Notify watchers that the state of these apps has changed. If `machines` is true, anything may have changed.
    Changed { apps: Vec<AppId>, machines: bool },
    /// Log an event for users.
    Note { note: Note },
    /// Input was rejected. Count it and log it at a limited rate.
    Report { peer: Option<PeerId>, what: BadInput },
}
