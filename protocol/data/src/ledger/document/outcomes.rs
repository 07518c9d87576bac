//! Reads the outcomes of finished tasks, and stores the one outcome of a single run compactly.
//!
//! The maps of [`Document::outcomes`] take more than 2 KB for one entry, and a peer holds thousands of finished runs. The
//! brain therefore *compacts* a document after each change. Code in this crate reads outcomes through the methods here,
//! which `clippy.toml` enforces. A document that another crate has built is never compact.

#![expect(clippy::disallowed_fields, reason = "this module hides the two forms of the outcomes")]

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{Document, Outcomes};
use crate::model::Outcome;

impl Document {
    /// The outcome of one slot.
    #[doc(hidden)]
    pub fn outcome(&self, service: &str, slot: &str) -> Option<&Outcome> {
        let only = self.only_outcome_of(service).filter(|outcome| outcome.slot == slot);
        only.or_else(|| self.outcomes.get(service)?.get(slot))
    }

    /// The outcomes of a service, in the order of their slots.
    #[doc(hidden)]
    pub fn outcomes_of(&self, service: &str) -> impl Iterator<Item = &Outcome> + use<'_> {
        self.only_outcome_of(service)
            .into_iter()
            .chain(self.outcomes.get(service).into_iter().flat_map(BTreeMap::values))
    }

    /// The outcomes of a service, by slot.
    #[doc(hidden)]
    pub fn outcomes_by_slot(&self, service: &str) -> Option<Cow<'_, BTreeMap<String, Outcome>>> {
        match self.only_outcome_of(service) {
            Some(only) => Some(Cow::Owned([(only.slot.clone(), only.clone())].into())),
            None => self.outcomes.get(service).map(Cow::Borrowed),
        }
    }

    /// Whether a steward has recorded outcomes of any service.
    #[doc(hidden)]
    pub fn has_outcomes(&self) -> bool {
        self.only_outcome.is_some() || !self.outcomes.is_empty()
    }

    /// Restores the maps of a compact document, and returns them.
    #[doc(hidden)]
    pub fn expand(&mut self) -> &mut Outcomes {
        if let Some((outcome, service)) = self.only_outcome.take().zip(self.spec.services.keys().next()) {
            self.outcomes.entry(service.clone()).or_default().insert(outcome.slot.clone(), *outcome);
        }
        &mut self.outcomes
    }

    /// Frees the maps if the app has one service with one outcome. Call [`Self::expand`] before the next change.
    #[doc(hidden)]
    pub fn compact(&mut self) {
        let has_one = self.spec.services.len() == 1
            && self.outcomes.keys().eq(self.spec.services.keys())
            && self.outcomes.values().all(|slots| slots.len() == 1);
        if has_one {
            let outcomes = std::mem::take(&mut self.outcomes);
            self.only_outcome = outcomes.into_values().flat_map(BTreeMap::into_values).next().map(Box::new);
        }
    }

    fn only_outcome_of(&self, service: &str) -> Option<&Outcome> {
        self.only_outcome.as_deref().filter(|_| self.spec.services.contains_key(service))
    }
}

/// Merges a batch of a service's outcomes. The highest attempt of each slot wins, regardless of the order of batches.
pub(super) fn add_batch(outcomes: &mut Outcomes, service: &str, batch: Option<&str>) {
    let read = batch.and_then(|text| serde_json::from_str::<Vec<Outcome>>(text).ok());
    let slots = outcomes.entry(service.to_string()).or_default();
    for outcome in read.into_iter().flatten() {
        if slots.get(&outcome.slot).is_none_or(|held| held.order() < outcome.order()) {
            slots.insert(outcome.slot.clone(), outcome);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::AppId;
    use crate::ledger::document::{Edit, EditorId};
    use crate::model::{AppSpec, ServiceSpec};

    fn deploy(services: &[&str]) -> Edit {
        let services = services.iter().map(|name| (name.to_string(), ServiceSpec::default())).collect();
        Edit::Spec(AppSpec { services, single_run: true })
    }

    fn finish(slot: &str, attempt: u32) -> Edit {
        let outcome = serde_json::json!({"slot": slot, "revision": 1, "attempt": attempt, "exit_code": 0});
        let outcomes = [("a".into(), vec![serde_json::from_value(outcome).unwrap()])].into();
        Edit::Outcomes { batch: format!("{slot}-{attempt}"), by: "1".into(), outcomes, cursors: BTreeMap::new() }
    }

    #[test]
    fn a_compact_document_reads_like_a_plain_one() {
        let (mut plain, mut compact) = (Document::new(AppId::default()), Document::new(AppId::default()));
        for (edit, is_compact) in [
            (deploy(&["a"]), false),
            (finish("1", 2), true),
            (finish("1", 1), true),
            (deploy(&["b"]), false),
            (deploy(&["a", "b"]), false),
            (deploy(&["a"]), true),
            (finish("2", 1), false),
        ] {
            compact.apply(&plain.edit(EditorId([1; 16]), &edit).unwrap()).unwrap();
            compact.compact();
            assert_eq!(compact.only_outcome.is_some(), is_compact, "{edit:?}");
            assert_eq!(compact.has_outcomes(), !plain.outcomes.is_empty());
            for service in ["a", "b"] {
                let slots = plain.outcomes.get(service);
                assert_eq!(compact.outcomes_by_slot(service).as_deref(), slots);
                assert!(compact.outcomes_of(service).eq(slots.into_iter().flat_map(BTreeMap::values)));
                for slot in ["1", "2"] {
                    assert_eq!(compact.outcome(service, slot), slots.and_then(|slots| slots.get(slot)));
                }
            }
        }
    }
}
