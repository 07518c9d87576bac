//! The end of a history that has a single latest change.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use automerge::{ActorId, Automerge, Change, ChangeHash};

/// Determines the number, the first operation and the dependencies of the next change.
#[derive(Clone, Debug)]
pub(super) struct Frontier {
    head: ChangeHash,
    pub next_op: NonZeroU64,
    authors: Vec<LastChange>,
}

/// The latest change of one actor.
#[derive(Clone, Debug)]
struct LastChange {
    actor: ActorId,
    seq: u64,
    hash: ChangeHash,
}

impl Frontier {
    /// The end of a history with one change, whose actor never writes again.
    pub fn after(genesis: &Change) -> Self {
        Self { head: genesis.hash(), next_op: NonZeroU64::MIN.saturating_add(genesis.max_op()), authors: Vec::new() }
    }

    /// `None` if the document has concurrent latest changes.
    pub fn of(doc: &Automerge) -> Option<Self> {
        let [head] = doc.get_heads()[..] else { return None };
        let mut frontier = Self { head, next_op: NonZeroU64::MIN, authors: Vec::new() };
        for change in doc.get_changes_meta(&[]) {
            frontier.count(&change.actor, change.seq, change.hash, change.max_op);
        }
        Some(frontier)
    }

    /// Appends a change that follows this frontier.
    pub fn advance(&mut self, change: &Change) {
        self.head = change.hash();
        self.count(change.actor_id(), change.seq(), change.hash(), change.max_op());
    }

    fn count(&mut self, actor: &ActorId, seq: u64, hash: ChangeHash, max_op: u64) {
        self.next_op = self.next_op.max(NonZeroU64::MIN.saturating_add(max_op));
        match self.authors.iter_mut().find(|last| last.actor == *actor) {
            Some(last) if last.seq < seq => (last.seq, last.hash) = (seq, hash),
            Some(_) => {}
            None => {
                self.authors.reserve_exact(1);
                self.authors.push(LastChange { actor: actor.clone(), seq, hash });
            }
        }
    }

    /// The sequence number and the sorted dependencies of an actor's next change.
    pub fn next_of(&self, actor: &ActorId) -> (u64, Vec<ChangeHash>) {
        let last = self.authors.iter().find(|last| last.actor == *actor);
        let deps: BTreeSet<ChangeHash> = last.map(|last| last.hash).into_iter().chain([self.head]).collect();
        (last.map_or(0, |last| last.seq).saturating_add(1), deps.into_iter().collect())
    }

    /// Whether a change follows this frontier, and nothing else.
    pub fn precedes(&self, change: &Change) -> bool {
        let (seq, deps) = self.next_of(change.actor_id());
        (change.seq(), change.start_op(), change.deps()) == (seq, self.next_op, &deps[..])
            && change.extra_bytes().is_empty()
    }
}
