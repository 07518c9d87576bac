//! Explains the pending tasks of a framework, which are in its table instead of a document.

use super::TASKS_MAX;
use crate::api::{ServiceExplained, WaitingTask};
use crate::base::ids::AppId;
use crate::brain::PlacementAttempts;
use crate::framework::{Task, TaskState};
use crate::model::ServiceSpec;
use crate::view::View;

impl View<'_> {
    /// Counts the tasks of one template, and adds the reason for each that has not started. Returns the number of
    /// unplaced tasks.
    pub(super) fn explain_framework_tasks(
        &self,
        app: &AppId,
        template: &ServiceSpec,
        only: Option<&str>,
        attempts: &PlacementAttempts<'_>,
        explained: &mut ServiceExplained,
    ) -> u32 {
        let Some(table) = self.brain.state().table(app) else { return 0 };
        let is_selected = |task: &&Task| task.service == explained.service && only.is_none_or(|id| id == task.id);
        let tasks: Vec<&Task> = table.tasks().values().filter(is_selected).collect();
        explained.wanted = tasks.len() as u32;
        let volume = self.waits_for_volume(app, template);
        let mut unplaced = 0;
        for task in tasks {
            match task.state {
                TaskState::Running | TaskState::Stopping => explained.running += 1,
                state if state.is_finished() => explained.finished += 1,
                _ => {
                    explained.waiting += 1;
                    unplaced += u32::from(task.is_unplaced());
                    if explained.tasks.len() < TASKS_MAX {
                        let volume = volume.clone().filter(|_| task.is_unplaced());
                        let why = volume.unwrap_or_else(|| self.why_not_started(app, task, template.gang, attempts));
                        explained
                            .tasks
                            .push(WaitingTask { task: format!("{}.{}.{}", app.name, task.service, task.id), why });
                    }
                }
            }
        }
        unplaced
    }

    fn why_not_started(&self, app: &AppId, task: &Task, gang: bool, attempts: &PlacementAttempts<'_>) -> String {
        let entries = self.brain.index().slots(app, &task.service).and_then(|slots| slots.get(&task.id));
        let entries = entries.map_or(&[][..], Vec::as_slice);
        let Some(placement) = &task.placement else { return self.why(&task.id, gang, None, entries, attempts) };
        match entries.iter().find(|entry| entry.owner == placement.machine && entry.claim.bid == placement.bid) {
            Some(entry) => {
                self.absence(entry).unwrap_or_else(|| self.why(&task.id, gang, Some(entry), entries, attempts))
            }
            None => format!("awarded to {}; waiting for its confirmation", self.name_of(&placement.machine)),
        }
    }
}
