//! Changes the documents, and limits the memory that they take.
//!
//! Only the most recently used documents stay open. Single runs with equal specs share one decoded copy.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::State;
use super::apply::app_of_change;
use crate::base::ids::AppId;
use crate::ledger::change::change_id;
use crate::ledger::document::{DocumentError, EditorId, Emptied};
use crate::ledger::record::{Edition, Kind, Stored};
use crate::ledger::{ChangeValue, Document, Edit};
use crate::model::AppSpec;
use crate::model::auto_resources::AppliedSize;

/// How many documents stay open in memory.
const OPEN_DOCUMENTS_MAX: usize = 64;
/// How many distinct specs of single runs are remembered for sharing.
const RECENT_SPECS_MAX: usize = 32;

/// A spec and the revisions of its services.
type DecodedSpec = (Arc<AppSpec>, Arc<BTreeMap<String, u64>>);

/// The specs of the latest single runs, newest first.
#[derive(Debug, Default)]
pub(super) struct RecentSpecs(VecDeque<DecodedSpec>);

impl RecentSpecs {
    /// Replaces a document's spec with an equal one that other documents hold.
    fn share(&mut self, document: &mut Document) {
        let known = self.0.iter().position(|(spec, _)| *spec == document.spec).and_then(|at| self.0.remove(at));
        if let Some(known) = known {
            (document.spec, document.revisions) = known;
        }
        self.0.push_front((document.spec.clone(), document.revisions.clone()));
        self.0.truncate(RECENT_SPECS_MAX);
    }
}

impl State {
    /// Returns a document that the caller is about to open. Creates it if necessary.
    pub(super) fn document(&mut self, app: &AppId) -> &mut Document {
        self.mark_open(app);
        Arc::make_mut(self.documents.entry(app, || Arc::new(Document::new(app.clone()))))
    }

    /// Records the use of an open document. Closes the least recently used one if too many are open.
    fn mark_open(&mut self, app: &AppId) {
        self.open.retain(|open| open != app);
        self.open.push_back(app.clone());
        if self.open.len() > OPEN_DOCUMENTS_MAX
            && let Some(oldest) = self.open.pop_front()
            && let Some(document) = self.documents.get_mut(&oldest)
        {
            Arc::make_mut(document).close();
        }
    }

    /// Modifies a document, and creates it if necessary. A document that stays closed displaces no open one.
    fn modify<T>(&mut self, app: &AppId, modify: impl FnOnce(&mut Document) -> T) -> T {
        let document = Arc::make_mut(self.documents.entry(app, || Arc::new(Document::new(app.clone()))));
        let is_new_run = app.is_drawn() && document.is_empty();
        let result = modify(document);
        if is_new_run {
            self.recent_specs.share(document);
        }
        if app.is_drawn() {
            document.compact();
        }
        if document.is_open() {
            self.mark_open(app);
        }
        self.index_document(app);
        result
    }

    /// Edits a document. Returns the change, or `None` if the edit changes nothing.
    pub(in crate::brain) fn edit_document(&mut self, app: &AppId, editor: EditorId, edit: &Edit) -> Option<Vec<u8>> {
        self.modify(app, |document| document.edit(editor, edit))
    }

    /// See [`Document::edit_with_orders`].
    pub(in crate::brain) fn edit_with_orders(
        &mut self,
        app: &AppId,
        editor: EditorId,
        edit: &Edit,
        orders: &[(String, crate::model::RolloutRequest)],
        note: Option<&Edit>,
    ) -> Option<Vec<u8>> {
        self.modify(app, |document| document.edit_with_orders(editor, edit, orders, note))
    }

    /// See [`Document::resize_tasks`].
    pub(in crate::brain) fn resize_tasks(
        &mut self,
        app: &AppId,
        editor: EditorId,
        service: &str,
        applied: &AppliedSize,
    ) -> Option<Vec<u8>> {
        self.modify(app, |document| document.resize_tasks(editor, service, applied))
    }

    /// Reads the results in the record `value` of a change that this peer has just made.
    pub(in crate::brain) fn read_own_results(&mut self, change: &ChangeValue, id: &str, value: &[u8]) {
        if let Some(document) = self.documents.get_mut(&change.app) {
            Arc::make_mut(document).read_results(id, &change.bytes, value);
        }
    }

    /// See [`Document::emptied_services`].
    pub(in crate::brain) fn emptied_services(&mut self, app: &AppId) -> Vec<Emptied> {
        self.modify(app, Document::emptied_services)
    }

    /// Applies a change to a document. Among brains in one process that share the document, only the first computes the
    /// result.
    pub(super) fn change_document(
        &mut self,
        change: &ChangeValue,
        stored: Option<&Stored>,
    ) -> Result<bool, DocumentError> {
        let apply = |document: &mut Document| {
            let moved = document.apply(&change.bytes)?;
            stored.iter().for_each(|stored| document.refer_to(&stored.record));
            if let Some(record) = stored.map(|stored| &stored.record)
                && let Some(value) = record.value.as_deref()
            {
                document.read_results(change_id(&record.key), &change.bytes, value);
            }
            Ok(moved)
        };
        let Some(stored) = stored.filter(|_| self.shared) else { return self.modify(&change.app, apply) };
        let before = self.documents.get(&change.app).cloned();
        let same = |edition: &&Edition| edition.before.as_ref().map(Arc::as_ptr) == before.as_ref().map(Arc::as_ptr);
        if let Some(edition) = stored.edition.known().filter(same) {
            self.open.retain(|open| *open != change.app);
            self.documents.insert(change.app.clone(), edition.after.clone());
            self.index_document(&change.app);
            return Ok(true);
        }
        let moved = self.modify(&change.app, apply)?;
        if moved && stored.edition.known().is_none() {
            self.open.retain(|open| *open != change.app);
            let document = self.documents.entry(&change.app, || Arc::new(Document::new(change.app.clone())));
            Arc::make_mut(document).close();
            let after = document.clone();
            stored.edition.get(|| Edition { before, after });
        }
        Ok(moved)
    }

    /// Lets the documents drop their copies of this peer's changes, which are now in the ledger.
    pub(super) fn refer_to_own(&mut self, stored: &[Arc<Stored>]) {
        for record in stored.iter().map(|one| &one.record).filter(|record| record.key.kind == Kind::CHANGE) {
            let app = record.value.as_deref().and_then(app_of_change);
            // Copying a document that other brains in this process share would save nothing.
            let document = app.and_then(|app| Arc::get_mut(self.documents.get_mut(&app)?));
            document.into_iter().for_each(|document| document.refer_to(record));
        }
    }

    /// Closes all documents. Each is reopened on its next use.
    pub(in crate::brain) fn close_documents(&mut self) {
        for app in std::mem::take(&mut self.open) {
            self.documents.get_mut(&app).map(Arc::make_mut).into_iter().for_each(Document::close);
        }
    }
}
