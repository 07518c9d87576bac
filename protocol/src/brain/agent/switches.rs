//! Keeps a drain from stopping the users of a mirror one by one, and keeps their room on the next primary.
//!
//! A steward's command to stop such a task only asks for the switchover. The component `copies` stops all users
//! together, once all of them can go.

use std::collections::{BTreeMap, BTreeSet};

use super::Agent;
use super::machine::drains;
use super::permits::Disruption;
use crate::base::ids::{AppId, ClaimId, TaskId};
use crate::brain::env::Env;
use crate::model::Resources;
use crate::placement::preemption::PREEMPTS_BY;
use crate::wire::StopReason;

/// How long the next primary keeps room after the last sign of a switchover or a failover, in ms.
const ARRIVAL_MS: u64 = 20_000;

/// The tasks that leave this draining machine with a switchover, and those that arrive with one.
#[derive(Debug, Default)]
pub(super) struct Switches {
    /// Each with whether its switchover has to wait.
    tasks: BTreeMap<TaskId, bool>,
    /// Those that their stewards want to stop.
    asked: BTreeSet<TaskId>,
    /// The tasks that are on their way here, each with the monotonic time until which it is expected, in ms.
    arriving: BTreeMap<TaskId, u64>,
}

impl Switches {
    /// Whether a task stays until something other than its own stop has happened.
    pub(super) fn is_delayed(&self, task: &TaskId) -> bool {
        self.tasks.get(task).copied().unwrap_or(false)
    }
}

impl Agent {
    /// Begins a review of this machine's copies, which names the tasks again.
    pub(in crate::brain) fn forget_switches(&mut self, env: &Env) {
        self.switches.tasks.clear();
        self.switches.arriving.retain(|_, until_ms| env.cx.now().ms < *until_ms);
        if !drains(env) {
            self.switches.asked.clear();
        }
    }

    /// Keeps room for the tasks of a volume whose primary is about to be this machine.
    pub(in crate::brain) fn expect_tasks(&mut self, env: &Env, tasks: &BTreeSet<TaskId>) {
        self.switches.arriving.extend(tasks.iter().map(|task| (task.clone(), env.cx.now().ms + ARRIVAL_MS)));
    }

    /// The resources that the arriving tasks keep from a service that neither arrives itself nor outranks them.
    pub(super) fn kept_for_arrivals(&self, env: &Env, app: &AppId, service: &str) -> Resources {
        let mut kept = Resources::default();
        let arriving = self.switches.arriving.iter().filter(|(_, until_ms)| env.cx.now().ms < **until_ms);
        for (task, _) in arriving {
            if task.app == *app && task.service == service {
                return Resources::default();
            }
            let Some(spec) = env.state.desired_service(&task.app, &task.service) else { continue };
            let rival = env.state.desired_service(app, service).filter(|_| app.namespace == task.app.namespace);
            let is_outranked = rival.is_some_and(|rival| rival.priority >= spec.priority.saturating_add(PREEMPTS_BY));
            let mut of_app = self.bidder.live_named(&task.app.namespace, &task.app.name);
            if !spec.is_batch() && !is_outranked && of_app.all(|mine| mine.claim.task != *task) {
                kept.add(&spec.need().without_gpus());
            }
        }
        kept
    }

    /// Makes tasks wait for a switchover. Returns whether a steward has asked for the stop of any.
    pub(in crate::brain) fn await_switch(&mut self, tasks: &BTreeSet<TaskId>, is_delayed: bool) -> bool {
        self.switches.tasks.extend(tasks.iter().map(|task| (task.clone(), is_delayed)));
        !self.switches.asked.is_disjoint(tasks)
    }

    /// Notes a steward's command to stop a task that waits for a switchover. Returns `false` for any other task.
    pub(super) fn ask_for_switch(&mut self, id: &ClaimId) -> bool {
        let task = self.claim(id).map(|claim| claim.task.clone());
        let Some(task) = task.filter(|task| self.switches.tasks.contains_key(task)) else { return false };
        self.switches.asked.insert(task);
        true
    }

    /// Stops a claim for the switchover of a drain, within its disruption budget.
    pub(in crate::brain) fn disrupt_for_drain(&mut self, env: &mut Env, id: ClaimId) {
        if !self.is_sidecar(&id) {
            self.disrupt(env, id, Disruption::Command(StopReason::Draining));
        }
    }
}
