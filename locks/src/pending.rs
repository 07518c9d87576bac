//! The requests that a replica has accepted and not yet responded to.

use std::collections::{BTreeMap, VecDeque};

use crate::KeySpace;
use crate::kv::{Applied, Op, Range};
use crate::lessor::LeaseKey;
use crate::replica::Ticket;
use crate::wire::Request;

/// The recipient of the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of this replica.
    Here(Ticket),
    /// A client of another replica, with the request ID that this other replica chose.
    There { node: u64, id: u64 },
    /// The leader itself, which is revoking this expired lease.
    Lessor(LeaseKey),
    /// The leader itself, which is starting a hash check.
    HashCheck,
}

/// A request that waits for a quorum to confirm the leader.
#[derive(Clone, Debug)]
pub enum Wait {
    Read { ticket: Ticket, space: KeySpace, range: Range },
    Renew { origin: Origin, lease: LeaseKey },
    Look { origin: Origin, lease: LeaseKey },
}

impl Wait {
    /// The recipient of the response.
    pub fn origin(&self) -> Origin {
        match self {
            Wait::Read { ticket, .. } => Origin::Here(*ticket),
            Wait::Renew { origin, .. } | Wait::Look { origin, .. } => origin.clone(),
        }
    }
}

/// A batch of reads that share one read index request.
#[derive(Debug)]
pub struct Reads {
    /// When the read index was last requested.
    pub asked_ms: u64,
    /// The index that must be applied first, once it is known.
    pub index: Option<u64>,
    /// The requests, each with its deadline.
    pub waits: Vec<(Wait, u64)>,
}

/// A request that was forwarded to the leader.
#[derive(Debug)]
pub struct Forwarded {
    pub ticket: Ticket,
    pub ask: Request,
    pub to: u64,
    pub until_ms: u64,
}

/// The requests in one proposed log entry.
#[derive(Debug)]
pub struct Proposed {
    pub origins: Vec<Origin>,
    pub until_ms: u64,
}

/// All pending requests, by stage.
#[derive(Debug, Default)]
pub struct Pending {
    /// Writes for the next log entry.
    pub batch: Vec<(Origin, Op)>,
    /// Proposed entries, by batch number.
    pub proposed: BTreeMap<u64, Proposed>,
    /// Reads for the next read index request.
    pub fresh: Vec<(Wait, u64)>,
    /// Read batches, by the number of their first read index request.
    pub reads: BTreeMap<u64, Reads>,
    pub forwarded: BTreeMap<u64, Forwarded>,
    /// Forwarded writes that the leader has applied and this replica has not, each with its key space, result and deadline.
    pub unapplied: Vec<(Ticket, KeySpace, Applied, u64)>,
    /// Requests that wait for a leader to be known.
    pub leaderless: VecDeque<(Ticket, Request, u64)>,
}

impl Pending {
    /// The total number of pending requests.
    pub fn len(&self) -> usize {
        let proposed: usize = self.proposed.values().map(|proposed| proposed.origins.len()).sum();
        let reads: usize = self.reads.values().map(|reads| reads.waits.len()).sum();
        let forwarded = self.forwarded.len() + self.unapplied.len();
        self.batch.len() + proposed + self.fresh.len() + reads + forwarded + self.leaderless.len()
    }
}
