//! Fetches and shows the tasks and rollouts of an awaited change. No exit code depends on them, so errors are ignored.

use std::collections::BTreeSet;
use std::time::Duration;

use rialto_client::Client;
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{ChangeResult, ChangeState, Pulls, ROLLOUT_WAITING, RolloutRow, TaskRow, listed};
use rialto_protocol::model::AppSpec;

use super::Awaited;
use crate::commands::deploy::progress::Progress;
use crate::commands::reminder;
use crate::name::Name;
use crate::output::{one_line, report};

/// The longest wait for what is only shown.
pub const PATIENCE_MAX: Duration = Duration::from_secs(10);
/// The maximum number of notes printed for one change.
const NOTES_MAX: usize = 20;

/// What the user has seen of a change.
pub struct Display<'a> {
    awaited: &'a Awaited<'a>,
    /// The named services, as they were when the wait began.
    pub spec: Option<AppSpec>,
    /// Their tasks, if the latest request for them was answered.
    pub rows: Option<Vec<TaskRow>>,
    progress: Option<Progress>,
    notes: BTreeSet<String>,
}

impl<'a> Display<'a> {
    pub fn new(awaited: &'a Awaited<'a>) -> Self {
        Self { awaited, spec: None, rows: None, progress: None, notes: BTreeSet::new() }
    }

    /// The latest count of ready tasks per service.
    pub fn summary(&self) -> &str {
        self.progress.as_ref().map_or("no task status is available", Progress::summary)
    }

    /// Prints what is new. If it `is_early`, the reason of a pending task may be about an earlier change.
    pub async fn refresh(&mut self, client: &Client, result: &ChangeResult, is_early: bool) {
        let awaited = self.awaited;
        if awaited.names.is_empty() {
            reminder::set_awaited(result.reason.as_ref().map(|reason| format!("the change ({})", one_line(reason))));
            return;
        }

        self.rows = None;
        let lacks_spec = self.spec.is_none();
        let spec = async { if lacks_spec { awaited.read_spec(client).await.ok() } else { None } };
        let tasks = client.tasks(Some(awaited.name()), false);
        let (spec, tasks, rollouts) = tokio::join!(spec, tasks, client.rollouts(awaited.app()));
        if let Some(spec) = spec {
            self.begin(spec);
        }
        if let Ok(answer) = rollouts {
            self.note(&answer.data.rollouts);
        }
        let Ok(answer) = tasks else { return };

        let mut tasks = answer.data;
        tasks.tasks.retain(|row| awaited.means(&row.service));
        let mut news: Vec<TaskRow> =
            tasks.tasks.iter().filter(|row| !awaited.before.is_old_failure(row)).cloned().collect();
        news.iter_mut().filter(|row| is_early && row.state == "pending").for_each(|row| row.reason = None);
        self.rows = Some(tasks.tasks);

        // After a rollback or a later change, the tasks are no longer the progress of this one.
        let is_own = matches!(result.state, ChangeState::Open | ChangeState::Succeeded | ChangeState::Failed);
        let Some(progress) = self.progress.as_mut().filter(|_| is_own) else { return };
        let pulls = pulls(client, awaited.app(), progress, &news).await;
        if !pulls.unanswered.is_empty() {
            tasks.remarks.push(format!("no answer from {} about image pulls", listed(pulls.unanswered)));
        }
        let remarks: &[String] = if result.state == ChangeState::Open { &tasks.remarks } else { &[] };
        progress.see(&news, remarks, &pulls.found.pulls);
    }

    fn begin(&mut self, spec: AppSpec) {
        let mut progress = Progress::new(self.awaited.app(), &spec);
        if Name::of(self.awaited.name()).slot.is_some() {
            progress.ignore_replica_counts();
        }
        self.progress = Some(progress);
        self.spec = Some(spec);
    }

    /// Prints once why a rollout waits or has changed its order. The result tells of a failure.
    fn note(&mut self, rollouts: &[RolloutRow]) {
        let awaited = self.awaited;
        for row in rollouts {
            let is_new = awaited.means(&row.service) && !awaited.before.rollouts.contains(row);
            let is_notable = is_new && row.phase != ROLLOUT_WAITING && row.phase != "failed";
            let Some(reason) = row.reason.as_ref().filter(|_| is_notable) else { continue };

            let note = format!("{}.{}: {}", awaited.app(), row.service, one_line(reason));
            if self.notes.len() < NOTES_MAX && self.notes.insert(note.clone()) {
                report(note);
            }
        }
    }
}

/// Returns the image pulls that tasks are waiting for. After an error, the tasks are shown as starting.
async fn pulls(client: &Client, app: &str, progress: &Progress, tasks: &[TaskRow]) -> Gathered<Pulls> {
    let begins = |row: &TaskRow| matches!(row.state.as_str(), "accepted" | "starting");
    match progress.is_live() && tasks.iter().any(begins) {
        true => client.pulls_gathered(app).await.map(|answer| answer.data).unwrap_or_default(),
        false => Gathered::default(),
    }
}
