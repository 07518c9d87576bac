//! The timers of a target's sender. They decide when a trouble is an incident, and when a message is due.

use std::collections::{BTreeMap, BTreeSet};

use rialto_primitives::Backoff;
use rialto_protocol::api::findings::Kind;
use rialto_protocol::view::Trouble;

use super::digest;
use super::journal::{Entry, Journal};
use super::message::IsMember;
use super::survey::{OVERFLOW, Troubles, cause_of, key_of};

/// How long a recovery must last to be an event, in ms. A new sender waits as long for its peers' records.
const HOLD_MS: u64 = 10_000;
/// The same for a trouble that a command has caused, which leaves time for a reboot or the pull of an image.
const PLANNED_HOLD_MS: u64 = 120_000;
/// The same for the forecast, which changes for a moment during many repairs.
const FORECAST_HOLD_MS: u64 = 60_000;
/// The same for the recovery of an incident that has returned this often.
const FLAPPING_HOLD_MS: u64 = 300_000;
const FLAPS_MIN: u32 = 2;
/// The longest time for which a new trouble waits, so that its lasting consequences join its message, in ms.
const CAUSE_HOLD_MS: u64 = 25_000;
/// A service or a route that begins to fail this often within this time is an incident, however briefly it fails.
const RELAPSES_MIN: usize = 4;
const RELAPSE_MS: u64 = 600_000;
const RELAPSING_KINDS: [&str; 3] = [Trouble::SERVICE_DOWN, Trouble::TASK_FAILING, Trouble::ROUTE_ERRORS];
/// An event that would be due within this time joins one that is due now, in ms.
const GROUP_MS: u64 = 5_000;
/// The least time between two messages, in ms.
const INTERVAL_MS: u64 = 15_000;
/// The delay after a failed attempt.
const RETRY: Backoff = Backoff::from_ms(5_000, 300_000);
/// The maximum number of single incidents of the cluster itself, and of those of all namespaces together.
pub(super) const INCIDENTS_MAX: usize = 30;

/// The moment of a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    /// Monotonic time, in ms.
    pub ms: u64,
    /// The cluster's time, in ms since the Unix epoch.
    pub wall: u64,
    /// Whether this peer sees at most half of the machines.
    pub is_minority: bool,
    pub is_forecast_off: bool,
}

/// The state that a peer has only while it is a target's sender.
#[derive(Debug)]
pub(super) struct Sender {
    since_ms: u64,
    /// The differences between the troubles and the journal: the stage or `None` for a recovery, and since when.
    pending: BTreeMap<u64, (Option<u64>, u64)>,
    /// When each trouble of the [`RELAPSING_KINDS`] has lately begun without becoming an incident.
    onsets: BTreeMap<u64, Vec<u64>>,
    /// When this peer sent its last heartbeat.
    beat_ms: Option<u64>,
    /// The number of the journal's last attempt, and when this peer saw it first.
    attempt: (u64, u64),
}

impl Sender {
    pub fn new(journal: &Journal, now_ms: u64) -> Self {
        Self {
            since_ms: now_ms,
            pending: BTreeMap::new(),
            onsets: BTreeMap::new(),
            beat_ms: None,
            attempt: (journal.last.number, now_ms.saturating_sub(INTERVAL_MS)),
        }
    }

    /// Records the events that are due, and returns the entries to deliver now.
    pub fn step(
        &mut self,
        journal: &mut Journal,
        troubles: &Troubles,
        now: Moment,
        is_member: IsMember<'_>,
    ) -> Vec<(u64, Entry)> {
        let troubles = within_limits(journal, troubles);
        self.record(journal, &troubles, now, is_member);
        if self.attempt.0 != journal.last.number {
            self.attempt = (journal.last.number, now.ms);
        }
        if now.ms < self.since_ms + HOLD_MS {
            return Vec::new();
        }
        journal.trim(now.wall);
        let delay = match journal.last.failures {
            _ if journal.last.number == 0 => 0,
            0 => INTERVAL_MS,
            failures => RETRY.delay_ms(failures - 1),
        };
        // A late event about a trouble that has just ended would mislead. Its recovery describes it.
        let is_true =
            |key: &u64, entry: &Entry| !entry.is_open || troubles.get(key).is_some_and(|one| !one.is_uncertain);
        let due = journal.entries.iter().filter(|_| now.ms >= self.attempt.1 + delay);
        due.filter(|(key, entry)| !entry.is_sent && is_true(key, entry))
            .map(|(key, entry)| (*key, entry.clone()))
            .collect()
    }

    /// Whether to send a heartbeat now. A new sender sends one at once, and a failed one is repeated sooner.
    pub fn is_beat_due(&mut self, journal: &Journal, interval_ms: u64, now: Moment) -> bool {
        let retry_ms = journal.last.failures.checked_sub(1).map_or(interval_ms, |earlier| RETRY.delay_ms(earlier));
        let is_due = self.beat_ms.is_none_or(|last_ms| now.ms >= last_ms + interval_ms.min(retry_ms));
        if is_due {
            self.beat_ms = Some(now.ms);
        }
        is_due
    }

    /// Notes the differences between the troubles and the journal, and returns when each becomes an event.
    fn due_times(&mut self, journal: &Journal, troubles: &Troubles, now_ms: u64) -> BTreeMap<u64, u64> {
        self.onsets.retain(|_, times| {
            times.retain(|ms| now_ms < ms + RELAPSE_MS);
            !times.is_empty()
        });
        let before = std::mem::take(&mut self.pending);
        let mut due = BTreeMap::new();
        for key in BTreeSet::from_iter(troubles.keys().chain(journal.entries.keys()).copied()) {
            let trouble = troubles.get(&key);
            let entry = journal.entries.get(&key);
            let Some((stage, mut hold_ms)) = difference(entry, trouble) else { continue };
            let is_open = entry.is_some_and(|entry| entry.is_open);
            let may_relapse = !is_open && trouble.is_some_and(|one| RELAPSING_KINDS.contains(&one.kind));
            // A service whose number of ready tasks keeps changing lacks tasks all that time.
            let earlier = before.get(&key).filter(|(earlier, _)| *earlier == stage || may_relapse);
            if may_relapse && earlier.is_none() && trouble.is_some_and(|one| !one.is_planned) {
                self.onsets.entry(key).or_default().push(now_ms);
                hold_ms = if self.relapses(key) { 0 } else { hold_ms };
            }
            let since_ms = earlier.map_or(now_ms, |(_, ms)| *ms);
            self.pending.insert(key, (stage, since_ms));
            due.insert(key, since_ms + hold_ms);
        }
        due
    }

    fn relapses(&self, key: u64) -> bool {
        self.onsets.get(&key).is_some_and(|times| times.len() >= RELAPSES_MIN)
    }

    fn record(&mut self, journal: &mut Journal, troubles: &Troubles, now: Moment, is_member: IsMember<'_>) {
        let mut due = self.due_times(journal, troubles, now.ms);
        let caused = due.keys().filter_map(|key| Some((*key, cause_of(troubles.get(key)?, troubles)?)));
        let caused: Vec<(u64, u64)> = caused.collect();
        // A cause and its consequences wait for each other.
        let mut together: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (key, cause) in caused.iter().filter(|(_, cause)| due.contains_key(cause)) {
            together.entry(*cause).or_insert_with(|| vec![*cause]).push(*key);
        }
        for (cause, keys) in together {
            let times = || keys.iter().map(|key| due[key]);
            let limit_ms = (self.pending[&cause].1 + CAUSE_HOLD_MS).max(times().min().unwrap_or(0));
            let due_ms = times().max().unwrap_or(0).min(limit_ms);
            due.extend(keys.iter().map(|key| (*key, due_ms)));
        }
        if due.values().all(|due_ms| *due_ms > now.ms) {
            return;
        }
        due.retain(|_, due_ms| *due_ms <= now.ms + GROUP_MS);
        for &key in due.keys() {
            self.pending.remove(&key);
            let Some(mut trouble) = troubles.get(&key).cloned() else {
                journal.close(key, now.wall, now.is_forecast_off, is_member);
                continue;
            };
            let is_doubtful = now.is_minority
                && ([Trouble::MACHINE_DOWN, Trouble::QUORUM_LOST, OVERFLOW].contains(&trouble.kind)
                    || trouble.cause.as_ref().is_some_and(|(kind, _)| *kind == Trouble::MACHINE_DOWN));
            if is_doubtful && trouble.namespace.is_none() {
                trouble.text += " (or the sender is cut off: it sees no majority of the machines)";
            }
            let relapses = self.relapses(key);
            if relapses {
                trouble.text = format!("again and again, {}", trouble.text);
            }
            self.onsets.remove(&key);
            journal.open(key, &trouble, now.wall, is_doubtful);
            if let Some(entry) = journal.entries.get_mut(&key).filter(|_| relapses) {
                entry.flaps = entry.flaps.max(FLAPS_MIN);
            }
        }
        for (key, cause) in caused.into_iter().filter(|(key, _)| due.contains_key(key)) {
            journal.blame(key, cause);
        }
    }
}

/// The stage that an entry should get, or `None` for a recovery, and for how long that must stay so.
fn difference(entry: Option<&Entry>, trouble: Option<&Trouble>) -> Option<(Option<u64>, u64)> {
    let Some(trouble) = trouble else {
        let open = entry.filter(|entry| entry.is_open)?;
        let is_forecast = open.detail.as_ref().is_some_and(|detail| detail.kind == Trouble::FORECAST);
        let usual_ms = if is_forecast { FORECAST_HOLD_MS } else { HOLD_MS };
        return Some((None, if open.flaps >= FLAPS_MIN { FLAPPING_HOLD_MS } else { usual_ms }));
    };
    // An entry holds one event, so a new incident waits until the last one's recovery is delivered.
    let is_settled = |entry: &Entry| if entry.is_open { entry.stage == trouble.stage } else { !entry.is_sent };
    let hold_ms = match trouble.kind {
        _ if trouble.is_uncertain || entry.is_some_and(is_settled) => return None,
        _ if trouble.is_planned => PLANNED_HOLD_MS,
        kind => Kind::of(kind).and_then(|kind| kind.incident_after).map_or(HOLD_MS, |seconds| seconds * 1_000),
    };
    Some((Some(trouble.stage), hold_ms))
}

/// Replaces the troubles for which the journal has no room by one that counts them. The namespaces' troubles never take
/// the room of the cluster's.
fn within_limits(journal: &Journal, troubles: &Troubles) -> Troubles {
    let is_limited =
        |kind: &str| ![Trouble::QUORUM_LOST, Trouble::FORECAST, Trouble::UPGRADE_STOPPED, OVERFLOW].contains(&kind);
    let (mut used, mut left_out, mut kept) = ([0; 2], BTreeMap::<&str, usize>::new(), Troubles::new());
    for detail in journal.entries.values().filter_map(|entry| entry.detail.as_ref()) {
        used[usize::from(detail.namespace.is_some())] += usize::from(is_limited(&detail.kind));
    }
    for (key, trouble) in troubles {
        let has_entry = journal.entries.get(key).is_some_and(|entry| entry.detail.is_some());
        if !has_entry && !trouble.is_uncertain && is_limited(trouble.kind) {
            let used = &mut used[usize::from(trouble.namespace.is_some())];
            *used += 1;
            if *used > INCIDENTS_MAX {
                *left_out.entry(trouble.kind).or_default() += 1;
                continue;
            }
        }
        kept.insert(*key, trouble.clone());
    }
    if !left_out.is_empty() {
        let counts: Vec<String> = left_out.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        let text = format!("further incidents: {}; see `rialto status`", counts.join(", "));
        let mut trouble = Trouble::new(OVERFLOW, None, "incidents", text);
        trouble.stage = digest(&Vec::from_iter(left_out.into_keys()));
        kept.insert(key_of(&trouble), trouble);
    }
    kept
}
