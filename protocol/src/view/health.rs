//! Reports unhealthy tasks, and those that lose processes for lack of memory, in `rialto status` and `rialto explain`.

use crate::base::ids::AppId;
use crate::brain::steward;
use crate::ledger::index::ClaimEntry;
use crate::model::health::OnUnhealthy;
use crate::model::namespace::cli_for;
use crate::model::{ClaimState, ServiceSpec};
use crate::steward::unhealthy::{Next, is_unhealthy};
use crate::view::explain::TASKS_MAX;
use crate::view::{Reach, View};

/// Maximum number of services with their own warning.
const WARNINGS_MAX: usize = 10;

impl View<'_> {
    fn unhealthy(&self, app: &AppId, service: &str) -> impl Iterator<Item = &ClaimEntry> {
        let claims = self.brain.index().slots(app, service).into_iter().flat_map(|slots| slots.values()).flatten();
        claims.filter(|entry| is_unhealthy(entry) && self.absence(entry).is_none())
    }

    /// One warning for each service with unhealthy tasks.
    pub(super) fn health_warnings(&self, reach: Reach) -> Vec<String> {
        let mut warnings = self.services_within(reach).filter_map(|(document, name)| {
            let tasks = match self.unhealthy(&document.app, name).count() {
                0 => return None,
                1 => "1 unhealthy task".to_string(),
                count => format!("{count} unhealthy tasks"),
            };
            let service = format!("{}.{name}", document.app.name);
            let namespace = &document.app.namespace;
            let (titled, cli) = (self.titled(namespace, service.clone()), cli_for(namespace));
            Some(format!("{titled} has {tasks}; see `{cli} explain {service}`"))
        });
        let mut shown: Vec<String> = warnings.by_ref().take(WARNINGS_MAX).collect();
        if let more @ 1.. = warnings.count() {
            shown.push(format!("further services with unhealthy tasks: {more}; see `rialto ps -A`"));
        }
        shown
    }

    /// One warning for each service whose running tasks have lately lost processes for lack of memory.
    pub(super) fn memory_warnings(&self, reach: Reach) -> Vec<String> {
        let warnings = self.services_within(reach).filter_map(|(document, name)| {
            let mut entries = self.brain.index().slots(&document.app, name)?.values().flatten();
            let is_hit = |entry: &&ClaimEntry| entry.claim.oom_killed && entry.claim.state == ClaimState::Running;
            let task = &entries.find(|entry| is_hit(entry) && self.is_up_now(&entry.owner))?.claim.task;
            let task = self.titled(&task.app.namespace, task.to_string());
            Some(format!("{task} runs out of memory, and the kernel kills its processes; give it more memory"))
        });
        warnings.take(WARNINGS_MAX).collect()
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
