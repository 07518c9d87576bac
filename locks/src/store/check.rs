//! Validation of operations. All checks run before any change, which makes transactions atomic.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use super::limits::Limits;
use super::{KEY_OVERHEAD_BYTES, Store, cost};
use crate::kv::{
    Compare, Delete, KEY_BYTES_MAX, KeyValue, LARGE_TXN_DEPTH_MAX, Op, Put, Range, Relation, RequestError, Span,
    TXN_DEPTH_MAX, TXN_OPS_MAX, Target, Txn, VALUE_BYTES_MAX,
};

/// The state that is collected while an operation is validated.
#[derive(Default)]
struct Seen<'a> {
    /// For each transaction, in traversal order, whether its comparisons hold.
    branches: Vec<bool>,
    /// The written keys with their new sizes.
    puts: BTreeMap<&'a [u8], usize>,
    deletes: Vec<&'a Span>,
    growth_bytes: i64,
    ops: usize,
    /// The size of the keys that the operation may still compare or read, if that is limited.
    read_bytes_left: Option<usize>,
    /// Whether the limits of [`Op::LargeTxn`] apply.
    is_large: bool,
}

impl Store {
    /// Validates an operation on keys. Returns the branch that each of its transactions takes.
    pub(super) fn check(&self, op: &Op, limits: Limits) -> Result<Vec<bool>, RequestError> {
        let mut seen =
            Seen { is_large: matches!(op, Op::LargeTxn(_)), read_bytes_left: limits.read_bytes, ..Seen::default() };
        self.check_op(op, &mut seen, 0)?;
        let first_put_from = |span: &'_ Span| seen.puts.range::<[u8], _>((Included(&span.key[..]), Unbounded)).next();
        if seen.deletes.iter().any(|span| first_put_from(span).is_some_and(|(key, _)| span.contains(key))) {
            return Err(RequestError::DuplicateKey);
        }
        if seen.growth_bytes > 0 && self.live_bytes as i64 + seen.growth_bytes > limits.bytes as i64 {
            return Err(RequestError::NoSpace);
        }
        Ok(seen.branches)
    }

    fn check_op<'a>(&self, op: &'a Op, seen: &mut Seen<'a>, depth: usize) -> Result<(), RequestError> {
        seen.ops += 1;
        let is_too_large = match seen.is_large {
            true => depth > LARGE_TXN_DEPTH_MAX,
            false => seen.ops > TXN_OPS_MAX + 1 || depth > TXN_DEPTH_MAX,
        };
        if is_too_large {
            return Err(RequestError::TooManyOps);
        }
        match op {
            Op::Range(range) => {
                self.check_range(range)?;
                self.count_read(&range.span, range.revision, seen)
            }
            Op::Put(put) => self.check_put(put, seen),
            Op::Delete(Delete { span, .. }) => {
                check_span(span)?;
                seen.deletes.push(span);
                Ok(())
            }
            Op::Txn(txn) | Op::LargeTxn(txn) => self.check_txn(txn, seen, depth),
            Op::Grant { .. } | Op::Revoke { .. } | Op::Compact { .. } => Err(RequestError::TooManyOps),
            Op::In { .. } | Op::Reserved(_) | Op::RemoveSpace(_) => Err(RequestError::TooManyOps),
        }
    }

    fn check_txn<'a>(&self, txn: &'a Txn, seen: &mut Seen<'a>, depth: usize) -> Result<(), RequestError> {
        if txn.compare.len().max(txn.success.len()).max(txn.failure.len()) > TXN_OPS_MAX {
            return Err(RequestError::TooManyOps);
        }
        for compare in &txn.compare {
            check_span(&compare.span)?;
            self.count_read(&compare.span, 0, seen)?;
        }
        let holds = txn.compare.iter().all(|compare| self.holds(compare));
        seen.branches.push(holds);
        for op in if holds { &txn.success } else { &txn.failure } {
            self.check_op(op, seen, depth + 1)?;
        }
        Ok(())
    }

    /// Counts the keys of a span against the limit on reads. A read at a past revision also undoes the later changes.
    fn count_read(&self, span: &Span, revision: i64, seen: &mut Seen<'_>) -> Result<(), RequestError> {
        let Some(left) = &mut seen.read_bytes_left else { return Ok(()) };
        let later = self.history.back_to(if revision > 0 { revision } else { self.revision });
        let undone = later.filter(|change| span.contains(change.name())).map(|change| change.cost());
        let written = seen.puts.iter().filter(|(key, _)| span.contains(key)).map(|(_, bytes)| *bytes);
        let bytes = self.within(span).map(|key| cost(key)).chain(undone).chain(written).sum();
        *left = left.checked_sub(bytes).ok_or(RequestError::TooLarge)?;
        Ok(())
    }

    pub(super) fn check_range(&self, range: &Range) -> Result<(), RequestError> {
        check_span(&range.span)?;
        match range.revision {
            revision if revision > self.revision => Err(RequestError::FutureRevision),
            revision if revision > 0 && revision < self.history.compacted() => Err(RequestError::Compacted),
            _ => Ok(()),
        }
    }

    fn check_put<'a>(&self, put: &'a Put, seen: &mut Seen<'a>) -> Result<(), RequestError> {
        if put.key.is_empty() {
            return Err(RequestError::EmptyKey);
        }
        if put.key.len() > KEY_BYTES_MAX || put.value.len() > VALUE_BYTES_MAX {
            return Err(RequestError::TooLarge);
        }
        if put.keep_value && !put.value.is_empty() {
            return Err(RequestError::ValueProvided);
        }
        if put.keep_lease && put.lease != 0 {
            return Err(RequestError::LeaseProvided);
        }
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(RequestError::LeaseNotFound);
        }
        let there = self.keys.get(put.key.as_slice());
        if there.is_none() && (put.keep_value || put.keep_lease) {
            return Err(RequestError::KeyNotFound);
        }
        let after = match there {
            Some(there) if put.keep_value => cost(there),
            _ => put.key.len() + put.value.len() + KEY_OVERHEAD_BYTES,
        };
        if seen.puts.insert(&put.key, after).is_some() {
            return Err(RequestError::DuplicateKey);
        }
        seen.growth_bytes += after as i64 - there.map_or(0, |there| cost(there)) as i64;
        Ok(())
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut keys = self.within(&compare.span).peekable();
        if keys.peek().is_none() {
            // A missing key fails every value comparison. Its other fields count as zero.
            return !matches!(compare.target, Target::Value(_)) && compare_with(&KeyValue::default(), compare);
        }
        keys.all(|key| compare_with(key, compare))
    }
}

fn compare_with(key: &KeyValue, compare: &Compare) -> bool {
    let order = match &compare.target {
        Target::Version(version) => key.version.cmp(version),
        Target::Created(revision) => key.create_revision.cmp(revision),
        Target::Modified(revision) => key.mod_revision.cmp(revision),
        Target::Lease(lease) => key.lease.cmp(lease),
        Target::Value(value) => key.value.cmp(value),
    };
    match compare.relation {
        Relation::Equal => order.is_eq(),
        Relation::NotEqual => order.is_ne(),
        Relation::Greater => order.is_gt(),
        Relation::Less => order.is_lt(),
    }
}

fn check_span(span: &Span) -> Result<(), RequestError> {
    match (span.key.is_empty(), span.key.len().max(span.end.len()) > KEY_BYTES_MAX) {
        (true, _) => Err(RequestError::EmptyKey),
        (_, true) => Err(RequestError::TooLarge),
        _ => Ok(()),
    }
}
