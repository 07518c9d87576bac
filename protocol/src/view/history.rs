//! The change history of an app. Its change records are kept until the app has been removed for 30 days.

use std::sync::Arc;

use crate::api::{History, RevisionRow, TypedHistory, TypedRevision};
use crate::base::ids::AppId;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::edits;
use crate::ledger::Document;
use crate::ledger::change::{ClassifiedChange, change_id, origin};
use crate::ledger::results::Fields;
use crate::model::AppSpec;
use crate::model::change::{ChangeClass, ChangeKind};
use crate::view::View;

/// The number of recent autoscaling and resizing steps in a history without `all`.
const AUTOSCALE_STEPS_MAX: usize = 20;

/// One change to an app, with the document that it belongs to. Another thread can read it.
pub struct StoredRevision {
    document: Arc<Document>,
    change: Vec<u8>,
}

impl StoredRevision {
    /// The specifications before and after the change. It replays the whole document, which is slow for a long history.
    pub fn specs(&self) -> Option<(Option<AppSpec>, AppSpec)> {
        self.document.specs_around(&self.change)
    }
}

impl View<'_> {
    /// The change with this full ID, in any generation of an app.
    pub fn stored_revision(&self, name: &str, revision: &str) -> Option<StoredRevision> {
        let id = |generation| AppId { namespace: self.namespace.into(), name: name.into(), generation };
        let generations = self.brain.documents().range(id(0)..=id(u32::MAX));
        let mut generations =
            generations.filter(|(app, _)| !app.is_framework() && !edits::is_inherited(&self.brain.env, app));
        generations.find_map(|(app, document)| {
            let (owner, key) = self.brain.index().changes_of(app).find(|(_, key)| change_id(key) == revision)?;
            let stored = ClassifiedChange::decode(self.brain.state().record(owner, key)?.value.as_deref()?)?;
            Some(StoredRevision { document: Arc::clone(document), change: stored.value.bytes.to_vec() })
        })
    }

    /// The changes to an app, oldest first. `all` adds the steward's bookkeeping and earlier generations. `None` if the
    /// app never existed.
    pub fn history(&self, name: &str, all: bool) -> Option<History> {
        self.typed_history(name, all).map(History::from)
    }

    /// Like [`View::history`], and also classifies each revision.
    pub fn typed_history(&self, name: &str, all: bool) -> Option<TypedHistory> {
        let id = |generation| AppId { namespace: self.namespace.into(), name: name.into(), generation };
        let generations = self.brain.documents().range(id(0)..=id(u32::MAX));
        let generations =
            generations.filter(|(app, _)| !app.is_framework() && !edits::is_inherited(&self.brain.env, app));
        // Among removed apps, a deployed app is preferred to single runs, whose generations are random.
        let gone = || generations.clone().map(|(app, _)| app).max_by_key(|app| (!app.is_drawn(), app.generation));
        let last = self.brain.state().app_named(self.namespace, name).or_else(gone)?;
        let document = self.brain.documents().get(last)?;
        let (mut rows, mut is_lost) = (Vec::new(), false);
        for (app, changed) in generations.filter(|(app, _)| all || *app == last) {
            for (owner, key) in self.brain.index().changes_of(app) {
                let Some(record) = self.brain.state().record(owner, key) else { continue };
                let Some(stored) = record.value.as_deref().and_then(ClassifiedChange::decode) else { continue };
                let ClassifiedChange { value: change, class: ChangeClass { kind, by_steward } } = stored;
                // Losing a steward's own change is not a conflict.
                is_lost |= !by_steward && document.lost.contains(&change.bytes[..]);
                if by_steward && !all && kind != ChangeKind::ServiceRollback && !is_step(kind) {
                    continue;
                }
                // A result appears with the change that it belongs to.
                let is_note = |value: &[u8]| Fields::of(value).results.is_some();
                if by_steward && record.value.as_deref().is_some_and(is_note) {
                    continue;
                }
                let result = self.listed_result(changed, change_id(key));
                let row = RevisionRow {
                    revision: change_id(key).to_string(),
                    at: rfc3339(record.stamp),
                    author: change.author,
                    machine: record.value.as_deref().and_then(origin).unwrap_or_else(|| self.name_of(owner)),
                    summary: change.summary,
                    generation: app.generation,
                };
                rows.push((
                    app.generation,
                    Document::place(&change.bytes),
                    record.stamp,
                    build!(TypedRevision { row, kind, by_steward, result }),
                ));
            }
        }
        rows.order_by(|one, other| {
            (one.0, one.1, one.2, &one.3.row.revision).cmp(&(other.0, other.1, other.2, &other.3.row.revision))
        });
        if !all {
            let mut left = rows.iter().filter(|(.., revision)| is_step(revision.kind)).count();
            rows.retain(|(.., revision)| {
                left -= usize::from(is_step(revision.kind));
                !is_step(revision.kind) || left < AUTOSCALE_STEPS_MAX
            });
        }
        let mut conflicts = document.conflicts.clone();
        let said = || "the app was removed and changed concurrently".to_string();
        conflicts.extend(is_lost.then(said));
        Some(build!(TypedHistory {
            app: name.into(),
            generation: last.generation,
            revisions: rows.into_iter().map(|(_, _, _, row)| row).collect(),
            conflicts,
        }))
    }
}

/// Whether a change is one of a steward's many adjustments of a service.
fn is_step(kind: ChangeKind) -> bool {
    matches!(kind, ChangeKind::Autoscale | ChangeKind::Resize)
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use crate::model::app::STEWARD;
