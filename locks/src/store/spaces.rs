//! The stores of the other key spaces, which the default store holds.
//!
//! A key space is created by its first successful operation. Until then it reads as an empty store.

use std::borrow::Cow;

use super::{EPOCH_STRIDE, Store};
use crate::KeySpace;
use crate::kv::{Applied, Op, RequestError};

impl Store {
    /// The store of a key space.
    pub fn space(&self, space: &KeySpace) -> Cow<'_, Store> {
        let found = if space.is_default() { Some(self) } else { self.spaces.get(space) };
        found.map_or_else(|| Cow::Owned(self.blank_space()), Cow::Borrowed)
    }

    /// Whether a key space other than the default one has been created, and not removed since.
    pub fn has_space(&self, space: &KeySpace) -> bool {
        self.spaces.contains_key(space)
    }

    /// Iterates over the key spaces other than the default one.
    pub fn spaces(&self) -> impl Iterator<Item = (&KeySpace, &Store)> {
        self.spaces.iter()
    }

    /// Sums a measure over all key spaces.
    pub(crate) fn total(&self, measure: impl Fn(&Store) -> usize) -> usize {
        measure(self) + self.spaces.values().map(&measure).sum::<usize>()
    }

    pub(super) fn apply_in(&mut self, space: &KeySpace, op: &Op) -> Result<Applied, RequestError> {
        let limits = self.limits(space);
        if space.is_default() {
            return self.apply_within(op, limits);
        }
        if let Some(store) = self.spaces.get_mut(space) {
            return store.apply_within(op, limits);
        }
        let mut store = self.blank_space();
        let applied = store.apply_within(op, limits)?;
        self.spaces.insert(space.clone(), store);
        Ok(applied)
    }

    /// A restore or a forced new group can lose a whole key space. Its fencing tokens must still grow, so it then starts
    /// at the revision of the default store, which is above all lost ones.
    fn blank_space(&self) -> Store {
        let mut store = Store::default();
        if self.revision >= EPOCH_STRIDE {
            store.revision = self.revision;
            store.history.discard_before(self.revision / EPOCH_STRIDE * EPOCH_STRIDE);
        }
        store
    }

    /// The highest revision of any key space.
    pub(super) fn highest_revision(&self) -> i64 {
        self.spaces.values().map(Store::revision).fold(self.revision, i64::max)
    }

    /// Moves every key space to a higher revision, and discards its history.
    pub(super) fn jump_to(&mut self, revision: i64) {
        self.revision = revision;
        self.history.discard_before(revision);
        self.spaces.values_mut().for_each(|store| store.jump_to(revision));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cbor;
    use crate::kv::{Delete, LEASES_MAX, Put, Range, Span, Txn, VALUE_BYTES_MAX};

    fn put(key: impl ToString, bytes: usize) -> Op {
        Op::Put(Put { key: key.to_string().into(), value: vec![0; bytes], ..Put::default() })
    }

    fn grant(id: usize) -> Op {
        Op::Grant { id: id as i64 + 1, ttl_seconds: 9 }
    }

    /// Applies operations until the key space is full. Returns how many succeeded.
    fn fill(store: &mut Store, space: &KeySpace, op: impl Fn(usize) -> Op) -> usize {
        let (count, error) = (0..).find_map(|at| Some((at, store.apply(&op(at).within(space)).err()?))).unwrap();
        assert_eq!(error, RequestError::NoSpace);
        count
    }

    #[test]
    fn the_encoding_is_pinned() {
        let empty = b"\x68revision\x01\x64keys\xa0\x66leases\xa0\
                      \x67history\xa3\x67changes\x80\x65bytes\x00\x69compacted\x00\x6alive_bytes\x00";
        let name = b"\xa2\x64name\x64team\x6bincarnation\x02";
        let (mut store, team) = (Store::default(), KeySpace::of("team", 2));
        store.spaces.insert(team.clone(), Store::default());
        let encoded = [&b"\xa6"[..], empty, b"\x66spaces\xa1", name, b"\xa5", empty].concat();
        assert_eq!((store.encode(), Store::decode(&encoded)), (encoded.clone(), Ok(store.clone())));
        let backup = b"\x68revision\x01\x64keys\x80";
        assert_eq!(
            cbor::encode(&store.backup()),
            [&b"\xa3"[..], backup, b"\x66spaces\xa1", name, b"\xa2", backup].concat()
        );

        let remove = Op::RemoveSpace(team.clone());
        assert_eq!(cbor::encode(&remove), [&b"\xa1\x6bRemoveSpace"[..], name].concat());
        let nested = Op::Reserved(Box::new(Op::Compact { revision: 1 })).within(&team);
        let inner = b"\x62op\xa1\x68Reserved\xa1\x67Compact\xa1\x68revision\x01";
        assert_eq!(cbor::encode(&nested), [&b"\xa1\x62In\xa2\x65space"[..], name, inner].concat());

        store.apply(&remove).unwrap();
        assert_eq!(store.apply(&put("", 0).within(&team)), Err(RequestError::EmptyKey));
        assert_eq!(store.encode(), [&b"\xa5"[..], empty].concat(), "the encoding of release 0a461c7");
    }

    #[test]
    fn full_namespaces_leave_room_for_the_others_and_for_rialto() {
        let mut store = Store::default();
        let tenants: Vec<KeySpace> = (0..20).map(|at| KeySpace::of(&format!("team-{at}"), 0)).collect();
        let large = |at| put(at, VALUE_BYTES_MAX - 100);
        let keys: Vec<usize> = tenants.iter().map(|space| fill(&mut store, space, large)).collect();
        let leases: Vec<usize> = tenants.iter().map(|space| fill(&mut store, space, grant)).collect();
        assert_eq!((keys[0], keys[11], keys[19]), (8, 8, 0));
        assert_eq!((leases[0], leases[15], leases[19]), (4_096, 4_096, 64));
        assert!(fill(&mut store, &tenants[19], |at| put(at, 1_000)) >= 60, "the guarantee needs no pool");
        assert_eq!(fill(&mut store, &KeySpace::default(), large), 64);
        assert_eq!(fill(&mut store, &KeySpace::default(), grant), LEASES_MAX);
        store.apply(&large(0).within(&KeySpace::internal())).unwrap();

        for space in [&KeySpace::default(), &tenants[19], &tenants[0]] {
            for op in [put("_rialto/key", 100_000), grant(LEASES_MAX)] {
                assert_eq!(store.apply(&op.clone().within(space)), Err(RequestError::NoSpace));
                store.apply(&Op::Reserved(Box::new(op)).within(space)).unwrap();
            }
            store.apply(&Op::Delete(Delete { span: Span::one("0"), want_previous: false }).within(space)).unwrap();
        }
        store.apply(&Op::RemoveSpace(tenants[1].clone())).unwrap();
        assert!(fill(&mut store, &tenants[18], large) >= 7, "a removal returns room to the pool");
    }

    #[test]
    fn a_transaction_of_a_namespace_reads_a_bounded_amount() {
        let (mut store, team) = (Store::default(), KeySpace::of("team", 0));
        let reads = |count, revision| {
            let read = Op::Range(Range { revision, ..Range::of(Span::one("key")) });
            Op::Txn(Txn { success: vec![read; count], ..Txn::default() })
        };
        for space in [&team, &KeySpace::default()] {
            store.apply(&put("key", VALUE_BYTES_MAX).within(space)).unwrap();
        }
        store.apply(&reads(128, 0)).unwrap();
        store.apply(&reads(31, 0).within(&team)).unwrap();
        assert_eq!(store.apply(&reads(32, 0).within(&team)), Err(RequestError::TooLarge));
        store.apply(&put("key", 0).within(&team)).unwrap();
        assert_eq!(store.apply(&reads(32, 2).within(&team)), Err(RequestError::TooLarge), "a past revision");
        let success = vec![put("key", VALUE_BYTES_MAX), reads(32, 0)];
        let own_write = Op::Txn(Txn { success, ..Txn::default() }).within(&team);
        assert_eq!(store.apply(&own_write), Err(RequestError::TooLarge));
    }

    #[test]
    fn tokens_grow_across_a_restore_and_a_forced_group_even_in_a_lost_key_space() {
        let (kept, lost) = (KeySpace::of("kept", 1), KeySpace::of("lost", 0));
        let mut store = Store::default();
        let token = |store: &mut Store, space| store.apply(&put("key", 1).within(space)).unwrap().revision;
        token(&mut store, &kept);
        let backup = cbor::decode(&cbor::encode(&store.backup())).unwrap();
        let restored = Store::from_backup(&backup, 1_780_000_000_000);
        assert_eq!((backup.key_count(), restored.space(&kept).size()), (1, store.space(&kept).size()));
        for mut later in [store.clone().reborn(), restored] {
            for space in [&kept, &lost] {
                let before = token(&mut store, space);
                assert_eq!(later.space(space).changes(before, 1), Err(RequestError::Compacted));
                assert!(token(&mut later, space) > before.max(EPOCH_STRIDE));
            }
        }
    }
}
