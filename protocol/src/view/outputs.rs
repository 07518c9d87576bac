//! What the ledger says about the output directories of jobs: the runs that they belong to, and the machines that have
//! unfetched ones.

use std::sync::Arc;

use super::View;
use crate::api::JobRun;
use crate::base::ids::PeerId;
use crate::model::AppSpec;
use crate::model::volume_scan::UNFETCHED_OUTPUTS;

/// An app that exists, with some of its runs.
#[derive(Clone, Debug)]
pub struct AppRuns {
    pub generation: u32,
    pub spec: Arc<AppSpec>,
    /// Each step of a pipeline has a run of its own here, with only its own tasks.
    pub runs: Vec<JobRun>,
}

impl View<'_> {
    /// The app in a name and the runs under that name, or `None` if the ledger does not have the app.
    pub fn app_runs(&self, name: &str) -> Option<AppRuns> {
        let mut parts = name.splitn(3, '.');
        let (app, only, last) = (parts.next()?, parts.next(), parts.next());
        let (id, document) = self.living_of(Some(app)).next()?;

        let mut runs = Vec::new();
        for service in document.spec.services.keys().filter(|service| only.is_none_or(|only| only == *service)) {
            let rest = last.map(|last| format!(".{last}")).unwrap_or_default();
            for mut run in self.runs_under(&format!("{app}.{service}{rest}")) {
                // A step has no output in a run that has not reached it.
                if run.tasks.is_empty() {
                    continue;
                }
                run.tasks.retain(|task| task.service() == service);
                runs.push(run);
            }
        }
        Some(AppRuns { generation: id.generation, spec: document.spec.clone(), runs })
    }

    /// Whether a machine has the output of a task that runs, or that has succeeded and was never fetched.
    pub(super) fn has_unfetched_outputs(&self, peer: &PeerId) -> bool {
        self.brain.index().volumes.anonymous.has(peer, &UNFETCHED_OUTPUTS)
    }

    /// The warning for a user who drains or removes such a machine.
    pub(super) fn unfetched_outputs_warning(&self, peer: &PeerId) -> Option<String> {
        self.has_unfetched_outputs(peer).then(|| {
            let machine = self.name_of(peer);
            format!("{machine} has the only copy of outputs of jobs; run `rialto job fetch` before you remove it")
        })
    }
}
