//! A bounded in-memory log of the events that this peer has observed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use rialto_protocol::effect::Note;
use rialto_protocol::model::namespace::unqualify;
use tokio::sync::watch;

/// Maximum number of retained events. The oldest of the namespace that has the most is dropped first.
pub const EVENTS_MAX: usize = 10_000;

/// One entry of the event log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedEvent {
    /// The sequence number, starting at 1 when the peer starts.
    pub id: u64,
    /// Wall-clock time, in Unix milliseconds.
    pub at: u64,
    /// The event kind: `deployed`, `placed`, `exited`, `lost`, `overlap`, `down` and so on.
    pub what: String,
    /// The name of the app, task or machine.
    pub subject: String,
    pub text: String,
}

/// The event log. Clones share the same state.
#[derive(Clone, Debug)]
pub struct EventLog {
    ring: Arc<Mutex<Ring>>,
    last: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Ring {
    last: u64,
    count: usize,
    /// By the qualifier of their subjects. No queue is empty.
    events: BTreeMap<String, VecDeque<Arc<LoggedEvent>>>,
}

impl Ring {
    fn drop_one(&mut self) {
        let Some(longest) = self.events.values_mut().max_by_key(|events| events.len()) else { return };
        longest.pop_front();
        self.count -= 1;
        if longest.is_empty() {
            self.events.retain(|_, events| !events.is_empty());
        }
    }
}

impl Default for EventLog {
    fn default() -> Self {
        Self { ring: Arc::default(), last: watch::Sender::new(0) }
    }
}

impl EventLog {
    /// Appends a note with the timestamp `at`, in Unix milliseconds.
    pub fn push(&self, note: Note, at: u64) {
        let mut ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        ring.last += 1;
        let Note { what, subject, text } = note;
        let event = Arc::new(LoggedEvent { id: ring.last, at, what: what.into(), subject, text });
        if ring.count == EVENTS_MAX {
            ring.drop_one();
        }
        ring.count += 1;
        ring.events.entry(unqualify(&event.subject).0.into()).or_default().push_back(event);
        // Publish under the lock, so that the id never decreases.
        self.last.send_replace(ring.last);
    }

    /// Returns the retained events with an id above `after`, oldest first, limited to the newest `most`.
    pub fn after(&self, after: u64, most: usize) -> Vec<Arc<LoggedEvent>> {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let newer = ring.events.values().flat_map(|all| all.range(all.partition_point(|event| event.id <= after)..));
        let mut events: Vec<Arc<LoggedEvent>> = newer.cloned().collect();
        drop(ring);
        events.sort_by_key(|event| event.id);
        events.split_off(events.len().saturating_sub(most))
    }

    /// Returns a channel with the id of the newest event. A follower waits for it to change and then calls
    /// [`EventLog::after`].
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.last.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(n: usize) -> Note {
        Note { what: "placed", subject: format!("web.{n}"), text: String::new() }
    }

    #[test]
    fn oldest_event_is_dropped_and_ids_increase() {
        let log = EventLog::default();
        let follower = log.changes();
        (1..=EVENTS_MAX + 5).for_each(|n| log.push(note(n), n as u64));
        let all = log.after(0, usize::MAX);
        assert_eq!((all.len(), all[0].id), (EVENTS_MAX, 6));
        assert_eq!(log.after(EVENTS_MAX as u64, 3).iter().map(|e| e.id % 10).collect::<Vec<_>>(), [3, 4, 5]);
        assert_eq!(*follower.borrow(), EVENTS_MAX as u64 + 5);
    }

    #[test]
    fn a_busy_namespace_drops_only_its_own_events() {
        let log = EventLog::default();
        log.push(Note { subject: "quiet|web.1".into(), ..note(0) }, 0);
        (1..=EVENTS_MAX).for_each(|n| log.push(note(n), n as u64));
        let all = log.after(0, usize::MAX);
        assert_eq!((all.len(), all[0].id, all[1].id), (EVENTS_MAX, 1, 3));
    }
}
