//! Updates the decoded fields of a [`Document`] from its loaded Automerge document.

use std::collections::BTreeMap;
use std::sync::Arc;

use automerge::{
    Automerge, ChangeHash, ObjType, Patch, PatchAction, PatchLog, Prop, ROOT, ReadDoc, ScalarValue, Value, ValueRef,
};

use super::{Document, NOTES, Outcomes, UNSOUND, add_batch, conflicts, sizes, spec_of};
use crate::model::{AppSpec, RequestedRun, ServiceSpec};

impl Document {
    /// Updates the decoded fields from the patches since `before`. Comparing two states instead would get slower as the
    /// history grows.
    pub(super) fn read(&mut self, doc: &Automerge, before: &[ChangeHash], log: &mut PatchLog) {
        let (mut spec_moved, mut notes_moved) = (false, false);
        for patch in doc.make_patches(log) {
            match map_of(&patch) {
                Some("deleted") => self.read_deleted(doc),
                Some("cursors") if sizes::is_set_by(&patch) => spec_moved = true,
                // Outcome batches are numerous and write-once, so decode only the new one.
                Some(map) if NOTES.contains(&map) => notes_moved |= !self.read_batch(doc, before, &patch),
                _ => spec_moved = true,
            }
        }
        // While the services are invalid, a change without visible patches can still alter the fallback state.
        if spec_moved || self.is_unsound {
            self.read_spec(doc);
        }
        if notes_moved {
            self.read_notes(doc);
        }
    }

    pub(super) fn read_deleted(&mut self, doc: &Automerge) {
        // Deletion is permanent.
        self.deleted |=
            matches!(doc.get(ROOT, "deleted"), Ok(Some((Value::Scalar(v), _))) if *v == ScalarValue::Boolean(true));
    }

    /// Decodes a new batch of outcomes. Returns `false` if the patch is anything else.
    fn read_batch(&mut self, doc: &Automerge, before: &[ChangeHash], patch: &Patch) -> bool {
        let [(_, Prop::Map(map))] = &patch.path[..] else { return false };
        let PatchAction::PutMap { key, value: (Value::Scalar(value), _), .. } = &patch.action else { return false };
        if map != "outcomes" || !matches!(doc.get_at(&patch.obj, key.as_str(), before), Ok(None)) {
            return false;
        }
        add_batch(self.expand(), key.split_once('/').map_or(key, |(service, _)| service), value.as_str());
        true
    }

    pub(super) fn read_spec(&mut self, doc: &Automerge) {
        let spec = spec_of(doc);
        self.is_unsound = spec.is_none();
        if let Some(spec) = spec.or_else(|| self.states(doc).next()) {
            self.set_spec(spec);
        }
    }

    pub(super) fn set_spec(&mut self, spec: AppSpec) {
        let of = |(name, service): (&String, &ServiceSpec)| (name.clone(), service.revision());
        self.revisions = Arc::new(spec.services.iter().map(of).collect());
        self.note_removals(&spec);
        self.spec = Arc::new(spec);
    }

    pub(super) fn read_conflicts(&mut self, doc: &Automerge) {
        self.conflicts.clear();
        self.conflicts.extend(self.is_unsound.then(|| UNSOUND.to_string()));
        let (paths, messages): (_, Vec<String>) = conflicts::find(doc).into_iter().unzip();
        self.conflict_paths = paths;
        self.conflicts.extend(messages);
        self.lost = conflicts::lost_with_app(doc, &self.changes);
    }

    pub(super) fn read_notes(&mut self, doc: &Automerge) {
        let (mut outcomes, mut cursors) = (Outcomes::new(), BTreeMap::new());
        let (mut runs, mut orders) = (BTreeMap::<_, BTreeMap<String, RequestedRun>>::new(), BTreeMap::new());
        each(doc, "outcomes", |service, _, value| add_batch(&mut outcomes, &service, value.as_str()));
        // Every steward's cursor is valid, so take the maximum.
        each(doc, "cursors", |service, rest, value| {
            if sizes::is_key(rest) {
                return;
            }
            let cursor = cursors.entry(service).or_insert(0u64);
            *cursor = value.as_u64().unwrap_or(0).max(*cursor);
        });
        each(doc, "runs", |service, id, value| {
            if let Some(asked) = value.as_str().and_then(|text| serde_json::from_str(text).ok()) {
                runs.entry(service).or_default().insert(id.to_string(), asked);
            }
        });
        each(doc, "orders", |service, _, value| {
            if let Some(order) = value.as_str().and_then(|text| serde_json::from_str(text).ok()) {
                orders.insert(service, order);
            }
        });
        (*self.expand(), self.cursors, self.runs, self.orders) = (outcomes, cursors, runs, orders);
    }
}

/// The top-level field that a patch affects.
fn map_of(patch: &Patch) -> Option<&str> {
    match (patch.path.first(), &patch.action) {
        (Some((_, Prop::Map(key))), _) | (None, PatchAction::PutMap { key, .. }) => Some(key),
        _ => None,
    }
}

/// Calls `take` for each note in a map, with its service, the rest of its key, and its value.
fn each(doc: &Automerge, map: &str, mut take: impl FnMut(String, &str, &Value<'_>)) {
    let Ok(Some((Value::Object(ObjType::Map), notes))) = doc.get(ROOT, map) else { return };
    for note in doc.map_range(&notes, ..) {
        let (service, rest) = note.key.split_once('/').unwrap_or((&note.key, ""));
        if let ValueRef::Scalar(value) = &note.value {
            take(service.to_string(), rest, &value.into());
        }
    }
}
