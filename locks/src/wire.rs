//! The messages between replicas.

use serde::{Deserialize, Serialize};

use crate::KeySpace;
use crate::cbor::{self, Unreadable};
use crate::kv::{Applied, Op, RequestError};

/// The maximum size of a message, in bytes. A snapshot of a full store must fit in one.
pub const ENVELOPE_BYTES_MAX: usize = 1 << 30;

/// A message from one replica to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope {
    /// The sender's epoch. A forced new group has a higher one and ignores lower ones. The lower half is random, so two
    /// groups that are forced at the same time differ.
    pub epoch: u64,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Body {
    /// A Raft message, in the library's encoding.
    Raft(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A client request that is forwarded to the leader.
    Ask { id: u64, ask: Request },
    /// The recipient is not a member as of this log index. It may have been offline when it was removed, and Raft would
    /// never inform it.
    Gone { index: u64 },
    /// A new group was forced. This is the reply to a message from an earlier epoch.
    Anew,
    /// The leader's response to a forwarded request.
    Told { id: u64, answer: Result<Applied, RequestError> },
    /// The hash of the sender's store after the log entry whose context is `round`. Replicas of protocol 2 cannot
    /// decode this message and drop it.
    Hash {
        #[serde(with = "serde_bytes")]
        round: Vec<u8>,
        #[serde(with = "serde_bytes")]
        hash: [u8; 32],
    },
    /// With `true`, a follower offers to slow its ticks, and the leader tells it to. With `false`, any member returns
    /// the others to normal ticks. Replicas of protocol 2 cannot decode this message and drop it.
    Rest(bool),
}

/// A request that only the leader can serve.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Commits an operation through the log.
    Write(Op),
    /// Renews a lease.
    Renew(i64),
    /// Returns a lease's state and its keys.
    Look(i64),
    /// Like `Renew` and `Look`, for a lease of another key space.
    RenewIn(KeySpace, i64),
    LookIn(KeySpace, i64),
}

impl Request {
    /// Addresses the request to a key space. For the default one, it stays unchanged.
    pub fn within(self, space: &KeySpace) -> Request {
        match self {
            request if space.is_default() => request,
            Request::Write(op) => Request::Write(op.within(space)),
            Request::Renew(id) | Request::RenewIn(_, id) => Request::RenewIn(space.clone(), id),
            Request::Look(id) | Request::LookIn(_, id) => Request::LookIn(space.clone(), id),
        }
    }
}

impl Envelope {
    pub fn encode(&self) -> Vec<u8> {
        cbor::encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        cbor::decode(bytes)
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use ENVELOPE_BYTES_MAX as PARCEL_BYTES_MAX;
#[doc(hidden)]
pub use Envelope as Parcel;
#[doc(hidden)]
pub use Request as Ask;
