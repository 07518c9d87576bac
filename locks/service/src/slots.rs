//! Limits on what the clients of one namespace can hold open at one peer.

use std::sync::Arc;
use std::time::Duration;

use rialto_locks::kv::Target;
use rialto_locks::replica::{PENDING_MAX, RESPONSE_TIMEOUT_MS};
use rialto_locks::wire::Request;
use rialto_locks::{KeySpace, Op, RequestError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;

use crate::Group;

/// The size of the uncommitted writes of one namespace other than `default`. The leader rejects all writes while it has
/// too many uncommitted bytes.
const WRITE_BYTES_MAX: usize = 4 << 20;

/// Something that a client holds open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Slot {
    /// A task's connection to the etcd API.
    Connection,
    /// A connection that a non-voter forwards. It takes one of the limited streams to a voter.
    Forwarded,
    /// A request that waits for the leader.
    Request,
    Watcher,
    /// A call that waits for a lock or observes an election. It reads its queue after every change.
    Waiter,
    /// A renewal that runs beside another one of its keep-alive stream. It also takes a [`Slot::Request`].
    Renewal,
}

impl Slot {
    const ALL: [Slot; 6] =
        [Slot::Connection, Slot::Forwarded, Slot::Request, Slot::Watcher, Slot::Waiter, Slot::Renewal];

    /// The limits for `default`, for each other namespace, and for all other namespaces together.
    const fn limits(self) -> (usize, usize, usize) {
        match self {
            Slot::Connection => (1_024, 256, 16_384),
            Slot::Forwarded => (128, 128, 448),
            Slot::Request => (8_192, 1_024, 6_144),
            Slot::Watcher => (131_072, 8_192, 262_144),
            Slot::Waiter => (16_384, 512, 16_384),
            // A burst of renewals must leave room for other requests.
            Slot::Renewal => (1_024, 512, 1_024),
        }
    }

    /// The most slots of this kind that the clients of all namespaces can hold at one peer.
    pub const fn total_max(self) -> usize {
        self.limits().0 + self.limits().2
    }
}

/// One semaphore for each kind of slot.
#[derive(Clone)]
pub(crate) struct Pool(Arc<[Arc<Semaphore>; Slot::ALL.len()]>);

impl Pool {
    fn new(limit: impl Fn(Slot) -> usize) -> Self {
        Self(Arc::new(Slot::ALL.map(|slot| Arc::new(Semaphore::new(limit(slot))))))
    }

    /// The slots that the namespaces other than `default` share.
    pub fn shared() -> Self {
        Self::new(|slot| slot.limits().2)
    }

    fn take(&self, slot: Slot) -> Result<OwnedSemaphorePermit, RequestError> {
        self.0[slot as usize].clone().try_acquire_owned().map_err(|_| RequestError::Busy)
    }
}

/// The slots of one key space.
#[derive(Clone)]
pub(crate) struct Slots {
    own: Pool,
    shared: Option<Pool>,
    write_bytes: Option<Arc<Semaphore>>,
}

impl Slots {
    pub fn new(space: &KeySpace, shared: &Pool) -> Self {
        match space.tenant() {
            Some(_) => Self {
                own: Pool::new(|slot| slot.limits().1),
                shared: Some(shared.clone()),
                write_bytes: Some(Arc::new(Semaphore::new(WRITE_BYTES_MAX))),
            },
            None => Self { own: Pool::new(|slot| slot.limits().0), shared: None, write_bytes: None },
        }
    }
}

/// Holds a slot until it is dropped.
pub struct Permit {
    _own: OwnedSemaphorePermit,
    _shared: Option<OwnedSemaphorePermit>,
    /// The driver keeps the slots of a key space while its revision has a subscriber.
    _subscription: watch::Receiver<i64>,
}

impl Group {
    /// Takes a slot of this handle's key space.
    ///
    /// # Errors
    ///
    /// [`RequestError::Busy`] if none is free.
    pub fn reserve(&self, slot: Slot) -> Result<Permit, RequestError> {
        Ok(Permit {
            _own: self.slots.own.take(slot)?,
            _shared: self.slots.shared.as_ref().map(|shared| shared.take(slot)).transpose()?,
            _subscription: self.revisions(),
        })
    }

    /// Returns a handle whose requests count against [`Slot::Request`]. Rialto's own requests do not.
    pub fn for_client(self) -> Self {
        Self { is_client: true, ..self }
    }

    pub(crate) fn reserve_request(&self) -> Result<Option<Permit>, RequestError> {
        self.is_client.then(|| self.reserve(Slot::Request)).transpose()
    }

    /// Waits until the namespace's earlier writes leave room for this request.
    pub(crate) async fn reserve_bytes(&self, request: &Request) -> Result<Option<SemaphorePermit<'_>>, RequestError> {
        let (true, Some(room), Request::Write(op)) = (self.is_client, &self.slots.write_bytes, request) else {
            return Ok(None);
        };
        let bytes = (op.weight() + operand_bytes(op)).min(WRITE_BYTES_MAX) as u32;
        let acquired = timeout(Duration::from_millis(RESPONSE_TIMEOUT_MS), room.acquire_many(bytes)).await;
        acquired.ok().and_then(Result::ok).map(Some).ok_or(RequestError::Busy)
    }
}

/// The size of the range ends and values in comparisons, which [`Op::weight`] leaves out.
fn operand_bytes(op: &Op) -> usize {
    let (Op::Txn(txn) | Op::LargeTxn(txn)) = op else { return 0 };
    let value_bytes = |target: &Target| if let Target::Value(value) = target { value.len() } else { 0 };
    let own = txn.compare.iter().map(|compare| compare.span.end.len() + value_bytes(&compare.target));
    own.chain(txn.success.iter().chain(&txn.failure).map(operand_bytes)).sum()
}

const _: () = assert!(Slot::Request.total_max() < PENDING_MAX);

#[cfg(test)]
mod tests {
    use super::*;

    /// kube-apiserver 1.34 opens one connection for each resource type: 62 before any custom resource is defined.
    #[test]
    fn every_namespace_can_connect_an_api_server_with_fifty_custom_resources() {
        for slot in [Slot::Connection, Slot::Forwarded] {
            let (default, other, _) = slot.limits();
            assert!(default.min(other) >= 62 + 50, "{slot:?}");
        }
    }
}
