//! Judges the open changes of an app after each reconciliation, and records their ends.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{Conditions, blocking_dependency};
use super::port_census::port_census;
use super::service_state::ServiceState;
use super::{Steward, StewardedApp};
use crate::base::codec::encode;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::ResultBug;
use crate::base::time::Now;
use crate::brain::edits;
use crate::brain::env::Env;
use crate::brain::rules::{self, NO_SLOTS};
use crate::ledger::Document;
use crate::ledger::change::{ClassifiedChange, change_id};
use crate::ledger::index::Slots;
use crate::ledger::record::{Kind, RecordKey};
use crate::ledger::results::{End, Note, Request};
use crate::membership::State;
use crate::model::ServiceSpec;
use crate::model::change::ChangeKind;
use crate::model::ports::HostPorts;
use crate::model::rollout::Progress;
use crate::steward::judge::{Case, Facts, PortCensus, Timers, Verdict, Waiting, judge};

/// The maximum number of ends in one note, so that it fits in a record.
const ENDS_MAX: usize = 8;
/// A note of this size takes no further end, in bytes.
const FULL_BYTES: usize = 64 << 10;
/// A look takes time for each task, so the pause after it grows by 1 ms for this many. A small change has no pause.
const TASKS_PER_MS: u64 = 10;
const UNPACED_TASKS_MAX: u64 = 100;

/// The steward's memory of an app's open changes.
#[derive(Debug, Default)]
pub(super) struct OpenChanges {
    /// By change ID.
    timers: BTreeMap<String, Timers>,
    /// The earliest time of the next look, in monotonic ms.
    next_ms: u64,
}

impl Steward {
    /// Judges an app's open changes. A removal cancels them, which needs no record.
    pub(super) fn judge_changes(&mut self, env: &mut Env, app: &AppId) {
        if app.is_drawn() {
            return;
        }
        let Some(document) = env.state.documents().get(app) else { return };
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let StewardedApp { open_changes, service_states, .. } = &mut **stewarded;

        let log = document.results();
        if log.open().is_empty() || document.deleted {
            *open_changes = None;
            return;
        }

        let now = env.cx.now();
        let open_changes = open_changes.get_or_insert_default();
        if now.ms < open_changes.next_ms {
            return self.timers.schedule(app, open_changes.next_ms);
        }
        open_changes.timers.retain(|id, _| log.open().contains(id));

        let facts = Ledger { env, document, now, own: Some(&*service_states) };
        let mut ends = BTreeMap::new();
        let mut tasks = 0;
        for id in log.open().iter().filter(|id| !document.is_waiting(id)) {
            let Some(request) = log.request(id) else { continue };
            tasks += request.targets.values().map(|target| u64::from(target.replicas)).sum::<u64>();

            match facts.judge(request, None, open_changes.timers.entry(id.clone()).or_default()) {
                Verdict::Open(Waiting { look_ms: Some(look_ms), .. }) => self.timers.schedule(app, look_ms),
                Verdict::Open(_) => {}
                Verdict::Ended(end) => drop(ends.insert(id.clone(), end)),
            }
            // The note wakes the steward again for the rest.
            if ends.len() == ENDS_MAX || encode(&ends).len() >= FULL_BYTES {
                break;
            }
        }

        if tasks > UNPACED_TASKS_MAX {
            open_changes.next_ms = now.ms + (tasks / TASKS_PER_MS).min(1_000);
        }
        if !ends.is_empty() {
            edits::write_note(env, app, Note { ends, ..Note::default() });
        }
    }
}

/// Judges a change at any peer, from the records alone. `task` selects a slot, with the attempt that was stopped.
pub(crate) fn judge_change(
    env: &Env,
    now: Now,
    document: &Document,
    request: &Request,
    task: Option<(&str, u32)>,
    timers: &mut Timers,
) -> Verdict {
    Ledger { env, document, now, own: None }.judge(request, task, timers)
}

/// The recorded end of a change. This peer's own note counts once it is durable, because a crash would undo it.
pub(crate) fn recorded_end<'a>(env: &Env, document: &'a Document, id: &str) -> Option<&'a End> {
    let key = RecordKey { kind: Kind::CHANGE, id: document.results().carrier(id)?.into() };
    document.results().end(id).filter(|_| !env.cx.writer().is_writing(&key))
}

/// Answers the judge's questions about one app.
struct Ledger<'a> {
    env: &'a Env,
    document: &'a Document,
    now: Now,
    /// The steward's own rollouts, which are ahead of its record.
    own: Option<&'a BTreeMap<String, ServiceState>>,
}

impl Ledger<'_> {
    fn judge(&self, request: &Request, task: Option<(&str, u32)>, timers: &mut Timers) -> Verdict {
        let bug = self.env.cx.result_bug;
        if bug == Some(ResultBug::NeverJudge) {
            return Verdict::Open(Waiting::default());
        }

        // A view may be later than the brain's last step.
        let since_step_ms = self.now.ms.saturating_sub(self.env.cx.now().ms);
        let wall = self.env.majority_now().wall.saturating_add(since_step_ms);
        judge(&Case { now_ms: self.now.ms, wall, document: self.document, request, task, bug }, self, timers)
    }
}

impl Facts for Ledger<'_> {
    fn claims(&self, service: &str) -> &Slots {
        self.env.state.index().slots(&self.document.app, service).unwrap_or(&NO_SLOTS)
    }

    fn slots(&self, service: &str, spec: &ServiceSpec) -> Vec<String> {
        rules::wanted_slots(self.env, &self.document.app, service, spec)
    }

    fn progress(&self, service: &str) -> Option<Progress> {
        match self.own {
            Some(states) => states.get(service)?.progress.clone(),
            None => self.env.state.progress_of(&self.document.app, service),
        }
    }

    fn obstacle(&self, service: &str) -> Option<String> {
        let app = &self.document.app;
        let pending = || {
            let record = self.env.state.index().stewardships.get(app)?.get(&self.env.steward_of(app)?)?;
            let pending = record.pending.iter().find(|pending| pending.service == service)?;
            (!pending.reasons.is_empty()).then(|| pending.reasons.join("; "))
        };
        pending().or_else(|| blocking_dependency(self.env, self.document, service, &mut Conditions::new()))
    }

    fn state(&self, machine: &PeerId) -> State {
        self.env.peers.members().state(machine)
    }

    fn clock(&self, machine: &PeerId) -> u64 {
        let report = self.env.state.index().vitals.get(machine).filter(|_| *machine != self.env.cx.me());
        report.map_or(self.now.wall, |report| report.wall(self.now.ms))
    }

    fn port_census(&self, ports: &HostPorts, hosts: Option<&BTreeSet<PeerId>>) -> PortCensus {
        port_census(self.env, ports, hosts)
    }

    fn automatic_rollback(&self, after: u64) -> Option<String> {
        let rollbacks = self.env.state.index().changes_of(&self.document.app).filter_map(|(owner, key)| {
            let ClassifiedChange { value, class } = ClassifiedChange::decode(self.env.applied_record(owner, key)?.1)?;
            if !class.by_steward || class.kind != ChangeKind::ServiceRollback {
                return None;
            }
            Some((Document::place(&value.bytes).filter(|place| *place > after)?, change_id(key)))
        });
        rollbacks.min().map(|(_, id)| id.to_string())
    }
}
