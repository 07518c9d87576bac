//! Queries about autoscaled services: the tasks that this machine measures, and their line in `rialto explain`.

use std::collections::BTreeSet;

use crate::base::ids::{AppId, ClaimId};
use crate::brain::{AutoscaleHold, steward};
use crate::model::ClaimState;
use crate::view::View;

impl View<'_> {
    /// This machine's running tasks whose CPU use a steward needs. See [`crate::Trigger::CpuMeasured`].
    pub fn own_autoscaled_tasks(&self) -> BTreeSet<ClaimId> {
        let me = self.brain.me();
        let running = self.brain.index().claims_of(&me).filter(|claim| claim.state == ClaimState::Running);
        let autoscaled = running.filter(|claim| {
            let autoscaling = steward::autoscaling(&self.brain.env, &claim.task.app, &claim.task.service);
            autoscaling.is_some_and(|(policy, _)| policy.cpu_percent > 0)
        });
        autoscaled.map(|claim| claim.id).collect()
    }

    /// Describes a service's policy and, on its steward, the measured load and any reason to keep the size.
    pub(super) fn explain_autoscale(&self, app: &AppId, service: &str) -> Option<String> {
        let autoscaling = steward::autoscaling(&self.brain.env, app, service);
        let (policy, size) = autoscaling.filter(|(policy, _)| (policy.min, policy.max) != (0, 1))?;
        let cpu = (policy.cpu_percent > 0).then(|| format!("{}% of the reserved CPU", policy.cpu_percent));
        let requests = policy.requests.map(|requests| format!("{requests} concurrent requests for each task"));
        let (min, max, target) =
            (policy.min, policy.max, cpu.into_iter().chain(requests).collect::<Vec<_>>().join(" and "));
        let mut text = format!("autoscaling from {min} to {max} tasks, with a target of {target}");
        if self.brain.env.steward_of(app) != Some(self.brain.me()) || self.sleeps(app, service) {
            return Some(text);
        }
        let load = self.brain.steward.cpu_load(&self.brain.env, app, service, size);
        if policy.requests.is_some() {
            let open =
                self.brain.steward.open_requests_milli(&self.brain.env, app, service).saturating_add(500) / 1_000;
            text += &format!("; {open} requests are open");
        }
        text += &match load.percent() {
            _ if policy.cpu_percent == 0 => String::new(),
            Some(percent) => format!("; the use is {percent}%, measured on {} of {size}", load.measured),
            None => "; no task has been measured yet".into(),
        };
        text += match self.brain.steward.autoscale_hold(&self.brain.env, app, service) {
            Some(AutoscaleHold::Minority) => "; paused while the steward reaches fewer than half of the machines",
            Some(AutoscaleHold::Conflict) => "; paused until a deploy resolves the conflicting changes",
            Some(AutoscaleHold::Pending) => "; the service does not grow while tasks are pending",
            Some(AutoscaleHold::Settling) | None => "",
        };
        Some(text)
    }
}
