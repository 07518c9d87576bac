//! What a controller asks of its driver.

use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::model::machine_pool::PoolChange;

/// An action, with the number under which the driver reports its end. Every job must end, if only by a timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Job {
    pub id: u64,
    pub action: Action,
}

/// Unless a variant names another outcome, it is [`Outcome::Done`]. A failed action may still take effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Reads the pool's register in the lock group linearizably. The outcome is [`Outcome::Register`].
    Read,
    /// Writes `next` if the register equals `expected`. The outcome is [`Outcome::Register`] either way.
    Swap { expected: Option<Vec<u8>>, next: Vec<u8> },
    /// Issues a single-use invitation with this ID and lifetime, and has the provider create a machine with it.
    ///
    /// The provider's task must already run, under its deadline, at a moment before `start_by_ms` on the controller's
    /// clock. Otherwise the driver must fail the job without giving the task its input. It never repeats the call.
    /// The outcome is [`Outcome::Refused`] if the provider never got the request, or says that it created nothing.
    Create { machine: String, invitation: InvitationId, ttl_ms: u64, start_by_ms: u64 },
    /// Asks the provider for the machines of this cluster and pool. The outcome is [`Outcome::Machines`].
    List,
    /// Has the provider delete a machine, which may not exist.
    Delete { machine: String },
    /// Starts or ends the drain of a member.
    Drain { peer: PeerId, on: bool },
    /// Removes a member from the cluster.
    Remove { peer: PeerId },
    /// Passes a change of this pool to the local brain.
    Change(PoolChange),
}

/// The end of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    Done,
    /// The value of the register after the operation.
    Register(Option<Vec<u8>>),
    /// The names that the provider listed.
    Machines(Vec<String>),
    /// A message for administrators, which is stored in the ledger.
    Failed(String),
    /// Like `Failed`, for an [`Action::Create`] that has certainly created nothing and never will.
    Refused(String),
}
