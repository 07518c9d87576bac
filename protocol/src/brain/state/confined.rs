//! The confined runs that this peer holds. Their records are in the index and the documents, but not in the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::State;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::time::Now;
use crate::ledger::record::{Kind, Record, RecordKey};
use crate::wire::runs::RunState;

/// Where a run's records are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::brain) enum Stage {
    /// Only at its holders, of which this peer is one.
    #[default]
    Confined,
    /// At its holders. This peer has a copy in memory for a client, and never acts on it.
    Borrowed,
    /// In the ledger.
    Published,
    /// Nowhere. The entry keeps a late holder and a retried request from starting the run again.
    Expired,
}

/// One run, as it is stored on this peer's disk.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::brain) struct ConfinedRun {
    pub stage: Stage,
    pub incarnation: u32,
    pub holders: Vec<PeerId>,
    /// The holders that may lack something that this peer must tell them.
    pub unconfirmed: Vec<PeerId>,
    /// When the run finished, was published or expired, in ms since the Unix epoch.
    pub ended_at: Option<u64>,
    records: Vec<Arc<Record>>,
    #[serde(skip)]
    pub progress: Progress,
}

/// The part of a run's state that a restart resets. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(in crate::brain) struct Progress {
    pub since_ms: u64,
    /// Identifies the state that the unconfirmed holders must confirm.
    pub round: u64,
    pub sends: u32,
    pub send_ms: u64,
    /// How often this peer has asked the other holders for news, and when it asks next.
    pub asks: u32,
    pub ask_ms: Option<u64>,
    /// The confirmations that wait for the disk, each with its round and whether its receiver lacks something.
    pub owed: Vec<(PeerId, u64, bool)>,
    /// The entry is not removed before this time.
    pub kept_until_ms: u64,
    /// The run was read from the disk, and may have finished since.
    pub is_doubted: bool,
    /// Another holder has dropped the run.
    pub is_gone: bool,
    pub must_publish: bool,
    /// Newer runs need the room.
    pub is_surplus: bool,
}

impl ConfinedRun {
    pub fn records(&self) -> &[Arc<Record>] {
        &self.records
    }

    /// The held version of a record.
    pub fn version(&self, owner: &PeerId, key: &RecordKey) -> Option<u64> {
        self.records.iter().find(|held| held.owner == *owner && held.key == *key).map(|held| held.seq)
    }

    /// Returns `false` if the peer was a holder already.
    pub fn add_holder(&mut self, peer: PeerId) -> bool {
        let is_new = !self.holders.contains(&peer);
        self.holders.extend(is_new.then_some(peer));
        is_new
    }

    /// Has all other holders confirm the current state.
    pub fn begin_round(&mut self, me: PeerId) {
        self.unconfirmed = self.holders.iter().copied().filter(|peer| *peer != me).collect();
        self.progress.round += 1;
        (self.progress.sends, self.progress.send_ms) = (0, 0);
    }
}

/// The confined runs of one peer.
#[derive(Debug, Default)]
pub(in crate::brain) struct ConfinedRuns {
    runs: BTreeMap<AppId, Box<ConfinedRun>>,
    /// The changes and claims of those runs.
    by_key: BTreeMap<(PeerId, RecordKey), Arc<Record>>,
    /// The runs that must be reviewed.
    pub touched: BTreeSet<AppId>,
    /// The runs that the next commit must store, and those that the commit in flight stores.
    pub unsaved: BTreeSet<AppId>,
    pub saving: BTreeSet<AppId>,
    /// The runs that the next commit stores, although nothing waits for that.
    pub outdated: BTreeSet<AppId>,
    /// When a peer last announced that it confines runs, in ms since the Unix epoch.
    pub announced_at: Option<u64>,
    /// The confined claims of other machines that the index has. A version from the ledger ends an entry.
    pub copies: BTreeSet<(PeerId, ClaimId)>,
}

impl ConfinedRuns {
    pub fn count(&self) -> usize {
        self.runs.len()
    }

    pub fn get(&self, app: &AppId) -> Option<&ConfinedRun> {
        self.runs.get(app).map(Box::as_ref)
    }

    pub fn get_mut(&mut self, app: &AppId) -> Option<&mut ConfinedRun> {
        self.runs.get_mut(app).map(Box::as_mut)
    }

    pub fn stage(&self, app: &AppId) -> Option<Stage> {
        self.get(app).map(|run| run.stage)
    }

    /// The runs of one namespace, or all. With `name`, only its generations.
    pub fn select<'a>(
        &'a self,
        namespace: Option<&'a str>,
        name: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a AppId, &'a ConfinedRun)> {
        let first = AppId { namespace: namespace.unwrap_or("").into(), name: name.unwrap_or("").into(), generation: 0 };
        let is_meant = move |app: &AppId| {
            namespace.is_none_or(|namespace| app.namespace == namespace) && name.is_none_or(|name| app.name == name)
        };
        self.runs.range(first..).take_while(move |(app, _)| is_meant(app)).map(|(app, run)| (app, run.as_ref()))
    }

    /// Returns a run's entry, and creates it in this stage if necessary.
    pub fn open(&mut self, app: &AppId, stage: Stage, incarnation: u32, now: Now) -> &mut ConfinedRun {
        self.touched.insert(app.clone());
        self.runs.entry(app.clone()).or_insert_with(|| {
            // The round starts above those from before a restart.
            let progress = Progress { since_ms: now.ms, round: now.wall, ..Progress::default() };
            Box::new(ConfinedRun { stage, incarnation, progress, ..ConfinedRun::default() })
        })
    }

    /// Removes an entry whose records have been taken.
    pub fn remove(&mut self, app: &AppId) {
        if self.runs.remove(app).is_some_and(|run| run.stage != Stage::Borrowed || run.ended_at.is_some()) {
            self.outdated.insert(app.clone());
        }
    }

    /// Has a run reviewed, if it has an entry.
    pub fn touch(&mut self, app: &AppId) {
        if self.runs.contains_key(app) {
            self.touched.insert(app.clone());
        }
    }

    /// Adds a record to a run, or replaces its earlier version. The caller applies it.
    pub fn put(&mut self, app: &AppId, record: Arc<Record>) {
        let Some(run) = self.runs.get_mut(app) else { return };
        if record.key.kind != Kind::EVENT {
            self.by_key.insert((record.owner, record.key.clone()), record.clone());
        }
        match run.records.iter_mut().find(|held| held.owner == record.owner && held.key == record.key) {
            Some(held) => *held = record,
            None => run.records.push(record),
        }
    }

    /// Takes all records out of a run.
    pub fn take_records(&mut self, app: &AppId) -> Vec<Arc<Record>> {
        let records = self.runs.get_mut(app).map(|run| std::mem::take(&mut run.records)).unwrap_or_default();
        records.iter().for_each(|record| drop(self.by_key.remove(&(record.owner, record.key.clone()))));
        records
    }

    /// A confined change or claim.
    pub fn record(&self, owner: &PeerId, key: &RecordKey) -> Option<&Arc<Record>> {
        (!self.by_key.is_empty()).then(|| self.by_key.get(&(*owner, key.clone()))).flatten()
    }

    pub fn is_durable(&self, app: &AppId) -> bool {
        !self.unsaved.contains(app) && !self.saving.contains(app)
    }
}

impl State {
    pub(in crate::brain) fn confined(&self) -> &ConfinedRuns {
        &self.confined
    }

    pub(in crate::brain) fn confined_mut(&mut self) -> &mut ConfinedRuns {
        &mut self.confined
    }

    /// Whether this peer has an app's records outside the ledger.
    pub(crate) fn is_confined(&self, app: &AppId) -> bool {
        matches!(self.confined.stage(app), Some(Stage::Confined | Stage::Borrowed))
    }

    /// Whether this peer's copy of a run may lack its task, so that it must not be the run's steward.
    pub(in crate::brain) fn may_be_incomplete(&self, app: &AppId) -> bool {
        self.confined.get(app).is_some_and(|run| run.stage == Stage::Borrowed || run.progress.is_doubted)
    }

    /// Whether this peer knows that a run has ended and was dropped.
    pub(in crate::brain) fn has_forgotten(&self, app: &AppId) -> bool {
        self.is_evicted(app) || self.confined.stage(app) == Some(Stage::Published) && !self.documents.contains_key(app)
    }

    /// A record in the ledger, or a confined change or claim.
    pub(crate) fn record(&self, owner: &PeerId, key: &RecordKey) -> Option<&Arc<Record>> {
        self.ledger.get(owner, key).map(|stored| &stored.record).or_else(|| self.confined.record(owner, key))
    }

    /// Describes a run for another peer. This peer's claims are left out while a crash could undo them.
    pub(in crate::brain) fn run_state(&self, app: &AppId, me: PeerId) -> RunState {
        let mut state = build!(RunState { app: app.clone(), is_gone: self.has_forgotten(app), ..RunState::default() });
        if let Some(run) = self.confined.get(app) {
            let is_durable = self.confined.is_durable(app);
            let is_final = |record: &&Arc<Record>| is_durable || record.owner != me || record.key.kind != Kind::CLAIM;
            (state.incarnation, state.holders) = (run.incarnation, run.holders.clone());
            state.records = run.records.iter().filter(is_final).cloned().collect();
        }
        state
    }
}
