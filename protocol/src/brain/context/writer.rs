//! The write path for this peer's records: batch, assign sequence numbers, make durable, and only then push.
//!
//! An action that depends on a write is held until the write is durable. A flush starts immediately if the previous one
//! is older than 50 ms, so batching happens only under load. While one flush is in flight the next accumulates, and
//! writes to the same key are coalesced.
//!
//! # Invariants
//!
//! - Only its owner writes a record, and only through this module.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::action::Action;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::ledger::budget::OwnBudget;
use crate::ledger::record::{Draft, Frame, Record, RecordKey, SCHEMA, Signature, Stored};
use crate::ledger::store_op::Local;
use crate::ledger::sync::Mark;

/// A flush starts immediately if the previous one is older than this, in ms.
const QUIET_MS: u64 = 50;
/// Minimum interval between a flush and one that only [`Urgency::Soon`] needs, in ms.
const SOON_MS: u64 = 20;
/// Maximum delay of an urgent write under load, in ms.
const URGENT_MS: u64 = 50;
/// Maximum delay of an ordinary write under load, in ms.
const ORDINARY_MS: u64 = 200;
/// Size of the token bucket for immediate flushes.
const BURST: u64 = 40;
/// Refill rate of that bucket per second. It is divided among the members, because each flush sends a frame to all.
const FLUSHES: u64 = 800;
/// Minimum refill rate per member and second.
const FLUSHES_MIN: u64 = 20;

/// Maximum number of own writes whose signature prefix is remembered.
const HEADS_MAX: usize = 16_384;

/// How soon a write must be flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A client is waiting for the write.
    Now,
    /// A client is waiting, but an immediate write will probably follow and share the flush.
    Soon,
    Urgent,
    Ordinary,
}

/// Batches this peer's records and assigns their sequence numbers.
#[derive(Debug)]
pub struct Writer {
    me: PeerId,
    /// The last sequence number assigned.
    last: u64,
    commit: u64,
    pending: BTreeMap<RecordKey, (u64, Option<Vec<u8>>)>,
    local: Vec<Local>,
    held: Vec<Action>,
    due_ms: Option<u64>,
    flight: Option<Flight>,
    last_flush_ms: Option<u64>,
    /// The tokens left of [`BURST`], in thousandths of a flush.
    tokens: u64,
    tokens_at_ms: u64,
    /// The current refill rate, in flushes per second.
    per_second: u64,
    /// No flush starts before this time, because other peers may hold sequence numbers that this disk has lost.
    doubt_until_ms: u64,
    /// No flush starts, because another daemon may be using this identity.
    paused: bool,
    /// The sequence number of the first entry in `heads`, which holds the signature prefixes of this run's writes.
    first: u64,
    heads: VecDeque<u64>,
    budget: OwnBudget,
}

#[derive(Debug)]
struct Flight {
    commit: u64,
    drafts: Vec<Draft>,
    held: Vec<Action>,
}

/// The result of a durable flush.
#[derive(Debug)]
pub struct Durable {
    pub frames: Vec<Arc<Frame>>,
    pub stored: Vec<Arc<Stored>>,
    /// The actions that waited for the flush, in order.
    pub held: Vec<Action>,
}

impl Writer {
    /// Creates a writer that continues after sequence number `last`.
    pub fn new(me: PeerId, last: u64, now: Now) -> Self {
        Self {
            me,
            last,
            commit: 0,
            pending: BTreeMap::new(),
            local: Vec::new(),
            held: Vec::new(),
            due_ms: None,
            flight: None,
            last_flush_ms: None,
            tokens: BURST * 1000,
            tokens_at_ms: now.ms,
            per_second: FLUSHES,
            doubt_until_ms: 0,
            paused: false,
            first: last + 1,
            heads: VecDeque::new(),
            budget: OwnBudget::default(),
        }
    }

    /// Injected bug: reuses the last sequence number.
    pub fn rewind(&mut self) {
        self.last = self.last.saturating_sub(1);
    }

    /// Suspends flushes until `until_ms` or [`Writer::trust`]. Another peer may hold later records of this identity.
    pub fn doubt(&mut self, until_ms: u64) {
        self.doubt_until_ms = until_ms;
    }

    /// Resumes flushes: another peer holds no sequence number that is unknown here.
    pub fn trust(&mut self) {
        self.doubt_until_ms = 0;
    }

    /// Whether flushes still wait for [`Writer::trust`].
    pub fn is_in_doubt(&self, now_ms: u64) -> bool {
        now_ms < self.doubt_until_ms
    }

    /// The time that [`Writer::doubt`] has set, until [`Writer::trust`] is called.
    pub fn doubt_deadline(&self) -> Option<u64> {
        (self.doubt_until_ms > 0).then_some(self.doubt_until_ms)
    }

    /// Stops or resumes flushes.
    pub fn pause(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Continues above `seq`, and stops checking the earlier writes of this run. No flush may be in flight.
    pub fn skip_past(&mut self, seq: u64) {
        self.last = self.last.max(seq);
        self.first = self.last + 1;
        self.heads.clear();
    }

    /// Whether a flush is in flight.
    pub fn is_flushing(&self) -> bool {
        self.flight.is_some()
    }

    /// Whether this run wrote a different record under the mark's sequence number. Writes of earlier runs are not
    /// checked.
    pub fn wrote_otherwise(&self, mark: Mark) -> bool {
        let at = mark.seq.checked_sub(self.first).and_then(|at| usize::try_from(at).ok());
        mark.head != 0 && at.and_then(|at| self.heads.get(at)).is_some_and(|head| *head != mark.head)
    }

    /// The highest sequence number assigned so far.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// The part of this peer's write budget that its flushes have used, in bytes.
    pub fn budget_used(&self, now_ms: u64) -> u64 {
        self.budget.used(now_ms)
    }

    /// The monotonic time at which the flush in flight began, in ms.
    pub fn flight_began_ms(&self) -> Option<u64> {
        self.last_flush_ms.filter(|_| self.flight.is_some())
    }

    /// The timestamp and value of a record that is not durable yet.
    pub fn unwritten(&self, key: &RecordKey) -> Option<(u64, &[u8])> {
        if let Some((stamp, value)) = self.pending.get(key) {
            return Some((*stamp, value.as_deref()?));
        }
        let mut in_flight = self.flight.iter().flat_map(|flight| &flight.drafts).flat_map(|draft| &draft.records);
        let record = in_flight.find(|record| record.key == *key)?;
        Some((record.stamp, record.value.as_deref()?))
    }

    /// Queues a record. A value of `None` is a tombstone.
    pub fn write(&mut self, now: Now, key: RecordKey, mut value: Option<Vec<u8>>, urgency: Urgency) {
        // The ledger keeps this buffer.
        value.iter_mut().for_each(Vec::shrink_to_fit);
        self.pending.insert(key, (now.wall, value));
        self.hurry(now, urgency);
    }

    /// Whether a write of this key is queued or not durable yet.
    pub fn is_writing(&self, key: &RecordKey) -> bool {
        let mut in_flight = self.flight.iter().flat_map(|flight| &flight.drafts).flat_map(|draft| &draft.records);
        self.pending.contains_key(key) || in_flight.any(|record| record.key == *key)
    }

    /// Schedules a flush whose records are queued right before it.
    pub fn promise(&mut self, now: Now, urgency: Urgency) {
        self.hurry(now, urgency);
    }

    /// Gives the queued writes the highest urgency.
    pub fn expedite(&mut self, now: Now) {
        if self.due_ms.is_some() {
            self.hurry(now, Urgency::Now);
        }
    }

    /// Queues a value for this peer's disk only.
    pub fn write_local(&mut self, now: Now, local: Local, urgency: Urgency) {
        self.local.push(local);
        self.hurry(now, urgency);
    }

    /// Holds an action until all writes so far are durable. Returns the action if no write is pending.
    #[must_use]
    pub fn hold(&mut self, action: Action) -> Option<Action> {
        if self.due_ms.is_some() {
            self.held.push(action);
        } else if let Some(flight) = &mut self.flight {
            flight.held.push(action);
        } else {
            return Some(action);
        }
        None
    }

    /// Returns the matching held actions early, before their writes are durable.
    pub fn release(&mut self, is_meant: impl Fn(&Action) -> bool) -> Vec<Action> {
        let in_flight = self.flight.as_mut().map(|flight| &mut flight.held);
        in_flight
            .into_iter()
            .chain([&mut self.held])
            .flat_map(|held| held.extract_if(.., |one| is_meant(one)))
            .collect()
    }

    /// The time of the next flush, if one is pending and none is in flight.
    pub fn deadline(&self) -> Option<u64> {
        if self.flight.is_none() && !self.paused { self.due_ms.map(|due| due.max(self.doubt_until_ms)) } else { None }
    }

    /// Starts the next flush if it is due.
    pub fn flush(&mut self, now: Now) -> Option<Action> {
        if self.deadline().is_none_or(|due| due > now.ms) {
            return None;
        }
        let records = std::mem::take(&mut self.pending).into_iter().map(|(key, (stamp, value))| {
            self.last += 1;
            Arc::new(Record { owner: self.me, key, seq: self.last, stamp, schema: SCHEMA, value })
        });
        let records: Vec<_> = records.collect();
        records.iter().for_each(|record| self.budget.spend(now.ms, record));
        let drafts = Draft::cut(self.me, self.last - records.len() as u64, records);
        self.commit += 1;
        let held = std::mem::take(&mut self.held);
        self.flight = Some(Flight { commit: self.commit, drafts: drafts.clone(), held });
        self.due_ms = None;
        self.last_flush_ms = Some(now.ms);
        (self.tokens, self.tokens_at_ms) = (self.tokens_at(now).saturating_sub(1000), now.ms);
        Some(Action::Commit { commit: self.commit, drafts, local: self.take_local() })
    }

    /// Takes the last queued value of each local key, in the order of those writes.
    fn take_local(&mut self) -> Vec<Local> {
        let mut keys = BTreeSet::new();
        let mut last: Vec<Local> = self.local.drain(..).rev().filter(|one| keys.insert(one.key.clone())).collect();
        last.reverse();
        last
    }

    /// Completes a flush. Returns `None` if it is not the one in flight.
    pub fn committed(&mut self, commit: u64, signatures: &[Signature]) -> Option<Durable> {
        let flight =
            self.flight.take_if(|flight| flight.commit == commit && flight.drafts.len() == signatures.len())?;
        let mut durable = Durable { frames: Vec::new(), stored: Vec::new(), held: flight.held };
        for (draft, signature) in flight.drafts.into_iter().zip(signatures) {
            let (frame, stored) = draft.seal(*signature);
            durable.frames.push(Arc::new(frame));
            self.heads.extend(std::iter::repeat_n(signature.head(), stored.len()));
            durable.stored.extend(stored);
        }
        while self.heads.len() > HEADS_MAX {
            self.heads.pop_front();
            self.first += 1;
        }
        Some(durable)
    }

    /// Refills the token bucket and sets its rate for a cluster of `members` machines.
    pub fn refill(&mut self, now: Now, members: usize) {
        self.tokens = self.tokens_at(now);
        self.tokens_at_ms = now.ms;
        self.per_second = (FLUSHES / (members as u64).max(1)).max(FLUSHES_MIN);
    }

    fn tokens_at(&self, now: Now) -> u64 {
        let passed = now.ms.saturating_sub(self.tokens_at_ms);
        (self.tokens + passed.saturating_mul(self.per_second)).min(BURST * 1000)
    }

    fn token_wait_ms(&self, now: Now) -> u64 {
        1000_u64.saturating_sub(self.tokens_at(now)).div_ceil(self.per_second)
    }

    fn hurry(&mut self, now: Now, urgency: Urgency) {
        let since = self.last_flush_ms.map_or(u64::MAX, |last| now.ms.saturating_sub(last));
        let wait = match urgency {
            _ if since >= QUIET_MS => 0,
            // Under load, flush as soon as a token is available instead of waiting for the maximum delay.
            Urgency::Now => self.token_wait_ms(now).min(URGENT_MS - since),
            Urgency::Soon => SOON_MS.saturating_sub(since).max(self.token_wait_ms(now).min(URGENT_MS - since)),
            Urgency::Urgent => URGENT_MS - since,
            Urgency::Ordinary => ORDINARY_MS.saturating_sub(since),
        };
        let due = now.ms + wait;
        self.due_ms = Some(self.due_ms.map_or(due, |held| held.min(due)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::record::Kind;

    fn at(ms: u64) -> Now {
        Now { ms, wall: ms }
    }

    fn key(id: &str) -> RecordKey {
        RecordKey { kind: Kind::EVENT, id: id.into() }
    }

    #[test]
    fn first_write_flushes_immediately_and_later_writes_are_batched() {
        let mut writer = Writer::new(PeerId([1; 32]), 7, at(0));
        writer.write(at(0), key("a"), Some(vec![1]), Urgency::Ordinary);
        let Some(Action::Commit { commit, drafts, .. }) = writer.flush(at(0)) else { panic!("due at once") };
        assert_eq!((drafts[0].prev, drafts[0].records.len()), (7, 1));
        writer.write(at(1), key("b"), Some(vec![1]), Urgency::Ordinary);
        writer.write(at(2), key("b"), Some(vec![2]), Urgency::Urgent);
        assert!(writer.hold(Action::Changed { apps: vec![], machines: true }).is_none());
        assert!(writer.flush(at(60)).is_none(), "only one flush may be in flight");
        assert!(writer.committed(commit, &[Signature([0; 64])]).unwrap().held.is_empty());
        assert_eq!(writer.deadline(), Some(50));
        let Some(Action::Commit { commit, drafts, .. }) = writer.flush(at(60)) else { panic!("due") };
        assert_eq!(drafts[0].records.len(), 1, "writes to one key are coalesced");
        assert_eq!(writer.committed(commit, &[Signature([0; 64])]).unwrap().held.len(), 1);
        assert_eq!(writer.last(), 9);
    }

    #[test]
    fn immediate_writes_follow_the_refill_rate_after_a_burst() {
        let mut writer = Writer::new(PeerId([1; 32]), 0, at(0));
        writer.refill(at(0), 8);
        let mut leave = |ms: u64| {
            writer.write(at(ms), key("a"), Some(vec![1]), Urgency::Now);
            let due = writer.deadline().unwrap();
            let Some(Action::Commit { commit, .. }) = writer.flush(at(due)) else { panic!("due at {due}") };
            writer.committed(commit, &[Signature([0; 64])]).unwrap();
            due
        };
        assert!((0..BURST).all(|_| leave(0) == 0));
        let after: Vec<u64> = (0..3).map(|at| leave(at * 10)).collect();
        assert_eq!(after, [10, 20, 30], "a hundred a second");
        let mut many = Writer::new(PeerId([1; 32]), 0, at(0));
        many.refill(at(0), 1_000);
        assert_eq!(many.per_second, FLUSHES_MIN);
    }

    #[test]
    fn action_is_not_held_without_pending_writes() {
        let mut writer = Writer::new(PeerId([1; 32]), 0, at(0));
        assert!(writer.hold(Action::Changed { apps: vec![], machines: true }).is_some());
    }
}
