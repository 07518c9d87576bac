//! Keeps the cost of a change independent of the length of its document's history.
//!
//! Automerge keeps every overwritten value, and reads past them in each lookup. A document with a long history therefore
//! continues on a *summary*: another Automerge document with only the current values, under their original operation IDs.
//! A change that follows all others has the same operations in both. Only its number and its dependencies differ.
//!
//! A change that lacks a dependency waits beside the summary. Everything else loads the whole history: a concurrent or
//! unusual change, a removal, and a search for an earlier state.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use automerge::legacy::{ElementId, Key, ObjectId, Op, OpId, OpType, SortedVec};
use automerge::{
    ActorId, Automerge, Change, ChangeHash, ExpandedChange, ObjId, ObjType, PatchLog, ROOT, ReadDoc, ScalarValue, Value,
};

use super::direct::op_of;
use super::frontier::Frontier;
use super::operations::DEPTH_MAX;
use super::{Document, deletes};

/// A new summary is made after this many changes.
const CHANGES_PER_SUMMARY: usize = if cfg!(test) { 4 } else { 128 };
/// A new summary is also made after changes of this total size, in bytes.
pub(super) const BYTES_PER_SUMMARY: u32 = 2 << 20;

/// Present while a document's loaded form is a summary.
#[derive(Clone, Debug)]
pub(super) struct Summary {
    /// The end of the real history.
    pub real: Frontier,
    /// The end of the summary's own history.
    own: Frontier,
    /// The changes of the real history.
    hashes: BTreeSet<ChangeHash>,
}

impl Summary {
    /// Whether the real history has all of these changes.
    pub fn has(&self, changes: &[ChangeHash]) -> bool {
        changes.iter().all(|hash| self.hashes.contains(hash))
    }

    /// Appends a change to both histories.
    fn advance(&mut self, own: &Change, real: &Change) {
        self.own.advance(own);
        self.real.advance(real);
        self.hashes.insert(real.hash());
    }

    /// Converts a change that was made on the summary to the one that the real history gets.
    pub fn publish(&mut self, own: &Change) -> Change {
        let real = after(&self.real, own.decode());
        self.advance(own, &real);
        real
    }
}

/// The same operations as the next change of a history.
fn after(frontier: &Frontier, change: ExpandedChange) -> Change {
    let (seq, deps) = frontier.next_of(&change.actor_id);
    Change::from(ExpandedChange { seq, deps, hash: None, ..change })
}

impl Document {
    /// Replaces the loaded document with a new summary, if one is due. Call it after each change of the loaded document.
    pub(super) fn summarize(&mut self) {
        if self.summary.is_some() && !self.may_be_summarized() {
            // The fallback for invalid services is an earlier state.
            let doc = self.take_open();
            self.read_spec(&doc);
            self.read_conflicts(&doc);
            self.open = Some(Box::new(doc));
        }
        let is_due = self.changes.len().is_multiple_of(CHANGES_PER_SUMMARY)
            || self.size - self.summarized_size >= BYTES_PER_SUMMARY;
        let Some(doc) = self.open.as_deref().filter(|_| is_due && self.may_be_summarized()) else { return };
        self.summarized_size = self.size;
        let real = self.summary.as_ref().map(|summary| summary.real.clone()).or_else(|| Frontier::of(doc));
        let Some((real, (current, own))) = real.and_then(|real| Some((real.clone(), summary_of(doc, real.next_op)?)))
        else {
            return;
        };
        let all = || doc.get_changes_meta(&[]).iter().map(|change| change.hash).collect::<BTreeSet<_>>();
        let hashes = self.summary.take().map_or_else(all, |summary| summary.hashes);
        (self.open, self.summary) = (Some(Box::new(current)), Some(Box::new(Summary { real, own, hashes })));
    }

    fn may_be_summarized(&self) -> bool {
        !self.is_empty() && !self.deleted && !self.is_unsound && self.conflicts.is_empty()
    }

    /// Applies a change to the summary. Returns `false` if that is not possible.
    pub(super) fn apply_to_summary(&mut self, change: &Change, bytes: &[u8]) -> bool {
        let follows = |summary: &mut Box<Summary>| summary.real.precedes(change) && !deletes(change);
        let Some(mut summary) = self.summary.take_if(follows) else { return false };
        let (Some(mut doc), expanded) = (self.open.take(), change.decode()) else { return false };
        if !is_usual(&doc, &expanded) {
            return false;
        }
        let (own, before, mut log) = (after(&summary.own, expanded), doc.get_heads(), PatchLog::active());
        summary.advance(&own, change);
        if doc.apply_changes_log_patches([own], &mut log).is_err() {
            return false;
        }
        self.hold(change, bytes);
        self.read(&doc, &before, &mut log);
        // The whole history is checked for conflicts after the same changes.
        if change.deps().len() > 1 {
            self.read_conflicts(&doc);
        }
        (self.open, self.summary) = (Some(doc), Some(summary));
        self.summarize();
        true
    }
}

/// Whether a change only fills its own objects, and replaces current values in current maps.
fn is_usual(doc: &Automerge, change: &ExpandedChange) -> bool {
    let is_own = |id: &OpId| id.1 == change.actor_id && id.0 >= change.start_op.get();
    let is_current = |map: ObjId, op: &Op| {
        let (Key::Map(key), Ok(ObjType::Map), false) = (&op.key, doc.object_type(&map), op.insert) else {
            return false;
        };
        let values = doc.get_all(&map, key.as_str()).unwrap_or_default();
        let held: Vec<OpId> = values.into_iter().filter_map(|(_, id)| op_of(id)).collect();
        op.pred.iter().all(|replaced| is_own(replaced) || held.contains(replaced))
    };
    change.operations.iter().all(|op| {
        matches!(op.action, OpType::Put(_) | OpType::Make(ObjType::Map | ObjType::List) | OpType::Delete)
            && match &op.obj {
                ObjectId::Root => is_current(ROOT, op),
                ObjectId::Id(id) => is_own(id) || is_current(ObjId::Id(id.0, id.1.clone(), 0), op),
            }
    })
}

/// Builds a document with the current values of `doc`, whose next operation has the number `next_op`.
fn summary_of(doc: &Automerge, next_op: NonZeroU64) -> Option<(Automerge, Frontier)> {
    let mut ops = BTreeMap::new();
    collect(doc, &ROOT, ObjType::Map, DEPTH_MAX, &mut ops)?;
    // A change has consecutive operations of one actor.
    let mut changes: Vec<(ActorId, NonZeroU64, Vec<Op>)> = Vec::new();
    for ((counter, actor), op) in ops {
        match changes.last_mut() {
            Some((own, start, ops)) if *own == actor && start.get() + ops.len() as u64 == counter => ops.push(op),
            _ => changes.push((actor, NonZeroU64::new(counter)?, vec![op])),
        }
    }
    // This actor never writes. Its empty change accounts for the numbers of the operations that are left out.
    let unused = ActorId::from([0; 16]);
    changes.push((unused.clone(), next_op, Vec::new()));
    let (mut seqs, mut deps) = (BTreeMap::<ActorId, u64>::new(), Vec::new());
    let change = |(actor_id, start_op, operations): (ActorId, NonZeroU64, Vec<Op>)| {
        let seq = *seqs.entry(actor_id.clone()).and_modify(|seq| *seq += 1).or_insert(1);
        let change = Change::from(ExpandedChange {
            operations,
            actor_id,
            hash: None,
            seq,
            start_op,
            time: 0,
            message: None,
            deps: std::mem::take(&mut deps),
            extra_bytes: Vec::new(),
            author: None,
        });
        deps.push(change.hash());
        change
    };
    let mut summary = Automerge::new().with_actor(unused);
    summary.apply_changes(changes.into_iter().map(change).collect::<Vec<_>>()).ok()?;
    let own = Frontier::of(&summary).filter(|own| own.next_op == next_op)?;
    Some((summary, own))
}

/// Adds the operations that create the contents of an object. Returns `None` for contents that no peer writes.
fn collect(
    doc: &Automerge,
    object: &ObjId,
    shape: ObjType,
    depth: usize,
    ops: &mut BTreeMap<(u64, ActorId), Op>,
) -> Option<()> {
    let obj = op_of(object.clone()).map_or(ObjectId::Root, ObjectId::Id);
    let mut add = |key: Key, (value, id): (Value<'_>, ObjId)| {
        let action = match value {
            Value::Object(shape) => {
                collect(doc, &id, shape, depth.checked_sub(1)?, ops).map(|()| OpType::Make(shape))?
            }
            Value::Scalar(value) if matches!(*value, ScalarValue::Counter(_)) => return None,
            Value::Scalar(value) => OpType::Put(value.into_owned()),
        };
        let (id, insert) = (op_of(id)?, !key.is_map_key());
        ops.insert((id.0, id.1.clone()), Op { action, obj: obj.clone(), key, pred: SortedVec::new(), insert });
        Some(id)
    };
    match shape {
        ObjType::Map => doc.keys(object).try_for_each(|key| {
            let values = doc.get_all(object, key.as_str()).ok()?;
            values.into_iter().try_for_each(|value| add(Key::Map(key.as_str().into()), value).map(drop))
        }),
        ObjType::List => {
            let mut previous: Option<OpId> = None;
            (0..doc.length(object)).try_for_each(|at| {
                let [value] = <[_; 1]>::try_from(doc.get_all(object, at).ok()?).ok()?;
                let id = add(Key::Seq(previous.clone().map_or(ElementId::Head, ElementId::Id)), value)?;
                let counter = id.0;
                previous.replace(id).is_none_or(|earlier| earlier.0 < counter).then_some(())
            })
        }
        ObjType::Table | ObjType::Text => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::ids::AppId;
    use crate::ledger::document::{Edit, EditorId};
    use crate::model::{AppSpec, ServiceSpec};

    fn deploy(services: u8, version: u8) -> Edit {
        let service = |number: u8| {
            let environment = (0..version % 3).map(|key| (format!("K{key}"), version.to_string())).collect();
            let (image, command) =
                (format!("web:{}", version / 4), vec![version.to_string(); usize::from(version % 4)]);
            (format!("s{number}"), ServiceSpec { image, command, environment, ..ServiceSpec::default() })
        };
        Edit::Spec(AppSpec { services: (0..services).map(service).collect(), single_run: false })
    }

    fn edits() -> impl Strategy<Value = Edit> {
        let cursor = |at: u64| {
            let cursors = [("s0".into(), at)].into();
            Edit::Outcomes { batch: at.to_string(), by: "1".into(), outcomes: BTreeMap::new(), cursors }
        };
        prop_oneof![
            6 => (1..3u8, 0..12u8).prop_map(|(services, version)| deploy(services, version)),
            2 => (0..3u32).prop_map(|replicas| Edit::Replicas { service: None, replicas, at: 0 }),
            1 => Just(Edit::Restart { service: None }),
            1 => (1..9u64).prop_map(cursor),
        ]
    }

    /// A copy that has loaded its whole history.
    fn whole(document: &Document) -> Document {
        let mut copy = document.clone();
        copy.open = Some(Box::new(copy.take_open()));
        copy
    }

    fn contents(document: &Document) -> impl PartialEq + std::fmt::Debug + '_ {
        (&document.spec, &document.revisions, &document.cursors, &document.conflicts, document.is_unsound)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// Two peers edit. A change that is not delivered at once is concurrent with the other peer's next ones.
        #[test]
        fn a_summary_writes_and_reads_like_the_whole_history(
            steps in prop::collection::vec((edits(), 0..2usize, prop::bool::weighted(0.85)), 8..30),
        ) {
            let mut peers = [Document::new(AppId::default()), Document::new(AppId::default())];
            let mut queued: Vec<(usize, Vec<u8>)> = Vec::new();
            let first = peers[0].edit(EditorId([1; 16]), &deploy(1, 0)).unwrap();
            peers[1].apply(&first).unwrap();
            for (edit, at, delivers) in steps {
                let (editor, mut expected) = (EditorId([at as u8 + 1; 16]), whole(&peers[at]));
                let change = peers[at].edit(editor, &edit);
                prop_assert_eq!(&change, &expected.edit(editor, &edit));
                prop_assert_eq!(contents(&peers[at]), contents(&expected));
                queued.extend(change.map(|change| (1 - at, change)));
                for (to, change) in queued.extract_if(.., |_| delivers) {
                    let mut expected = whole(&peers[to]);
                    prop_assert_eq!(peers[to].apply(&change).unwrap(), expected.apply(&change).unwrap());
                    prop_assert_eq!(contents(&peers[to]), contents(&expected));
                }
            }
        }
    }

    #[test]
    fn changes_that_arrive_early_never_load_the_whole_history() {
        let (mut author, mut reader) = (Document::new(AppId::default()), Document::new(AppId::default()));
        let changes: Vec<Vec<u8>> =
            (0..40u8).map(|number| author.edit(EditorId([1; 16]), &deploy(1, number % 12)).unwrap()).collect();
        changes[..20].iter().for_each(|change| assert!(reader.apply(change).unwrap()));
        for change in changes[21..].iter().rev() {
            assert!(!reader.apply(change).unwrap());
            assert!(reader.summary.is_some() && reader.has_waiting());
        }
        assert!(reader.apply(&changes[20]).unwrap());
        assert!(reader.summary.is_some() && !reader.has_waiting());
        assert_eq!((&reader.spec, reader.size()), (&author.spec, author.size()));
        assert_eq!(reader, author);
    }

    #[test]
    fn large_changes_are_summarized_by_their_uncompressed_size() {
        let mut document = Document::new(AppId::default());
        for letter in ["a", "b"] {
            let service = ServiceSpec { command: vec![letter.repeat(1 << 20)], ..ServiceSpec::default() };
            let edit = Edit::Spec(AppSpec { services: [("s".into(), service)].into(), single_run: false });
            assert!(document.edit(EditorId([1; 16]), &edit).unwrap().len() < 10_000);
        }
        assert!(document.size() > 2 << 20 && document.summary.is_some());
    }

    #[test]
    fn a_long_history_stays_small_when_loaded_and_keeps_its_earlier_states() {
        let mut peers = [Document::new(AppId::default()), Document::new(AppId::default())];
        let (mut sizes, mut revisions) = (Vec::new(), Vec::new());
        for number in 0..240u8 {
            let at = usize::from(number % 2);
            let change = peers[at].edit(EditorId([number % 2 + 1; 16]), &deploy(1, number % 12)).unwrap();
            assert!(peers[1 - at].apply(&change).unwrap());
            assert!(usize::from(number) < CHANGES_PER_SUMMARY || peers.iter().all(|peer| peer.summary.is_some()));
            sizes.push(peers[0].open.as_ref().map_or(0, |doc| doc.stats().num_ops));
            revisions.push(peers[0].revisions["s0"]);
        }
        assert_eq!(sizes[239], sizes[23]);
        assert_eq!(peers[0].revision_before("s0", revisions[239]), Some(revisions[238]));

        peers[1].close();
        let removal = peers[1].edit(EditorId([2; 16]), &Edit::Delete).unwrap();
        assert!(!peers[1].is_open(), "a closed summary continues the real history");
        assert!(peers[0].apply(&removal).unwrap() && !peers[0].has_waiting());
    }
}
