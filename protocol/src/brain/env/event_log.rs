//! The event log of each app, replicated to all peers as records.
//!
//! Each peer keeps its last [`EVENTS_MAX`] events per app in a ring with one record per position, which bounds the log.
//! Events that exceed the rate limit are counted, and the count is added to the next event.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Env;
use crate::base::codec::encode;
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Urgency;
use crate::brain::state::Value;
use crate::effect::Note;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::event_log::{EVENTS_MAX, EventRecord, LogName, source};
use crate::model::namespace::qualify;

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

/// A token bucket: the tokens in millionths of an event, and the monotonic time of the last refill in ms.
#[derive(Debug, Default)]
struct Bucket(Option<(u64, u64)>);

impl Bucket {
    /// Takes the tokens for one event from a bucket that has one of `parts` equal shares of the rate limit.
    fn take(&mut self, now_ms: u64, parts: u64) -> bool {
        const EVENT: u64 = 1_000_000;
        let (burst, per_ms) = ((BURST * EVENT / parts).max(EVENT), PER_SECOND * EVENT / 1000 / parts);
        let (tokens, at_ms) = self.0.unwrap_or((burst, now_ms));
        let tokens = tokens.saturating_add(now_ms.saturating_sub(at_ms).saturating_mul(per_ms)).min(burst);
        self.0 = Some((tokens.checked_sub(EVENT).unwrap_or(tokens), now_ms));
        tokens >= EVENT
    }
}

/// The state of a namespace that has met the rate limit.
#[derive(Debug, Default)]
struct Limited {
    /// The namespace's share of a second allowance, which no other namespace can use up.
    reserve: Bucket,
    unwritten: u64,
}

/// The counters and rate limit for this peer's events.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    last: BTreeMap<String, u64>,
    tokens: Bucket,
    limited: BTreeMap<String, Limited>,
}

impl Env {
    /// Applies the rate limit. Returns `None` if it drops the event, or else the number of events dropped before it.
    fn admit_event(&mut self, namespace: &str) -> Option<u64> {
        let (log, now_ms) = (&mut self.event_log, self.cx.now().ms);
        if !log.tokens.take(now_ms, 1) {
            let parts = self.state.index().namespaces.iter().count() as u64;
            let limited = log.limited.entry(namespace.into()).or_default();
            if parts < 2 || !limited.reserve.take(now_ms, parts) {
                limited.unwritten += 1;
                return None;
            }
        }
        Some(log.limited.get_mut(namespace).map_or(0, |limited| std::mem::take(&mut limited.unwritten)))
    }

    /// The name of an app's log.
    pub(crate) fn log_name(&self, namespace: &str, app: &str) -> String {
        LogName { namespace, incarnation: self.state.incarnation(namespace), app }.stored()
    }

    /// The qualifier in the subjects of a namespace's local events.
    pub(crate) fn event_source(&self, namespace: &str) -> String {
        source(namespace, self.state.incarnation(namespace))
    }

    /// Logs an event in the ledger, unless its app is unknown.
    fn log_event(&mut self, namespace: &str, note: &Note) {
        let app = note.subject.split('.').next().unwrap_or_default();
        let last = || self.state.generations_of(namespace, app).next_back();
        let Some(generation) = self.state.app_named(namespace, app).or_else(last).cloned() else { return };
        let Some(dropped) = self.admit_event(namespace) else { return };
        let app = self.log_name(namespace, app);
        let held = self.event_log.last.get(&app).copied();
        let held = held.or_else(|| {
            let events = self.state.index().happenings.get(&app)?;
            of_owner(events, self.cx.me()).map(|one| one.number).max()
        });
        let number = held.unwrap_or(0) + 1;
        self.event_log.last.insert(app.clone(), number);
        let text = match dropped {
            0 => note.text.clone(),
            more => format!("{} ({more} earlier events were dropped by the rate limit)", note.text),
        };
        let id = format!("{app}/{}", number % EVENTS_MAX);
        let (what, subject) = (note.what.to_string(), note.subject.clone());
        let at = self.majority_now().wall;
        let value = encode(&EventRecord { app, number, at, what, subject, text });
        self.apply(self.cx.me(), &RecordKey { kind: Kind::EVENT, id: id.as_str().into() }, Value::Own(&value), None);
        self.write_for_app(&generation, Kind::EVENT, &id, value, Urgency::Ordinary);
    }

    /// Drops the counter of an app's log if the log is empty.
    pub(in crate::brain) fn forget_empty_log(&mut self, app: &AppId) {
        let name = self.log_name(&app.namespace, &app.name);
        if !self.state.index().happenings.contains_key(&name) {
            self.event_log.last.remove(&name);
        }
    }

    /// Whether any peer has logged this kind of event for a task.
    pub(in crate::brain) fn is_logged(&self, namespace: &str, what: &str, task: &str) -> bool {
        let app = self.log_name(namespace, task.split('.').next().unwrap_or_default());
        let mut events = self.state.index().happenings.get(&app).into_iter().flat_map(BTreeMap::values);
        events.any(|one| one.what == what && one.subject == task)
    }

    /// Deletes this peer's expired events, and its events of removed apps.
    pub(in crate::brain) fn expire_events(&mut self) {
        let wall = self.majority_now().wall;
        let namespaces = &self.state.index().namespaces;
        self.event_log.limited.retain(|namespace, _| namespaces.get(namespace).is_some());
        let mut old: Vec<String> = Vec::new();
        for (app, events) in &self.state.index().happenings {
            let own = of_owner(events, self.cx.me());
            let since = |one: &EventRecord| wall.saturating_sub(one.at);
            let mut forget = |one: &EventRecord| old.push(format!("{app}/{}", one.number % EVENTS_MAX));
            let LogName { namespace, incarnation, app: name } = LogName::parse(app);
            let is_inherited = incarnation < self.state.incarnation(namespace);
            if !is_inherited && self.state.app_named(namespace, name).is_some() {
                // Keep the last event, because it carries the counter.
                let last = own.clone().map(|one| one.number).max();
                own.filter(|one| since(one) > OLD_MS && Some(one.number) != last).for_each(&mut forget);
            } else if is_inherited
                || self.state.generations_of(namespace, name).next().is_none()
                    && !self.state.index().evictions.has_name(namespace, name)
                || own.clone().all(|one| since(one) > GONE_MS)
            {
                // Drop all events and the counter together. The next app of that name starts from 1, which a reader can
                // detect.
                own.for_each(&mut forget);
                self.event_log.last.remove(app);
            }
        }
        for id in old {
            self.write_and_apply(Kind::EVENT, &id, None, Urgency::Ordinary);
        }
    }

    /// Emits an event about an app, a service or a task on this peer, and logs it in the ledger.
    pub(in crate::brain) fn note_in(
        &mut self,
        namespace: &str,
        what: &'static str,
        subject: impl Into<String>,
        text: impl Into<String>,
    ) {
        let note = Note { what, subject: subject.into(), text: text.into() };
        self.log_event(namespace, &note);
        self.note_here_in(namespace, what, &note.subject, note.text);
    }

    /// Emits an event about an object of a namespace on this peer only.
    pub(in crate::brain) fn note_here_in(&mut self, namespace: &str, what: &'static str, subject: &str, text: String) {
        let subject = qualify(&self.event_source(namespace), subject);
        self.cx.note_here(what, subject, text);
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
            brain.env.note_in("default", "removed", name, "a user removed it");
        }
        // A deployed app keeps its stub forever, but a single run does not.
        brain.documents_mut().remove(&app("run"));
        brain.env.expire_events();
        assert_eq!(brain.env.state.index().happenings.keys().collect::<Vec<_>>(), ["shop"]);
    }
}
