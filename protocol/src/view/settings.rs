//! Settings, reports, and the choice of one peer for a piece of background work.
//!
//! These queries ignore the view's namespace, and skip a value that they cannot decode.

use super::View;
use crate::base::codec::decode;
use crate::base::ids::{PeerId, rendezvous};
use crate::brain::Duty;
use crate::ledger::index::settings::Owners;
use crate::model::setting::{Entry, Report, Setting, Topic, key, scope_and_name};
use crate::model::tolerance::Tolerance;

impl View<'_> {
    /// The settings of a topic in all scopes.
    pub fn settings<T: Topic>(&self) -> Vec<Setting<T>> {
        self.brain.index().settings_below(&format!("{}/", T::NAME)).filter_map(read).collect()
    }

    /// The settings of a topic in one scope, by name.
    pub fn settings_in<T: Topic>(&self, scope: &str) -> Vec<Setting<T>> {
        self.brain.index().settings_below(&key(T::NAME, scope, "")).filter_map(read).collect()
    }

    pub fn setting<T: Topic>(&self, scope: &str, name: &str) -> Option<Setting<T>> {
        let key = key(T::NAME, scope, name);
        read((&key, self.brain.index().setting(&key)?))
    }

    /// How long the cluster tolerates a silent machine.
    pub fn tolerance(&self) -> Tolerance {
        self.brain.env.tolerance()
    }

    /// Whether a topic has a setting in any scope.
    pub fn has_settings<T: Topic>(&self) -> bool {
        self.brain.index().settings_below(&format!("{}/", T::NAME)).next().is_some()
    }

    /// The members' reports of a topic in all scopes.
    pub fn reports<T: Topic>(&self) -> Vec<Report<T>> {
        let all = self.brain.index().reports.below(&format!("{}/", T::NAME));
        all.flat_map(|(key, owners)| self.read_reports(key, owners)).collect()
    }

    /// The members' reports with one name.
    pub fn reports_of<T: Topic>(&self, scope: &str, name: &str) -> Vec<Report<T>> {
        let key = key(T::NAME, scope, name);
        self.brain.index().reports.get(&key).map(|owners| self.read_reports(&key, owners)).unwrap_or_default()
    }

    fn read_reports<T: Topic>(&self, key: &str, owners: &Owners) -> Vec<Report<T>> {
        let index = self.brain.index();
        let current = owners.iter().filter(|(peer, entry)| !self.has_departed(peer) && index.is_in_effect(key, entry));
        let reports = current.filter_map(|(peer, entry)| read((key, entry)).map(|setting| Report::new(*peer, setting)));
        reports.collect()
    }

    /// The peer that does the work named `key`. It changes when that peer is down, and each side of a partition has one.
    pub fn worker_for(&self, key: &str) -> Option<PeerId> {
        self.worker_among(Duty::Keyed, key)
    }

    /// Like [`View::worker_for`], among the peers that may perform a duty.
    pub(super) fn worker_among(&self, duty: Duty, key: &str) -> Option<PeerId> {
        let hash = u64::from_le_bytes(*blake3::hash(key.as_bytes()).as_bytes().first_chunk()?);
        self.brain.env.eligible_for(duty).max_by_key(|peer| (rendezvous(hash, peer.ring()), *peer))
    }

    /// Whether this peer does the work named `key`. A peer that has just started first waits for the others' records.
    pub fn is_worker_for(&self, key: &str) -> bool {
        self.brain.env.acts_as(self.worker_for(key), self.now.ms)
    }
}

fn read<T: Topic>((key, entry): (&str, &Entry)) -> Option<Setting<T>> {
    let ((scope, name), value) = (scope_and_name(key)?, decode(entry.value.as_deref()?).ok()?);
    Some(Setting::new(scope, name, entry, value))
}
