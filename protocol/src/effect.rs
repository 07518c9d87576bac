//! The replies and notes of a brain, and the released forms of its outputs.
//!
//! [`Effect`] and [`Output`] are the two released generations of [`Action`](crate::Action). `released` converts them.

use std::sync::Arc;

use crate::base::ids::{AppId, ClaimId, MoveId, PeerId, VolumeId};
use crate::lease::Need;
use crate::ledger::record::{Draft, Stored};
use crate::model::copies::CopyOrder;
use crate::model::volume_move::Transfer;
use crate::model::{ClockReport, Resources, TaskSpec, Volume};
use crate::permits::PermitRequest;
use crate::rights::RightsRequest;
use crate::wire::{Message, PeerMessage};

/// One output of [`crate::Brain::step`]. A new output is a variant of [`crate::Action`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Output {
    /// Any effect except [`Effect::Send`] and [`Effect::Reply`], which a brain returns as the next two variants.
    Effect(Effect),
    /// Like [`Effect::Send`], for any message.
    Peer { to: PeerId, message: PeerMessage },
    /// Like [`Effect::Reply`], for any reply.
    Reply { request: u64, reply: Result<ClientReply, RequestError> },
    /// Report [`crate::Input::RequestsEnded`] once no proxy is connected to these ports of a stopping task.
    AwaitRequests { claim: ClaimId, ports: Vec<u16> },
    /// Gives a task that was started another [`TaskSpec::reserved_cpu_millis`] and other [`TaskSpec::limits`]. It may be
    /// repeated, and is ignored for a task that has ended. A memory limit never falls below what the task uses.
    Resize { claim: ClaimId, cpu_millis: u64, limits: Resources },
    /// Replaces the order for one of this machine's copies of a block volume. The copy reports [`crate::Input::Copy`].
    Copy { volume: VolumeId, order: Box<CopyOrder> },
    /// Find out whether the kernel is retransmitting to a member over a direct connection and gets no acknowledgement,
    /// then report [`crate::Input::LinkProbed`].
    ProbeLink { peer: PeerId },
    /// Find out whether a member completes a handshake at exactly this address, then report
    /// [`PlaceFact::Proof`](crate::model::place::PlaceFact::Proof). `is_older` means a protocol below 4.
    Prove { id: u64, peer: PeerId, address: std::net::SocketAddr, is_older: bool },
    /// Count the hours of a task of this machine.
    Meter { claim: std::sync::Arc<crate::model::Claim> },
}

/// The result of any successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientReply {
    Reply(Reply),
}

/// One action for the driver to perform.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Send a message over the persistent link, or else over a new connection. Delivery is best effort.
    Send { to: PeerId, message: Message },
    /// Sign this peer's records and store them durably with `local` in one transaction, then report
    /// [`crate::Event::Committed`]. At most one commit is in progress.
    Commit { commit: u64, drafts: Vec<Draft>, local: Vec<Local> },
    /// Store other peers' records in one transaction. With a token, report [`crate::Event::Stored`] once they are
    /// durable. Without one nothing waits, and records lost in a crash are fetched again.
    Store { ops: Vec<StoreOp>, token: Option<u64> },
    /// Sign a clock report, then report [`crate::Event::VitalsSigned`].
    SignVitals { vitals: ClockReport },
    /// The complete set of peers to keep persistent links with. Any other link may be closed. The most likely addresses
    /// come first, and the address cache may know more.
    Links { peers: Vec<(PeerId, Vec<String>)> },
    /// The complete set of peers that may use protocols other than `hello`.
    Members { peers: Vec<(PeerId, Vec<String>)> },
    /// Obtain a task's image, secrets and mounts without starting it, then report [`crate::Event::Prepared`]. Keep the
    /// image until [`Effect::Discard`].
    Prepare { job: ClaimId, spec: Arc<TaskSpec> },
    /// Cancel an [`Effect::Prepare`], or release its image.
    Discard { job: ClaimId },
    /// Start a task unless its container already exists. Report its status as [`crate::Event::Task`].
    Start { claim: ClaimId, spec: Arc<TaskSpec> },
    /// Send a task its stop signal, then SIGKILL after the grace period. A task without a container is reported as
    /// ended.
    Stop { claim: ClaimId, grace_ms: u64 },
    /// Obtain a task's guarantee from the lock group, and report the results as [`crate::Event::Lease`]. Renew a lease
    /// until it is released.
    Acquire { claim: ClaimId, need: Need },
    /// Release a task's lease.
    Release { claim: ClaimId },
    /// Send a request to the lock group, and report its result or its timeout once, as [`crate::Event::Rights`].
    Rights { request: RightsRequest },
    /// Send a request to the lock group, and report its result or its timeout once, as [`crate::Event::Permits`].
    Permits { request: PermitRequest },
    /// Work on the data of a volume move, and report it as [`crate::Event::Transfer`].
    Transfer { id: MoveId, transfer: Transfer },
    /// Allow or refuse new connections between this peer and the lock group. They are allowed until this is emitted.
    LockTraffic { allowed: bool },
    /// The claim is no longer in the ledger, so its logs can be deleted.
    Forget { claim: ClaimId },
    /// Respond to a request.
    Reply { request: u64, reply: Result<Reply, RequestError> },
    /// Input was rejected. Count it and log it at a limited rate.
    Report { peer: Option<PeerId>, what: BadInput },
    /// Notify watchers that the state of these apps has changed. If `machines` is true, anything may have changed.
    Changed { apps: Vec<AppId>, machines: bool },
    /// Log an event for users.
    Note { note: Note },
    /// Stop writing with this identity, because another daemon uses it or has used it since.
    Retire { reason: String },
}

/// The result of a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Done,
    /// The document contains the change, and `copies` peers have it on disk, including this one.
    Changed {
        app: AppId,
        copies: u32,
        changed: bool,
    },
    /// The result of a framework's call, which may be a refusal.
    Framework(crate::framework::Outcome),
    /// The volume on this machine that was created, found or removed.
    Volume(Volume),
    /// The joining machine was admitted. `chain` has the admissions that it needs to verify every member.
    Admitted {
        chain: Vec<Arc<Stored>>,
    },
}

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("{0} not found")]
    NotFound(String),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Denied(String),
    #[error("too many requests are in progress; try again in a moment")]
    Busy,
}

/// The reason why input from a peer was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BadInput {
    /// The signature is not the owner's.
    Signature,
    /// A frame or record is inconsistent or exceeds a limit.
    Malformed,
    /// The record's owner has no admission.
    Unadmitted,
    /// A record's value cannot be decoded.
    Unreadable,
    /// A change cannot be applied to its document.
    Inapplicable,
    /// A queue was full.
    Overflow,
    /// An owner exceeded its write budget. Its records were neither stored nor forwarded.
    OverBudget,
    /// A steward's message came from a peer that cannot be the app's steward.
    Usurped,
}

impl BadInput {
    /// The label of the metric that counts it.
    pub fn name(self) -> &'static str {
        match self {
            BadInput::Signature => "signature",
            BadInput::Malformed => "malformed",
            BadInput::Unadmitted => "unadmitted",
            BadInput::Unreadable => "unreadable",
            BadInput::Inapplicable => "inapplicable",
            BadInput::Overflow => "overflow",
            BadInput::OverBudget => "over_budget",
            BadInput::Usurped => "usurped",
        }
    }
}

/// An event for users. `subject` is the name of an app, a task or a machine. Outside the default namespace it is
/// qualified with [`crate::view::View::event_source`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The event kind, such as `deployed`, `placed`, `exited`, `lost`, `overlap` or `down`.
    pub what: &'static str,
    pub subject: String,
    pub text: String,
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{BadInput as Bad, RequestError as Refusal};
#[doc(hidden)]
pub use crate::ledger::store_op::{Local, StoreOp};
