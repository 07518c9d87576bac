//! The replicated state: the ledger, the index built from its records, and each app's document.
//!
//! Other components read this state through [`State::ledger`], [`State::index`] and [`State::documents`], and change it
//! only through the methods here.
//!
//! - `ageing`: raises the ranks of pending services as they wait.
//! - `apply`: decodes each kind of record, updates the index and the documents, and returns what changed.
//! - `certificates`: applies the records about the certificates of routes.
//! - `claims`: applies claims.
//! - `confined`: the single runs that are held outside the ledger.
//! - `declared`: what the deployed apps say about a named volume.
//! - `cluster_backups`: applies the records of the cluster's scheduled backup.
//! - `documents`: changes the documents, and limits the memory that they take.
//! - `evictions`: applies the records that remove finished single runs.
//! - `settings`: applies the records of settings and reports.
//! - `fitness`: applies the records of the abilities that machines lack.
//! - `floating`: applies the records of floating addresses.
//! - `frameworks`: applies the journals of frameworks and the bundles of their claims.
//! - `invitations`: applies the records about invitations, and derives which admissions are void.
//! - `machine_pools`: applies the records of machine pools.
//! - `app_restores`: tells what the restores of whole apps hold.
//! - `restore`: loads the stored records at startup.
//! - `sleep`: applies the records that say which services sleep.
//! - `summaries`: applies the summaries of services' use, and derives recommendations.
//! - `routes`: indexes the routes, and decides which one gets a host and a path.
//! - `subnets`: finds a subnet for a machine, or explains why there is none.
//! - `uses`: finds the apps that use a volume, a virtual address or a host port.
//! - `volumes`: applies the records about volumes, their sizes and their moves.
//! - `queries`: lookups that several components and the views share.
//! - `applied`: the typed change that a record makes.
//! - `machines`: applies the records that describe, admit and remove machines.

mod ageing;
mod app_restores;
mod applied;
mod apply;
mod certificates;
mod claims;
mod cluster_backups;
mod confined;
mod declared;
mod documents;
mod drains;
mod evictions;
mod fitness;
mod floating;
mod frameworks;
mod holds;
mod invitations;
mod machine_pools;
mod machines;
mod queries;
mod restore;
pub(in crate::brain) mod routes;
mod settings;
mod sleep;
mod subnets;
mod summaries;
mod tokens;
mod uses;
mod volumes;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::base::ids::{AppId, ClaimId, KeyId, PeerId};
use crate::base::table::Table;
use crate::brain::timers::Timers;
use crate::ledger::floor::ProtocolFloor;
use crate::ledger::index::{LedgerIndex, Queued, ReceivedClockReport};
use crate::ledger::record::{Frame, RecordKey, Stored};
use crate::ledger::replica::MergeResult;
use crate::ledger::store_op::StoreOp;
use crate::ledger::sync::Records;
use crate::ledger::{Document, Ledger, Responder};
use crate::model::constraint::Constraint;
use crate::model::{AppSpec, Health, ServiceSpec};
use crate::placement::mix::Mix;
use crate::placement::scarcity::Scarcity;
pub(super) use ageing::aged;
pub(super) use applied::{Applied, ClaimChange};
pub(super) use apply::{SETTLE_MS, Value, app_of_change};
pub(super) use confined::{ConfinedRun, Stage};
pub(super) use machines::preserves_admissions;
pub(super) use restore::in_order_of_dependency;
pub(super) use subnets::OVERFLOW_FEATURE;

/// This peer's copy of the replicated state.
#[derive(Debug, Default)]
pub(crate) struct State {
    ledger: Ledger,
    index: LedgerIndex,
    documents: Table<AppId, Arc<Document>>,
    frameworks: frameworks::Frameworks,
    confined: confined::ConfinedRuns,
    routes: Arc<routes::RouteIndex>,
    uses: Arc<uses::UseIndex>,
    /// Since when the successors of drained tasks have been ready, in monotonic ms. A claim has only its start time.
    ready_successors: BTreeMap<ClaimId, u64>,
    /// The health of the tasks that a drain has stopped while they were not ready. An ended claim has no health.
    unready_at_stop: BTreeMap<ClaimId, Health>,
    /// When the ranks of each app with pending services are derived next.
    rises: Timers,
    /// The highest protocol floor of any owner.
    floor: Option<ProtocolFloor>,
    /// Documents that are open in memory, least recently used first.
    open: VecDeque<AppId>,
    recent_specs: documents::RecentSpecs,
    /// The records being applied came by anti-entropy, so related records may still be in transit.
    syncing: bool,
    /// Other brains in this process hold the same records, and data derived from those is shared.
    shared: bool,
}

impl State {
    pub(super) fn new() -> Self {
        Self { index: LedgerIndex::new(), documents: Table::with_packed_keys(AppId::packed), ..Self::default() }
    }

    pub(super) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub(super) fn index(&self) -> &LedgerIndex {
        &self.index
    }

    pub(super) fn documents(&self) -> &Table<AppId, Arc<Document>> {
        &self.documents
    }

    /// Whether the records being applied came by anti-entropy.
    pub(super) fn is_syncing(&self) -> bool {
        self.syncing
    }

    /// Marks the records applied until [`State::end_sync`] as received by anti-entropy.
    pub(super) fn begin_sync(&mut self) {
        self.syncing = true;
    }

    pub(super) fn end_sync(&mut self) {
        self.syncing = false;
    }

    /// Restores the last sequence number that this peer used.
    pub(super) fn restore_own(&mut self, me: PeerId, last: u64) {
        self.ledger.restore_own(me, last);
    }

    /// Adds this peer's durable records to the ledger. Returns the changes that they garbage-collect.
    pub(super) fn insert_own(&mut self, stored: &[Arc<Stored>]) -> Vec<Arc<Stored>> {
        self.refer_to_own(stored);
        self.ledger.take_own(stored)
    }

    /// Adds a pushed frame to the ledger.
    pub(super) fn insert_frame(&mut self, frame: &Frame) -> MergeResult {
        self.ledger.take_frame(frame)
    }

    /// Adds an anti-entropy response to the ledger.
    pub(super) fn insert_records(&mut self, records: &Records, sender: Responder) -> MergeResult {
        self.ledger.take_records(records, sender)
    }

    /// Adds a record that arrived outside a frame to the ledger.
    pub(super) fn insert_single(&mut self, stored: &Arc<Stored>) -> MergeResult {
        self.ledger.take_alone(stored)
    }

    /// Marks an owner's records as complete through `seq` despite a gap. Only an injected bug calls this.
    pub(super) fn skip_gap(&mut self, owner: PeerId, seq: u64) {
        self.ledger.restore_owner(owner, seq, 0);
    }

    /// Drops an expired tombstone. Returns the matching store operations.
    pub(super) fn purge_tombstone(&mut self, owner: &PeerId, key: &RecordKey, seq: u64) -> Vec<StoreOp> {
        self.ledger.forget(owner, key, seq)
    }

    /// Records a peer's latest clock report. Returns the previous one.
    pub(super) fn record_clock_report(
        &mut self,
        owner: PeerId,
        vitals: ReceivedClockReport,
    ) -> Option<ReceivedClockReport> {
        self.index.vitals.insert(owner, vitals)
    }

    /// Adds a change record to an app's history. Returns `false` if it was there already.
    pub(super) fn record_change(&mut self, app: &AppId, owner: PeerId, key: RecordKey) -> bool {
        self.index.add_change(app, owner, key)
    }

    /// Removes a change record from an app's history.
    pub(super) fn remove_change(&mut self, app: &AppId, owner: PeerId, key: &RecordKey) {
        self.index.no_change(app, owner, key);
    }

    /// Removes one owner's version of a secret from the index.
    pub(super) fn remove_secret(&mut self, owner: PeerId, name: &str) {
        self.index.secrets.take(owner, name, None);
    }

    /// Removes one owner's sealed copies of a key from the index.
    pub(super) fn remove_seal(&mut self, owner: PeerId, key: KeyId) {
        self.index.secrets.seal(owner, key, None);
    }

    /// Returns the typical needs of the cluster's tasks, and recomputes them first if they are out of date.
    pub(super) fn refresh_mix(&mut self) -> Arc<Mix> {
        self.index.mix_with(|app, service| constraints_of(&self.documents, app, service))
    }

    /// Computes the current prices of the GPUs that constrained tasks compete for.
    pub(crate) fn scarcity(&self) -> Scarcity {
        self.index.scarcity(|app, service| constraints_of(&self.documents, app, service))
    }

    /// Takes the pending services of unreachable stewards out of the queue.
    pub(super) fn park_pending(&mut self, pending: Vec<Queued>) {
        self.index.pass_over(pending);
    }

    /// Requeues the parked services of stewards that are reachable again, if the membership epoch has changed.
    pub(super) fn requeue_parked(&mut self, epoch: u64, is_reachable: impl Fn(&PeerId) -> bool) {
        self.index.look_again(epoch, is_reachable);
    }

    /// Opens an app's document and returns the spec as it was after `change`.
    pub(super) fn spec_at(&mut self, app: &AppId, change: &[u8]) -> Option<AppSpec> {
        self.document(app).spec_at(change)
    }

    /// Opens an app's document and returns a service as it was at `revision`.
    pub(super) fn service_at(&mut self, app: &AppId, service: &str, revision: u64) -> Option<ServiceSpec> {
        // A framework's document has no history.
        if app.is_framework() {
            return None;
        }
        self.document(app).service_at(service, revision)
    }

    /// Opens an app's document and returns the revision of a service that preceded `revision`.
    pub(super) fn revision_before(&mut self, app: &AppId, service: &str, revision: u64) -> Option<u64> {
        self.document(app).revision_before(service, revision)
    }

    /// Opens an app's document. See [`Document::keep_restarts`].
    pub(super) fn keep_restarts(&mut self, app: &AppId, spec: &mut AppSpec) {
        self.document(app).keep_restarts(spec);
    }

    /// Replaces an app's document with a stub that says only that the app was deleted.
    pub(super) fn truncate_document(&mut self, app: &AppId) {
        self.open.retain(|open| open != app);
        self.documents.insert(app.clone(), Arc::new(Document::remains(app.clone())));
        self.index_document(app);
    }

    /// Removes an app's document.
    pub(super) fn remove_document(&mut self, app: &AppId) {
        self.open.retain(|open| open != app);
        self.documents.remove(app);
        self.index_document(app);
    }

    /// Updates the indexes after a change to an app's document, or its removal.
    fn index_document(&mut self, app: &AppId) {
        self.index_routes(app);
        self.index_uses(app);
    }

    /// Deduplicates memory with the state of another brain in this process.
    pub(super) fn share(&mut self, other: &Self) {
        self.close_documents();
        self.ledger.share(&other.ledger);
        self.index.share(&other.index);
        self.documents.share(&other.documents);
    }

    /// Starts from the state of another brain in this process, and shares its memory.
    pub(super) fn start_from(&mut self, other: &Self) {
        self.shared = true;
        self.ledger = other.ledger.clone();
        self.index = other.index.clone();
        // The other peer's timers are on its own monotonic clock.
        self.rises = Timers::default();
        other.index.queue.iter().for_each(|(_, app, ..)| self.rises.schedule(app, 0));
        self.floor.clone_from(&other.floor);
        self.frameworks = other.frameworks.clone();
        self.routes = other.routes.clone();
        self.uses = other.uses.clone();
        self.documents = other.documents.clone();
        self.close_documents();
        if self.index.vitals.is_empty() {
            // The clock reports of all machines are about to arrive.
            self.index.vitals = Table::like(&self.index.machines);
        }
    }
}

/// The constraints of a service's current revision. Empty if the service is unknown.
fn constraints_of<'a>(documents: &'a Table<AppId, Arc<Document>>, app: &AppId, service: &str) -> &'a [Constraint] {
    let service = documents.get(app).and_then(|document| document.spec.services.get(service));
    service.map_or(&[], |service| &service.constraints)
}

#[cfg(test)]
impl State {
    pub(super) fn ledger_mut(&mut self) -> &mut Ledger {
        &mut self.ledger
    }

    pub(super) fn index_mut(&mut self) -> &mut LedgerIndex {
        &mut self.index
    }

    pub(super) fn documents_mut(&mut self) -> &mut Table<AppId, Arc<Document>> {
        &mut self.documents
    }

    pub(super) fn insert_document(&mut self, document: Document) {
        let app = document.app.clone();
        self.documents.insert(app.clone(), Arc::new(document));
        self.index_document(&app);
    }

    pub(super) fn document_mut(&mut self, app: &AppId) -> &mut Document {
        self.document(app)
    }
}
