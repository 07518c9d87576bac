//! Reads the earlier specifications of a [`Document`] from its changes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use automerge::{Automerge, Change, ChangeHash};

use super::{Document, EARLIER_MAX, NOTES, ids_of, notes_only, read_at, spec_of};
use crate::base::order::OrderBy;
use crate::model::{AppSpec, ServiceSpec};

impl Document {
    /// The specification right after this change, as its author saw it. `None` if the change is not part of this
    /// document.
    pub fn spec_at(&mut self, change: &[u8]) -> Option<AppSpec> {
        if !self.changes.iter().any(|held| **held == *change) {
            return None;
        }
        let hash = Change::from_bytes(change.to_vec()).ok()?.hash();
        let doc = self.take_open();
        let then = doc.fork_at(&[hash]).ok();
        self.open = Some(Box::new(doc));
        spec_of(&then?)
    }

    /// The specifications before and after a change, as its author saw them. The first change has none before it.
    #[doc(hidden)]
    pub fn specs_around(&self, change: &[u8]) -> Option<(Option<AppSpec>, AppSpec)> {
        let change = Change::from_bytes(change.to_vec()).ok()?;
        let (doc, _) = self.opened(self.changes.iter().filter_map(|bytes| Change::from_bytes(bytes.to_vec()).ok()));
        let at = |heads: &[ChangeHash]| spec_of(&doc.fork_at(heads).ok()?);
        Some((at(change.deps()).filter(|spec| !spec.services.is_empty()), at(&[change.hash()])?))
    }

    /// The specification after each of these changes, as its author saw it. The history is replayed once.
    #[doc(hidden)]
    pub fn specs_after(&self, changes: &[&[u8]]) -> Vec<Option<AppSpec>> {
        if changes.is_empty() {
            return Vec::new();
        }
        let (doc, _) = self.opened(self.changes.iter().filter_map(|bytes| Change::from_bytes(bytes.to_vec()).ok()));
        changes.iter().map(|change| read_at(&doc, &[Change::from_bytes(change.to_vec()).ok()?.hash()])).collect()
    }

    /// The specification of a service at this revision, searching recent changes only.
    pub fn service_at(&mut self, service: &str, revision: u64) -> Option<ServiceSpec> {
        self.earlier(service, |then| then.revision() == revision)
    }

    /// The latest revision of a service that differs from `revision`, searching recent changes only.
    pub fn revision_before(&mut self, service: &str, revision: u64) -> Option<u64> {
        self.earlier(service, |then| then.revision() != revision).map(|then| then.revision())
    }

    /// Gives each service of an earlier specification the restart counter that its version had last. The tasks that
    /// still run this version then have the restored revision.
    #[doc(hidden)]
    pub fn keep_restarts(&mut self, spec: &mut AppSpec) {
        let mut open: Vec<(&String, &mut ServiceSpec)> = spec.services.iter_mut().collect();
        take_restarts(&mut open, &self.spec);

        let doc = self.take_open();
        for then in self.states(&doc) {
            if open.is_empty() {
                break;
            }
            take_restarts(&mut open, &then);
        }
        self.open = Some(Box::new(doc));
    }

    fn earlier(&mut self, service: &str, is_meant: impl Fn(&ServiceSpec) -> bool) -> Option<ServiceSpec> {
        let doc = self.take_open();
        let found = self.states(&doc).find_map(|mut then| then.services.remove(service).filter(&is_meant));
        self.open = Some(Box::new(doc));
        found
    }

    /// The specifications before and after each change to the services, newest first. The order is the same on all
    /// peers.
    pub(super) fn states(&self, doc: &Automerge) -> impl Iterator<Item = AppSpec> {
        self.heads(doc).filter_map(move |heads| read_at(doc, &heads))
    }

    pub(super) fn heads(&self, doc: &Automerge) -> impl Iterator<Item = Vec<ChangeHash>> + use<> {
        let notes = ids_of(doc, &NOTES);
        let changes = self.changes.iter().filter_map(|bytes| Change::from_bytes(bytes.to_vec()).ok());
        let mut changes: Vec<Change> = changes.collect();
        changes.order_by_cached_key(|change| Reverse((change.start_op(), change.hash())));
        // Skip the stewards' notes, which are numerous and change no service.
        let changes = changes.into_iter().filter(move |change| !notes_only(change, &notes));
        // The merge of concurrent changes appears only as the state before the next change, so include the dependencies
        // too.
        let heads = changes.flat_map(|change| [vec![change.hash()], change.deps().to_vec()]);
        let mut seen = BTreeSet::new();
        heads.filter(move |heads| seen.insert(heads.clone())).take(EARLIER_MAX)
    }
}

/// Copies the restart counters of the services that have the same version in `then`, and removes those from `open`.
fn take_restarts(open: &mut Vec<(&String, &mut ServiceSpec)>, then: &AppSpec) {
    open.retain_mut(|(name, service)| {
        let same = then.services.get(name.as_str()).filter(|same| same.version() == service.version());
        if let Some(same) = same {
            service.restarts = same.restarts;
        }
        same.is_none()
    });
}
