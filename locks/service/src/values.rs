//! Values that programs keep in the store of their namespace, and write under a fencing token.
//!
//! # Invariants
//!
//! - Every value is under [`PREFIX`], so no key of a client names a lock or another key of Rialto.
//! - A change and its conditions are one transaction of the operations that every release applies alike.
//! - Values count as a client's keys, and never use the capacity that is reserved for Rialto's own.

use rialto_locks::kv::{
    Applied, Compare, Delete, KeyValue, Op, OpResult, Put, Range, Relation, RequestError, Span, Target, Txn,
};
use rialto_locks::wire::Request;

use crate::Group;
use crate::queue::prefix_of;

/// The prefix of all values. It is reserved, so etcd clients can read and watch them, but not bypass a condition.
pub const PREFIX: &str = "_rialto/values/";

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: String,
    pub value: String,
    /// The revision of the last write.
    pub revision: i64,
}

/// Some values in the order of their keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    pub entries: Vec<Entry>,
    /// Whether later keys match too.
    pub more: bool,
}

/// A fencing token, and the lock or election that it must hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    pub lock: Vec<u8>,
    pub token: i64,
}

/// What must hold for a change to take effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    pub fence: Option<Fence>,
    /// The revision of the key's last write, or 0 if it must have no value.
    pub revision: Option<i64>,
    pub value: Option<String>,
}

/// The result of a write or a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The key has the value since this revision.
    Written(i64),
    /// The key has no value. The flag tells whether it had one.
    Deleted(bool),
    /// The token does not hold the lock.
    Fenced,
    /// The key has another revision or value than the conditions name.
    Differs,
}

impl Group {
    /// Reads a value. The read is linearizable.
    pub async fn value(&self, key: &str) -> Result<Option<Entry>, RequestError> {
        let read = self.read(Range::of(Span::one(stored_key(key)))).await?;
        Ok(page(read.answer, usize::MAX)?.entries.pop())
    }

    /// Lists the values whose keys start with `prefix` and sort after `after`. The read is linearizable. The page ends
    /// after `count_max` values, or with the one that takes its size to `bytes_max`.
    pub async fn values(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: i64,
        bytes_max: usize,
    ) -> Result<Page, RequestError> {
        page(self.read(listing(prefix, after, count_max)).await?.answer, bytes_max)
    }

    /// Writes a value, or deletes it if `value` is `None`.
    ///
    /// # Errors
    ///
    /// After [`RequestError::Unknown`], the change may have taken effect, or may take effect later.
    pub async fn change_value(
        &self,
        key: &str,
        value: Option<String>,
        conditions: Conditions,
    ) -> Result<Outcome, RequestError> {
        let is_fenced = conditions.fence.is_some();
        // `ask` would take a key under this prefix for Rialto's own, and let it use the reserve.
        let applied = self.submit(Request::Write(changing(key, value, conditions))).await?;
        outcome(applied, is_fenced)
    }
}

fn stored_key(key: &str) -> Vec<u8> {
    [PREFIX, key].concat().into_bytes()
}

fn listing(prefix: &str, after: Option<&str>, count_max: i64) -> Range {
    let mut span = Span::prefix(stored_key(prefix));
    if let Some(after) = after {
        // No key sorts between a key and that key with a zero byte.
        let mut next = stored_key(after);
        next.push(0);
        span.key = span.key.max(next);
    }
    Range { limit: count_max, ..Range::of(span) }
}

fn page(answer: OpResult, bytes_max: usize) -> Result<Page, RequestError> {
    let OpResult::Range(found) = answer else { return Err(RequestError::Unknown) };

    let mut entries = Vec::new();
    let mut bytes = 0;
    for stored in &found.keys {
        if bytes >= bytes_max {
            break;
        }
        bytes += stored.key.len() + stored.value.len();
        entries.push(entry(stored));
    }

    let more = found.more || entries.len() < found.keys.len();
    Ok(Page { entries, more })
}

fn entry(stored: &KeyValue) -> Entry {
    let key = stored.key.strip_prefix(PREFIX.as_bytes()).unwrap_or(&stored.key);
    Entry {
        key: String::from_utf8_lossy(key).into_owned(),
        value: String::from_utf8_lossy(&stored.value).into_owned(),
        revision: stored.mod_revision,
    }
}

/// Builds a transaction that compares and changes the key. With a fence, two more enclose it.
fn changing(key: &str, value: Option<String>, conditions: Conditions) -> Op {
    let key = stored_key(key);

    let targets =
        [conditions.revision.map(Target::Modified), conditions.value.map(|value| Target::Value(value.into_bytes()))];
    let equals = |target| Compare { span: Span::one(key.clone()), relation: Relation::Equal, target };
    let compare: Vec<Compare> = targets.into_iter().flatten().map(equals).collect();
    let change = match value {
        Some(value) => Op::Put(Put { key, value: value.into_bytes(), ..Put::default() }),
        None => Op::Delete(Delete { span: Span::one(key), want_previous: false }),
    };
    let compared = Op::Txn(Txn { compare, success: vec![change], failure: Vec::new() });

    let Some(Fence { lock, token }) = conditions.fence else { return compared };
    let created = |relation, revision| {
        vec![Compare { span: Span::prefix(prefix_of(&lock)), relation, target: Target::Created(revision) }]
    };

    // The token holds the lock if it is in the queue and no entry is older. A comparison must hold for all entries, so
    // "some entry has the token" is the failure of "every entry has another". An empty queue compares as revision 0,
    // which must not pass for a token.
    let is_queued = Txn { compare: created(Relation::NotEqual, token), success: Vec::new(), failure: vec![compared] };
    let none_is_older = created(Relation::Greater, token.max(1) - 1);
    Op::Txn(Txn { compare: none_is_older, success: vec![Op::Txn(is_queued)], failure: Vec::new() })
}

/// Tells from the branches that ran which condition has failed.
fn outcome(applied: Applied, is_fenced: bool) -> Result<Outcome, RequestError> {
    let mut compared = Some(applied.answer);
    if is_fenced {
        compared = compared.and_then(nested).and_then(nested);
    }
    let Some(compared) = compared else { return Ok(Outcome::Fenced) };

    match nested(compared) {
        None => Ok(Outcome::Differs),
        Some(OpResult::Put { .. }) => Ok(Outcome::Written(applied.revision)),
        Some(OpResult::Delete { deleted, .. }) => Ok(Outcome::Deleted(deleted > 0)),
        Some(_) => Err(RequestError::Unknown),
    }
}

/// The result of the one operation that a transaction ran, or `None` if it took its empty branch.
fn nested(answer: OpResult) -> Option<OpResult> {
    match answer {
        OpResult::Txn { mut answers, .. } => answers.pop(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rialto_locks::{KeySpace, Store};

    use super::*;
    use crate::{queue, reserved};

    fn change(store: &mut Store, key: &str, value: Option<&str>, conditions: Conditions) -> Outcome {
        let is_fenced = conditions.fence.is_some();
        outcome(store.apply(&changing(key, value.map(String::from), conditions)).unwrap(), is_fenced).unwrap()
    }

    fn list(store: &Store, prefix: &str, after: Option<&str>, count_max: i64, bytes_max: usize) -> Page {
        page(store.range(&listing(prefix, after, count_max)).unwrap().answer, bytes_max).unwrap()
    }

    /// Queues a new lease for a lock, and returns its token.
    fn join(store: &mut Store, lock: &str, lease: i64) -> i64 {
        store.apply(&Op::Grant { id: lease, ttl_seconds: 9 }).unwrap();
        let put = Put { key: format!("{lock}/{lease:x}").into_bytes(), lease, ..Put::default() };
        store.apply(&Op::Put(put)).unwrap().revision
    }

    fn fenced(lock: &str, token: i64) -> Conditions {
        Conditions { fence: Some(Fence { lock: lock.into(), token }), ..Conditions::default() }
    }

    #[test]
    fn only_the_token_of_the_holder_changes_a_value() {
        let mut store = Store::default();
        join(&mut store, "other", 9);
        // The waiter's key sorts before the holder's.
        let first = join(&mut store, "cron", 2);
        let second = join(&mut store, "cron", 1);

        for (holder, lease) in [(Some(first), 2), (Some(second), 1), (None, 9)] {
            for token in [i64::MIN, i64::MAX].into_iter().chain(-1..second + 3) {
                let before = store.clone();
                let written = change(&mut store, "tick", Some("1"), fenced("cron", token));
                let deleted = change(&mut store, "tick", None, fenced("cron", token));
                if holder == Some(token) {
                    assert_eq!((written, deleted), (Outcome::Written(before.revision() + 1), Outcome::Deleted(true)));
                } else {
                    assert_eq!((written, deleted), (Outcome::Fenced, Outcome::Fenced), "{token} with {holder:?}");
                    assert_eq!(store, before);
                }
            }
            store.apply(&Op::Revoke { id: lease, expired: true }).unwrap();
        }
    }

    #[test]
    fn a_change_needs_all_of_its_conditions() {
        let mut store = Store::default();
        let token = join(&mut store, "cron", 1);
        let expecting = |revision: Option<i64>, value: Option<&str>| Conditions {
            revision,
            value: value.map(String::from),
            ..fenced("cron", token)
        };

        assert_eq!(
            change(&mut store, "a", Some("1"), expecting(None, Some(""))),
            Outcome::Differs,
            "no value is empty"
        );
        let revision = store.revision() + 1;
        assert_eq!(change(&mut store, "a", Some("1"), expecting(Some(0), None)), Outcome::Written(revision));

        for (revision, value) in [(Some(0), None), (Some(revision), Some("2")), (Some(revision + 1), Some("1"))] {
            assert_eq!(change(&mut store, "a", Some("2"), expecting(revision, value)), Outcome::Differs);
            let unfenced = Conditions { fence: None, ..expecting(revision, value) };
            assert_eq!(change(&mut store, "a", None, unfenced), Outcome::Differs);
        }
        assert_eq!(list(&store, "", None, 9, 99).entries, [Entry { key: "a".into(), value: "1".into(), revision }]);

        assert_eq!(change(&mut store, "a", None, expecting(Some(revision), Some("1"))), Outcome::Deleted(true));
        assert_eq!(change(&mut store, "a", None, Conditions::default()), Outcome::Deleted(false));
    }

    #[test]
    fn no_key_reaches_a_lock_or_a_key_of_rialto() {
        assert!(PREFIX.starts_with(reserved::PREFIX));
        let mut store = Store::default();
        join(&mut store, "cron", 1);
        join(&mut store, "_rialto/singleton/default/a/b", 2);
        let queues = |store: &Store| [queue::queue(store, b"cron"), queue::queue(store, b"_rialto/singleton")];
        let before = queues(&store);

        for key in ["cron/1", "../../cron/1", "_rialto/singleton/default/a/b/2", "../singleton/default/a/b/2", "\0"] {
            assert!(list(&store, "", None, 9, 99).entries.is_empty());
            change(&mut store, key, Some("x"), Conditions::default());
            assert_eq!(queues(&store), before, "{key}");
            assert_eq!(change(&mut store, key, None, Conditions::default()), Outcome::Deleted(true));
            assert_eq!(queues(&store), before, "{key}");
        }
    }

    /// A peer that joins another cluster abandons its own only if that has no keys.
    #[test]
    fn a_value_counts_as_a_key_of_a_client() {
        let folder = tempfile::tempdir().unwrap();
        let has_keys = |store: &Store| {
            crate::bootstrap_with(folder.path(), 1, &Store::from_backup(&store.backup(), 1_780_000_000_000)).unwrap();
            crate::has_keys(folder.path(), 1).unwrap()
        };

        let mut store = Store::default();
        store.apply(&Op::Put(Put { key: b"_rialto/pools/a".to_vec(), ..Put::default() })).unwrap();
        assert!(!has_keys(&store));

        change(&mut store, "tick", Some("1"), Conditions::default());
        assert!(has_keys(&store));
    }

    #[test]
    fn pages_continue_within_their_prefix() {
        let mut store = Store::default();
        for key in ["a", "b/1", "b/10", "b/2", "c"] {
            change(&mut store, key, Some("x"), Conditions::default());
        }

        for (after, count_max, bytes_max, keys, more) in [
            (None, 9, 999, "b/1 b/10 b/2", false),
            (None, 2, 999, "b/1 b/10", true),
            (None, 9, 1, "b/1", true),
            (Some("b/1"), 9, 999, "b/10 b/2", false),
            (Some(""), 9, 999, "b/1 b/10 b/2", false),
            (Some("z"), 9, 999, "", false),
        ] {
            let page = list(&store, "b/", after, count_max, bytes_max);
            let found: Vec<&str> = page.entries.iter().map(|entry| entry.key.as_str()).collect();
            assert_eq!((found.join(" ").as_str(), page.more), (keys, more), "after {after:?}");
        }
    }

    #[test]
    fn values_fill_only_their_namespace_and_are_in_its_backups() {
        let mut store = Store::default();
        let team = KeySpace::of("team", 0);
        let write = |at: usize| changing(&at.to_string(), Some("x".repeat(1 << 19)), Conditions::default());

        let refused = (0..99).find_map(|at| store.apply(&write(at).within(&team)).err());
        assert_eq!(refused, Some(RequestError::NoSpace));
        assert!(list(&store, "", None, 9, 99).entries.is_empty());

        let restored = Store::from_backup(&store.backup(), 1_780_000_000_000);
        assert_eq!(list(&restored.space(&team), "0", None, 9, 99).entries.len(), 1);
    }
}
