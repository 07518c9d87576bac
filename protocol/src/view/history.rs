//! The change history of an app. Its change records are kept until the app has been removed for 30 days.

use crate::api::{History, RevisionRow};
use crate::base::codec::decode;
use crate::base::ids::AppId;
use crate::base::time::rfc3339;
use crate::ledger::Document;
use crate::ledger::document::ChangeValue;
use crate::model::app::{NAMESPACE, rolled_back};
use crate::view::View;

/// Of all that stewards write this alone changes what an app is.
fn is_rollback(change: &ChangeValue) -> bool {
    change.summary.split(' ').nth(1).is_some_and(|service| change.summary == rolled_back(service))
}

impl View<'_> {
    /// The changes to an app, oldest first. `all` adds the steward's bookkeeping and earlier generations. `None` if the
    /// app never existed.
    pub fn history(&self, name: &str, all: bool) -> Option<History> {
        let id = |generation| AppId { namespace: NAMESPACE.into(), name: name.into(), generation };
        let generations = self.brain.documents().range(id(0)..=id(u32::MAX));
        // Among removed apps, a deployed app is preferred to single runs, whose generations are random.
        let gone = || generations.clone().map(|(app, _)| app).max_by_key(|app| (!app.is_drawn(), app.generation));
        let last = self.brain.state().app_named(name).or_else(gone)?;
        let document = self.brain.documents().get(last)?;
        let (mut rows, mut is_lost) = (Vec::new(), false);
        for (app, _) in generations.filter(|(app, _)| all || *app == last) {
            for (owner, key) in self.brain.index().changes_of(app) {
                let Some(record) = self.brain.ledger().get(owner, key).map(|stored| &stored.record) else { continue };
                let value = record.value.as_ref();
                let Some(change) = value.and_then(|value| decode::<ChangeValue>(value).ok()) else { continue };
                // Losing a steward's own change is not a conflict.
                is_lost |= change.author != STEWARD && document.lost.contains(&change.bytes[..]);
                if change.author == STEWARD && !all && !is_rollback(&change) {
                    continue;
                }
                let row = RevisionRow {
                    revision: key.id.to_string(),
                    at: rfc3339(record.stamp),
                    author: change.author,
                    machine: self.brain.state().machine_name(owner),
                    summary: change.summary,
                    generation: app.generation,
                };
                rows.push((app.generation, Document::place(&change.bytes), record.stamp, row));
            }
        }
        rows.sort_by(|one, other| {
            (one.0, one.1, one.2, &one.3.revision).cmp(&(other.0, other.1, other.2, &other.3.revision))
        });
        let mut conflicts = document.conflicts.clone();
        let said = || "the app was removed and changed concurrently".to_string();
        conflicts.extend(is_lost.then(said));
        Some(History {
            app: name.into(),
            generation: last.generation,
            revisions: rows.into_iter().map(|(_, _, _, row)| row).collect(),
            conflicts,
        })
    }
}

// Names of release 0.1.0.
#[doc(hidden)]
pub use crate::model::app::STEWARD;
