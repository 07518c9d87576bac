//! The store's operations, results and errors. They mirror the etcd v3 API.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::KeySpace;

/// The maximum size of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 4 << 10;
/// The maximum size of a value, in bytes. The store is meant for coordination, not for bulk data.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// The maximum total size of all keys and values of the default key space, in bytes.
pub const LIVE_BYTES_MAX: usize = 64 << 20;
/// The maximum number of comparisons, and of operations in each branch, of a transaction. It equals etcd's limit. In an
/// [`Op::Txn`] it also limits all executed operations together, including nested ones.
pub const TXN_OPS_MAX: usize = 128;
/// The maximum nesting depth of an [`Op::Txn`].
pub const TXN_DEPTH_MAX: usize = 4;
/// The maximum nesting depth of an [`Op::LargeTxn`]. The decoders of requests and log entries limit recursion.
pub const LARGE_TXN_DEPTH_MAX: usize = 32;
/// The maximum number of leases of the default key space.
pub const LEASES_MAX: usize = 65_536;
/// The maximum TTL of a lease, in seconds. It equals etcd's limit.
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// One version of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// The revision at which the key was created. It grows with each creation, so it serves as a fencing token.
    pub create_revision: i64,
    /// The revision of the key's last write.
    pub mod_revision: i64,
    /// The number of writes since the key was created.
    pub version: i64,
    /// The ID of the key's lease, or 0 for none.
    pub lease: i64,
}

/// Bytes that serialize as a byte string.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Bytes(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl std::borrow::Borrow<[u8]> for Bytes {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

/// The keys from `key` up to but excluding `end`. An empty `end` selects only `key`. An `end` of one zero byte selects
/// all keys from `key` on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub end: Vec<u8>,
}

impl Span {
    /// Selects a single key.
    pub fn one(key: impl Into<Vec<u8>>) -> Self {
        Self { key: key.into(), end: Vec::new() }
    }

    /// Selects all keys with this prefix.
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let key = prefix.into();
        let mut end = key.clone();
        while let Some(last) = end.pop() {
            if last < u8::MAX {
                end.push(last + 1);
                return Self { key, end };
            }
        }
        // A prefix of only 0xff bytes has no upper bound.
        Self { key, end: vec![0] }
    }

    /// Whether the span includes `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self.end.as_slice() {
            [] => key == self.key,
            [0] => key >= self.key.as_slice(),
            end => key >= self.key.as_slice() && key < end,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    #[default]
    None,
    Ascending,
    Descending,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum By {
    #[default]
    Key,
    Version,
    Created,
    Modified,
    Value,
}

/// A read of a span of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub span: Span,
    /// The revision to read at, or 0 for the latest.
    pub revision: i64,
    /// The maximum number of keys to return, or 0 for no limit.
    pub limit: i64,
    pub order: Order,
    pub by: By,
    pub keys_only: bool,
    pub count_only: bool,
    /// The first of four revision filters. In each, 0 means no bound.
    pub modified_min: i64,
    pub modified_max: i64,
    pub created_min: i64,
    pub created_max: i64,
}

impl Range {
    /// Reads all keys of a span at the latest revision.
    pub fn of(span: Span) -> Self {
        Self { span, ..Self::default() }
    }
}

/// A write of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    pub lease: i64,
    pub want_previous: bool,
    /// Keeps the current value, as `keep_lease` keeps the current lease. Both require the key to exist.
    pub keep_value: bool,
    pub keep_lease: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    pub span: Span,
    pub want_previous: bool,
}

/// The field that a comparison tests, with the operand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    Version(i64),
    Created(i64),
    Modified(i64),
    Lease(i64),
    Value(#[serde(with = "serde_bytes")] Vec<u8>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    Equal,
    Greater,
    Less,
    NotEqual,
}

/// A condition that must hold for every key in the span. An empty span is compared as a key with zero fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub span: Span,
    pub relation: Relation,
    pub target: Target,
}

/// A transaction: runs `success` if all comparisons hold, and `failure` otherwise. It is atomic and uses one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    pub compare: Vec<Compare>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

impl Txn {
    /// Whether some choice of branches exceeds the limits of [`Op::Txn`], so that it needs an [`Op::LargeTxn`].
    pub fn is_large(&self) -> bool {
        let (ops, depth) = self.extent();
        ops > TXN_OPS_MAX || depth > TXN_DEPTH_MAX
    }

    /// The highest number of operations that can be executed, and the depth of the deepest operation.
    fn extent(&self) -> (usize, usize) {
        let branch = |ops: &[Op]| {
            let nested = ops.iter().map(|op| if let Op::Txn(txn) = op { txn.extent() } else { (0, 0) });
            nested.fold((0, 0), |(ops, depth), nested| (ops + 1 + nested.0, usize::max(depth, 1 + nested.1)))
        };
        let (success, failure) = (branch(&self.success), branch(&self.failure));
        (success.0.max(failure.0), success.1.max(failure.1))
    }
}

/// An operation on the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    Range(Range),
    Put(Put),
    Delete(Delete),
    Txn(Txn),
    /// An outermost transaction with wider limits. Replicas of protocol 2 would skip its whole log entry, so it must
    /// not be written while the cluster has one.
    LargeTxn(Txn),
    /// Creates a lease.
    Grant {
        id: i64,
        ttl_seconds: i64,
    },
    /// Deletes a lease and its keys. `expired` is set if the leader revokes it because its TTL ran out.
    Revoke {
        id: i64,
        expired: bool,
    },
    /// Discards the history before this revision.
    Compact {
        revision: i64,
    },
    /// Applies an operation to another key space. Like [`Op::LargeTxn`], this and the following operations are unknown
    /// to release 0a461c7.
    In {
        space: KeySpace,
        op: Box<Op>,
    },
    /// Applies an operation that may use the capacity reserved for Rialto's own keys and leases.
    Reserved(Box<Op>),
    /// Deletes a key space with its keys, leases and history.
    RemoveSpace(KeySpace),
}

impl Op {
    /// Addresses the operation to a key space. For the default one, it stays unchanged.
    pub fn within(self, space: &KeySpace) -> Op {
        if space.is_default() { self } else { Op::In { space: space.clone(), op: Box::new(self) } }
    }

    /// The key space that the operation addresses.
    pub(crate) fn space(&self) -> KeySpace {
        if let Op::In { space, .. } = self { space.clone() } else { KeySpace::default() }
    }

    /// The approximate size of the operation in the log, in bytes.
    pub fn weight(&self) -> usize {
        const FRAME: usize = 96;
        FRAME
            + match self {
                Op::Put(put) => put.key.len() + put.value.len(),
                Op::Txn(txn) | Op::LargeTxn(txn) => {
                    let compared: usize = txn.compare.iter().map(|compare| FRAME + compare.span.key.len()).sum();
                    let ops = txn.success.iter().chain(&txn.failure);
                    compared + ops.map(Op::weight).sum::<usize>()
                }
                Op::Range(Range { span, .. }) | Op::Delete(Delete { span, .. }) => span.key.len() + span.end.len(),
                Op::In { op, .. } | Op::Reserved(op) => op.weight() - FRAME,
                Op::Grant { .. } | Op::Revoke { .. } | Op::Compact { .. } | Op::RemoveSpace(_) => 0,
            }
    }
}

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    Range(Found),
    Put {
        previous: Option<Arc<KeyValue>>,
    },
    Delete {
        deleted: i64,
        previous: Vec<Arc<KeyValue>>,
    },
    Txn {
        succeeded: bool,
        answers: Vec<OpResult>,
    },
    Granted {
        id: i64,
        ttl_seconds: i64,
    },
    Revoked,
    Compacted,
    /// The result of renewing or inspecting a lease.
    Lease(LeaseState),
}

/// The result of a range read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    pub keys: Vec<Arc<KeyValue>>,
    /// The number of keys in the span, regardless of the limit.
    pub count: i64,
    pub more: bool,
}

/// The state of a lease on the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseState {
    pub id: i64,
    /// The granted TTL in seconds, or 0 if the lease does not exist.
    pub granted_seconds: i64,
    /// The remaining time in ms, or -1 if the lease does not exist.
    pub left_ms: i64,
    /// The attached keys, if they were requested.
    pub keys: Vec<Bytes>,
}

/// A result with the store revision at which it holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    pub revision: i64,
    pub answer: OpResult,
}

/// The error of a failed request. The store is unchanged, except possibly after [`RequestError::Unknown`].
///
/// The messages must equal etcd's, because etcd clients identify errors by their text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error("etcdserver: value is provided")]
    ValueProvided,
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    #[error("etcdserver: request is too large")]
    TooLarge,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: too large lease TTL")]
    TtlTooLarge,
    #[error("etcdserver: too many requests")]
    Busy,
    /// No leader was available before the request timed out.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// The outcome is unknown: the operation may have been applied, or may be applied later.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    Unknown,
    /// The replica that received a forwarded request is not the leader. Used only between replicas.
    #[error("etcdserver: not leader")]
    NotLeader,
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use OpResult as Answer;
#[doc(hidden)]
pub use RequestError as Refusal;
