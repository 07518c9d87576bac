//! The capacity of each key space. Replicas enforce these limits when they apply an entry, so changing one requires a
//! new operation.

use super::{HISTORY_BYTES_MAX, Store};
use crate::KeySpace;
use crate::kv::{LEASES_MAX, LIVE_BYTES_MAX};

/// A limit for the namespaces other than `default`.
struct Share {
    /// The amount that a namespace can always use.
    guaranteed: usize,
    max: usize,
    /// The total that all of them can use above their guarantees. It bounds the size of a snapshot.
    pool: usize,
}

const BYTES: Share = Share { guaranteed: 64 << 10, max: 8 << 20, pool: 96 << 20 };
const LEASES: Share = Share { guaranteed: 64, max: 4_096, pool: 65_536 };
const TENANT_HISTORY_BYTES_MAX: usize = 4 << 20;
/// The total size of the keys that one transaction of such a namespace may compare or read. Every replica evaluates it,
/// and other entries wait meanwhile.
const TENANT_READ_BYTES_MAX: usize = 32 << 20;
/// Rialto's own writes may exceed the maximum of a key space by one part in this many.
const RESERVE_DIVISOR: usize = 4;

impl Share {
    /// The amount that a namespace can use, given the amounts that the others use.
    fn available(&self, others: impl Iterator<Item = usize>) -> usize {
        let taken: usize = others.map(|used| used.saturating_sub(self.guaranteed)).sum();
        self.max.min(self.guaranteed + self.pool.saturating_sub(taken))
    }
}

/// The limits under which one operation is applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub bytes: usize,
    pub leases: usize,
    pub history_bytes: usize,
    pub read_bytes: Option<usize>,
    /// The limits of bytes and leases while the pools have free capacity.
    max: (usize, usize),
}

impl Limits {
    /// The limits of the default and the internal key space.
    pub const DEFAULT: Self = Self {
        bytes: LIVE_BYTES_MAX,
        leases: LEASES_MAX,
        history_bytes: HISTORY_BYTES_MAX,
        read_bytes: None,
        max: (LIVE_BYTES_MAX, LEASES_MAX),
    };

    /// The limits for Rialto's own keys and leases. They do not depend on the pools.
    pub fn with_reserve(self) -> Self {
        let raised = |max: usize| max + max / RESERVE_DIVISOR;
        Self { bytes: raised(self.max.0), leases: raised(self.max.1), ..self }
    }
}

impl Store {
    /// The total size of keys and values up to which clients can fill a key space now, in bytes.
    pub fn bytes_max(&self, space: &KeySpace) -> usize {
        self.limits(space).bytes
    }

    pub(super) fn limits(&self, space: &KeySpace) -> Limits {
        if space.tenant().is_none() {
            return Limits::DEFAULT;
        }
        let others = self.spaces.iter().filter(|(other, _)| *other != space && other.tenant().is_some());
        // Deleted keys stay in the history until the next write, so they count until then.
        let bytes = BYTES.available(others.clone().map(|(_, store)| store.live_bytes.max(store.history.bytes())));
        let leases = LEASES.available(others.map(|(_, store)| store.leases.len()));
        Limits {
            bytes,
            leases,
            history_bytes: bytes.min(TENANT_HISTORY_BYTES_MAX),
            read_bytes: Some(TENANT_READ_BYTES_MAX),
            max: (BYTES.max, LEASES.max),
        }
    }
}
