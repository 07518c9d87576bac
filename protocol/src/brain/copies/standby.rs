//! Has the executor obtain and keep the images of the tasks that may fail over to this machine. A pull would outlast the
//! rest of the failover, and the failed machine may have been the only source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Copies;
use crate::action::Action;
use crate::base::ids::{AppId, ClaimId, TaskId};
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::rules::revision_of;

/// The delay before a failed job is repeated, in ms.
const RETRY_MS: u64 = 120_000;

/// The executor's jobs, by app, service and revision.
#[derive(Debug, Default)]
pub(super) struct Jobs(BTreeMap<(AppId, String, u64), Job>);

#[derive(Debug)]
enum Job {
    /// It is running, or holds the image.
    Open(ClaimId),
    /// It may be repeated at this monotonic time, in ms.
    Failed(u64),
}

impl Jobs {
    /// Starts a job for the service of each task, and discards all others.
    pub(super) fn follow(&mut self, env: &mut Env, agent: &Agent, tasks: &BTreeSet<TaskId>) {
        let mut earlier = std::mem::take(&mut self.0);
        for task in tasks {
            let Some(document) = env.state.documents().get(&task.app).cloned() else { continue };
            let Some(service) = document.spec.services.get(&task.service) else { continue };
            let key = (task.app.clone(), task.service.clone(), revision_of(&document, &task.service, service));
            if self.0.contains_key(&key) {
                continue;
            }
            let is_settled = |job: &Job| !matches!(job, Job::Failed(again_ms) if *again_ms <= env.cx.now().ms);
            let job = earlier.remove(&key).filter(is_settled).unwrap_or_else(|| {
                let (job, spec) = (ClaimId(env.cx.draw16()), Arc::new(agent.standby_spec(env, task, service)));
                env.cx.emit(Action::Prepare { job, spec });
                Job::Open(job)
            });
            self.0.insert(key, job);
        }
        for job in earlier.into_values() {
            if let Job::Open(job) = job {
                env.cx.emit(Action::Discard { job });
            }
        }
    }
}

impl Copies {
    /// Handles the end of one of the executor's jobs, which may be another component's.
    pub(in crate::brain) fn job_finished(&mut self, env: &mut Env, id: ClaimId, has_succeeded: bool) {
        let mut jobs = self.standby.0.values_mut().filter(|_| !has_succeeded);
        if let Some(job) = jobs.find(|job| matches!(job, Job::Open(open) if *open == id)) {
            *job = Job::Failed(env.cx.now().ms + RETRY_MS);
            env.cx.emit(Action::Discard { job: id });
        }
    }
}
