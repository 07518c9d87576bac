//! Takes a machine's new entries. It selects their class, summarises repetitions, and queues them for the disk.

use std::collections::BTreeMap;

use super::{AuditEntry, AuditResult, Class, Lane, Scope};

/// The entries of one class that wait for the disk. Further ones are dropped.
const QUEUE_MAX: usize = 4_096;
/// One user's entries per hour in the class of changes, and likewise the user's failures.
const ALLOWANCE: u32 = 1_000;
const HOUR_MS: u64 = 3_600_000;
/// The open summaries of a lane. Further requests are summarised by their user and result alone.
const SUMMARIES_MAX: usize = 64;
/// The time that a summary of refusals covers, and the interval at which any summary's count is saved.
const MINUTE_MS: u64 = 60_000;
/// The time that a summary of routine requests covers.
const ROUTINE_MS: u64 = 10 * MINUTE_MS;
/// Stands for the fields in which the requests of a summary differ.
const VARIOUS: &str = "various";

/// What the requests of a summary have in common.
type Key = (Option<String>, Option<String>, [String; 3], AuditResult, Option<u16>);

fn key_of(entry: &AuditEntry) -> Key {
    let texts = [&entry.address, &entry.action, &entry.target].map(String::clone);
    (entry.user.clone(), entry.token.clone(), texts, entry.result, entry.status)
}

struct Summary {
    entry: AuditEntry,
    ends: u64,
    /// The count and the time of the last version that was queued.
    saved: (u64, u64),
}

#[derive(Default)]
struct Queue {
    entries: Vec<(Lane, AuditEntry)>,
    lengths: BTreeMap<Class, usize>,
    dropped: u64,
}

impl Queue {
    fn push(&mut self, lane: Lane, entry: AuditEntry) {
        let length = self.lengths.entry(lane.class).or_default();
        if *length < QUEUE_MAX {
            *length += 1;
            self.entries.push((lane, entry));
        } else {
            self.dropped += 1;
        }
    }
}

/// The entries that are not on disk yet. All times are in ms since the Unix epoch.
#[derive(Default)]
pub struct Journal {
    queue: Queue,
    summaries: BTreeMap<Lane, BTreeMap<Key, Summary>>,
    hour: u64,
    /// The entries in that hour, by scope, user and whether they failed.
    used: BTreeMap<(Scope, String, bool), u32>,
}

impl Journal {
    /// Takes a new entry. Returns the lane for its later versions, or `None` if it went into a summary.
    pub fn add(&mut self, scope: Scope, entry: AuditEntry, is_routine: bool, now: u64) -> Option<Lane> {
        let has_failed = entry.result == AuditResult::Failed;
        let (class, is_summary) = match &entry.user {
            None => (Class::Refusals, true),
            Some(_) if entry.result == AuditResult::Refused => (Class::Refusals, true),
            Some(_) if is_routine => (if has_failed { Class::Refusals } else { Class::Bulk }, true),
            Some(user) if self.allows((scope.clone(), user.clone(), has_failed), now) => (Class::Changes, false),
            Some(_) if has_failed => (Class::Refusals, true),
            Some(_) => (Class::Bulk, false),
        };
        let lane = Lane::new(scope, class);
        if is_summary {
            self.summarise(lane, entry, now);
            return None;
        }
        self.queue.push(lane.clone(), entry);
        Some(lane)
    }

    /// Queues a later version of an entry, or one that could not be written.
    pub fn requeue(&mut self, lane: Lane, entry: AuditEntry) {
        self.queue.push(lane, entry);
    }

    fn allows(&mut self, key: (Scope, String, bool), now: u64) -> bool {
        if std::mem::replace(&mut self.hour, now / HOUR_MS) != self.hour {
            self.used.clear();
        }
        let used = self.used.entry(key).or_default();
        *used = used.saturating_add(1);
        *used <= ALLOWANCE
    }

    fn summarise(&mut self, lane: Lane, mut entry: AuditEntry, now: u64) {
        let open = self.summaries.entry(lane.clone()).or_default();
        let mut key = key_of(&entry);
        if open.get(&key).is_none_or(|summary| summary.ends <= now) {
            save(&lane, open, &mut self.queue, now, false);
        }
        if open.len() >= SUMMARIES_MAX && !open.contains_key(&key) {
            (entry.address, entry.action, entry.target, entry.detail) =
                (VARIOUS.into(), VARIOUS.into(), "".into(), "".into());
            (entry.token, entry.app, entry.status) = (None, None, None);
            key = key_of(&entry);
        }
        if let Some(Summary { entry: first, .. }) = open.get_mut(&key) {
            (first.count, first.version, first.until) = (first.count + 1, first.version + 1, Some(entry.at));
            return;
        }
        let ends = now + if lane.class == Class::Bulk { ROUTINE_MS } else { MINUTE_MS };
        self.queue.push(lane, entry.clone());
        open.insert(key, Summary { saved: (entry.count, now), entry, ends });
    }

    /// Takes the entries that are due for the disk. With `is_last`, these include all counts.
    pub fn take(&mut self, now: u64, is_last: bool) -> Vec<(Lane, AuditEntry)> {
        self.summaries.retain(|lane, open| {
            save(lane, open, &mut self.queue, now, is_last);
            !open.is_empty()
        });
        self.queue.lengths.clear();
        std::mem::take(&mut self.queue.entries)
    }

    /// Whether nothing is left for [`Journal::take`], now or later.
    pub fn is_empty(&self) -> bool {
        self.queue.entries.is_empty() && self.summaries.is_empty()
    }

    /// The entries whose newest version may not be on disk.
    pub fn unwritten(&self) -> impl Iterator<Item = (&Lane, &AuditEntry)> {
        let open =
            self.summaries.iter().flat_map(|(lane, open)| open.values().map(move |summary| (lane, &summary.entry)));
        self.queue.entries.iter().map(|(lane, entry)| (lane, entry)).chain(open)
    }

    /// The number of entries that a full queue has dropped.
    pub fn dropped(&self) -> u64 {
        self.queue.dropped
    }
}

/// Queues the summaries whose count is due, and closes those that have ended.
fn save(lane: &Lane, open: &mut BTreeMap<Key, Summary>, queue: &mut Queue, now: u64, is_last: bool) {
    open.retain(|_, Summary { entry, ends, saved }| {
        // A clock that was set back must not keep a summary open.
        let has_ended = is_last || !(saved.1..*ends).contains(&now);
        if entry.count > saved.0 && (has_ended || now >= saved.1 + MINUTE_MS) {
            *saved = (entry.count, now);
            queue.push(lane.clone(), entry.clone());
        }
        !has_ended
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(user: Option<&str>, result: AuditResult, n: u32) -> AuditEntry {
        AuditEntry { id: n.to_string(), user: user.map(Into::into), result, count: 1, ..AuditEntry::default() }
    }

    fn counts(taken: Vec<(Lane, AuditEntry)>) -> Vec<(Class, u64)> {
        taken.into_iter().map(|(lane, entry)| (lane.class, entry.count)).collect()
    }

    #[test]
    fn routine_requests_are_written_at_once_and_then_counted_every_minute() {
        let mut journal = Journal::default();
        let submit =
            |journal: &mut Journal, now| journal.add(Scope(None), entry(Some("ada"), AuditResult::Ok, 0), true, now);
        (0..5_000).for_each(|now| assert_eq!(submit(&mut journal, now), None));
        assert_eq!(counts(journal.take(5_000, false)), [(Class::Bulk, 1)]);
        assert_eq!(journal.unwritten().map(|(_, entry)| entry.count).max(), Some(5_000));
        assert_eq!(counts(journal.take(MINUTE_MS, false)), [(Class::Bulk, 5_000)]);
        submit(&mut journal, ROUTINE_MS - 1);
        submit(&mut journal, ROUTINE_MS);
        assert_eq!(counts(journal.take(ROUTINE_MS, false)), [(Class::Bulk, 5_001), (Class::Bulk, 1)]);
        submit(&mut journal, ROUTINE_MS + 1);
        assert_eq!(counts(journal.take(ROUTINE_MS + 1, true)), [(Class::Bulk, 2)]);
        assert!(journal.is_empty());
    }

    #[test]
    fn a_flood_of_distinct_refusals_is_bounded_and_counted() {
        let mut journal = Journal::default();
        for n in 0..20_000 {
            let refusal = AuditEntry { target: n.to_string(), ..entry(None, AuditResult::Refused, n) };
            journal.add(Scope(None), refusal, false, 0);
        }
        journal.add(Scope(None), entry(Some("ada"), AuditResult::Ok, 0), false, 0);
        let taken = counts(journal.take(MINUTE_MS, false));
        assert_eq!((taken.len(), journal.dropped()), (SUMMARIES_MAX + 3, 0));
        assert!(taken.contains(&(Class::Changes, 1)));
        assert!(taken.contains(&(Class::Refusals, 20_000 - SUMMARIES_MAX as u64)));
    }

    #[test]
    fn a_user_beyond_the_allowance_leaves_the_space_of_changes_to_others() {
        let mut journal = Journal::default();
        let mut add = |user, result, now| {
            journal.add(Scope(None), entry(Some(user), result, 0), false, now).map(|lane| lane.class)
        };
        for result in [AuditResult::Failed, AuditResult::Ok] {
            (0..ALLOWANCE).for_each(|_| assert_eq!(add("ci", result, 0), Some(Class::Changes)));
        }
        assert_eq!([add("ci", AuditResult::Ok, 0), add("ci", AuditResult::Failed, 0)], [Some(Class::Bulk), None]);
        assert_eq!([add("ada", AuditResult::Ok, 0), add("ci", AuditResult::Ok, HOUR_MS)], [Some(Class::Changes); 2]);
    }

    #[test]
    fn a_full_queue_drops_only_entries_of_its_own_class() {
        let mut journal = Journal::default();
        for user in std::iter::repeat_n("ci", ALLOWANCE as usize + QUEUE_MAX + 7).chain(["ada"]) {
            journal.add(Scope(None), entry(Some(user), AuditResult::Ok, 0), false, 0);
        }
        assert_eq!(journal.dropped(), 7);
        assert_eq!(journal.take(0, false).pop().and_then(|(_, entry)| entry.user).as_deref(), Some("ada"));
    }
}
