//! Reports unhealthy tasks, and those that lose processes for lack of memory, in `rialto status` and `rialto explain`.

use crate::base::ids::AppId;
use crate::brain::steward;
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::model::format::count;
use crate::model::health::OnUnhealthy;
use crate::model::namespace::cli_for;
use crate::model::{ClaimState, ServiceSpec};
use crate::steward::unhealthy::{Next, is_unhealthy};
use crate::view::explain::TASKS_MAX;
use crate::view::findings::of_service;
use crate::view::{Finding, View};

impl View<'_> {
    fn unhealthy(&self, app: &AppId, service: &str) -> impl Iterator<Item = &ClaimEntry> {
        let claims = self.brain.index().slots(app, service).into_iter().flat_map(|slots| slots.values()).flatten();
        claims.filter(|entry| is_unhealthy(entry) && self.absence(entry).is_none())
    }

    /// A service with unhealthy tasks.
    pub(super) fn health_finding(&self, document: &Document, name: &str) -> Option<Finding> {
        let app = &document.app;
        let unhealthy = Some(self.unhealthy(app, name).count() as u64).filter(|tasks| *tasks > 0)?;
        let text = |service: &str| format!("{service} has {}", count(unhealthy, "unhealthy task"));
        let cure = format!("see `{} explain {}.{name}`", cli_for(&app.namespace), app.name);
        Some(of_service(Finding::TASK_FAILING, app, name, text).cured_by(cure))
    }

    /// A service whose running tasks have lately lost processes for lack of memory.
    pub(super) fn memory_finding(&self, document: &Document, name: &str) -> Option<Finding> {
        let mut entries = self.brain.index().slots(&document.app, name)?.values().flatten();
        let is_hit = |entry: &&ClaimEntry| entry.claim.oom_killed && entry.claim.state == ClaimState::Running;
        let task = &entries.find(|entry| is_hit(entry) && self.is_up_now(&entry.owner))?.claim.task;
        let text = |_: &str| format!("{task} runs out of memory, and the kernel kills its processes");
        Some(of_service(Finding::OUT_OF_MEMORY, &document.app, name, text).cured_by("give it more memory"))
    }

    /// Describes a service's unhealthy tasks, or only the one in `slot`, and the steward's policy for them.
    pub(super) fn explain_health(
        &self,
        app: &AppId,
        name: &str,
        spec: &ServiceSpec,
        slot: Option<&str>,
    ) -> Vec<String> {
        let meant = self.unhealthy(app, name).filter(|entry| slot.is_none_or(|slot| slot == entry.claim.task.slot));
        let describe = |entry: &ClaimEntry| {
            let reason = entry.claim.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
            format!("{} is unhealthy on {}{reason}", entry.claim.task, self.name_of(&entry.owner))
        };
        let mut lines: Vec<String> = meant.take(TASKS_MAX).map(describe).collect();
        if lines.is_empty() {
            return lines;
        }
        lines.push(match (spec.on_unhealthy, steward::next_unhealthy(&self.brain.env, app, name, spec)) {
            (OnUnhealthy::Keep, _) => {
                "unhealthy tasks keep running; 'x-rialto: {on_unhealthy: replace}' replaces them".into()
            }
            (_, Next::Wait(due_ms)) => {
                let seconds = due_ms.saturating_sub(self.now.ms).div_ceil(1_000);
                format!("unhealthy tasks are replaced one at a time, the next within {seconds} s")
            }
            _ => "unhealthy tasks are replaced one at a time".into(),
        });
        lines
    }
}
