//! The two invariants about stops: each was announced, and a task that works stops last.

use rialto_protocol::api::plan::plan;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::{AppSpec, FailureAction, Sequence};

use super::releases::{APP, MONITOR_MS, Policy, VERSION, WEB};
use super::truth::{Task, Truth};

/// A task that was placed before a command has its container within this many ms after it.
const IN_FLIGHT_MS: u64 = 500;
/// The longest time from a steward's decision to stop a task until the signal, in ms. It covers the drain period.
const DECISION_MS: u64 = 3_000;
/// The error in a duration that a steward measures without faults, in ms.
pub(super) const LAG_MS: u64 = 100;

/// What a command has told its user that it will stop.
#[derive(Clone, Debug)]
pub(super) enum Notice {
    /// The tasks of a service give way to those of a version.
    Replace { service: String, version: String },
    /// The tasks that a service has now are restarted.
    Restart { service: String },
    /// A service keeps only this many replicas.
    Shrink { service: String, replicas: u32 },
    /// The user has named the task.
    Task(ClaimId),
    /// The tasks leave a machine.
    Drain(usize),
}

/// The notices of the plan for a change from one definition to another.
pub(super) fn planned(before: Option<&AppSpec>, after: &AppSpec) -> Vec<Notice> {
    let mut notices = Vec::new();
    for change in plan(APP, before, after).services {
        let spec = after.services.get(&change.service);
        if change.restarts > 0 {
            let version = spec.and_then(|spec| spec.environment.get(VERSION)).cloned().unwrap_or_default();
            notices.push(Notice::Replace { service: change.service.clone(), version });
        }
        if change.stops > 0 {
            notices.push(Notice::Shrink { service: change.service, replicas: spec.map_or(0, |spec| spec.replicas) });
        }
    }
    notices
}

/// What the user has been told, and has chosen.
#[derive(Debug, Default)]
pub(super) struct Consent {
    /// Each notice with the time of its command, oldest first.
    pub notices: Vec<(u64, Notice)>,
    /// Whether the user has resumed a rollout, which ignores its failures.
    pub has_resumed: bool,
    /// Whether `web` has had a single replica.
    pub had_one_replica: bool,
    /// Whether a dependency keeps the new tasks of `web` from starting.
    pub is_blocked: bool,
}

impl Consent {
    /// Checks that a plan or a command has announced the stop of a task, unless a fault has caused it.
    pub fn check_announced(&self, truth: &Truth, task: &Task) -> Result<(), String> {
        // Stopping a broken server takes nothing away, and a rollback by policy does it without a command.
        let is_broken_server = task.id.service == WEB && !task.is_sound;
        if is_broken_server || self.covers(task) || self.may_follow_from_fault(truth, task) {
            return Ok(());
        }
        Err(format!("{} of version {} was stopped, which nothing announced: {:?}", task.id, task.version, self.notices))
    }

    /// Checks that a new task does not repeat a job that has succeeded, unless that was announced.
    pub fn check_rerun(&self, truth: &Truth, task: &Task) -> Result<(), String> {
        let previous = truth.tasks.iter().rfind(|other| other.id == task.id && other.made_ms < task.made_ms);
        let Some(previous) = previous else { return Ok(()) };

        let is_rerun = previous.has_succeeded && previous.version == task.version;
        if is_rerun && !self.covers(previous) && truth.is_calm_since(previous.made_ms) {
            return Err(format!(
                "{} had succeeded and runs again, which nothing announced: {:?}",
                task.id, self.notices
            ));
        }
        Ok(())
    }

    /// Checks that a stop has not taken the last working task of a service, unless the user chose that.
    ///
    /// Rialto cannot know that a task will crash later. So it may also rely on a broken task that looked ready for as
    /// long as the policy asks.
    pub fn check_stops_last(&self, truth: &Truth, policy: &Policy, task: &Task, now_ms: u64) -> Result<(), String> {
        let has_worked = task.is_sound && task.ready_ms.is_some();
        if !has_worked || truth.tasks_of(&task.id.service).any(Task::works) || self.is_chosen(policy, task) {
            return Ok(());
        }

        let decided_ms = now_ms.saturating_sub(DECISION_MS);
        let mut others = truth.tasks_of(&task.id.service).filter(|other| other.claim != task.claim);
        let is_justified = if truth.is_calm_since(decided_ms) {
            others.any(|other| {
                // Working tasks that are stopped together must not justify each other's stop.
                let counts = !other.is_sound || self.is_chosen(policy, other);
                counts && other.was_ready(self.proof_ms(policy, task), decided_ms, now_ms)
            })
        } else {
            // A steward may rely on a task that has died unseen, but not on one that was never ready. A draining
            // machine that reaches no other has nobody to hand over to.
            self.is_drained(task) || others.any(|other| other.ready_ms.is_some())
        };

        if is_justified {
            return Ok(());
        }
        Err(format!("{} was the last working task of its service, and was stopped: {:?}", task.id, self.notices))
    }

    /// How long another task must have been ready before `task` may stop in reliance on it, in ms.
    fn proof_ms(&self, policy: &Policy, task: &Task) -> u64 {
        let heeds_failures = policy.pace().failure_action != FailureAction::Continue && !self.has_resumed;
        if task.id.service == WEB && heeds_failures { MONITOR_MS - LAG_MS } else { 0 }
    }

    /// Whether the user has accepted that the service has no working task after this one.
    fn is_chosen(&self, policy: &Policy, task: &Task) -> bool {
        let is_named = self.notices.iter().any(|(at_ms, notice)| match notice {
            Notice::Task(claim) => *claim == task.claim,
            Notice::Shrink { service, replicas: 0 } => {
                *service == task.id.service && task.made_ms <= at_ms + IN_FLIGHT_MS
            }
            _ => false,
        });
        if is_named {
            return true;
        }

        // The other services have one replica and the default order.
        if task.id.service != WEB {
            return self.is_outdated(task);
        }

        // While no new task can start, it is the drain that stops a task, and not the update.
        let is_drain = self.is_blocked && self.is_drained(task);
        let is_alone = self.had_one_replica && task.slot() == 1;
        is_alone && policy.pace().order == Sequence::StopFirst && self.is_outdated(task) && !is_drain
    }

    fn covers(&self, task: &Task) -> bool {
        let is_named = self.notices.iter().any(|(at_ms, notice)| match notice {
            Notice::Task(claim) => *claim == task.claim,
            Notice::Shrink { service, replicas } => {
                *service == task.id.service && task.slot() > *replicas && task.made_ms <= at_ms + IN_FLIGHT_MS
            }
            _ => false,
        });
        is_named || self.is_drained(task) || self.is_outdated(task)
    }

    /// Whether a command has announced that this task gets a replacement.
    fn is_outdated(&self, task: &Task) -> bool {
        let mut newest_version = None;
        for (at_ms, notice) in &self.notices {
            let last_made_ms = match notice {
                Notice::Replace { service, version } if *service == task.id.service => {
                    newest_version = Some(version);
                    if *version == task.version { *at_ms } else { at_ms + IN_FLIGHT_MS }
                }
                Notice::Restart { service } if *service == task.id.service => at_ms + IN_FLIGHT_MS,
                _ => continue,
            };
            if task.made_ms <= last_made_ms {
                return true;
            }
        }

        // A rollout that is held up gives new slots the old version.
        newest_version.is_some_and(|version| *version != task.version)
    }

    fn is_drained(&self, task: &Task) -> bool {
        self.notices.iter().any(|(_, notice)| matches!(notice, Notice::Drain(machine) if *machine == task.machine))
    }

    /// Whether a fault explains a stop. It can give a slot a second task, and it can delay or undo a command on one
    /// side of a partition. It cannot stop the only task of a slot whose service no command has named.
    fn may_follow_from_fault(&self, truth: &Truth, task: &Task) -> bool {
        if truth.is_calm_since(task.made_ms) {
            return false;
        }

        let has_rival = truth.tasks.iter().any(|other| other.id == task.id && other.claim != task.claim);
        let is_named = self.notices.iter().any(|(_, notice)| match notice {
            Notice::Replace { service, .. } | Notice::Restart { service } | Notice::Shrink { service, .. } => {
                *service == task.id.service
            }
            Notice::Task(_) | Notice::Drain(_) => false,
        });
        has_rival || is_named
    }
}
