//! Applies the records of frameworks: the segments of their journals, the receipts, and the bundles of their claims.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::State;
use crate::base::codec::decode;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::Brain;
use crate::effect::BadInput;
use crate::framework::{Confirmed, Journal, Segment, Table, parse_key};
use crate::ledger::Document;
use crate::ledger::bundle::decode_bundle;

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
    fn derive_document(&mut self, app: &AppId) -> bool {
        if self.frameworks.journals.get(app).is_some_and(|journal| journal.streams().is_empty()) {
            self.frameworks.journals.remove(app);
        }
        let Some(table) = self.table(app) else {
            self.documents.remove(app);
            return self.frameworks.documents.remove(app).is_some();
        };
        let version = (table.header().stream, table.header().version);
        if self.frameworks.documents.get(app) == Some(&version) {
            return false;
        }
        let document = Document::of_framework(app.clone(), table.app_spec(), !table.is_open());
        self.documents.insert(app.clone(), Arc::new(document));
        self.frameworks.documents.insert(app.clone(), version);
        true
    }
}

impl Brain {
    pub(super) fn read_segment(&mut self, owner: PeerId, key: &str, value: Option<&[u8]>) {
        let (Some((app, index)), Ok(segment)) = (parse_key(key), value.map(decode::<Segment>).transpose()) else {
            return self.cx.report(Some(owner), BadInput::Unreadable);
        };
        self.state.journal_mut(&app).take(self.cx.now().ms, owner, index, segment);
        self.table_changed(&app);
        self.frameworks.journal_changed(app);
    }

    pub(super) fn read_receipt(&mut self, owner: PeerId, key: &str, value: Option<&[u8]>) {
        let (Some((app, stream)), Ok(position)) = (parse_key(key), value.map(decode::<Confirmed>).transpose()) else {
            return self.cx.report(Some(owner), BadInput::Unreadable);
        };
        let receipts = self.state.frameworks.receipts.entry(app.clone()).or_default();
        match position {
            Some(position) => receipts.insert((stream, owner), position),
            None => receipts.remove(&(stream, owner)),
        };
        if receipts.is_empty() {
            self.state.frameworks.receipts.remove(&app);
        }
        self.frameworks.journal_changed(app);
    }

    /// Updates what is derived from a framework's table.
    pub(in crate::brain) fn table_changed(&mut self, app: &AppId) {
        if self.state.derive_document(app) {
            self.dirty.mark_specs();
        }
        self.dirty.mark_app(app.clone());
    }

    pub(super) fn read_bundle(&mut self, owner: PeerId, key: &str, value: Option<&[u8]>) {
        let (Ok(index), Some(claims)) = (key.parse(), decode_bundle(value.unwrap_or_default())) else {
            return self.cx.report(Some(owner), BadInput::Unreadable);
        };
        let ids: Vec<ClaimId> = claims.iter().map(|claim| claim.id).collect();
        let before = match ids.is_empty() {
            true => self.state.frameworks.bundles.remove(&(owner, index)),
            false => self.state.frameworks.bundles.insert((owner, index), ids.clone()),
        };
        for id in before.into_iter().flatten().filter(|id| !ids.contains(id)) {
            self.apply_claim(owner, id, None, None);
        }
        for claim in claims {
            if self.state.index.claim_of(&owner, &claim.id).is_none_or(|held| **held != claim) {
                self.apply_claim(owner, claim.id, Some(Arc::new(claim)), None);
            }
        }
    }
}
