//! The keys and leases that Rialto itself uses. Clients may read them but not change them.
//!
//! The checks run before a request reaches the log, so the replicated state machine has no rule that differs between
//! versions.

use std::ops::Range;

use rialto_locks::kv::{Op, RequestError, Span};

use crate::Group;
use crate::queue::prefix_of;

/// The prefix of Rialto's own keys.
pub const PREFIX: &str = "_rialto/";
/// The IDs of Rialto's own leases.
pub const LEASES: Range<i64> = 0x7269_6000_0000_0000..0x7269_7000_0000_0000;

/// The reason why a client's request was not sent to the lock group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    #[error("keys and lock names under {PREFIX} are reserved for Rialto; use another prefix")]
    Key,
    #[error(
        "the range includes {PREFIX}, which is reserved for Rialto; delete the keys before and after it separately"
    )]
    Span,
    #[error("lease {0:x} is reserved for Rialto; to take a lock from its holder, run `rialto locks break`")]
    Lease(i64),
    /// The check itself failed.
    #[error(transparent)]
    Failed(#[from] RequestError),
}

fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(PREFIX.as_bytes())
}

/// Checks the keys that an operation can write, in every branch, and collects the leases that it attaches keys to.
fn check_keys(op: &Op, leases: &mut Vec<i64>) -> Result<(), Rejection> {
    let is_empty = |span: &Span| !span.contains(&span.key);
    match op {
        Op::Put(put) if is_reserved(&put.key) => return Err(Rejection::Key),
        Op::Put(put) => leases.extend((put.lease != 0).then_some(put.lease)),
        Op::Delete(delete) if is_empty(&delete.span) => {}
        Op::Delete(delete) if is_reserved(&delete.span.key) => return Err(Rejection::Key),
        // A span that starts before the reserved keys and includes any of them includes the first.
        Op::Delete(delete) if delete.span.contains(PREFIX.as_bytes()) => return Err(Rejection::Span),
        Op::Txn(txn) | Op::LargeTxn(txn) => {
            txn.success.iter().chain(&txn.failure).try_for_each(|op| check_keys(op, leases))?
        }
        Op::Grant { id, .. } | Op::Revoke { id, .. } => leases.push(*id),
        Op::Delete(_) | Op::Range(_) | Op::Compact { .. } => {}
        Op::In { .. } | Op::Reserved(_) | Op::RemoveSpace(_) => return Err(Rejection::Key),
    }
    Ok(())
}

/// Whether an operation writes Rialto's own keys or grants one of its leases. No client's operation does.
pub(crate) fn is_own(op: &Op) -> bool {
    matches!(op, Op::Grant { id, .. } if LEASES.contains(id)) || check_keys(op, &mut Vec::new()) == Err(Rejection::Key)
}

impl Group {
    /// Checks that a client may commit an operation.
    pub async fn permit_write(&self, op: &Op) -> Result<(), Rejection> {
        let mut leases = Vec::new();
        check_keys(op, &mut leases)?;
        if matches!(op, Op::Revoke { .. }) {
            // The local store may not have the lease's key yet.
            self.fresh().await?;
        }
        self.permit_leases(leases).await
    }

    /// Checks that a client may join the queue `name` with this lease, or with a new one if it is 0.
    pub async fn permit_enqueue(&self, name: &[u8], lease: i64) -> Result<(), Rejection> {
        if is_reserved(&prefix_of(name)) {
            return Err(Rejection::Key);
        }
        self.permit_leases(vec![lease]).await
    }

    /// Checks that a client may renew these leases or attach keys to them. Renewing a singleton's lease would keep its
    /// successor from starting.
    pub async fn permit_leases(&self, leases: Vec<i64>) -> Result<(), Rejection> {
        let mut reserved = leases.iter().copied().find(|id| LEASES.contains(id));
        if reserved.is_none() && !leases.is_empty() {
            // A task that release 0a461c7 started has a lease with an arbitrary ID, which only its key identifies.
            let look = self.look_at_store(move |store| {
                leases
                    .into_iter()
                    .find(|id| store.lease(*id).is_some_and(|lease| lease.has_key_under(PREFIX.as_bytes())))
            });
            reserved = look.await?;
        }
        reserved.map_or(Ok(()), |id| Err(Rejection::Lease(id)))
    }
}

#[cfg(test)]
mod tests {
    use rialto_locks::kv::Delete;

    use super::*;

    #[test]
    fn a_delete_is_rejected_exactly_if_it_can_include_a_reserved_key() {
        let bounds = ["", "\0", "A", "_rialto", "_rialto/", "_rialto/\0", "_rialto/s", "_rialto0", "_rialto0\0", "a"];
        let reserved = bounds.into_iter().filter(|key| is_reserved(key.as_bytes()));
        for (key, end) in bounds.into_iter().flat_map(|key| bounds.map(|end| (key, end))) {
            let span = Span { key: key.into(), end: end.into() };
            let includes = reserved.clone().any(|key| span.contains(key.as_bytes()));
            let checked = check_keys(&Op::Delete(Delete { span, want_previous: false }), &mut Vec::new());
            assert_eq!(checked.is_err(), includes, "{key:?} to {end:?}");
        }
    }
}
