//! Silent corruption of a replica's store, and the invariants of the hash checks that must repair it.
//!
//! The fault flips a bit in a key that no client uses. Clients can read a corrupt value until the next check, so a flip
//! in one of their keys would only break linearizability.

use std::collections::BTreeSet;

use rialto_locks::kv::{Op, OpResult, Put, Range, Span};
use rialto_locks::{Replica, Store};

const KEY: &[u8] = b"canary";
const INTACT: &[u8] = b"canary:0";
const FLIPPED: &[u8] = b"canary:1";

/// Returns the group's first store, which holds the key that the fault corrupts.
pub fn first_store() -> Store {
    let mut store = Store::default();
    let put = Put { key: KEY.to_vec(), value: INTACT.to_vec(), ..Put::default() };
    store.apply(&Op::Put(put)).expect("an empty store accepts a small key");
    store
}

/// Corrupts a replica's store.
pub fn inject(replica: &mut Replica) {
    replica.corrupt(KEY);
}

pub fn is_corrupt(store: &Store) -> bool {
    let found = store.range(&Range::of(Span::one(KEY))).map(|applied| applied.answer);
    matches!(found, Ok(OpResult::Range(found)) if found.keys.iter().any(|key| key.value == FLIPPED))
}

/// Encodes a store as it would be without the injected fault.
pub fn encode_intact(store: &Store) -> Vec<u8> {
    let mut bytes = store.encode();
    if is_corrupt(store)
        && let Some(at) = bytes.windows(FLIPPED.len()).position(|window| window == FLIPPED)
    {
        bytes[at..at + INTACT.len()].copy_from_slice(INTACT);
    }
    bytes
}

/// The machines that have held a corrupt store. A corrupt leader can pass its store on in a snapshot.
#[derive(Debug, Default)]
pub struct Corrupted(BTreeSet<usize>);

impl Corrupted {
    /// Checks that a replica does not lead once it has diverged, and that an intact one diverges only if it can have
    /// been outvoted.
    pub fn check(&mut self, node: usize, replica: &Replica) -> Result<(), String> {
        let group = replica.group();
        let is_corrupt = is_corrupt(replica.store());
        self.0.extend(is_corrupt.then_some(node));
        // A learner is outvoted by a single voter.
        let can_be_outvoted = self.0.len() > 1 || (group.voters.len() == 1 && !self.0.is_empty());
        match replica.has_diverged() {
            true if group.is_leader => Err(format!("machine {node} leads although its store has diverged")),
            true if !is_corrupt && !can_be_outvoted => {
                Err(format!("machine {node} considers an intact store diverged"))
            }
            _ => Ok(()),
        }
    }
}

/// Checks that all voters serve and hold the same value. `replicas` is indexed by machine.
pub fn check_repaired(replicas: &[Option<&Replica>]) -> Result<(), String> {
    let leaders = replicas.iter().flatten().filter(|replica| replica.group().is_leader);
    let Some(leader) = leaders.max_by_key(|replica| replica.group().term) else { return Ok(()) };
    for node in leader.group().voters.into_iter().map(|voter| voter as usize - 1) {
        let differs = |replica: &Replica| is_corrupt(replica.store()) != is_corrupt(leader.store());
        if replicas[node].is_some_and(|replica| replica.has_diverged() || differs(replica)) {
            return Err(format!("the store of machine {node} differs from the leader's and was not repaired"));
        }
    }
    Ok(())
}
