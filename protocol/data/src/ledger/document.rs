//! Documents: the desired state of each app, as one Automerge CRDT document. No code outside this module uses
//! Automerge.
//!
//! Every peer derives a document's genesis change from the app ID, so concurrent first edits merge instead of
//! overwriting each other. Each later change is replicated as a record of the peer that made it.
//!
//! The submodule `edit` turns an [`Edit`] into operations, `conflicts` reports concurrent edits, `json` converts
//! values to JSON, and `sizes` stores the sizes of autoscaled services. `direct` handles the most frequent changes
//! without loading the document, and `operations` encodes a first specification for it. `decode` updates the decoded
//! fields from a loaded document. `outcomes` and `change_bytes` keep a finished single run small.
//! `removed` remembers the services that were removed last, and `history` reads earlier specifications.
//! `emptied` finds the changes that stopped services. `task_sizes` stores the sizes of tasks under `resources: auto`.
//! `summary` stands in for a long history. Like `direct`, it continues from a `frontier`.
//! `results` keeps the results of the changes.

mod change_bytes;
mod conflicts;
mod decode;
mod direct;
mod edit;
mod emptied;
mod frontier;
mod hashes;
mod history;
mod json;
mod operations;
mod outcomes;
mod removed;
mod results;
mod sizes;
mod summary;
mod task_sizes;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;

use automerge::transaction::{CommitOptions, Transaction};
use automerge::{
    ActorId, Automerge, AutomergeError, Change, ChangeHash, ExpandedChange, ObjType, PatchLog, ROOT, ReadDoc, legacy,
};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use self::change_bytes::ChangeBytes;
use self::direct::Tip;
pub use self::edit::Edit;
use self::edit::write;
#[doc(hidden)]
pub use self::emptied::Emptied;
use self::frontier::Frontier;
use self::hashes::Hashes;
use self::json::{json_of, to_json};
use self::outcomes::add_batch;
use self::summary::{BYTES_PER_SUMMARY, Summary};
use super::record::Record;
use crate::base::ids::{AppId, PeerId};
use crate::model::limits::{REPLICAS_MAX, SERVICES_MAX};
use crate::model::{AppSpec, Outcome, RequestedRun, RolloutCommand, RolloutRequest, ServiceSpec};

/// The value of a `change` record. Its key is the ID that the client chose for the change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeValue {
    pub app: AppId,
    /// The change in Automerge's binary format.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
    /// The API identity that requested the change, or `steward`.
    pub author: String,
    /// A short description for the history.
    pub summary: String,
}

/// The maps next to `services`, called notes. Stewards and users write to them without changing the specification.
const NOTES: [&str; 4] = ["outcomes", "cursors", "runs", "orders"];
/// The maps that the genesis creates, in order.
const GENESIS_MAPS: [&str; 5] = ["services", NOTES[0], NOTES[1], NOTES[2], NOTES[3]];
/// The maximum number of requested runs that are kept per service.
pub const RUNS_MAX: usize = 1_000;
/// The maximum number of earlier states to search.
const EARLIER_MAX: usize = 200;
/// The number of latest changes among which a record's change is searched. An older one keeps its copy.
const RECENT_MAX: usize = 4;
/// The size from which changes are compressed, in bytes. Smaller changes are frequent, and gain too little for the time
/// that it takes.
const DEFLATED_FROM: usize = 1 << 10;

/// The commit message of a change that deletes its document.
const END: &str = "end";

/// The conflict that is reported when the merged services are invalid.
const UNSOUND: &str = "the latest changes, which may be concurrent, are incompatible: an earlier state is in effect";

/// The outcomes of finished tasks, by service and slot.
pub type Outcomes = BTreeMap<String, BTreeMap<String, Outcome>>;

/// The Automerge actor ID of a peer for one process run.
///
/// Automerge numbers each actor's changes and rejects a number that it has already seen. A peer whose disk was restored
/// from a backup reuses numbers. With a fixed actor ID, some peers would accept its changes and others would reject
/// them forever.
#[derive(Clone, Copy, Debug)]
pub struct EditorId([u8; 16]);

impl EditorId {
    /// `start` must differ each time the peer starts.
    pub fn new(peer: &PeerId, start: u64) -> Self {
        let hash = blake3::Hasher::new().update(&peer.0).update(&start.to_le_bytes()).finalize();
        Self(std::array::from_fn(|at| hash.as_bytes()[at]))
    }
}

/// One app's document and its decoded contents.
#[derive(Clone, Debug)]
#[allow(clippy::disallowed_fields, reason = "the derived traits cover every field")]
pub struct Document {
    pub app: AppId,
    /// The services. If the merged state is invalid, this is the latest valid one, which is the same on all peers.
    pub spec: Arc<AppSpec>,
    pub deleted: bool,
    /// The services that recent changes removed, oldest first.
    removed: Vec<(String, Arc<ServiceSpec>)>,
    /// The exports of services that recent changes unmounted, each with its client, oldest first.
    removed_mounts: Vec<(String, crate::model::filesystem::Filesystem)>,
    /// The outcomes of finished tasks, by service and slot: the highest attempt of the newest revision seen.
    pub outcomes: Outcomes,
    /// Replaces `outcomes` while the document is compact.
    only_outcome: Option<Box<Outcome>>,
    /// By service, the time up to which every scheduled run is settled, in ms since the Unix epoch.
    pub cursors: BTreeMap<String, u64>,
    /// The runs that users requested, by service.
    pub runs: BTreeMap<String, BTreeMap<String, RequestedRun>>,
    /// The latest rollout command, by service.
    pub orders: BTreeMap<String, RolloutRequest>,
    /// The [`ServiceSpec::revision`] of each service.
    pub revisions: Arc<BTreeMap<String, u64>>,
    /// Unresolved conflicts between concurrent edits, one sentence each. All peers choose the same winner, and these
    /// messages expose the values that lost.
    pub conflicts: Vec<String>,
    /// The locations of the conflicts in the services, for code that acts on them.
    conflict_paths: Vec<conflicts::Conflict>,
    /// Changes that were concurrent with the removal of the app, and were lost with it.
    pub lost: BTreeSet<Arc<[u8]>>,
    /// Whether the services are invalid, for example because concurrent changes are incompatible.
    is_unsound: bool,
    /// The applied changes, in order. Together with the genesis they make up the document.
    changes: Vec<ChangeBytes>,
    /// The uncompressed size of the applied changes, in bytes.
    size: u32,
    /// That size when a summary was last due.
    summarized_size: u32,
    /// Changes that wait for a dependency: their dependencies, and their bytes as received.
    waiting: Vec<(Vec<ChangeHash>, Arc<[u8]>)>,
    /// The hashes of the applied and the waiting changes.
    held: Hashes,
    /// The loaded Automerge document. It is closed soon after use, because it takes twenty times the size of its
    /// changes.
    open: Option<Box<Automerge>>,
    /// Set if `open` has only the current values.
    summary: Option<Box<Summary>>,
    /// Set only while the document is closed, and if its next change may be handled without loading it.
    tip: Option<Box<Tip>>,
    /// `None` until a change has a result.
    results: Option<Arc<super::results::ResultLog>>,
}

/// The reason why a change was rejected.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("cannot parse the change: {0}")]
    Unreadable(String),
    #[error("cannot apply the change: {0}")]
    Inapplicable(String),
}

/// Documents with the same changes have the same contents.
impl PartialEq for Document {
    fn eq(&self, other: &Self) -> bool {
        let is_derived_alike = || (&self.spec, self.deleted) == (&other.spec, other.deleted);
        self.app == other.app
            && self.held == other.held
            && self.waiting == other.waiting
            && (!self.app.is_framework() || is_derived_alike())
    }
}

impl Document {
    /// Creates the empty document of an app, which is identical on every peer.
    pub fn new(app: AppId) -> Self {
        Self {
            app,
            spec: Arc::default(),
            deleted: false,
            removed: Vec::new(),
            removed_mounts: Vec::new(),
            outcomes: BTreeMap::new(),
            only_outcome: None,
            cursors: BTreeMap::new(),
            runs: BTreeMap::new(),
            orders: BTreeMap::new(),
            revisions: Arc::default(),
            conflicts: Vec::new(),
            conflict_paths: Vec::new(),
            lost: BTreeSet::new(),
            is_unsound: false,
            changes: Vec::new(),
            size: 0,
            summarized_size: 0,
            waiting: Vec::new(),
            held: Hashes::default(),
            open: None,
            summary: None,
            tip: None,
            results: None,
        }
    }

    /// A placeholder for a deleted document whose changes are partly garbage-collected. It stays deleted regardless of
    /// the remaining changes.
    pub fn remains(app: AppId) -> Self {
        Self { deleted: true, ..Self::new(app) }
    }

    /// The document that stands for a framework. It is derived from the framework's table, and has no changes.
    #[doc(hidden)]
    pub fn of_framework(app: AppId, spec: AppSpec, deleted: bool) -> Self {
        let revisions = spec.services.iter().map(|(name, service)| (name.clone(), service.revision())).collect();
        Self { spec: Arc::new(spec), revisions: Arc::new(revisions), deleted, ..Self::new(app) }
    }

    /// Whether a change deletes its document.
    pub fn is_deletion(change: &[u8]) -> bool {
        Change::from_bytes(change.to_vec()).is_ok_and(|change| deletes(&change))
    }

    /// Whether no change has been applied.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The uncompressed size of the history, in bytes. Loading it takes several times as much memory.
    #[doc(hidden)]
    pub fn size(&self) -> usize {
        self.size as usize
    }

    /// Whether the merged services are invalid, so that an earlier state is in effect.
    #[doc(hidden)]
    pub fn is_unsound(&self) -> bool {
        self.is_unsound
    }

    /// Whether any change is waiting for a dependency.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns whether concurrent changes set different values for a service's image or its digest.
    #[doc(hidden)]
    pub fn has_image_conflict(&self, service: &str) -> bool {
        self.conflict_paths.iter().any(|conflict| {
            !conflict.is_removal && matches!(conflict.path.strip_prefix(service), Some(".image" | ".image_digest"))
        })
    }

    /// Returns the paths of the conflicts that rolling back `service` resolves: its own, or all of them if the merged
    /// spec is invalid. The values are left out because they may be secret.
    #[doc(hidden)]
    pub fn conflicts_resolved_by_rollback(&self, service: &str) -> Vec<&str> {
        let paths = self.conflict_paths.iter().map(|conflict| conflict.path.as_str());
        let resolved = paths.filter(|path| self.is_unsound || path.split('.').next() == Some(service));
        resolved.chain(self.is_unsound.then_some("all services")).collect()
    }

    /// Makes an edit and returns the bytes of the change. Returns `None` if the edit changes nothing.
    pub fn edit(&mut self, editor: EditorId, edit: &Edit) -> Option<Vec<u8>> {
        self.edit_with_orders(editor, edit, &[], None)
    }

    /// Like [`Document::edit`]. The same change gives each of these services a command for its new rollout, and
    /// makes the edit `note`, which must leave the services alone.
    #[doc(hidden)]
    pub fn edit_with_orders(
        &mut self,
        editor: EditorId,
        edit: &Edit,
        orders: &[(String, RolloutRequest)],
        note: Option<&Edit>,
    ) -> Option<Vec<u8>> {
        self.expand();
        if orders.is_empty()
            && note.is_none()
            && let Some(bytes) = self.edit_directly(editor, edit)
        {
            return Some(bytes);
        }
        self.transact(editor, matches!(edit, Edit::Delete), |this, is_torn, transaction| {
            let is_part = matches!(edit, Edit::Replicas { .. } | Edit::Restart { .. } | Edit::Back { .. });
            // A partial edit refers to the specification that users see, so write that one first. If the last change is
            // invalid on its own, a later version wrote it, and this version must not undo it.
            let shown = (is_part && is_torn).then(|| Edit::Spec(AppSpec::clone(&this.spec)));
            let mut result = shown.iter().chain([edit]).try_for_each(|edit| {
                write(transaction, edit)?;
                conflicts::mark(transaction, edit, &this.spec)
            });
            // A rollout command does not carry over to the next rollout, even one to the same revision.
            let starts_rollout = |name: &&String| match edit {
                Edit::Spec(spec) | Edit::Again(spec) => {
                    let service = spec.services.get(*name);
                    let order = &this.orders[*name];
                    // A deploy that only delivers a changed secret must not end a pause.
                    let stays_paused = order.word == RolloutCommand::Pause
                        && service.is_some_and(|service| service.is_restart_of(order.revision));
                    !stays_paused && service.map(ServiceSpec::revision) != this.revisions.get(*name).copied()
                }
                Edit::Restart { service } => service.as_ref().is_none_or(|only| only == *name),
                _ => false,
            };
            for service in this.orders.keys().filter(starts_rollout) {
                result = result.and_then(|()| edit::forget_order(transaction, service));
            }
            for (service, order) in orders {
                result = result.and_then(|()| edit::give_order(transaction, service, order));
            }
            if let Some(note) = note {
                result = result.and_then(|()| write(transaction, note));
            }
            result.and_then(|()| task_sizes::forget(transaction, edit, &this.spec))
        })
    }

    /// Commits what `operate` writes as one change. Its flag says that the services are invalid only as a merge.
    fn transact(
        &mut self,
        editor: EditorId,
        is_end: bool,
        operate: impl FnOnce(&Self, bool, &mut Transaction<'_>) -> Result<(), AutomergeError>,
    ) -> Option<Vec<u8>> {
        let mut summary = self.summary.take_if(|_| !is_end);
        let mut doc = self.take_open();
        let is_torn = self.is_unsound && self.heads(&doc).next().is_some_and(|last| read_at(&doc, &last).is_some());
        doc.set_actor(ActorId::from(editor.0));
        let before = doc.get_heads();
        let mut transaction =
            doc.transaction_log_patches(PatchLog::active()).expect("a new patch log is valid for any document");
        let result = operate(self, is_torn, &mut transaction);
        let options = CommitOptions::default().with_time(0);
        let (hash, mut log) = transaction.commit_with(if is_end { options.with_message(END) } else { options });
        let change = hash.and_then(|hash| doc.get_change_by_hash(&hash));
        let mut change = change.map(|own| summary.as_mut().map(|summary| summary.publish(&own)).unwrap_or(own));
        let bytes = change.as_mut().map(bytes_of);
        debug_assert!(result.is_ok(), "a local edit always applies: {result:?}");
        if let Some((change, bytes)) = change.as_ref().zip(bytes.as_ref()) {
            self.hold(change, bytes);
            // A local edit depends on every known change, so it can resolve a conflict but cannot create one.
            self.read(&doc, &before, &mut log);
            if self.is_unsound || !self.conflicts.is_empty() {
                self.read_conflicts(&doc);
            }
        }
        (self.open, self.summary) = (Some(Box::new(doc)), summary);
        if bytes.is_some() {
            self.summarize();
        }
        bytes
    }

    /// Applies a change from any peer and returns whether the document changed. A change with a missing dependency is
    /// queued.
    pub fn apply(&mut self, given: &[u8]) -> Result<bool, DocumentError> {
        let moved = self.apply_one(given)?;
        while moved && let Some(at) = self.waiting.iter().position(|(deps, _)| self.has_loaded(deps)) {
            let (_, bytes) = self.waiting.remove(at);
            self.held.remove(blake3::hash(&bytes).as_bytes());
            self.apply_one(&bytes)?;
        }
        Ok(moved)
    }

    /// Whether the loaded document, or the history that its summary stands for, has all of these changes.
    fn has_loaded(&self, changes: &[ChangeHash]) -> bool {
        match &self.summary {
            Some(summary) => summary.has(changes),
            None => self.open.as_ref().is_some_and(|doc| has_all(doc, changes)),
        }
    }

    /// Like [`Document::apply`], but it may leave changes in the queue that are now ready.
    fn apply_one(&mut self, given: &[u8]) -> Result<bool, DocumentError> {
        let hash = *blake3::hash(given).as_bytes();
        if self.held.contains(&hash) {
            return Ok(false);
        }
        let change =
            Change::from_bytes(given.to_vec()).map_err(|error| DocumentError::Unreadable(error.to_string()))?;
        self.expand();
        if self.apply_directly(&change, given) || self.apply_to_summary(&change, given) {
            return Ok(true);
        }
        if self.is_empty() && !self.has_waiting() && change.deps() == [genesis(&self.app).hash()] {
            return self.begin(change, given);
        }
        let (was_deleted, is_end) = (self.deleted, deletes(&change));
        self.held.insert(hash);
        // An early change must not load the whole history, only to wait.
        if !is_end && self.summary.as_ref().is_some_and(|summary| !summary.has(change.deps())) {
            self.waiting.push((change.deps().to_vec(), given.into()));
            return Ok(false);
        }
        let mut doc = self.take_open();
        let mut next: Option<(Change, Arc<[u8]>)> = None;
        match has_all(&doc, change.deps()) {
            true => next = Some((change, given.into())),
            false => self.waiting.push((change.deps().to_vec(), given.into())),
        }
        let before = doc.get_heads();
        let (mut moved, mut matters, mut log) = (false, false, PatchLog::active());
        let batch_end = self.size.saturating_add(BYTES_PER_SUMMARY);
        while let Some((change, bytes)) = next {
            let size = size_of_change(&change);
            // A change that loses a conflict alters no value, so it produces no patch. Only the conflict list shows it.
            let may_matter = !self.conflicts.is_empty() || change.deps() != doc.get_heads();
            let looked_at = (may_matter && !matters).then(|| change.clone());
            if let Err(error) = doc.apply_changes_log_patches([change], &mut log) {
                self.held.remove(blake3::hash(&bytes).as_bytes());
                self.open = None;
                return Err(DocumentError::Inapplicable(error.to_string()));
            }
            matters |= looked_at.is_some_and(|change| !conflicts::is_steward_note(&doc, &change));
            self.changes.push(ChangeBytes::Copied(bytes));
            self.size = self.size.saturating_add(size);
            moved = true;
            // A long queue is applied in batches, with a summary after each.
            let ready = self.waiting.iter().position(|(deps, _)| self.size < batch_end && has_all(&doc, deps));
            let bytes = ready.map(|at| self.waiting.remove(at).1);
            next = bytes.and_then(|bytes| Some((Change::from_bytes(bytes.to_vec()).ok()?, bytes)));
        }
        if moved {
            self.read(&doc, &before, &mut log);
        }
        if matters || self.is_unsound {
            self.read_conflicts(&doc);
        }
        self.open = Some(Box::new(doc));
        // A deletion takes effect immediately, because its dependencies may have been garbage-collected.
        self.deleted |= is_end;
        self.summarize();
        Ok(moved || self.deleted != was_deleted)
    }

    /// Applies the first change together with the genesis. Each apply call has a high fixed cost, and every field is
    /// new anyway.
    fn begin(&mut self, change: Change, given: &[u8]) -> Result<bool, DocumentError> {
        let is_end = deletes(&change);
        let (doc, applied) = self.opened([change.clone()]);
        applied.map_err(|error| DocumentError::Inapplicable(error.to_string()))?;
        self.tip = None;
        self.hold(&change, given);
        self.read_deleted(&doc);
        self.read_spec(&doc);
        self.read_notes(&doc);
        if self.is_unsound {
            self.read_conflicts(&doc);
        }
        self.open = Some(Box::new(doc));
        self.deleted |= is_end;
        Ok(true)
    }

    /// The position of a change in the history, which is greater than that of its dependencies. `None` if the bytes
    /// cannot be parsed.
    pub fn place(change: &[u8]) -> Option<u64> {
        Change::from_bytes(change.to_vec()).ok().map(|change| change.start_op().get())
    }

    /// Frees the loaded Automerge document. It is rebuilt from the changes when it is next needed.
    pub fn close(&mut self) {
        let summary = self.summary.take();
        if let Some(doc) = self.open.take().filter(|_| self.is_plain()) {
            let frontier = summary.map(|summary| summary.real).or_else(|| Frontier::of(&doc));
            self.tip = frontier.and_then(|frontier| Tip::of(&self.app, &doc, frontier)).map(Box::new);
        }
    }

    /// Whether the Automerge document is loaded.
    #[doc(hidden)]
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Records an applied change.
    fn hold(&mut self, change: &Change, bytes: &[u8]) {
        self.held.insert(*blake3::hash(bytes).as_bytes());
        self.size = self.size.saturating_add(size_of_change(change));
        // Most documents have one or two changes.
        self.changes.reserve_exact(usize::from(self.changes.len() < 2));
        self.changes.push(ChangeBytes::Copied(bytes.into()));
    }

    /// Drops the copy of a recent change that `record` contains.
    #[doc(hidden)]
    pub fn refer_to(&mut self, record: &Arc<Record>) {
        self.changes.iter_mut().rev().take(RECENT_MAX).any(|change| change.refer_to(record));
    }

    /// Takes the loaded document. It has the whole history, unless the caller has taken `summary` first.
    fn take_open(&mut self) -> Automerge {
        self.tip = None;
        let is_whole = self.summary.take().is_none();
        self.open.take().filter(|_| is_whole).map(|doc| *doc).unwrap_or_else(|| {
            let changes = self.changes.iter().filter_map(|bytes| Change::from_bytes(bytes.to_vec()).ok());
            let (doc, applied) = self.opened(changes);
            debug_assert!(applied.is_ok(), "changes that applied once apply again: {applied:?}");
            doc
        })
    }

    /// Builds a document from the genesis and these changes in one call.
    fn opened(&self, changes: impl IntoIterator<Item = Change>) -> (Automerge, Result<(), AutomergeError>) {
        // This actor never writes. Without it, Automerge would generate a random one.
        let mut doc = Automerge::new().with_actor(ActorId::from([0; 16]));
        let changes: Vec<Change> = std::iter::once(genesis(&self.app)).chain(changes).collect();
        let applied = doc.apply_changes(changes);
        (doc, applied)
    }
}

/// The bytes of a change, as its record stores them.
fn bytes_of(change: &mut Change) -> Vec<u8> {
    if change.raw_bytes().len() < DEFLATED_FROM { change.raw_bytes().to_vec() } else { change.bytes().into_owned() }
}

/// Whether a change deletes its document. This reads the commit message, because the operations cannot be interpreted
/// until all dependencies are present.
fn deletes(change: &Change) -> bool {
    change.message().is_some_and(|message| message == END)
}

/// The object IDs of these top-level maps.
fn ids_of(doc: &Automerge, maps: &[&str]) -> BTreeSet<String> {
    maps.iter().filter_map(|key| Some(doc.get(ROOT, *key).ok()??.1.to_string())).collect()
}

/// Whether a change edits only the maps with these object IDs.
fn notes_only(change: &Change, notes: &BTreeSet<String>) -> bool {
    change.decode().operations.iter().all(|operation| notes.contains(&operation.obj.to_string()))
}

/// The specification at the given heads.
fn read_at(doc: &Automerge, heads: &[ChangeHash]) -> Option<AppSpec> {
    spec_of(&doc.fork_at(heads).ok()?)
}

/// Decodes the specification. `None` if it is invalid.
fn spec_of(doc: &Automerge) -> Option<AppSpec> {
    let kept = |key: &str| key != "deleted" && !NOTES.contains(&key);
    let fields = doc.map_range(ROOT, ..).filter(|field| kept(&field.key));
    let fields = fields.map(|field| (field.key.to_string(), json_of(doc, &field.value, || field.id())));
    let spec = serde_json::from_value(Json::Object(fields.collect())).ok()?;
    Some(sizes::apply(doc, spec)).filter(is_bounded)
}

/// Whether an app is within the limits of an app file. This peer never writes a change that exceeds them, but another
/// member might.
fn is_bounded(spec: &AppSpec) -> bool {
    let tasks: u64 = spec.services.values().map(|service| u64::from(service.most_replicas())).sum();
    let is_sound = |service: &ServiceSpec| service.placement_fault().is_none() && service.routes_fault().is_none();
    tasks <= u64::from(REPLICAS_MAX) && spec.services.len() <= SERVICES_MAX && spec.services.values().all(is_sound)
}

fn has_all(doc: &Automerge, changes: &[ChangeHash]) -> bool {
    changes.iter().all(|hash| doc.get_change_meta_by_hash(hash).is_some())
}

/// The uncompressed size of a change, in bytes.
fn size_of_change(change: &Change) -> u32 {
    u32::try_from(change.raw_bytes().len()).unwrap_or(u32::MAX)
}

fn genesis_actor(app: &AppId) -> ActorId {
    ActorId::from(&blake3::hash(format!("rialto genesis 1 {app}").as_bytes()).as_bytes()[..16])
}

/// The first change of a document, which creates the top-level maps and is identical on every peer.
///
/// It is assembled directly. Producing it through edits would cost several times as much, for each app on each peer.
fn genesis(app: &AppId) -> Change {
    let make = |map: &&str| legacy::Op {
        action: legacy::OpType::Make(ObjType::Map),
        obj: legacy::ObjectId::Root,
        key: legacy::Key::Map((*map).into()),
        pred: legacy::SortedVec::new(),
        insert: false,
    };
    Change::from(ExpandedChange {
        operations: GENESIS_MAPS.iter().map(make).collect(),
        actor_id: genesis_actor(app),
        hash: None,
        seq: 1,
        start_op: NonZeroU64::MIN,
        time: 0,
        message: None,
        deps: Vec::new(),
        extra_bytes: Vec::new(),
        author: None,
    })
}

impl Document {
    /// Lets tests reach the limit on the history without writing it.
    #[doc(hidden)]
    pub fn set_size(&mut self, size: u32) {
        self.size = size;
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::EditorId as Hand;

#[cfg(test)]
mod tests;
