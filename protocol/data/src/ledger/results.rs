//! What each change to an app asked for, and how it ended.
//!
//! Both are fields of change records, which older peers ignore. The author adds a [`Request`] to the change itself. The
//! steward adds a [`Note`] to a change of its own. They therefore last exactly as long as the app's history.
//!
//! # Invariants
//!
//! - A [`ResultLog`] depends only on the set of records that it has read, and not on their order.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::change::with_field;
use crate::base::codec::{decode, is_default};

/// What a change asks of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Target {
    /// `None` if the change removes the service.
    pub revision: Option<u64>,
    pub replicas: u32,
    /// Whether the change has set the revision.
    #[serde(skip_serializing_if = "is_default")]
    pub is_revised: bool,
    /// Whether the change has set the number of replicas.
    #[serde(skip_serializing_if = "is_default")]
    pub is_scaled: bool,
}

/// What a change asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    /// The change's position in the history. See [`super::Document::place`].
    pub place: u64,
    /// By the majority of clocks, in ms since the Unix epoch.
    pub at: u64,
    /// `deploy`, `rollback`, `restart` or `scale`.
    pub kind: String,
    pub author: String,
    #[serde(skip_serializing_if = "is_default")]
    pub by_steward: bool,
    pub targets: BTreeMap<String, Target>,
    /// Whether the steward records the end. An older one does not, and its successors must not judge the change late.
    pub is_recorded: bool,
    /// Whether all other services had succeeded, so that a success makes the whole app a state to return to.
    pub is_whole: bool,
    /// Set if the change defines all services of the app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
}

/// A definition of all services of an app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Release {
    /// The number of releases that its author knew, including this one.
    pub number: u32,
    /// The [`fingerprint`] of its revisions.
    pub fingerprint: u64,
}

/// Identifies a set of services with their revisions.
pub fn fingerprint(revisions: &BTreeMap<String, u64>) -> u64 {
    crate::base::ids::ring(blake3::hash(&crate::base::codec::encode(revisions)).as_bytes())
}

/// How a change has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    Succeeded,
    Failed,
    RolledBack,
    Superseded,
    #[default]
    #[serde(other)]
    Unknown,
}

/// The end of a change. Of two ends of one change, the lesser counts, which is the earlier one.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct End {
    /// By the majority of clocks, in ms since the Unix epoch.
    pub at: u64,
    pub ending: Ending,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The service, the slot and the claim to blame.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_good: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub running_jobs: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The services whose tasks may have another revision than the change's, although it has succeeded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unproven: Vec<String>,
}

impl End {
    /// Whether it shows that the revision of one of the change's services works.
    pub fn proves(&self, service: &str) -> bool {
        self.ending == Ending::Succeeded && !self.unproven.iter().any(|name| name == service)
    }
}

/// The content of a change that only records results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Note {
    /// By change ID.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ends: BTreeMap<String, End>,
    /// The changes with conflicting ends that a user has deployed over.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub settles: Vec<String>,
    /// The number of releases that this user knew.
    #[serde(skip_serializing_if = "is_default")]
    pub releases: u32,
}

/// The fields of a change record that concern results.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Fields {
    pub request: Option<Request>,
    pub results: Option<Note>,
}

impl Fields {
    /// Reads them from the value of a change record.
    pub fn of(value: &[u8]) -> Self {
        decode(value).unwrap_or_default()
    }

    /// Adds them to the value of a change record, as far as they fit.
    pub fn add_to(&self, mut value: Vec<u8>) -> Vec<u8> {
        if let Some(request) = &self.request {
            value = with_field(value, "request", request);
        }
        if let Some(note) = &self.results {
            value = with_field(value, "results", note);
        }
        value
    }
}

/// The requests and the ends of one app's changes, by change ID.
#[derive(Clone, Debug, Default)]
pub struct ResultLog {
    /// Each has the hash of its change's bytes.
    requests: BTreeMap<String, (Request, [u8; 32])>,
    /// Each has the ID of the change that carries it.
    ends: BTreeMap<String, (End, String)>,
    /// The requests in the order of the history.
    order: BTreeSet<(u64, String)>,
    /// The changes whose end the steward has yet to record.
    open: BTreeSet<String>,
    /// The changes that have ends of different kinds.
    disputed: BTreeSet<String>,
    settled: BTreeSet<String>,
    releases: u32,
    /// The most releases that any one author of a release knew.
    releases_seen: u32,
}

impl ResultLog {
    pub(super) const EMPTY: Self = Self {
        requests: BTreeMap::new(),
        ends: BTreeMap::new(),
        order: BTreeSet::new(),
        open: BTreeSet::new(),
        disputed: BTreeSet::new(),
        settled: BTreeSet::new(),
        releases: 0,
        releases_seen: 0,
    };

    /// Reads the fields of the change `id`, whose bytes have this hash.
    pub(super) fn read(&mut self, id: &str, hash: [u8; 32], fields: Fields) {
        if let Some(request) = fields.request {
            self.add_request(id, request, hash);
        }

        let Some(note) = fields.results else { return };
        self.releases_seen = self.releases_seen.max(note.releases);
        self.settled.extend(note.settles);
        for (change, end) in note.ends {
            self.open.remove(&change);

            let held = self.end(&change);
            let is_disputed = held.is_some_and(|held| held.ending != end.ending);
            let counts = held.is_none_or(|held| end < *held);
            if is_disputed {
                self.disputed.insert(change.clone());
            }
            if counts {
                self.ends.insert(change, (end, id.to_string()));
            }
        }
    }

    fn add_request(&mut self, id: &str, request: Request, hash: [u8; 32]) {
        self.releases_seen = self.releases_seen.max(request.release.map_or(0, |release| release.number));

        // Two peers may each have accepted a repeated request.
        if self.request(id).is_some_and(|held| *held <= request) {
            return;
        }
        if let Some((held, _)) = self.requests.remove(id) {
            self.order.remove(&(held.place, id.to_string()));
            self.open.remove(id);
            self.releases -= u32::from(held.release.is_some());
        }

        if request.is_recorded && !self.ends.contains_key(id) {
            self.open.insert(id.to_string());
        }
        self.releases += u32::from(request.release.is_some());
        self.order.insert((request.place, id.to_string()));
        self.requests.insert(id.to_string(), (request, hash));
    }

    pub fn request(&self, id: &str) -> Option<&Request> {
        self.requests.get(id).map(|(request, _)| request)
    }

    pub(super) fn hash_of(&self, id: &str) -> Option<&[u8; 32]> {
        self.requests.get(id).map(|(_, hash)| hash)
    }

    pub fn end(&self, id: &str) -> Option<&End> {
        self.ends.get(id).map(|(end, _)| end)
    }

    /// The ID of the change whose record holds the end of `id`.
    pub fn carrier(&self, id: &str) -> Option<&str> {
        self.ends.get(id).map(|(_, carrier)| carrier.as_str())
    }

    /// The changes whose end the steward has yet to record.
    pub fn open(&self) -> &BTreeSet<String> {
        &self.open
    }

    /// The requests with their IDs, oldest first.
    pub fn requests(&self) -> impl DoubleEndedIterator<Item = (&str, &Request)> {
        self.order.iter().filter_map(|(_, id)| Some((id.as_str(), self.request(id)?)))
    }

    fn proves(&self, id: &str, service: &str) -> bool {
        self.end(id).is_some_and(|end| end.proves(service))
    }

    /// The last change before `place` that has left the whole app in a state that succeeded.
    pub fn last_good(&self, place: u64) -> Option<&str> {
        let is_good = |end: &End| end.ending == Ending::Succeeded && end.unproven.is_empty();
        let mut earlier = self.requests().rev().filter(|(_, request)| request.place < place);
        earlier.find(|(id, request)| request.is_whole && self.end(id).is_some_and(is_good)).map(|(id, _)| id)
    }

    /// The services whose latest change has not succeeded at these revisions. A change to 0 replicas proves nothing.
    pub fn unproven<'a>(&self, revisions: &'a BTreeMap<String, u64>) -> BTreeSet<&'a str> {
        let mut unproven: BTreeSet<&str> = revisions.keys().map(String::as_str).collect();
        let mut unseen = unproven.clone();
        for (id, request) in self.requests().rev() {
            for (name, target) in request.targets.iter().filter(|(_, target)| target.replicas > 0) {
                let is_latest = unseen.remove(name.as_str());
                if is_latest && target.revision == revisions.get(name).copied() && self.proves(id, name) {
                    unproven.remove(name.as_str());
                }
            }
            if unseen.is_empty() {
                break;
            }
        }
        unproven
    }

    /// The IDs of the changes that have asked for tasks of a service at a revision, newest first.
    fn trials<'a>(&'a self, service: &'a str, revision: Option<u64>) -> impl Iterator<Item = &'a str> {
        self.requests().rev().filter_map(move |(id, request)| {
            let target = request.targets.get(service)?;
            (target.replicas > 0 && target.revision == revision).then_some(id)
        })
    }

    /// Whether a change has asked for tasks of a service at a revision.
    pub fn was_tried(&self, service: &str, revision: Option<u64>) -> bool {
        self.trials(service, revision).next().is_some()
    }

    /// When a change last succeeded with tasks of a service at a revision, in ms since the Unix epoch.
    pub fn proven_at(&self, service: &str, revision: Option<u64>) -> Option<u64> {
        let id = self.trials(service, revision).find(|id| self.proves(id, service))?;
        self.end(id).map(|end| end.at)
    }

    /// The changes that the sides of a partition have ended differently, unless a user has deployed since.
    pub fn disputes(&self) -> impl Iterator<Item = &String> {
        self.disputed.difference(&self.settled)
    }

    /// The number of releases.
    pub fn releases(&self) -> u32 {
        self.releases
    }

    /// Whether some releases were concurrent, and no later one knew them all.
    pub fn has_concurrent_releases(&self) -> bool {
        self.releases_seen < self.releases
    }

    /// Whether concurrent releases have merged into revisions that nobody has deployed together.
    pub fn is_mixed(&self, revisions: &BTreeMap<String, u64>) -> bool {
        if !self.has_concurrent_releases() {
            return false;
        }
        let merged = fingerprint(revisions);
        !self.requests().filter_map(|(_, request)| request.release).any(|release| release.fingerprint == merged)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::base::codec::encode;

    fn revisions(web: u64) -> BTreeMap<String, u64> {
        BTreeMap::from([("web".to_string(), web)])
    }

    fn deploy(number: u32, web: u64) -> Fields {
        let target = Target { revision: Some(web), replicas: 1, is_revised: true, is_scaled: false };
        let request = Request {
            place: number.into(),
            targets: BTreeMap::from([("web".to_string(), target)]),
            is_recorded: true,
            is_whole: true,
            release: Some(Release { number, fingerprint: fingerprint(&revisions(web)) }),
            ..Request::default()
        };
        Fields { request: Some(request), results: None }
    }

    fn ended(id: &str, at: u64, ending: Ending) -> Fields {
        let ends = BTreeMap::from([(id.to_string(), End { at, ending, ..End::default() })]);
        Fields { request: None, results: Some(Note { ends, ..Note::default() }) }
    }

    fn log_of(records: impl IntoIterator<Item = (&'static str, Fields)>) -> ResultLog {
        let mut log = ResultLog::default();
        for (id, fields) in records {
            log.read(id, [0; 32], fields);
        }
        log
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let text = include_str!("../../../../compat/formats/change-results-6.json");
        let stored: serde_json::Value = serde_json::from_str(text).unwrap();
        let written = Fields::of(&encode(&stored)).add_to(encode(&json!({})));
        assert_eq!(decode::<serde_json::Value>(&written).unwrap(), stored);
    }

    #[test]
    fn all_peers_choose_the_same_of_two_ends_and_report_them_until_a_deploy() {
        let records =
            || vec![("a", deploy(1, 7)), ("x", ended("a", 9, Ending::Succeeded)), ("y", ended("a", 5, Ending::Failed))];
        for mut log in [log_of(records()), log_of(records().into_iter().rev())] {
            assert_eq!(log.end("a").map(|end| end.ending), Some(Ending::Failed));
            assert!(log.open().is_empty());
            assert_eq!(log.disputes().count(), 1);

            let note = Note { settles: vec!["a".to_string()], ..Note::default() };
            log.read("z", [0; 32], Fields { request: None, results: Some(note) });
            assert_eq!(log.disputes().count(), 0);
        }
    }

    #[test]
    fn only_a_success_proves_a_definition() {
        let good = || [("a", deploy(1, 7)), ("x", ended("a", 1, Ending::Succeeded))];
        assert!(log_of(good()).unproven(&revisions(7)).is_empty());

        let log = log_of(good().into_iter().chain([("b", deploy(2, 8)), ("y", ended("b", 2, Ending::Failed))]));
        assert!(log.unproven(&revisions(8)).contains("web"));
        assert_eq!(log.last_good(3), Some("a"));
    }

    #[test]
    fn a_success_with_tasks_of_another_revision_proves_nothing() {
        let mut note = ended("a", 1, Ending::Succeeded);
        note.results.as_mut().unwrap().ends.get_mut("a").unwrap().unproven = vec!["web".into()];

        let log = log_of([("a", deploy(1, 7)), ("x", note)]);
        assert!(log.unproven(&revisions(7)).contains("web"));
        assert_eq!((log.last_good(2), log.proven_at("web", Some(7))), (None, None));
    }

    #[test]
    fn a_stop_neither_proves_a_definition_nor_casts_doubt_on_it() {
        for (ending, is_proven) in [(Ending::Failed, false), (Ending::Succeeded, true)] {
            let mut stop = deploy(2, 7);
            stop.request.as_mut().unwrap().targets.get_mut("web").unwrap().replicas = 0;

            let log = log_of([
                ("a", deploy(1, 7)),
                ("x", ended("a", 1, ending)),
                ("b", stop),
                ("y", ended("b", 2, Ending::Succeeded)),
            ]);
            assert_eq!(log.unproven(&revisions(7)).is_empty(), is_proven);
            assert_eq!(log.proven_at("web", Some(7)), is_proven.then_some(1));
            assert!(log.was_tried("web", Some(7)) && !log.was_tried("web", Some(8)));
        }
    }

    #[test]
    fn concurrent_releases_are_mixed_unless_one_has_won_or_another_follows() {
        let mut log = log_of([("a", deploy(1, 7)), ("b", deploy(1, 8))]);
        assert!(log.is_mixed(&revisions(9)));
        assert!(!log.is_mixed(&revisions(8)));

        log.read("c", [0; 32], deploy(3, 6));
        assert!(!log.is_mixed(&revisions(9)));
    }
}
