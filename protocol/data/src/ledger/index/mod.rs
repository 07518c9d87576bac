//! The index of the ledger: its records decoded and arranged for lookup.
//!
//! This module indexes machines, claims, images, admissions and the queue of pending tasks. [`secrets`], [`volumes`]
//! and `invitations` index their own records. If a new value cannot be decoded, the last valid one stays in effect.

#[doc(hidden)]
pub mod awaited;
pub(crate) mod backups;
#[doc(hidden)]
pub mod certificates;
mod changes;
#[doc(hidden)]
pub mod cluster_backups;
#[doc(hidden)]
pub mod copies;
mod disk_use;
mod ended_runs;
#[doc(hidden)]
pub mod evictions;
#[doc(hidden)]
pub mod floating;
mod gateways;
#[doc(hidden)]
pub mod images;
#[cfg(debug_assertions)]
mod invariants;
#[doc(hidden)]
pub mod invitations;
mod machine_pools;
#[doc(hidden)]
pub mod namespaces;
#[doc(hidden)]
pub mod places;
mod priorities;
mod proxies;
mod queues;
#[doc(hidden)]
pub mod restores;
pub mod secrets;
#[doc(hidden)]
pub mod settings;
mod sites;
mod sleep;
pub mod subnets;
#[doc(hidden)]
pub mod summaries;
mod tallies;
#[doc(hidden)]
pub mod token_checker;
#[doc(hidden)]
pub mod tokens;
#[doc(hidden)]
pub mod volume_moves;
pub(crate) mod volume_sets;
pub mod volumes;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::codec::decode;
use crate::base::ids::{AppId, ClaimId, ClusterId, InvitationId, PeerId, TaskId, VolumeId};
use crate::base::table::Table;
use crate::base::time::Now;
use crate::ledger::clock_report::SignedClockReport;
use crate::ledger::index::invitations::Invitations;
use crate::ledger::index::namespaces::Namespaces;
use crate::ledger::index::secrets::Secrets;
use crate::ledger::index::volumes::Volumes;
use crate::ledger::memo::Memo;
use crate::ledger::purge::PurgeMarker;
use crate::ledger::record::{Kind, Record, RecordKey};
use crate::model::event_log::{EventLogs, EventRecord};
use crate::model::network::OverflowSetting;
use crate::model::rank::Rank;
use crate::model::rollout::Progress;
use crate::model::{Claim, Machine, Resources, Subnet};

/// The decoded value of a record, for the most numerous kinds. All holders of the record share it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecodedValue {
    Machine(Arc<Machine>),
    Claim(Arc<Claim>),
    Event(Arc<EventRecord>),
    Forgotten(Arc<PurgeMarker>),
    /// A record of another kind, which is decoded where it is needed.
    Other,
    Gone,
    Unreadable,
}

impl DecodedValue {
    pub fn of(record: &Record) -> Self {
        record.value.as_ref().map_or(DecodedValue::Gone, |value| Self::of_value(record.key.kind, value))
    }

    pub fn of_value(kind: Kind, value: &[u8]) -> Self {
        match kind {
            Kind::MACHINE => {
                decode(value).map_or(DecodedValue::Unreadable, |read| DecodedValue::Machine(Arc::new(read)))
            }
            Kind::CLAIM => decode(value).map_or(DecodedValue::Unreadable, |read| DecodedValue::Claim(Arc::new(read))),
            Kind::EVENT => decode(value).map_or(DecodedValue::Unreadable, |read| DecodedValue::Event(Arc::new(read))),
            Kind::FORGOTTEN => {
                decode(value).map_or(DecodedValue::Unreadable, |read| DecodedValue::Forgotten(Arc::new(read)))
            }
            _ => DecodedValue::Other,
        }
    }
}

/// The value of an `admission` record. Its key is the joining peer's ID in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    pub peer: PeerId,
    pub cluster: ClusterId,
    /// `None` in the founder's own admission.
    #[serde(default)]
    pub invitation: Option<InvitationId>,
    /// Set only in the founder's own admission: see [`ClusterId::of_founder`].
    #[serde(default)]
    pub nonce: Option<[u8; 16]>,
    /// The time by the admitting peer's clock, in ms since the Unix epoch.
    pub at: u64,
}

/// The value of a `verdict` record: its owner suspects that `subject` has failed. Its key is the subject's ID in
/// hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuspicionRecord {
    pub subject: PeerId,
    /// The incarnation under suspicion.
    pub life: u64,
}

/// The value of a `departure` record. Its key is the departed peer's ID in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    pub peer: PeerId,
    /// For a stolen key, the last valid sequence number.
    #[serde(default)]
    pub last: Option<u64>,
}

/// The value of an `image` record. Its key is the image name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub digest: String,
    pub bytes: u64,
    /// When a user imported the image, in ms since the Unix epoch, or 0 if unknown. Of two images with one name, the
    /// later wins.
    #[serde(default)]
    pub at: u64,
    /// The first eight bytes of each compressed layer's digest, for finding layers that other images share.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<u64>,
}

/// The value of a `stewardship` record. Its key is the app.
///
/// It is authoritative while its owner is the app's steward. It stays readable after that, until a successor has taken
/// over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stewardship {
    /// The target revision of each service.
    pub revisions: BTreeMap<String, u64>,
    /// Always empty. Earlier versions require the field.
    #[serde(default)]
    pub restarts: BTreeMap<String, u32>,
    /// The rollout progress of each service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rollouts: BTreeMap<String, Progress>,
    pub pending: Vec<Pending>,
    /// By service, the time up to which every scheduled run is settled, in ms since the Unix epoch. The latest time in
    /// the document or in any steward's record applies.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cursors: BTreeMap<String, u64>,
}

/// The tasks of one service that are waiting for capacity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    pub service: String,
    pub count: u32,
    pub need: Resources,
    pub priority: i32,
    /// The position in the queue. Its `since` is that of the oldest waiting task.
    pub rank: Rank,
    /// The reasons that machines gave for declining, most frequent first.
    pub reasons: Vec<String>,
    /// Whether the tasks wait for room under their namespace's limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub at_limit: bool,
}

/// One claim and its owner.
#[derive(Clone, Debug, PartialEq)]
pub struct ClaimEntry {
    pub owner: PeerId,
    pub claim: Arc<Claim>,
    /// When this peer learned that the claim had ended, in monotonic ms. 0 if it has not ended.
    pub ended_ms: u64,
}

impl ClaimEntry {
    /// When the claim ended, in ms since the Unix epoch. The owner's clock may be ahead, so the result is capped at the
    /// time when this peer learned of it.
    pub fn ended_at(&self, now: Now) -> Option<u64> {
        let heard = now.wall.saturating_sub(now.ms.saturating_sub(self.ended_ms));
        self.claim.ended_at.map(|at| at.min(heard))
    }
}

/// A machine's claims and their total resources, if it has any.
type Account = (Option<Arc<BTreeMap<ClaimId, Arc<Claim>>>>, Option<Arc<Resources>>);

/// A machine's account before and after an update to one of its claims.
#[derive(Debug)]
#[doc(hidden)]
pub struct Posting {
    before: Account,
    tasks: Arc<BTreeMap<ClaimId, Arc<Claim>>>,
    used: Option<Arc<Resources>>,
}

impl Posting {
    /// Whether `account` is the same allocation that this update was computed from.
    fn follows(&self, account: &Account) -> bool {
        fn same<T>(one: &Option<Arc<T>>, other: &Option<Arc<T>>) -> bool {
            one.as_ref().map(Arc::as_ptr) == other.as_ref().map(Arc::as_ptr)
        }
        same(&self.before.0, &account.0) && same(&self.before.1, &account.1)
    }
}

/// The newest clock report of a machine.
#[derive(Clone, Debug)]
pub struct ReceivedClockReport {
    pub signed: Arc<SignedClockReport>,
    /// When the report arrived, in monotonic ms.
    pub read_ms: u64,
}

impl ReceivedClockReport {
    /// An estimate of the machine's current wall clock, in ms.
    pub fn wall(&self, now_ms: u64) -> u64 {
        self.signed.vitals.at.saturating_add(now_ms.saturating_sub(self.read_ms))
    }
}

/// Claims of one service by slot.
pub type Slots = BTreeMap<String, Vec<ClaimEntry>>;

/// An entry in the queue of pending tasks: its rank, app, service and the steward that reported it.
pub type Queued = (Rank, AppId, String, PeerId);

/// The decoded contents of the ledger. Clones in one process share the data of apps and machines that are equal.
#[derive(Clone, Debug, Default)]
pub struct LedgerIndex {
    pub machines: Table<PeerId, Arc<Machine>>,
    /// The peers that claim each subnet, excluding departed ones.
    #[doc(hidden)]
    pub subnets: BTreeMap<Subnet, BTreeSet<PeerId>>,
    /// The overflow settings that differ from the default.
    #[doc(hidden)]
    pub overflows: Arc<BTreeMap<PeerId, OverflowSetting>>,
    /// Members that have an admission but no `machine` record yet.
    pub strangers: BTreeSet<PeerId>,
    pub vitals: Table<PeerId, ReceivedClockReport>,
    /// By app, service and slot. In a brain, single runs that have ended may be missing here: see [`LedgerIndex::slots`].
    pub claims: Table<AppId, Arc<BTreeMap<String, Slots>>>,
    ended_runs: ended_runs::EndedRuns,
    tasks: Table<PeerId, Arc<BTreeMap<ClaimId, Arc<Claim>>>>,
    /// The total resources of each machine's active claims.
    used: Table<PeerId, Arc<Resources>>,
    /// By stored image name, the machines that have the image.
    pub images: BTreeMap<String, BTreeMap<PeerId, Image>>,
    /// The volumes and their locations.
    pub volumes: Volumes,
    /// The encrypted secrets and keys.
    pub secrets: Secrets,
    #[doc(hidden)]
    pub namespaces: Arc<Namespaces>,
    /// The scheduled backup of the cluster, and the recoveries of awaited volumes.
    #[doc(hidden)]
    pub cluster_backups: Arc<cluster_backups::ClusterBackups>,
    /// The ACME setting, and the orders for the certificates of routes.
    #[doc(hidden)]
    pub certificates: Arc<certificates::Certificates>,
    #[doc(hidden)]
    pub floating: Arc<floating::Floating>,
    #[doc(hidden)]
    pub settings: Arc<settings::Entries>,
    #[doc(hidden)]
    pub reports: Arc<settings::Entries>,
    #[doc(hidden)]
    pub restores: Arc<restores::Restores>,
    #[doc(hidden)]
    pub pools: Arc<machine_pools::MachinePools>,
    /// The measured use of the namespaces that have a disk limit.
    #[doc(hidden)]
    pub disk_uses: disk_use::DiskUses,
    pub stewardships: Table<AppId, Arc<BTreeMap<PeerId, Stewardship>>>,
    #[doc(hidden)]
    pub sleep: Arc<sleep::SleepRecords>,
    #[doc(hidden)]
    pub summaries: Arc<summaries::Summaries>,
    pub admissions: Arc<BTreeMap<PeerId, (PeerId, Admission)>>,
    /// The addresses and ports of each machine.
    #[doc(hidden)]
    pub listeners: Arc<BTreeMap<PeerId, crate::model::listeners::Listeners>>,
    /// The abilities that machines lack, with the reasons. A fit machine has no entry.
    #[doc(hidden)]
    pub lacks: Arc<BTreeMap<PeerId, BTreeMap<crate::model::fitness::Ability, String>>>,
    /// Where each machine is in the network.
    #[doc(hidden)]
    pub places: Table<PeerId, Arc<crate::model::place::Place>>,
    /// Invitations, their revocations, and the admission cutoffs of departed peers.
    #[doc(hidden)]
    pub invitations: Arc<Invitations>,
    /// Users' tokens and their revocations.
    #[doc(hidden)]
    pub tokens: tokens::Tokens,
    /// Departed peers, each with its last valid sequence number if one was given.
    pub departed: BTreeMap<PeerId, Option<u64>>,
    /// The services that stewards report as waiting for capacity, in priority order.
    pub queue: BTreeSet<Queued>,
    /// The same entries by namespace.
    #[doc(hidden)]
    pub queues: queues::NamespaceQueues,
    /// The capacity that stewards hold for starving tasks.
    #[doc(hidden)]
    pub holds: BTreeMap<(PeerId, AppId), Arc<crate::model::hold::HoldRecord>>,
    /// Queue entries whose steward is gone: see [`LedgerIndex::pass_over`].
    passed_over: BTreeSet<Queued>,
    /// The `Membership::epoch` at the last check for returned stewards.
    epoch: u64,
    /// The event log of each app.
    #[doc(hidden)]
    pub happenings: EventLogs,
    #[doc(hidden)]
    pub evictions: Arc<evictions::Evictions>,
    /// The change records of each app. A single run with one change is missing here: see [`LedgerIndex::changes_of`].
    pub changes: Table<AppId, Arc<BTreeSet<(PeerId, RecordKey)>>>,
    only_changes: Table<AppId, Arc<(PeerId, RecordKey)>>,
    workload: workload::Workload,
    priorities: priorities::Priorities,
    site_counts: sites::SiteCounts,
    #[doc(hidden)]
    pub tallies: tallies::Tallies,
}

/// The maximum number of pending tasks per service that count towards the workload mix.
const PENDING_MAX: u32 = 1_000;

impl LedgerIndex {
    /// Creates an empty index with fast lookups by app.
    #[doc(hidden)]
    pub fn new() -> Self {
        Self {
            ended_runs: ended_runs::EndedRuns::new(),
            claims: Table::with_packed_keys(AppId::packed),
            changes: Table::with_packed_keys(AppId::packed),
            only_changes: Table::with_packed_keys(AppId::packed),
            ..Self::default()
        }
    }

    /// Shares the memory of the entries that are equal in both indexes.
    pub fn share(&mut self, other: &Self) {
        self.machines.share(&other.machines);
        self.places.share(&other.places);
        self.claims.share(&other.claims);
        self.ended_runs.earlier.share(&other.ended_runs.earlier);
        self.tasks.share(&other.tasks);
        self.used.share(&other.used);
        self.stewardships.share(&other.stewardships);
        self.changes.share(&other.changes);
        self.only_changes.share(&other.only_changes);
    }

    /// Indexes a stewardship record. Its pending tasks enter the queue and the workload mix.
    pub fn stewardship(&mut self, owner: PeerId, app: AppId, stewardship: Stewardship) {
        let count = |pending: &Pending| u64::from(pending.count.min(PENDING_MAX));
        for pending in &stewardship.pending {
            self.workload.add(&app, &pending.service, &pending.need, count(pending));
        }
        let waits: Vec<_> = stewardship.pending.iter().map(|pending| (pending.rank, pending.service.clone())).collect();
        if let Some(old) = Arc::make_mut(self.stewardships.entry(&app, Arc::default)).insert(owner, stewardship) {
            for pending in old.pending {
                self.workload.sub(&app, &pending.service, &pending.need, count(&pending));
                let waited = (pending.rank, app.clone(), pending.service, owner);
                self.queue.remove(&waited);
                self.queues.remove(&waited);
                self.passed_over.remove(&waited);
            }
        }
        waits.into_iter().for_each(|(rank, service)| self.enqueue((rank, app.clone(), service, owner)));

        #[cfg(debug_assertions)]
        self.assert_queued(owner, &app);
    }

    fn enqueue(&mut self, entry: Queued) {
        self.queues.insert(&entry);
        self.queue.insert(entry);
    }

    /// Sets aside the queue entries of stewards that are gone. Those stewards cannot withdraw them, and as the entries
    /// age they would crowd out all others.
    pub fn pass_over(&mut self, waits: Vec<Queued>) {
        for one in &waits {
            self.queue.remove(one);
            self.queues.remove(one);
        }
        self.passed_over.extend(waits);
    }

    /// If the membership has changed, requeues the entries whose steward has returned.
    pub fn look_again(&mut self, epoch: u64, is_there: impl Fn(&PeerId) -> bool) {
        if std::mem::replace(&mut self.epoch, epoch) == epoch {
            return;
        }
        let all = std::mem::take(&mut self.passed_over).into_iter();
        let (back, gone): (BTreeSet<_>, _) = all.partition(|(.., steward)| is_there(steward));
        back.into_iter().for_each(|entry| self.enqueue(entry));
        self.passed_over = gone;
    }

    /// Removes a stewardship record.
    pub fn no_stewardship(&mut self, owner: PeerId, app: &AppId) {
        if !self.stewardships.get(app).is_some_and(|all| all.contains_key(&owner)) {
            return;
        }
        // Withdraw its queue entries first.
        self.stewardship(owner, app.clone(), Stewardship::default());
        let Some(all) = self.stewardships.get_mut(app).map(Arc::make_mut) else { return };
        all.remove(&owner);
        if all.is_empty() {
            self.stewardships.remove(app);
        }
    }

    /// Indexes a machine record.
    pub fn machine(&mut self, owner: PeerId, machine: Arc<Machine>) {
        self.strangers.remove(&owner);
        let subnet = machine.network.and_then(|network| network.subnet);
        self.leave_subnet(&owner);
        if let Some(subnet) = subnet.filter(|_| !self.departed.contains_key(&owner)) {
            self.subnets.entry(subnet).or_default().insert(owner);
        }
        self.count_site(&owner, -1);
        self.machines.insert(owner, machine);
        self.count_site(&owner, 1);

        #[cfg(debug_assertions)]
        self.assert_member(&owner);
    }

    fn leave_subnet(&mut self, peer: &PeerId) {
        let Some(subnet) = self.machines.get(peer).and_then(|machine| machine.network?.subnet) else { return };
        let Some(peers) = self.subnets.get_mut(&subnet) else { return };
        peers.remove(peer);
        if peers.is_empty() {
            self.subnets.remove(&subnet);
        }
    }

    /// Indexes an admission. An earlier admission of the same peer is kept.
    pub fn admission(&mut self, owner: PeerId, admission: Admission) {
        let peer = admission.peer;
        if !self.machines.contains_key(&peer) && !self.departed.contains_key(&peer) {
            self.strangers.insert(peer);
        }
        Arc::make_mut(&mut self.admissions).entry(peer).or_insert((owner, admission));
    }

    /// Indexes a departure. Returns the peer's last valid sequence number, which is the lowest that any departure
    /// gives.
    pub fn departure(&mut self, departure: &Departure) -> Option<u64> {
        self.strangers.remove(&departure.peer);
        self.leave_subnet(&departure.peer);
        self.count_site(&departure.peer, -1);
        let held = self.departed.entry(departure.peer).or_default();
        *held = held.iter().chain(&departure.last).min().copied();
        let last = *held;

        #[cfg(debug_assertions)]
        self.assert_member(&departure.peer);
        last
    }

    /// Indexes a claim, or removes it if `claim` is `None`. Returns its app.
    pub fn claim(&mut self, now_ms: u64, owner: PeerId, id: ClaimId, claim: Option<Arc<Claim>>) -> Option<AppId> {
        self.claim_shared(now_ms, owner, id, claim, None)
    }

    /// Like [`Self::claim`]. Through `shared`, peers in one process share the updated account of the owner.
    #[doc(hidden)]
    pub fn claim_shared(
        &mut self,
        now_ms: u64,
        owner: PeerId,
        id: ClaimId,
        claim: Option<Arc<Claim>>,
        shared: Option<&Memo<Posting>>,
    ) -> Option<AppId> {
        let before = self.tasks.get(&owner).and_then(|tasks| tasks.get(&id)).cloned();
        self.account(owner, id, before.as_deref(), claim.as_ref(), shared);
        self.priorities.update(before.as_deref(), claim.as_deref());
        if let Some(before) = &before {
            self.remove(owner, before);
            #[cfg(debug_assertions)]
            self.assert_pruned(&before.task);
        }
        let Some(claim) = claim else { return before.map(|before| before.task.app.clone()) };
        if !claim.state.has_ended() {
            self.workload.add(&claim.task.app, &claim.task.service, &claim.need, 1);
        }
        self.tallies.count(owner, &claim, 1);
        let TaskId { app, service, slot } = &claim.task;
        self.expand_ended(app);
        let services = Arc::make_mut(self.claims.entry(app, Arc::default));
        let entries = entry(entry(services, service), slot);
        // A slot almost always has one claim, so do not over-allocate.
        entries.reserve_exact(1);
        let ended_ms = if claim.state.has_ended() { now_ms } else { 0 };
        entries.push(ClaimEntry { owner, claim: claim.clone(), ended_ms });

        #[cfg(debug_assertions)]
        self.assert_indexed(owner, &id, &claim);
        Some(app.clone())
    }

    /// Updates a machine's claims and its total usage after one claim changed.
    fn account(
        &mut self,
        owner: PeerId,
        id: ClaimId,
        before: Option<&Claim>,
        after: Option<&Arc<Claim>>,
        shared: Option<&Memo<Posting>>,
    ) {
        let held = |readings: &Self| (readings.tasks.get(&owner).cloned(), readings.used.get(&owner).cloned());
        // Holding a reference to the old account forces a copy on write, so take one only when sharing.
        let was = shared.map(|_| held(self));
        if let (Some(was), Some(posting)) = (&was, shared.and_then(Memo::known))
            && posting.follows(was)
        {
            self.tasks.insert(owner, posting.tasks.clone());
            posting.used.iter().for_each(|used| drop(self.used.insert(owner, used.clone())));
            return;
        }
        let tasks = Arc::make_mut(self.tasks.entry(&owner, Arc::default));
        tasks.remove(&id);
        tasks.extend(after.map(|claim| (id, claim.clone())));
        let counts = |claim: &&Claim| !claim.state.has_ended();
        if let Some(before) = before.filter(counts)
            && let Some(used) = self.used.get_mut(&owner)
        {
            Arc::make_mut(used).sub(&before.need);
        }
        if let Some(after) = after.map(Arc::as_ref).filter(counts) {
            Arc::make_mut(self.used.entry(&owner, Arc::default)).add(&after.need);
        }
        if let (Some(before), Some(shared), (Some(tasks), used)) = (was, shared, held(self)) {
            shared.get(|| Posting { before, tasks, used });
        }
    }

    fn remove(&mut self, owner: PeerId, claim: &Claim) {
        if self.remove_ended(owner, claim) {
            return self.tallies.count(owner, claim, -1);
        }
        let TaskId { app, service, slot } = &claim.task;
        let Some(services) = self.claims.get_mut(app).map(Arc::make_mut) else { return };
        let Some(slots) = services.get_mut(service) else { return };
        let Some(entries) = slots.get_mut(slot) else { return };
        if let Some(at) = entries.iter().position(|entry| entry.owner == owner && entry.claim.id == claim.id) {
            let old = entries.remove(at);
            self.tallies.count(owner, &old.claim, -1);
            if !old.claim.state.has_ended() {
                self.workload.sub(app, service, &old.claim.need, 1);
            }
        }
        if entries.is_empty() {
            slots.remove(slot);
        }
        if slots.is_empty() {
            services.remove(service);
        }
        if services.is_empty() {
            self.claims.remove(app);
        }
    }

    /// Looks up a claim by owner and ID.
    pub fn find(&self, owner: &PeerId, id: &ClaimId) -> Option<&ClaimEntry> {
        let task = &self.tasks.get(owner)?.get(id)?.task;
        let entries = self.slots(&task.app, &task.service)?.get(&task.slot)?;
        entries.iter().find(|entry| entry.owner == *owner && entry.claim.id == *id)
    }

    /// One claim of a machine.
    #[doc(hidden)]
    pub fn claim_of(&self, owner: &PeerId, id: &ClaimId) -> Option<&Arc<Claim>> {
        self.tasks.get(owner)?.get(id)
    }

    /// The claims of one machine.
    pub fn claims_of(&self, owner: &PeerId) -> impl Iterator<Item = &Arc<Claim>> {
        self.tasks.get(owner).into_iter().flat_map(|claims| claims.values())
    }

    /// All claims.
    pub fn all_claims(&self) -> impl Iterator<Item = &ClaimEntry> {
        self.claims_in(..)
    }

    /// Claims of one service, by slot.
    pub fn slots(&self, app: &AppId, service: &str) -> Option<&Slots> {
        self.services(app)?.get(service)
    }

    /// Indexes a `volume size` record. Returns the size before.
    #[doc(hidden)]
    pub fn volume_size(&mut self, owner: PeerId, id: VolumeId, size: u64) -> u64 {
        let before = self.volumes.set_size(owner, id, size);
        if before != size {
            Arc::make_mut(self.used.entry(&owner, Arc::default)).resize_disk(before, size);
        }
        before
    }

    /// The total resources of a machine's active claims and of its volumes.
    pub fn used(&self, machine: &PeerId) -> &Resources {
        static NOTHING: Resources = Resources(BTreeMap::new());
        self.used.get(machine).map_or(&NOTHING, Arc::as_ref)
    }

    /// The owner of a subnet: the earliest admitted of the members that claim it.
    pub fn owner_of(&self, subnet: Subnet) -> Option<PeerId> {
        let admitted = |peer: &PeerId| self.admissions.get(peer).map_or(u64::MAX, |(_, admission)| admission.at);
        self.subnets.get(&subnet)?.iter().copied().min_by_key(|peer| (admitted(peer), *peer))
    }
}

/// Like `map.entry(key).or_default()`, but clones the key only if it is new.
fn entry<'a, K: Ord + Clone, V: Default>(map: &'a mut BTreeMap<K, V>, key: &K) -> &'a mut V {
    if !map.contains_key(key) {
        map.insert(key.clone(), V::default());
    }
    map.get_mut(key).expect("the key was just inserted")
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{
    DecodedValue as Reading, LedgerIndex as Readings, ReceivedClockReport as Heard, SuspicionRecord as Verdict,
};

/// Sets one owner's value for a key, or removes it if `value` is `None`. A key without values is removed too.
#[doc(hidden)]
pub fn set_by_owner<K: Ord, V>(all: &mut BTreeMap<K, BTreeMap<PeerId, V>>, key: K, owner: PeerId, value: Option<V>) {
    if let Some(value) = value {
        all.entry(key).or_default().insert(owner, value);
    } else if let Some(owners) = all.get_mut(&key) {
        owners.remove(&owner);
        if owners.is_empty() {
            all.remove(&key);
        }
    }
}
