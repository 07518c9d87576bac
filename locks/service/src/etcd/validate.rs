//! The checks that etcd applies to a transaction before it evaluates any comparison. They cover both branches, whereas
//! the store checks only the operations that it executes.

use std::collections::BTreeSet;

use rialto_locks::kv::{Op, Put, RequestError, Span, TXN_OPS_MAX, Txn};

/// Checks the size, the keys and the options of a transaction.
pub fn transaction(txn: &Txn) -> Result<(), RequestError> {
    operations(txn, TXN_OPS_MAX)?;
    writes(&txn.success).and(writes(&txn.failure)).map(drop)
}

/// Checks each operation. The longest list of a transaction counts against the limit of the transactions in it.
fn operations(txn: &Txn, limit: usize) -> Result<(), RequestError> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let nested_limit = limit.checked_sub(longest).ok_or(RequestError::TooManyOps)?;
    if txn.compare.iter().any(|compare| compare.span.key.is_empty()) {
        return Err(RequestError::EmptyKey);
    }
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
        Op::Txn(txn) => operations(txn, nested_limit),
        Op::Range(range) if range.span.key.is_empty() => Err(RequestError::EmptyKey),
        Op::Delete(delete) if delete.span.key.is_empty() => Err(RequestError::EmptyKey),
        Op::Put(put) if put.key.is_empty() => Err(RequestError::EmptyKey),
        Op::Put(Put { keep_value: true, value, .. }) if !value.is_empty() => Err(RequestError::ValueProvided),
        Op::Put(Put { keep_lease: true, lease, .. }) if *lease != 0 => Err(RequestError::LeaseProvided),
        _ => Ok(()),
    })
}

/// The keys that a branch may write.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<&'a Span>,
}

impl<'a> Writes<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), RequestError> {
        let is_new = self.puts.insert(key) && !self.deletes.iter().any(|span| span.contains(key));
        if is_new { Ok(()) } else { Err(RequestError::DuplicateKey) }
    }
}

/// Collects the writes of a branch, and rejects a key that is written twice. The two branches of a nested transaction
/// may write the same key.
///
/// etcd overlooks deletes without an upper bound, and deletes in a later nested transaction. So does this check, but
/// the store rejects them if they are executed.
fn writes(ops: &[Op]) -> Result<Writes<'_>, RequestError> {
    let mut all = Writes::default();
    for op in ops {
        if let Op::Delete(delete) = op
            && delete.span.end != [0]
        {
            all.deletes.push(&delete.span);
        }
    }
    for op in ops {
        if let Op::Txn(txn) = op {
            let (success, failure) = (writes(&txn.success)?, writes(&txn.failure)?);
            success.puts.union(&failure.puts).try_for_each(|key| all.put(key))?;
            all.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
        }
    }
    for op in ops {
        if let Op::Put(put) = op {
            all.put(&put.key)?;
        }
    }
    Ok(all)
}
