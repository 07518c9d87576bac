//! Wait queues, the basis of locks and elections.
//!
//! As with etcd's clients, each waiter creates the key `NAME/<lease ID in hex>`, attached to its own lease. The owner
//! of the oldest key holds the lock or leads. That key's creation revision is the fencing token.

use std::collections::BTreeMap;

use rialto_locks::Store;
use rialto_locks::kv::{
    Applied, By, Compare, Delete, KeyValue, LeaseState, Op, OpResult, Order, Put, Range, Relation, RequestError, Span,
    Target, Txn,
};
use rialto_locks::wire::Request;

use crate::Group;

/// A waiter's position in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuePosition {
    pub name: Vec<u8>,
    pub key: Vec<u8>,
    /// The key's creation revision, which is the fencing token.
    pub token: i64,
    /// The revision of the last `enqueue` for this key. A position from an earlier call can no longer delete the key.
    pub taken: i64,
}

impl QueuePosition {
    /// Rebuilds the position of `lease` from a token that was returned earlier.
    pub fn of(name: &[u8], lease: i64, token: i64) -> Self {
        Self { name: name.to_vec(), key: key_of(name, lease), token, taken: token }
    }
}

fn key_of(name: &[u8], lease: i64) -> Vec<u8> {
    [prefix_of(name).as_slice(), format!("{lease:x}").as_bytes()].concat()
}

/// A holder or waiter, as recorded in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueEntry {
    pub lease: i64,
    pub token: i64,
    pub value: Vec<u8>,
    /// The lease's granted TTL in seconds, or 0 if the key has no lease.
    pub ttl_seconds: i64,
}

/// Returns the key prefix of the queue `name`.
pub fn prefix_of(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

impl Group {
    /// Grants a lease with a random ID. Returns the ID and the granted TTL in seconds.
    pub async fn grant(&self, ttl_seconds: i64) -> Result<(i64, i64), RequestError> {
        match self.write(Op::Grant { id: self.random(), ttl_seconds }).await?.answer {
            OpResult::Granted { id, ttl_seconds } => Ok((id, ttl_seconds)),
            _ => Err(RequestError::Unknown),
        }
    }

    /// Grants a lease with the given ID. Returns the granted TTL in seconds.
    ///
    /// # Errors
    ///
    /// [`RequestError::LeaseExists`] if the ID is in use.
    pub async fn grant_as(&self, id: i64, ttl_seconds: i64) -> Result<i64, RequestError> {
        match self.write(Op::Grant { id, ttl_seconds }).await?.answer {
            OpResult::Granted { ttl_seconds, .. } => Ok(ttl_seconds),
            _ => Err(RequestError::Unknown),
        }
    }

    /// Resets a lease to its full TTL.
    pub async fn renew(&self, lease: i64) -> Result<LeaseState, RequestError> {
        state_of(self.ask(Request::Renew(lease)).await?)
    }

    /// Returns a lease's remaining time and its keys.
    pub async fn look_at_lease(&self, lease: i64) -> Result<LeaseState, RequestError> {
        state_of(self.ask(Request::Look(lease)).await?)
    }

    /// Revokes a lease and deletes its keys.
    pub async fn revoke(&self, lease: i64) -> Result<(), RequestError> {
        self.write(Op::Revoke { id: lease, expired: false }).await.map(drop)
    }

    /// Commits an operation through the log.
    pub(crate) async fn write(&self, op: Op) -> Result<Applied, RequestError> {
        self.ask(Request::Write(op)).await
    }

    /// Joins a queue. If the lease is already queued, it keeps its position and gets the new value.
    pub async fn enqueue(&self, name: &[u8], lease: i64, value: Vec<u8>) -> Result<QueuePosition, RequestError> {
        let answer = self.write(Op::Txn(taking(name, lease, value))).await?.answer;
        taken(name, answer)
    }

    /// Waits until `place` is at the head of its queue, and returns the revision at which that was confirmed.
    /// `on_progress` receives the number of waiters ahead whenever it changes. Dropping the future leaves the queue.
    ///
    /// A key at the head stays there as long as it exists, because new keys have higher revisions. The wait can
    /// therefore use stale local state, and only the final check is a linearizable read.
    ///
    /// # Errors
    ///
    /// [`RequestError::LeaseNotFound`] if the key no longer exists, as when its lease has expired.
    pub async fn wait_at(&self, place: &QueuePosition, on_progress: impl FnMut(usize)) -> Result<i64, RequestError> {
        let abandon = Abandon { group: self.clone(), place: Some(place.clone()) };
        let revision = self.until_first(place, on_progress).await?;
        abandon.keep();
        Ok(revision)
    }

    /// Like [`Group::wait_at`], but dropping the future keeps the position, so the caller can wait again.
    ///
    /// # Errors
    ///
    /// The same as for [`Group::wait_at`].
    pub async fn until_first(
        &self,
        place: &QueuePosition,
        mut on_progress: impl FnMut(usize),
    ) -> Result<i64, RequestError> {
        let mut revisions = self.revisions();
        let mut last = 0;
        loop {
            revisions.borrow_and_update();
            let (prefix, token) = (prefix_of(&place.name), place.token);
            let look = self.look_at_store(move |store| before(store, prefix, token)).await??;
            let Some(before) = look else {
                revisions.changed().await.map_err(|_| RequestError::NoLeader)?;
                continue;
            };
            if before > 0 {
                if std::mem::replace(&mut last, before) != before {
                    on_progress(before);
                }
                revisions.changed().await.map_err(|_| RequestError::NoLeader)?;
                continue;
            }
            let Applied { revision, answer } = self.read(Range::of(Span::one(place.key.clone()))).await?;
            let is_mine = |key: &KeyValue| key.create_revision == place.token;
            if !matches!(&answer, OpResult::Range(found) if found.keys.iter().any(|key| is_mine(key))) {
                return Err(RequestError::LeaseNotFound);
            }
            return Ok(revision);
        }
    }

    /// Leaves the queue, unless a later `enqueue` has taken over the position.
    pub async fn leave(&self, place: &QueuePosition) -> Result<(), RequestError> {
        self.write(Op::Txn(leaving(place))).await.map(drop)
    }

    /// Deletes the queue key with this token, even if it was overwritten since. Returns `false` if it was already gone.
    pub async fn take_away(&self, key: &[u8], token: i64) -> Result<bool, RequestError> {
        match self.write(Op::Txn(deleting(key, Target::Created(token)))).await?.answer {
            OpResult::Txn { succeeded, .. } => Ok(succeeded),
            _ => Err(RequestError::Unknown),
        }
    }

    /// Returns the revision of a linearizable read and the key at the head of the queue: the holder or leader.
    pub async fn oldest(&self, name: &[u8]) -> Result<(i64, Option<KeyValue>), RequestError> {
        let span = Span::prefix(prefix_of(name));
        let range = Range { limit: 1, by: By::Created, order: Order::Ascending, ..Range::of(span) };
        let Applied { revision, answer } = self.read(range).await?;
        let OpResult::Range(found) = answer else { return Err(RequestError::Unknown) };
        Ok((revision, found.keys.first().map(|key| key.as_ref().clone())))
    }
}

fn taking(name: &[u8], lease: i64, value: Vec<u8>) -> Txn {
    let key = key_of(name, lease);
    let get = Op::Range(Range::of(Span::one(key.clone())));
    let put = Op::Put(Put { key, value, lease, ..Put::default() });
    Txn { success: vec![put, get], ..Txn::default() }
}

fn taken(name: &[u8], answer: OpResult) -> Result<QueuePosition, RequestError> {
    let OpResult::Txn { answers, .. } = answer else { return Err(RequestError::Unknown) };
    let Some(OpResult::Range(found)) = answers.last() else { return Err(RequestError::Unknown) };
    let key = found.keys.first().ok_or(RequestError::Unknown)?;
    Ok(QueuePosition { name: name.to_vec(), key: key.key.clone(), token: key.create_revision, taken: key.mod_revision })
}

fn leaving(place: &QueuePosition) -> Txn {
    deleting(&place.key, Target::Modified(place.taken))
}

/// Builds a transaction that deletes `key` only if it still matches `target`.
fn deleting(key: &[u8], target: Target) -> Txn {
    let span = Span::one(key);
    let is_meant = Compare { span: span.clone(), relation: Relation::Equal, target };
    let delete = Op::Delete(Delete { span, want_previous: false });
    Txn { compare: vec![is_meant], success: vec![delete], failure: Vec::new() }
}

fn state_of(applied: Applied) -> Result<LeaseState, RequestError> {
    match applied.answer {
        OpResult::Lease(state) => Ok(state),
        _ => Err(RequestError::Unknown),
    }
}

/// Counts the waiters ahead of `token`. Returns `None` if the store has not reached that revision yet.
fn before(store: &Store, prefix: Vec<u8>, token: i64) -> Result<Option<usize>, RequestError> {
    if store.revision() < token {
        return Ok(None);
    }
    let range = Range { created_max: token - 1, keys_only: true, ..Range::of(Span::prefix(prefix)) };
    match store.range(&range)?.answer {
        OpResult::Range(found) => Ok(Some(found.keys.len())),
        _ => Err(RequestError::Unknown),
    }
}

/// Lists the entries of a queue in order, starting with the holder.
pub fn queue(store: &Store, name: &[u8]) -> Vec<QueueEntry> {
    let range = Range { by: By::Created, order: Order::Ascending, ..Range::of(Span::prefix(prefix_of(name))) };
    let Ok(Applied { answer: OpResult::Range(found), .. }) = store.range(&range) else { return Vec::new() };
    let taken = found.keys.iter().map(|key| QueueEntry {
        lease: key.lease,
        token: key.create_revision,
        value: key.value.clone(),
        ttl_seconds: store.lease(key.lease).map_or(0, |lease| lease.ttl_seconds),
    });
    taken.collect()
}

/// Lists the names of all queues. A key belongs to a queue if it ends with the ID of its own lease.
pub fn names(store: &Store) -> Vec<Vec<u8>> {
    let mut names = BTreeMap::new();
    for (id, lease) in store.leases() {
        let digits = format!("/{id:x}");
        for name in lease.keys().filter_map(|key| key.strip_suffix(digits.as_bytes())) {
            names.insert(name.to_vec(), ());
        }
    }
    names.into_keys().collect()
}

/// A guard that leaves the queue when it is dropped.
struct Abandon {
    group: Group,
    place: Option<QueuePosition>,
}

impl Abandon {
    fn keep(mut self) {
        self.place = None;
    }
}

impl Drop for Abandon {
    fn drop(&mut self) {
        if let Some(place) = self.place.take() {
            let group = self.group.clone();
            // If the deletion fails, the key expires with its lease.
            tokio::spawn(async move { drop(group.leave(&place).await) });
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use QueueEntry as Taken;
#[doc(hidden)]
pub use QueuePosition as Place;

#[cfg(test)]
mod tests {
    use super::*;

    fn put(store: &mut Store, key: &str, lease: i64) {
        let put = Put { key: key.into(), value: b"v".to_vec(), lease, ..Put::default() };
        store.apply(&Op::Put(put)).unwrap();
    }

    #[test]
    fn a_queue_has_a_name_and_is_ordered_by_creation() {
        let mut store = Store::default();
        for id in [0x2f, 0x1a, 7] {
            store.apply(&Op::Grant { id, ttl_seconds: 9 }).unwrap();
        }
        put(&mut store, "db/backup/2f", 0x2f);
        put(&mut store, "db/backup/1a", 0x1a);
        // Not queue keys: no lease, another lease's ID, and no ID.
        put(&mut store, "db/note", 0);
        put(&mut store, "db/1a", 7);
        put(&mut store, "leader", 7);
        assert_eq!(names(&store), [b"db/backup".to_vec()]);
        let queue = queue(&store, b"db/backup");
        assert_eq!(queue.iter().map(|taken| taken.lease).collect::<Vec<_>>(), [0x2f, 0x1a]);
        assert!(queue[0].token < queue[1].token && queue[0].ttl_seconds == 9);
        let second = queue[1].token;
        assert_eq!(before(&store, prefix_of(b"db/backup"), second), Ok(Some(1)));
        assert_eq!(
            before(&store, prefix_of(b"db/backup"), store.revision() + 1),
            Ok(None),
            "the revision is not applied yet"
        );
    }

    #[test]
    fn leaving_does_not_delete_a_position_that_was_enqueued_again() {
        let mut store = Store::default();
        store.apply(&Op::Grant { id: 7, ttl_seconds: 9 }).unwrap();
        let take = |store: &mut Store, value: &[u8]| {
            let answer = store.apply(&Op::Txn(taking(b"db", 7, value.to_vec()))).unwrap().answer;
            taken(b"db", answer).unwrap()
        };
        let (first, second) = (take(&mut store, b"a"), take(&mut store, b"b"));
        assert_eq!(first.token, second.token);
        store.apply(&Op::Txn(leaving(&first))).unwrap();
        let places = queue(&store, b"db");
        assert_eq!((places[0].token, places[0].value.as_slice()), (first.token, &b"b"[..]));
        store.apply(&Op::Txn(leaving(&second))).unwrap();
        assert!(queue(&store, b"db").is_empty());
    }

    #[test]
    fn take_away_deletes_a_key_that_was_overwritten() {
        let mut store = Store::default();
        put(&mut store, "db/x", 0);
        let token = queue(&store, b"db")[0].token;
        put(&mut store, "db/x", 0);
        for (token, succeeds) in [(token + 1, false), (token, true), (token, false)] {
            let answer = store.apply(&Op::Txn(deleting(b"db/x", Target::Created(token)))).unwrap().answer;
            assert!(matches!(answer, OpResult::Txn { succeeded, .. } if succeeded == succeeds), "{answer:?}");
        }
    }
}
