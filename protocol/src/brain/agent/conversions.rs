//! Makes the restart for the conversion of a volume the same one as that of a rollout.
//!
//! A steward restores a stopped task at its old revision while the task's dependencies are being updated. After a
//! conversion, that would restart the task twice, so this machine refuses the old revision for a while.

use std::collections::{BTreeMap, BTreeSet};

use super::Agent;
use crate::base::ids::TaskId;
use crate::brain::env::Env;

/// How long a task stays down for the update of its dependencies, in ms. That update may never succeed.
const DEPENDENCIES_MS: u64 = 120_000;

/// The tasks whose volumes were just converted, each with the monotonic end of its wait, in ms.
#[derive(Debug, Default)]
pub(super) struct ConvertedTasks(BTreeMap<TaskId, u64>);

impl Agent {
    /// Notes that a volume of these tasks has been converted.
    pub(in crate::brain) fn await_new_revisions(&mut self, env: &Env, tasks: &BTreeSet<TaskId>) {
        let now_ms = env.cx.now().ms;
        self.converted.0.retain(|_, until_ms| now_ms < *until_ms);
        self.converted.0.extend(tasks.iter().map(|task| (task.clone(), now_ms + DEPENDENCIES_MS)));
    }

    /// Whether a task should not start at `revision`, because its rollout is about to replace it.
    pub(super) fn awaits_new_revision(&self, env: &Env, task: &TaskId, revision: u64) -> bool {
        let is_recent = self.converted.0.get(task).is_some_and(|until_ms| env.cx.now().ms < *until_ms);
        if !is_recent || !follows_dependencies(env, task, revision) {
            return false;
        }

        // Once the rollout has begun, an old revision is its own choice, as beside a canary.
        let current = env.state.documents().get(&task.app).and_then(|document| document.revisions.get(&task.service));
        let slots = env.state.index().slots(&task.app, &task.service);
        let mut entries = slots.into_iter().flat_map(|slots| slots.values()).flatten();
        !entries.any(|entry| Some(&entry.claim.revision) == current)
    }
}

/// Whether a task at `revision` is outdated, and gets its new revision only after other services have got theirs.
pub(in crate::brain) fn follows_dependencies(env: &Env, task: &TaskId, revision: u64) -> bool {
    let Some(document) = env.state.documents().get(&task.app) else { return false };
    let is_outdated = document.revisions.get(&task.service).is_some_and(|current| *current != revision);
    is_outdated && document.spec.services.get(&task.service).is_some_and(|service| !service.depends_on.is_empty())
}
