//! The event log of each app, replicated to all peers as records.
//!
//! Each peer keeps its last [`EVENTS_MAX`] events per app in a ring with one record per position, which bounds the log.
//! Events that exceed the rate limit are counted, and the count is added to the next event.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::codec::encode;
use crate::base::ids::PeerId;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::effect::{Effect, Note};
use crate::ledger::record::Kind;
use crate::model::event_log::{EVENTS_MAX, EventRecord};

/// Rate limit on logged events: the burst size, then the refill rate per second.
const BURST: u64 = 100;
const PER_SECOND: u64 = 5;
/// How long the events of a removed app are kept, in ms. Those of a single run are collected with the run.
const GONE_MS: u64 = 86_400_000;
/// How long the events of other apps are kept, in ms.
const OLD_MS: u64 = 30 * 86_400_000;

/// The events that one owner logged for an app.
fn of_owner(
    events: &BTreeMap<(PeerId, u64), Arc<EventRecord>>,
    owner: PeerId,
) -> impl Iterator<Item = &EventRecord> + Clone + use<'_> {
    events.range((owner, 0)..(owner, EVENTS_MAX)).map(|(_, one)| one.as_ref())
}

/// The counters and rate limit for this peer's events.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    last: BTreeMap<String, u64>,
    /// Tokens in thousandths of an event, and the monotonic time of the last refill in ms.
    tokens: Option<(u64, u64)>,
    unwritten: u64,
}

impl Brain {
    /// Logs an event in the ledger. Events whose subject is not an app are not logged.
    fn log_event(&mut self, note: &Note) {
        let app = note.subject.split('.').next().unwrap_or_default();
        if self.state.generations_of(crate::model::app::NAMESPACE, app).next().is_none() {
            return;
        }
        let (app, now) = (app.to_string(), self.cx.now());
        let (tokens, at_ms) = self.retention.event_log.tokens.unwrap_or((BURST * 1000, now.ms));
        let tokens = (tokens + now.ms.saturating_sub(at_ms).saturating_mul(PER_SECOND)).min(BURST * 1000);
        if tokens < 1000 {
            self.retention.event_log.tokens = Some((tokens, now.ms));
            self.retention.event_log.unwritten += 1;
            return;
        }
        self.retention.event_log.tokens = Some((tokens - 1000, now.ms));
        let held = self.retention.event_log.last.get(&app).copied();
        let held = held.or_else(|| {
            let events = self.state.index().happenings.get(&app)?;
            of_owner(events, self.cx.me()).map(|one| one.number).max()
        });
        let number = held.unwrap_or(0) + 1;
        self.retention.event_log.last.insert(app.clone(), number);
        let text = match std::mem::take(&mut self.retention.event_log.unwritten) {
            0 => note.text.clone(),
            more => format!("{} ({more} earlier events were dropped by the rate limit)", note.text),
        };
        let id = format!("{app}/{}", number % EVENTS_MAX);
        let (what, subject) = (note.what.to_string(), note.subject.clone());
        let at = self.majority_now().wall;
        let value = encode(&EventRecord { app, number, at, what, subject, text });
        self.read_own(Kind::EVENT, &id, Some(&value));
        self.cx.write(Kind::EVENT, &id, Some(value), Urgency::Ordinary);
    }

    /// Whether any peer has logged this kind of event for a task.
    pub(in crate::brain) fn is_logged(&self, what: &str, task: &str) -> bool {
        let app = task.split('.').next().unwrap_or_default();
        let mut events = self.state.index().happenings.get(app).into_iter().flat_map(BTreeMap::values);
        events.any(|one| one.what == what && one.subject == task)
    }

    /// Deletes this peer's expired events, and its events of removed apps.
    pub(in crate::brain) fn expire_events(&mut self) {
        let wall = self.majority_now().wall;
        let mut old: Vec<String> = Vec::new();
        for (app, events) in &self.state.index().happenings {
            let own = of_owner(events, self.cx.me());
            let since = |one: &EventRecord| wall.saturating_sub(one.at);
            let mut forget = |one: &EventRecord| old.push(format!("{app}/{}", one.number % EVENTS_MAX));
            if self.state.app_named(crate::model::app::NAMESPACE, app).is_some() {
                // Keep the last event, because it carries the counter.
                let last = own.clone().map(|one| one.number).max();
                own.filter(|one| since(one) > OLD_MS && Some(one.number) != last).for_each(&mut forget);
            } else if self.state.generations_of(crate::model::app::NAMESPACE, app).next().is_none()
                || own.clone().all(|one| since(one) > GONE_MS)
            {
                // Drop all events and the counter together. The next app of that name starts from 1, which a reader can
                // detect.
                own.for_each(&mut forget);
                self.retention.event_log.last.remove(app);
            }
        }
        for id in old {
            self.read_own(Kind::EVENT, &id, None);
            self.cx.write(Kind::EVENT, &id, None, Urgency::Ordinary);
        }
    }

    /// Emits an event on this peer and logs it in the ledger.
    pub(in crate::brain) fn note(&mut self, what: &'static str, subject: impl Into<String>, text: impl Into<String>) {
        let note = Note { what, subject: subject.into(), text: text.into() };
        self.log_event(&note);
        self.cx.emit(Effect::Note { note });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::brain::test_support::{app, founder};
    use crate::ledger::Document;

    #[test]
    fn events_of_a_single_run_are_collected_with_the_run() {
        let mut brain = founder();
        for name in ["run", "shop"] {
            brain.documents_mut().insert(app(name), Arc::new(Document::remains(app(name))));
            brain.note("removed", name, "a user removed it");
        }
        // A deployed app keeps its stub forever, but a single run does not.
        brain.documents_mut().remove(&app("run"));
        brain.expire_events();
        assert_eq!(brain.state.index().happenings.keys().collect::<Vec<_>>(), ["shop"]);
    }
}
