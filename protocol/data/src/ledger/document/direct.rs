//! Writes and applies the most frequent changes without loading their document.
//!
//! Loading costs more than everything else that a short task needs, and the cost grows with the history. It can be
//! avoided for a change that follows all others and cannot conflict with anything:
//!
//! - the first specification of an app,
//! - a steward's outcomes and schedule cursors,
//! - the removal of the app.
//!
//! These are ordinary Automerge changes, so a peer that loads the document gets the same contents. Any change that is
//! not exactly of an expected form is left to Automerge.

use std::collections::BTreeSet;

use automerge::legacy::{Key, ObjectId, Op, OpId, OpType};
use automerge::{
    ActorId, Automerge, Change, ExpandedChange, ObjId, ROOT, ReadDoc, ScalarValue, ScalarValueRef, ValueRef,
};

use super::frontier::Frontier;
use super::operations::{self, put};
use super::{Document, END, Edit, EditorId, GENESIS_MAPS, add_batch, bytes_of, genesis, genesis_actor, sizes};
use crate::base::ids::AppId;
use crate::model::AppSpec;

/// The end of a history that has a single latest change. It has all that the next change may refer to.
#[derive(Clone, Debug)]
pub(super) struct Tip {
    frontier: Frontier,
    /// The sorted fingerprints of the keys in the map `outcomes`.
    batches: Vec<u64>,
    cursors: Vec<Cursor>,
}

/// A schedule cursor, and the operation that set it.
#[derive(Clone, Debug)]
struct Cursor {
    key: String,
    op: OpId,
    value: u64,
}

/// The meaning of a change.
enum Content {
    Spec(AppSpec),
    /// Batches of outcomes as (key, text), and cursors.
    Notes(Vec<(String, String)>, Vec<Cursor>),
    Removal,
}

/// The ID of one of the maps that the genesis creates.
fn map_id(genesis_actor: &ActorId, name: &str) -> OpId {
    let position = GENESIS_MAPS.iter().position(|map| *map == name).expect("the genesis creates this map");
    OpId::new(position as u64 + 1, genesis_actor)
}

pub(super) fn op_of(object: ObjId) -> Option<OpId> {
    if let ObjId::Id(counter, actor, _) = object { Some(OpId(counter, actor)) } else { None }
}

fn fingerprint(key: &str) -> u64 {
    crate::base::ids::ring(blake3::hash(key.as_bytes()).as_bytes())
}

fn service_of(key: &str) -> &str {
    key.split_once('/').map_or(key, |(service, _)| service)
}

fn is_size(key: &str) -> bool {
    key.split_once('/').is_some_and(|(_, rest)| sizes::is_key(rest))
}

impl Tip {
    fn of_genesis(app: &AppId) -> Self {
        Self { frontier: Frontier::after(&genesis(app)), batches: Vec::new(), cursors: Vec::new() }
    }

    /// The tip of a loaded document. `None` if it has unusual notes.
    pub(super) fn of(app: &AppId, doc: &Automerge, frontier: Frontier) -> Option<Self> {
        let genesis_actor = genesis_actor(app);
        let map = |name: &str| {
            let (_, map) = doc.get(ROOT, name).ok()??;
            (op_of(map.clone())? == map_id(&genesis_actor, name)).then_some(map)
        };
        let mut batches: Vec<u64> = doc.keys(map("outcomes")?).map(|key| fingerprint(&key)).collect();
        batches.sort_unstable();
        let mut tip = Self { frontier, batches, cursors: Vec::new() };
        for note in doc.map_range(map("cursors")?, ..).filter(|note| !is_size(&note.key)) {
            let (ValueRef::Scalar(ScalarValueRef::Uint(value)), false) = (&note.value, note.conflict) else {
                return None;
            };
            tip.cursors.push(Cursor { key: note.key.to_string(), op: op_of(note.id())?, value: *value });
        }
        Some(tip)
    }

    fn cursor(&self, key: &str) -> Option<&Cursor> {
        self.cursors.iter().find(|cursor| cursor.key == key)
    }

    /// The operations of an edit that follows the first change.
    fn write(&self, genesis_actor: &ActorId, edit: &Edit) -> Option<Vec<Op>> {
        let Edit::Outcomes { batch, by, outcomes, cursors } = edit else {
            return matches!(edit, Edit::Delete).then(|| vec![put(ObjectId::Root, "deleted", true.into())]);
        };
        let map = |name: &str| ObjectId::Id(map_id(genesis_actor, name));
        let mut ops = Vec::new();
        for (service, outcomes) in outcomes {
            let text = serde_json::to_string(outcomes).ok()?;
            ops.push(put(map("outcomes"), &format!("{service}/{batch}"), text.into()));
        }
        for (service, value) in cursors {
            let key = format!("{service}/{by}");
            let held = self.cursor(&key);
            if held.is_none_or(|held| held.value != *value) {
                let pred = held.map(|held| held.op.clone()).into_iter().collect();
                ops.push(Op { pred, ..put(map("cursors"), &key, ScalarValue::Uint(*value)) });
            }
        }
        Some(ops)
    }

    /// Decodes a change that only adds batches of outcomes and replaces cursors.
    fn read_notes(&self, genesis_actor: &ActorId, change: &ExpandedChange) -> Option<Content> {
        let (outcomes_map, cursors_map) = (map_id(genesis_actor, "outcomes"), map_id(genesis_actor, "cursors"));
        let (mut batches, mut cursors, mut written) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (counter, op) in (change.start_op.get()..).zip(&change.operations) {
            let (ObjectId::Id(map), Key::Map(key), OpType::Put(value)) = (&op.obj, &op.key, &op.action) else {
                return None;
            };
            if op.insert || !written.insert((map.counter(), key)) {
                return None;
            }
            match value {
                ScalarValue::Str(text) if *map == outcomes_map => {
                    let is_new = op.pred.is_empty() && self.batches.binary_search(&fingerprint(key)).is_err();
                    batches.push(is_new.then(|| (key.to_string(), text.to_string()))?);
                }
                ScalarValue::Uint(value) if *map == cursors_map && !is_size(key) => {
                    let replaces = op.pred.iter().eq(self.cursor(key).map(|held| &held.op));
                    let op = OpId::new(counter, &change.actor_id);
                    cursors.push(replaces.then(|| Cursor { key: key.to_string(), op, value: *value })?);
                }
                _ => return None,
            }
        }
        (!written.is_empty()).then_some(Content::Notes(batches, cursors))
    }
}

impl Document {
    /// Makes an edit without loading the document. Returns `None` if that is not possible.
    pub(super) fn edit_directly(&mut self, editor: EditorId, edit: &Edit) -> Option<Vec<u8>> {
        self.ensure_first_tip();
        let (tip, actor_id, genesis_actor) = (self.tip.as_ref()?, ActorId::from(editor.0), genesis_actor(&self.app));
        let operations = match (edit, self.is_empty()) {
            (Edit::Spec(spec) | Edit::Again(spec), true) => operations::write_spec(
                spec,
                map_id(&genesis_actor, "services"),
                OpId::new(tip.frontier.next_op.get(), &actor_id),
            ),
            (_, true) => return None,
            (_, false) => tip.write(&genesis_actor, edit)?,
        };
        let (seq, deps) = tip.frontier.next_of(&actor_id);
        let expanded = ExpandedChange {
            operations,
            actor_id,
            hash: None,
            seq,
            start_op: tip.frontier.next_op,
            time: 0,
            message: matches!(edit, Edit::Delete).then(|| END.into()),
            deps,
            extra_bytes: Vec::new(),
            author: None,
        };
        let content = self.interpret(&genesis_actor, &expanded)?;
        let mut change = Change::from(expanded);
        let bytes = bytes_of(&mut change);
        self.append(&change, &bytes, content);
        Some(bytes)
    }

    /// Applies a change without loading the document. Returns `false` if that is not possible.
    pub(super) fn apply_directly(&mut self, change: &Change, bytes: &[u8]) -> bool {
        self.ensure_first_tip();
        let is_next = self.tip.as_ref().is_some_and(|tip| tip.frontier.precedes(change));
        let content = is_next.then(|| self.interpret(&genesis_actor(&self.app), &change.decode())).flatten();
        content.map(|content| self.append(change, bytes, content)).is_some()
    }

    /// Whether changes may be applied directly once the document has a tip.
    pub(super) fn is_plain(&self) -> bool {
        !self.deleted && !self.is_unsound && !self.has_waiting()
    }

    fn ensure_first_tip(&mut self) {
        if self.is_empty() && self.is_plain() && self.open.is_none() && self.tip.is_none() {
            self.tip = Some(Box::new(Tip::of_genesis(&self.app)));
        }
    }

    /// Decodes the change that follows the tip.
    fn interpret(&self, genesis_actor: &ActorId, change: &ExpandedChange) -> Option<Content> {
        let tip = self.tip.as_ref().filter(|_| change.actor_id != *genesis_actor)?;
        match (change.message.as_deref(), self.is_empty()) {
            (None, true) => operations::read_spec(change, &map_id(genesis_actor, "services")).map(Content::Spec),
            (None, false) => tip.read_notes(genesis_actor, change),
            (Some(END), false) => {
                (change.operations == [put(ObjectId::Root, "deleted", true.into())]).then_some(Content::Removal)
            }
            _ => None,
        }
    }

    fn append(&mut self, change: &Change, bytes: &[u8], content: Content) {
        let Some(mut tip) = self.tip.take() else { return };
        self.hold(change, bytes);
        tip.frontier.advance(change);
        match content {
            Content::Spec(spec) => self.set_spec(spec),
            Content::Notes(batches, cursors) => {
                for (key, text) in batches {
                    let fingerprint = fingerprint(&key);
                    tip.batches.insert(tip.batches.partition_point(|other| *other < fingerprint), fingerprint);
                    add_batch(self.expand(), service_of(&key), Some(&text));
                }
                for cursor in cursors {
                    let service = service_of(&cursor.key).to_string();
                    tip.cursors.retain(|held| held.key != cursor.key);
                    tip.cursors.push(cursor);
                    let of_service = tip.cursors.iter().filter(|held| service_of(&held.key) == service);
                    let latest = of_service.map(|held| held.value).max().unwrap_or(0);
                    self.cursors.insert(service, latest);
                }
            }
            Content::Removal => self.deleted = true,
        }
        self.tip = (!self.deleted).then_some(tip);
    }
}

#[cfg(test)]
mod tests;
