//! Request and response types for the lock group, locks and elections.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ErrorBody;

/// The response of `GET /v1/locks`: the state of the lock group, as a voter reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Locks {
    /// The leader's machine, if one is known.
    pub leader: Option<String>,
    /// The voters' machines.
    pub voters: Vec<String>,
    /// The machines that replicate the log in order to become voters.
    pub learners: Vec<String>,
    /// Whether the group has a quorum and can grant locks.
    pub quorum: bool,
    /// Whether the responding peer is a voter.
    pub votes: bool,
    /// Increases each time a new group is forced.
    pub epoch: u64,
    /// The Raft term.
    pub term: u64,
    /// The revision of the last change. Fencing tokens are revisions.
    pub revision: i64,
    /// The number of keys in the namespace's store.
    pub keys: u64,
    /// The size of that store.
    pub bytes: u64,
    /// The number of its leases.
    pub leases: u64,
}

/// The body of `POST /v1/locks/sessions`, which creates a lease for waiting on and holding locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LockSessionBody {
    pub ttl_seconds: u32,
}

/// A lease. `POST /v1/locks/sessions/{session}/renew` renews it, and `DELETE` revokes it. The holder must measure the
/// TTL from the time it sent the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LockSession {
    /// The lease id in hexadecimal.
    pub session: String,
    pub ttl_seconds: u32,
}

/// The body of `POST /v1/locks/queues/{name}`, which joins the queue of a lock or election. The response is a stream of
/// [`LockLine`]. A client that closes it early leaves the queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LockEntryBody {
    pub session: String,
    /// A value that observers see for the holder or leader.
    #[serde(default)]
    pub value: String,
    /// The maximum wait in ms. Zero means no wait, and absent means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
}

/// One line of the response to [`LockEntryBody`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LockLine {
    /// The number of entries ahead in the queue.
    Waiting(u64),
    /// The last line: the client holds the lock or is the leader.
    Held(LockEntry),
    /// The last line: the request failed.
    Failed(ErrorBody),
}

/// A holder, leader or waiter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LockEntry {
    /// The lease id in hexadecimal.
    pub session: String,
    /// The fencing token. It increases along the queue.
    pub token: i64,
    /// The value that the client supplied.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub value: String,
    /// The TTL of the lease, or 0 if the entry has no lease.
    pub ttl_seconds: i64,
    /// The remaining time of the lease in ms, if it was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_ms: Option<u64>,
}

/// The response of `GET /v1/locks/queues/{name}`. With `?follow=true`, one line is sent for each change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LockQueue {
    pub name: String,
    /// The holder or leader.
    pub holder: Option<LockEntry>,
    /// The waiters, in order.
    pub waiting: Vec<LockEntry>,
}

/// The response of `GET /v1/locks/queues`: all locks and elections with a holder or waiter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LockQueues {
    pub queues: Vec<LockQueue>,
}
