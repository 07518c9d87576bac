//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The lock group: a small replicated key-value store, and the only part of Rialto that uses consensus.
//!
//! One, three or five peers, the *voters*, replicate a [`Store`] with etcd's data model: keys have revisions and may be
//! attached to *leases*. A lock or an election is a queue of keys under one prefix, ordered by creation, each on its
//! owner's lease. Revisions only grow, so a key's creation revision is a fencing token with which a protected resource
//! can reject an earlier holder. The store itself has no concept of locks.
//!
//! [`Replica`] is one member. It takes messages, requests and ticks, and returns messages, disk writes and responses.
//! Like the brain, it is deterministic and uses no clock, disk or socket, so the simulator runs the same code.
//!
//! - Writes are batched into log entries and acknowledged once the replica that received them has applied them.
//! - Reads are linearizable: the leader confirms its leadership with a quorum before its state is read.
//! - The leader confirms its leadership before it renews a lease, and expires a lease through a log entry. A new leader
//!   resets every lease to its full TTL, so a leader change never expires one early.
//! - Replicas compare hashes of their stores. One that differs from the majority stops serving until it is repaired.
//! - Without a quorum nothing is granted. Pending requests fail after [`replica::RESPONSE_TIMEOUT_MS`].
//!
//! # Modules
//!
//! - [`replica`]: the state machine of one member. `pending` holds its requests, and `lessor` its lease deadlines.
//! - [`consensus`]: the wrapper around the Raft library.
//! - [`store`] and [`kv`]: the key-value store and its operations.
//! - `key_space`: the names of the namespaces' stores.
//! - [`voters`] and `unresponsive`: the choice of voters.
//! - [`wire`] and `cbor`: messages and their encoding.
//! - [`injected_bug`]: deliberate bugs that test the simulator.
//!
//! # Invariants
//!
//! - A replica acknowledges nothing before it is on disk, and a lease expires only through a log entry.
//! - Every version applies a log entry to the same bytes. A new rule for clients belongs in the API, before the log.

mod cbor;
pub mod consensus;
pub mod injected_bug;
mod key_space;
pub mod kv;
mod lessor;
mod pending;
pub mod replica;
pub mod store;
mod unresponsive;
pub mod voters;
pub mod wire;

pub use key_space::KeySpace;
pub use kv::{Applied, KeyValue, Op, OpResult, RequestError};
pub use replica::{Config, Input, Output, Replica, Ticket};
pub use store::Store;

/// Derives a peer's node ID from the first eight bytes of its identity, which is a public key. The ID is never 0.
pub fn node_id(identity: &[u8; 32]) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&identity[..8]);
    u64::from_be_bytes(first).max(1)
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use injected_bug as plant;
#[doc(hidden)]
pub use kv::OpResult as Answer;
#[doc(hidden)]
pub use kv::RequestError as Refusal;
