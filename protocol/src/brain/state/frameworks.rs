//! Applies the records of frameworks: the segments of their journals, the receipts, and the bundles of their claims.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::State;
use super::applied::{Applied, ClaimChange};
use super::apply::{checked, unreadable};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::context::Context;
use crate::framework::{Confirmed, Journal, Segment, Table, Task, parse_key};
use crate::ledger::Document;
use crate::ledger::bundle::decode_bundle;
use crate::model::Claim;

/// The replicated state of all frameworks.
#[derive(Clone, Debug, Default)]
pub(super) struct Frameworks {
    journals: BTreeMap<AppId, Journal>,
    /// The position in each receipt, by its stream and owner.
    receipts: BTreeMap<AppId, BTreeMap<(u32, PeerId), Confirmed>>,
    /// For each document, the stream and the version of the table that it was derived from.
    documents: BTreeMap<AppId, (u32, u64)>,
    /// The claims in each bundle that is not empty, by its owner and index.
    bundles: BTreeMap<(PeerId, u32), Vec<ClaimId>>,
}

impl State {
    pub(crate) fn journals(&self) -> &BTreeMap<AppId, Journal> {
        &self.frameworks.journals
    }

    /// The table of a framework's head stream.
    pub(crate) fn table(&self, app: &AppId) -> Option<&Table> {
        self.frameworks.journals.get(app)?.head().map(|(_, table)| table)
    }

    /// Opens or creates a journal, for this peer's own records.
    pub(in crate::brain) fn journal_mut(&mut self, app: &AppId) -> &mut Journal {
        if !self.frameworks.journals.contains_key(app) {
            self.frameworks.journals.insert(app.clone(), Journal::default());
        }
        self.frameworks.journals.get_mut(app).expect("the journal was just inserted")
    }

    /// The index and the claims of each bundle of a machine.
    pub(in crate::brain) fn bundles_of(&self, owner: PeerId) -> impl Iterator<Item = (u32, &Vec<ClaimId>)> {
        self.frameworks.bundles.range((owner, 0)..=(owner, u32::MAX)).map(|((_, index), claims)| (*index, claims))
    }

    /// The stream, the owner and the position of each receipt of a framework.
    pub(in crate::brain) fn receipts(&self, app: &AppId) -> impl Iterator<Item = (u32, PeerId, Confirmed)> + use<'_> {
        let all = self.frameworks.receipts.get(app).into_iter().flatten();
        all.map(|((stream, owner), position)| (*stream, *owner, *position))
    }

    /// Derives a framework's document from its table, so that placement, quotas and the network treat it as an app.
    /// Returns whether the document changed.
    pub(in crate::brain) fn derive_document(&mut self, app: &AppId) -> bool {
        if self.frameworks.journals.get(app).is_some_and(|journal| journal.streams().is_empty()) {
            self.frameworks.journals.remove(app);
        }
        let Some(table) = self.table(app) else {
            self.documents.remove(app);
            self.index_uses(app);
            return self.frameworks.documents.remove(app).is_some();
        };
        let version = (table.header().stream, table.header().version);
        if self.frameworks.documents.get(app) == Some(&version) {
            return false;
        }
        let document = Document::of_framework(app.clone(), table.app_spec(), !table.is_open());
        self.documents.insert(app.clone(), Arc::new(document));
        self.index_uses(app);
        self.frameworks.documents.insert(app.clone(), version);
        true
    }

    pub(super) fn read_segment(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let (app, index) = parse_key(key).or_else(|| unreadable(cx, owner))?;
        let segment = checked::<Segment>(cx, owner, value, |_| true)?;
        self.journal_mut(&app).take(cx.now().ms, owner, index, segment);
        Some(Applied::Journal { has_new_spec: self.derive_document(&app), app })
    }

    pub(super) fn read_receipt(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let (app, stream) = parse_key(key).or_else(|| unreadable(cx, owner))?;
        let position = checked::<Confirmed>(cx, owner, value, |_| true)?;
        let receipts = self.frameworks.receipts.entry(app.clone()).or_default();
        match position {
            Some(position) => receipts.insert((stream, owner), position),
            None => receipts.remove(&(stream, owner)),
        };
        if receipts.is_empty() {
            self.frameworks.receipts.remove(&app);
        }
        Some(Applied::Receipt { app })
    }

    pub(super) fn read_bundle(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let (Ok(index), Some(claims)) = (key.parse(), decode_bundle(value.unwrap_or_default())) else {
            return unreadable(cx, owner);
        };
        let ids: Vec<ClaimId> = claims.iter().map(|claim| claim.id).collect();
        let before = match ids.is_empty() {
            true => self.frameworks.bundles.remove(&(owner, index)),
            false => self.frameworks.bundles.insert((owner, index), ids.clone()),
        };
        let dropped = before.into_iter().flatten().filter(|id| !ids.contains(id));
        let mut changes: Vec<ClaimChange> = dropped.map(|id| self.apply_claim(cx, owner, id, None, None)).collect();
        for claim in claims {
            let is_published = self.confined.copies.contains(&(owner, claim.id));
            if is_published || self.index.claim_of(&owner, &claim.id).is_none_or(|held| **held != claim) {
                changes.push(self.apply_claim(cx, owner, claim.id, Some(Arc::new(claim)), None));
            }
        }
        Some(Applied::Bundle(changes))
    }

    /// The claim that a task's award has become.
    pub(crate) fn claim_of_task(&self, app: &AppId, task: &Task) -> Option<&Arc<Claim>> {
        let placement = task.placement.as_ref()?;
        let entries = self.index.slots(app, &task.service)?.get(&task.id)?;
        let own = entries.iter().find(|entry| entry.owner == placement.machine && entry.claim.bid == placement.bid);
        own.map(|entry| &entry.claim)
    }

    /// Whether a peer has written one of a framework's streams.
    pub(in crate::brain) fn has_led(&self, app: &AppId, peer: &PeerId) -> bool {
        self.journals().get(app).is_some_and(|one| one.streams().values().any(|stream| stream.writer == *peer))
    }
}
