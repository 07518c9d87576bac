//! The journal of one target: its incidents, and which of their events it has received.
//!
//! Each peer that has been the sender reports its own copy. Copies merge entry by entry, so the events of both sides of
//! a partition get their recovery.

use std::collections::BTreeMap;

use rialto_protocol::base::codec::encode;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::setting::{Topic, VALUE_BYTES_MAX};
use rialto_protocol::view::Trouble;
use serde::{Deserialize, Serialize};

use super::message::{IsMember, recovery, shortened};
use super::{NotifyEvent, NotifyState, Target, digest};

/// The number of finished incidents that a journal remembers.
const FINISHED_MAX: usize = 128;
/// The maximum lengths of an incident's text and subject, in bytes.
const TEXT_BYTES_MAX: usize = 400;
const SUBJECT_BYTES_MAX: usize = 160;
/// An incident that returns within this time after its recovery is flapping, in ms.
const FLAP_MS: u64 = 900_000;
/// An event is dropped if it could not be delivered for this long, in ms.
const GIVE_UP_MS: u64 = 86_400_000;
/// Another machine takes over after this many failed attempts, because the fault may be in the sender's network.
const ATTEMPTS_PER_SENDER: u32 = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Journal {
    /// The target's [`Target::secret`].
    pub target: String,
    /// The latest incident of each trouble.
    pub entries: BTreeMap<u64, Entry>,
    /// The latest `at` and the highest `episode` of the entries that were forgotten.
    horizon: u64,
    floor: u64,
    /// It selects the sender.
    turn: u64,
    pub last: Attempt,
}

impl Topic for Journal {
    const NAME: &'static str = "notification journal";
    // A journal can outlast its target for a moment.
    const MAX: usize = 2 * Target::MAX;
}

/// An attempt to deliver a message. Of two, the greater is the later.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Attempt {
    pub number: u64,
    pub at: u64,
    /// The number of attempts in a row that have failed.
    pub failures: u32,
    pub error: Option<String>,
}

/// One incident and its latest event.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    /// It counts the incidents of one trouble, and so makes their IDs differ.
    episode: u64,
    /// It counts the recoveries that the target has received before another sender's event about the same incident.
    #[serde(skip_serializing_if = "is_zero")]
    round: u32,
    /// It counts the incident's events from 0. The recovery has the highest possible number.
    step: u32,
    pub is_sent: bool,
    /// The time of the event or of its delivery, in ms since the Unix epoch. It is later than the journal's horizon was.
    at: u64,
    pub is_open: bool,
    /// The [`Trouble::stage`] that the event describes.
    pub stage: u64,
    /// The number of incidents in a row that began soon after the one before had ended.
    pub flaps: u32,
    /// Whether it was seen by a peer that may have been cut off.
    is_doubtful: bool,
    /// `None` once the recovery is delivered.
    pub detail: Option<Detail>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Detail {
    pub kind: String,
    pub namespace: Option<String>,
    subject: String,
    text: String,
    since: u64,
    /// The key of the incident that explains this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<u64>,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Entry {
    fn mark_sent(&mut self) {
        self.is_sent = true;
        self.detail.take_if(|_| !self.is_open);
    }

    /// Whether the incident ended without any event. Another sender may still have delivered its start.
    fn is_withdrawn(&self) -> bool {
        !self.is_open && self.step == 0
    }

    /// Of two entries, the one with the greater rank is the later. A delivered start outranks a withdrawal, because
    /// it needs a recovery.
    fn rank(&self) -> (u64, u32, u32, bool, u64, &Self) {
        (self.episode, self.round, self.step, self.is_sent && !self.is_withdrawn(), self.at, self)
    }

    /// Whether the target has received this event about an open incident after the incident's recovery in `other`.
    fn reopens(&self, other: &Self) -> bool {
        let is_recovered = other.is_sent && !other.is_open && !other.is_withdrawn();
        let is_same = (self.episode, self.round) == (other.episode, other.round);
        self.is_sent && self.is_open && is_recovered && is_same && self.at > other.at
    }

    /// Keeps the later of two entries. An incident that is open again at the target needs another recovery.
    fn merge(&mut self, other: &Self) {
        if self.reopens(other) {
            self.round = self.round.saturating_add(1);
        } else if other.reopens(self) {
            *self = Self { round: other.round.saturating_add(1), ..other.clone() };
        } else if other.rank() > self.rank() {
            *self = other.clone();
        }
    }
}

impl Journal {
    pub fn new(target: &str) -> Self {
        Self { target: target.into(), ..Self::default() }
    }

    /// The key by which the peers choose the sender.
    pub fn work(&self) -> String {
        format!("{}/{}", self.target, self.turn)
    }

    /// Adds what another peer knows. The journal of another target changes nothing.
    pub fn merge(&mut self, other: &Journal) {
        if other.target != self.target {
            return;
        }
        // An old entry that only one journal has is one that the other has finished and forgotten.
        self.entries.retain(|key, entry| entry.at > other.horizon || other.entries.contains_key(key));
        for (key, entry) in &other.entries {
            if let Some(own) = self.entries.get_mut(key) {
                own.merge(entry);
            } else if entry.at > self.horizon {
                self.entries.insert(*key, entry.clone());
            }
        }
        (self.horizon, self.floor) = (self.horizon.max(other.horizon), self.floor.max(other.floor));
        self.turn = self.turn.max(other.turn);
        self.last = other.last.clone().max(std::mem::take(&mut self.last));
    }

    /// Begins an incident, or records a new stage of the open one.
    pub fn open(&mut self, key: u64, trouble: &Trouble, now: u64, is_doubtful: bool) {
        let before = self.entries.remove(&key);
        let mut entry = match before {
            Some(open) if open.is_open => Entry { step: open.step.saturating_add(open.is_sent.into()), ..open },
            Some(ended) => {
                let flaps = if now.saturating_sub(ended.at) < FLAP_MS { ended.flaps.saturating_add(1) } else { 0 };
                // A withdrawn incident keeps its ID. A new one would replace a start that another sender delivered.
                let episode = ended.episode.saturating_add(u64::from(!ended.is_withdrawn()));
                let at = if ended.is_withdrawn() { ended.at } else { 0 };
                Entry { episode, at, flaps, is_doubtful, ..Entry::default() }
            }
            None => Entry { episode: self.floor.saturating_add(1), is_doubtful, ..Entry::default() },
        };
        entry.detail = Some(Detail {
            kind: trouble.kind.into(),
            namespace: trouble.namespace.clone(),
            subject: shortened(&trouble.subject, SUBJECT_BYTES_MAX),
            text: shortened(&trouble.text, TEXT_BYTES_MAX),
            since: entry.detail.as_ref().map_or(now, |detail| detail.since),
            cause: None,
        });
        let at = now.max(self.horizon.max(entry.at).saturating_add(1));
        self.entries.insert(key, Entry { is_sent: false, is_open: true, stage: trouble.stage, at, ..entry });
    }

    /// Ends an open incident.
    pub fn close(&mut self, key: u64, now: u64, is_forecast_off: bool, is_member: IsMember<'_>) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let is_known = entry.is_sent || entry.step > 0;
        if let Some(detail) = &mut entry.detail {
            let text = recovery(&detail.kind, &detail.subject, is_forecast_off, is_member);
            let was = &detail.text;
            detail.text = shortened(&if is_known { text } else { format!("{text} (before: {was})") }, TEXT_BYTES_MAX);
        }
        (entry.is_open, entry.is_sent, entry.step) = (false, false, u32::MAX);
        entry.at = now.max(self.horizon.max(entry.at).saturating_add(1));
        // A machine that could reach neither its peers nor the target was most likely the one that failed.
        if entry.is_doubtful && !is_known {
            entry.step = 0;
            entry.mark_sent();
        }
    }

    /// Records an attempt to deliver the entries in `sent`, as they were when it began.
    pub fn attempted(&mut self, sent: &[(u64, Entry)], error: Option<String>, now: u64) {
        let failures = if error.is_some() { self.last.failures.saturating_add(1) } else { 0 };
        for (key, sent) in sent.iter().filter(|_| error.is_none()) {
            let mut delivered = Entry { at: sent.at.max(now), ..sent.clone() };
            delivered.mark_sent();
            // A merge may have replaced the entry during the attempt.
            if let Some(entry) = self.entries.get_mut(key) {
                entry.merge(&delivered);
            }
        }
        self.turn = self.turn.saturating_add(u64::from(failures > 0 && failures.is_multiple_of(ATTEMPTS_PER_SENDER)));
        let error = error.map(|error| shortened(&error, TEXT_BYTES_MAX));
        self.last = Attempt { number: self.last.number.saturating_add(1), at: now, failures, error };
    }

    /// Records an attempt that has missed some recipients. The entries count as sent, so nobody gets them twice.
    pub fn attempted_partly(&mut self, sent: &[(u64, Entry)], problem: &str, now: u64) {
        self.attempted(sent, None, now);
        self.last.error = Some(shortened(problem, TEXT_BYTES_MAX));
    }

    /// Drops the events that are too old to deliver, and forgets old incidents until the journal fits into a report.
    pub fn trim(&mut self, now: u64) {
        let overdue = self.entries.values_mut().filter(|entry| now.saturating_sub(entry.at) > GIVE_UP_MS);
        overdue.for_each(Entry::mark_sent);
        // Only the merge of two full journals exceeds the size.
        while self.entries.values().filter(|entry| entry.detail.is_none()).count() > FINISHED_MAX
            || encode(&*self).len() > VALUE_BYTES_MAX
        {
            let oldest = self.entries.iter().min_by_key(|(_, entry)| (entry.detail.is_some(), entry.at));
            let Some((&key, &Entry { at, episode, .. })) = oldest else { return };
            self.entries.remove(&key);
            (self.horizon, self.floor) = (self.horizon.max(at), self.floor.max(episode));
        }
    }

    /// The latest event of an entry, unless it is finished.
    pub fn event(&self, key: u64, entry: &Entry) -> Option<NotifyEvent> {
        let Detail { kind, namespace, subject, text, since, cause } = entry.detail.clone()?;
        let incident = self.incident(key, entry);
        let cause = cause.and_then(|key| Some(self.incident(key, self.entries.get(&key)?)));
        let (state, id) = match entry.step {
            _ if !entry.is_open => (NotifyState::Resolved, format!("{incident}-resolved")),
            0 => (NotifyState::Firing, format!("{incident}-0")),
            step => (NotifyState::Changed, format!("{incident}-{step}")),
        };
        Some(NotifyEvent { id, incident, state, kind, namespace, subject, text, since: rfc3339(since), cause })
    }

    fn incident(&self, key: u64, entry: &Entry) -> String {
        format!("{:016x}", digest(&[&self.target, &key.to_string(), &entry.episode.to_string()]))
    }

    /// Notes that one open incident explains another.
    pub fn blame(&mut self, key: u64, cause: u64) {
        let cause = self.entries.get(&cause).filter(|entry| entry.is_open).map(|_| cause);
        if let Some(detail) = self.entries.get_mut(&key).and_then(|entry| entry.detail.as_mut()) {
            detail.cause = cause;
        }
    }
}
