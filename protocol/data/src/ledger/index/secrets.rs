//! The index of secrets: the current value of each name, the current key, and each peer's key maintenance.
//!
//! All members share one key, which is encrypted separately for each of them. A new member gets the key from a member
//! that has it. When a member departs, the key is rotated and all secrets are re-encrypted.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{KeyId, PeerId};
use crate::model::certificate::is_cluster_secret;
use crate::model::namespace::unqualify;
use crate::model::pool::sort_for_eviction;
use crate::model::secret::{KeyMaintenance, SEALED_TO_MAX, Seal, Sealed, Secret};
use crate::model::tls::{ROOT_PREFIX, RootName};

/// The maximum number of removals that one peer remembers.
const REMOVED_MAX: usize = 1_024;

/// All secrets and keys in the ledger.
#[derive(Clone, Debug, Default)]
pub struct Secrets {
    secrets: BTreeMap<String, BTreeMap<PeerId, Secret>>,
    keys: BTreeMap<KeyId, BTreeMap<PeerId, Seal>>,
}

impl Secrets {
    /// Indexes a `secret` record, or removes it if `secret` is `None`.
    pub fn take(&mut self, owner: PeerId, name: &str, secret: Option<Secret>) {
        put(&mut self.secrets, owner, name.to_string(), secret);
    }

    /// Indexes a `seal` record, or removes it if `seal` is `None`.
    pub fn seal(&mut self, owner: PeerId, key: KeyId, seal: Option<Seal>) {
        put(&mut self.keys, owner, key, seal);
    }

    /// The winning record for a name, which may be a removal, and its owner.
    fn last(&self, name: &str) -> Option<(PeerId, &Secret)> {
        let all = self.secrets.get(name)?.iter();
        let rank = |key: &KeyId| (self.made_at(key), *key);
        let last = all.max_by_key(|(owner, one)| (one.at, one.sealed.is_none(), rank(&one.key), **owner));
        last.map(|(owner, secret)| (*owner, secret))
    }

    /// The current value of a secret. `None` if it is unset or removed.
    pub fn get(&self, name: &str) -> Option<&Secret> {
        self.last(name).map(|(_, secret)| secret).filter(|secret| secret.sealed.is_some())
    }

    /// All secrets that are set, in name order, except the cluster's TLS roots.
    pub fn iter(&self) -> impl Iterator<Item = &Secret> {
        self.with_tls_roots().filter(|secret| !secret.name.starts_with(ROOT_PREFIX))
    }

    fn with_tls_roots(&self) -> impl Iterator<Item = &Secret> {
        self.secrets.keys().filter_map(|name| self.get(name))
    }

    /// The keys that encrypt a secret that is set.
    #[doc(hidden)]
    pub fn keys_in_use(&self) -> BTreeSet<KeyId> {
        self.with_tls_roots().map(|secret| secret.key).collect()
    }

    /// The cluster's TLS roots, each with its creation time.
    #[doc(hidden)]
    pub fn tls_roots(&self) -> impl Iterator<Item = (RootName, u64)> {
        self.with_prefix(ROOT_PREFIX).filter_map(|secret| Some((RootName::parse(&secret.name)?, secret.at)))
    }

    /// The secrets that are set and whose names start with `prefix`.
    #[doc(hidden)]
    pub fn with_prefix(&self, prefix: &'static str) -> impl Iterator<Item = &Secret> {
        let names = self.secrets.range(prefix.to_string()..).map(|(name, _)| name);
        names.take_while(move |name| name.starts_with(prefix)).filter_map(|name| self.get(name))
    }

    /// The lowest timestamp that wins over every known record for this name.
    pub fn after(&self, name: &str) -> u64 {
        self.last(name).map_or(0, |(_, last)| last.at.saturating_add(1))
    }

    /// The `seal` record that `owner` wrote for a key.
    pub fn own_seal(&self, owner: &PeerId, key: &KeyId) -> Option<&Seal> {
        self.keys.get(key)?.get(owner)
    }

    /// When a key was created, by its creator's clock, in ms since the Unix epoch. 0 if the key is unknown.
    pub fn made_at(&self, key: &KeyId) -> u64 {
        self.keys.get(key).into_iter().flat_map(BTreeMap::values).map(|seal| seal.at).max().unwrap_or(0)
    }

    /// The key for new secrets: the newest that a member can decrypt.
    pub fn current(&self, members: &BTreeSet<PeerId>) -> Option<KeyId> {
        let opens = |seal: &Seal| seal.sealed.keys().any(|peer| members.contains(peer));
        let held = self.keys.iter().filter(|(_, seals)| seals.values().any(opens));
        held.map(|(key, _)| *key).max_by_key(|key| (self.made_at(key), *key))
    }

    /// The lowest timestamp that wins over every known key.
    pub fn after_keys(&self) -> u64 {
        self.keys.keys().map(|key| self.made_at(key).saturating_add(1)).max().unwrap_or(0)
    }

    /// A key as encrypted for one peer.
    pub fn sealed_to(&self, key: &KeyId, peer: &PeerId) -> Option<&Sealed> {
        self.keys.get(key)?.values().find_map(|seal| seal.sealed.get(peer))
    }

    /// The peers for which a key is encrypted.
    #[doc(hidden)]
    pub fn readers(&self, key: &KeyId) -> BTreeSet<PeerId> {
        let seals = self.keys.get(key).into_iter().flat_map(BTreeMap::values);
        seals.flat_map(|seal| seal.sealed.keys().copied()).collect()
    }

    /// The key maintenance that `me` must perform.
    ///
    /// The live holder of the current key with the lowest ID encrypts it for new members, and rotates it when a holder
    /// has departed. A secret under an older key is re-encrypted by the lowest peer that holds both keys, because new
    /// members hold only the current one.
    pub fn duty(&self, me: &PeerId, members: &BTreeSet<PeerId>, is_live: impl Fn(&PeerId) -> bool) -> KeyMaintenance {
        let Some(current) = self.current(members) else { return KeyMaintenance::default() };
        let readers = self.readers(&current);
        let is_first = |mut readers: std::collections::btree_set::Iter<'_, PeerId>| {
            readers.find(|peer| members.contains(peer) && is_live(peer)) == Some(me)
        };
        let mut duty = KeyMaintenance::default();
        if !readers.is_subset(members) {
            duty.new_key = is_first(readers.iter()).then(|| members.iter().copied().collect());
            return duty;
        }
        let has_room = |peer: &PeerId| self.own_seal(peer, &current).is_none_or(|own| own.sealed.len() < SEALED_TO_MAX);
        let able: BTreeSet<PeerId> = readers.iter().filter(|peer| has_room(peer)).copied().collect();
        if is_first(able.iter()) {
            duty.newcomers = members.difference(&readers).copied().collect();
        }
        let mut mine: BTreeMap<KeyId, bool> = BTreeMap::new();
        for secret in self.with_tls_roots().filter(|secret| secret.key != current) {
            let both = || self.readers(&secret.key).intersection(&readers).copied().collect::<BTreeSet<PeerId>>();
            if *mine.entry(secret.key).or_insert_with(|| is_first(both().iter())) {
                duty.stale.push(secret.clone());
            }
        }
        duty
    }

    /// The secrets and keys that `me` wrote and can now delete. A removal is kept whatever its age, because an absent
    /// peer might return with the old value, and a clock might be wrong. The time therefore has no effect.
    pub fn spent(&self, me: &PeerId, members: &BTreeSet<PeerId>, _wall: u64) -> (Vec<String>, Vec<KeyId>) {
        let own = self.secrets.iter().filter(|(_, all)| all.contains_key(me));
        let (mut names, mut removed) = (Vec::new(), Vec::new());
        for (name, all) in own {
            match self.last(name) {
                Some((owner, last)) if owner == *me && last.sealed.is_some() => {}
                Some((owner, last)) if owner == *me => {
                    if all.len() == 1 {
                        removed.push((last.at, name));
                    }
                }
                _ => names.push(name.clone()),
            }
        }
        removed.sort();
        // Removed certificates must not displace the removals of the default namespace.
        sort_for_eviction(&mut removed, |(_, name)| if is_cluster_secret(name) { "" } else { unqualify(name).0 });
        let over = removed.len().saturating_sub(REMOVED_MAX);
        names.extend(removed.iter().take(over).map(|(_, name)| (*name).clone()));
        let current = self.current(members);
        // Keep an old key while any secret is still encrypted with it.
        let used: BTreeSet<KeyId> = self.secrets.values().flat_map(BTreeMap::values).map(|secret| secret.key).collect();
        let keys = self.keys.iter().filter(|(key, all)| {
            all.contains_key(me) && current != Some(**key) && !used.contains(key) && self.is_older(key, current)
        });
        (names, keys.map(|(key, _)| *key).collect())
    }

    fn is_older(&self, key: &KeyId, current: Option<KeyId>) -> bool {
        current.is_some_and(|current| self.made_at(key) < self.made_at(&current))
    }
}

fn put<K: Ord, V>(map: &mut BTreeMap<K, BTreeMap<PeerId, V>>, owner: PeerId, key: K, value: Option<V>) {
    match value {
        Some(value) => drop(map.entry(key).or_default().insert(owner, value)),
        None => {
            if let Some(all) = map.get_mut(&key) {
                all.remove(&owner);
                if all.is_empty() {
                    map.remove(&key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: u8) -> PeerId {
        PeerId([number; 32])
    }

    fn key(number: u8, at: u64, readers: &[u8]) -> Seal {
        let sealed = readers.iter().map(|reader| (peer(*reader), Sealed(vec![*reader])));
        Seal { key: KeyId([number; 16]), at, sealed: sealed.collect() }
    }

    fn secret(name: &str, at: u64, key: u8, sealed: Option<u8>) -> Secret {
        Secret { name: name.into(), at, key: KeyId([key; 16]), sealed: sealed.map(|byte| vec![byte]) }
    }

    #[test]
    fn the_latest_record_for_a_name_wins() {
        let mut secrets = Secrets::default();
        secrets.seal(peer(1), KeyId([1; 16]), Some(key(1, 10, &[1, 2])));
        secrets.take(peer(1), "a", Some(secret("a", 10, 1, Some(1))));
        secrets.take(peer(2), "a", Some(secret("a", 20, 1, Some(2))));
        assert_eq!(secrets.get("a").unwrap().sealed, Some(vec![2]));
        assert_eq!(secrets.after("a"), 21);
        let members: BTreeSet<PeerId> = [1, 2].map(peer).into();
        assert_eq!(secrets.spent(&peer(1), &members, u64::MAX), (vec!["a".into()], vec![]));
        secrets.take(peer(1), "a", None);
        secrets.take(peer(2), "a", Some(secret("a", 30, 1, None)));
        assert!(secrets.get("a").is_none() && secrets.iter().next().is_none());
        assert_eq!(secrets.spent(&peer(2), &members, u64::MAX), (vec![], vec![]));
        // An absent peer set the secret before its removal, so it stays removed.
        secrets.take(peer(3), "a", Some(secret("a", 25, 1, Some(3))));
        assert!(secrets.get("a").is_none());
        assert_eq!(secrets.spent(&peer(3), &members, u64::MAX), (vec!["a".into()], vec![]));
        secrets.take(peer(3), "a", Some(secret("a", 30, 1, Some(3))));
        assert!(secrets.get("a").is_none(), "a removal wins a tie");
        secrets.take(peer(3), "a", None);
        for number in 0..REMOVED_MAX as u64 {
            let name = format!("b{number:04}");
            secrets.take(peer(2), &name, Some(secret(&name, 40 + number, 1, None)));
        }
        assert_eq!(
            secrets.spent(&peer(2), &members, u64::MAX).0,
            ["a".to_string()],
            "the oldest removal is dropped when there are too many"
        );
    }

    #[test]
    fn maximal_timestamps_do_not_block_updates() {
        let mut secrets = Secrets::default();
        secrets.seal(peer(9), KeyId([9; 16]), Some(key(9, u64::MAX, &[9])));
        secrets.take(peer(9), "a", Some(secret("a", u64::MAX, 9, Some(9))));
        assert_eq!((secrets.after("a"), secrets.after_keys()), (u64::MAX, u64::MAX));
        // A key that no member can decrypt is never the current one.
        let members: BTreeSet<PeerId> = [1, 2].map(peer).into();
        assert_eq!(secrets.current(&members), None);
        secrets.seal(peer(1), KeyId([1; 16]), Some(key(1, 10, &[1, 2])));
        assert_eq!(secrets.current(&members), Some(KeyId([1; 16])));
        let duty = secrets.duty(&peer(1), &members, |_| true);
        assert!(duty.is_none(), "no member can re-encrypt a secret that none can decrypt: {duty:?}");
    }

    #[test]
    fn a_new_member_reencrypts_only_secrets_that_it_can_decrypt() {
        let mut secrets = Secrets::default();
        // Peer 1 joined while peer 4 departed, and is the lowest holder of the new key.
        let members: BTreeSet<PeerId> = [1, 2, 3].map(peer).into();
        secrets.seal(peer(2), KeyId([1; 16]), Some(key(1, 10, &[2, 3, 4])));
        secrets.take(peer(4), "a", Some(secret("a", 10, 1, Some(1))));
        secrets.take(peer(4), "b", Some(secret("b", 10, 7, Some(1))));
        secrets.seal(peer(2), KeyId([2; 16]), Some(key(2, 20, &[1, 2, 3])));
        assert!(secrets.duty(&peer(1), &members, |_| true).is_none());
        let stale: Vec<Secret> = secrets.duty(&peer(2), &members, |_| true).stale;
        assert_eq!(stale.iter().map(|secret| secret.name.as_str()).collect::<Vec<_>>(), ["a"]);
        assert_eq!(secrets.duty(&peer(3), &members, |one| *one != peer(2)).stale.len(), 1);
        assert!(secrets.duty(&peer(3), &members, |_| true).is_none());
    }

    #[test]
    fn the_lowest_key_holder_encrypts_the_key_for_new_members() {
        let mut secrets = Secrets::default();
        let members: BTreeSet<PeerId> = [1, 2, 3].map(peer).into();
        let all_live = |_: &PeerId| true;
        assert!(secrets.duty(&peer(1), &members, all_live).is_none());
        secrets.seal(peer(2), KeyId([1; 16]), Some(key(1, 10, &[2, 3])));
        assert!(secrets.duty(&peer(1), &members, all_live).is_none(), "it cannot decrypt the key");
        assert_eq!(secrets.duty(&peer(2), &members, all_live).newcomers, [peer(1)]);
        assert_eq!(secrets.duty(&peer(3), &members, |one| *one != peer(2)).newcomers, [peer(1)]);
        secrets.seal(peer(3), KeyId([1; 16]), Some(key(1, 10, &[1])));
        assert!(members.iter().all(|one| secrets.duty(one, &members, all_live).is_none()));
        assert_eq!(secrets.sealed_to(&KeyId([1; 16]), &peer(1)), Some(&Sealed(vec![1])));
    }

    #[test]
    fn the_next_holder_takes_over_when_a_seal_record_is_full() {
        let mut secrets = Secrets::default();
        let wide = |number: usize| PeerId(std::array::from_fn(|at| [1, (number >> 8) as u8, number as u8][at.min(2)]));
        let members: BTreeSet<PeerId> = (0..=SEALED_TO_MAX).map(wide).collect();
        assert_eq!(members.len(), SEALED_TO_MAX + 1);
        let sealed = (0..SEALED_TO_MAX).map(|one| (wide(one), Sealed(vec![1])));
        secrets.seal(wide(0), KeyId([1; 16]), Some(Seal { key: KeyId([1; 16]), at: 10, sealed: sealed.collect() }));
        assert!(secrets.duty(&wide(0), &members, |_| true).is_none());
        assert_eq!(secrets.duty(&wide(1), &members, |_| true).newcomers, [wide(SEALED_TO_MAX)]);
        assert!(secrets.duty(&wide(2), &members, |_| true).is_none());
    }

    #[test]
    fn a_departure_rotates_the_key() {
        let mut secrets = Secrets::default();
        let left: BTreeSet<PeerId> = [1, 2].map(peer).into();
        secrets.seal(peer(1), KeyId([1; 16]), Some(key(1, 10, &[1, 2, 3])));
        secrets.take(peer(3), "a", Some(secret("a", 10, 1, Some(1))));
        let duty = secrets.duty(&peer(1), &left, |_| true);
        assert_eq!(duty.new_key, Some(vec![peer(1), peer(2)]));
        secrets.seal(peer(1), KeyId([2; 16]), Some(key(2, 20, &[1, 2])));
        let duty = secrets.duty(&peer(1), &left, |_| true);
        assert_eq!((duty.new_key, duty.stale.len()), (None, 1));
        assert_eq!(
            secrets.spent(&peer(1), &left, u64::MAX).1,
            [],
            "the old key is kept until its secrets are re-encrypted"
        );
        secrets.take(peer(1), "a", Some(secret("a", 10, 2, Some(9))));
        assert_eq!(secrets.get("a").unwrap().key, KeyId([2; 16]), "under the later key");
        assert!(secrets.duty(&peer(1), &left, |_| true).is_none());
    }
}
