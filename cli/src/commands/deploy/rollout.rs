//! Tracks the rollouts that a change starts, to detect that the cluster stopped or rolled back the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use rialto_client::{Client, Error};
use rialto_protocol::api::{ROLLOUT_WAITING, RolloutRow};
use rialto_protocol::model::AppSpec;

use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{one_line, report};

/// The maximum number of notes printed for one change.
const NOTES_MAX: usize = 20;

/// A submitted change and the state of the app's rollouts before it.
#[derive(Debug)]
pub struct RolloutTracker {
    app: String,
    /// The selected services right after the change, with images resolved.
    submitted: AppSpec,
    before: BTreeMap<String, RolloutRow>,
    /// Whether to wait although a new task could not be prepared. A user who repeats a deploy may have fixed the cause.
    pub awaits_retry: bool,
    /// The notes that have been printed.
    printed: Mutex<BTreeSet<String>>,
}

/// Returns the latest rollout of each service. The map is empty for a new app.
pub async fn latest_rollouts(client: &Client, app: &str) -> BTreeMap<String, RolloutRow> {
    let rows = client.rollouts(app).await.map(|answer| answer.data.rollouts).unwrap_or_default();
    rows.into_iter().filter(has_begun).map(|row| (row.service.clone(), row)).collect()
}

/// The wait for tasks reports a dependency that delays a rollout.
fn has_begun(row: &RolloutRow) -> bool {
    row.phase != ROLLOUT_WAITING
}

/// The state of a change.
#[derive(Debug)]
pub enum RolloutState {
    /// The change was stopped or rolled back.
    Failed(Failure),
    /// The change leaves a service alone whose rollout had stopped with tasks still to update.
    StoppedEarlier(Failure),
    /// This `APP.SERVICE` updates only its canaries until it is promoted. The canaries may not be running yet.
    AwaitsPromotion(String),
    /// A rollout is in progress or still being monitored.
    InProgress,
    /// No rollout of the change is pending.
    Done,
}

impl RolloutTracker {
    /// Call this right after the change. `before` holds the rollouts from before it.
    pub async fn of(client: &Client, name: Name<'_>, before: BTreeMap<String, RolloutRow>) -> Result<Self, Error> {
        let mut submitted = client.app(name.app).await?.data.spec;
        submitted.services.retain(|service, _| name.means(service));
        Ok(Self { app: name.app.into(), submitted, before, awaits_retry: false, printed: Mutex::default() })
    }

    /// Queries the current state of the change.
    pub async fn rollout_state(&self, client: &Client) -> Result<RolloutState, Error> {
        let mut rows = client.rollouts(&self.app).await?.data.rollouts;
        rows.retain(|row| has_begun(row) && self.is_tracked(row));
        let back: Vec<&RolloutRow> = rows.iter().filter(|row| row.back).collect();
        if !back.is_empty() {
            let current = client.app(&self.app).await?.data.spec;
            if let Some(failure) = back.into_iter().find_map(|row| self.rolled_back(row, &current)) {
                return Ok(RolloutState::Failed(failure));
            }
        }
        let mut failures = rows.iter().filter_map(|row| self.stopped(row).or_else(|| self.unprepared(row)));
        if let Some(mut failure) = failures.next() {
            failure.message.extend(failures.map(|other| format!("\n  {}", other.message)));
            return Ok(RolloutState::Failed(failure));
        }
        rows.iter().filter_map(|row| self.note(row)).for_each(report);
        Ok(self.under_way(&rows))
    }

    /// Returns why the change's rollout waits or has changed its order, the first time that it is seen.
    fn note(&self, row: &RolloutRow) -> Option<String> {
        let reason = row
            .reason
            .as_ref()
            .filter(|_| self.before.get(&row.service) != Some(row) && !self.is_still_stopped(row))?;
        let note = format!("{}.{}: {}", self.app, row.service, one_line(reason));
        let mut printed = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
        (printed.len() < NOTES_MAX && printed.insert(note.clone())).then_some(note)
    }

    /// Detects a rollout that continues although a machine has failed to prepare a new task.
    fn unprepared(&self, row: &RolloutRow) -> Option<Failure> {
        let is_new = !self.awaits_retry && self.before.get(&row.service).is_none_or(|before| before.to != row.to);
        let reason = row.reason.as_ref().filter(|_| is_new && row.phase == "going" && row.failed > 0)?;
        let service = format!("{}.{}", self.app, row.service);
        let message = format!("cannot update {service}: {}", one_line(reason));
        Some(Failure::new(Exit::Failed, message).hint(format!(
            "the old tasks keep running and the cluster keeps trying; fix the cause, or undo the change with `rialto \
             rollback {service}`"
        )))
    }

    /// Returns whether the row's service is selected and has tasks to update. Batch services start over instead.
    fn is_tracked(&self, row: &RolloutRow) -> bool {
        let service = self.submitted.services.get(&row.service);
        service.is_some_and(|service| !service.is_batch() && service.replicas > 0)
    }

    fn under_way(&self, rows: &[RolloutRow]) -> RolloutState {
        let new = || rows.iter().filter(|row| self.before.get(&row.service) != Some(row));
        if let Some(row) = new().find(|row| row.phase == "canary") {
            return RolloutState::AwaitsPromotion(format!("{}.{}", self.app, row.service));
        }
        if let Some(failure) = rows.iter().find_map(|row| self.stopped_earlier(row)) {
            return RolloutState::StoppedEarlier(failure);
        }
        if new().any(|row| matches!(row.phase.as_str(), "going" | "reverting")) {
            RolloutState::InProgress
        } else {
            RolloutState::Done
        }
    }

    fn rolled_back(&self, row: &RolloutRow, current: &AppSpec) -> Option<Failure> {
        let is_other = self.submitted.services.get(&row.service) != current.services.get(&row.service);
        is_other.then(|| {
            let service = format!("{}.{}", self.app, row.service);
            let detail = row.reason.as_ref().map(|reason| format!(" ({})", one_line(reason))).unwrap_or_default();
            Failure::new(
                Exit::Failed,
                format!("{service} was rolled back because too many of its new tasks failed{detail}"),
            )
            .hint(format!("see `rialto events {}` and `rialto logs {service}`", self.app))
        })
    }

    /// Returns whether the same rollout had stopped before the change. Its counts may have changed since.
    fn is_still_stopped(&self, row: &RolloutRow) -> bool {
        row.phase == "failed"
            && self.before.get(&row.service).is_some_and(|before| before.phase == "failed" && before.to == row.to)
    }

    fn stopped(&self, row: &RolloutRow) -> Option<Failure> {
        (row.phase == "failed" && !self.is_still_stopped(row)).then(|| self.stop_failure(row, "stopped"))
    }

    fn stopped_earlier(&self, row: &RolloutRow) -> Option<Failure> {
        let is_stuck = self.is_still_stopped(row) && row.updated < row.total;
        let is_current = || Some(&row.to) == self.revision_of(&row.service).as_ref();
        (is_stuck && is_current()).then(|| self.stop_failure(row, "had already stopped"))
    }

    fn revision_of(&self, service: &str) -> Option<String> {
        self.submitted.services.get(service).map(|service| format!("{:016x}", service.revision()))
    }

    fn stop_failure(&self, row: &RolloutRow, verb: &str) -> Failure {
        let service = format!("{}.{}", self.app, row.service);
        let reason = row.reason.as_deref().unwrap_or("too many tasks failed");
        let message =
            format!("rollout of {service} {verb} with {} of {} tasks updated: {reason}", row.updated, row.total);
        Failure::new(Exit::Failed, message).hint(format!(
            "roll back with `rialto rollback {service}`, or continue with `rialto rollout resume {service}`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::model::ServiceSpec;

    fn row(phase: &str, back: bool) -> RolloutRow {
        let (service, from, to) = ("web".into(), "1".into(), "2".into());
        let reason = Some("1 of 3 tasks failed".into());
        RolloutRow { service, phase: phase.into(), updated: 1, total: 3, failed: 1, back, from, to, reason }
    }

    fn app(image: &str) -> AppSpec {
        let service = ServiceSpec { image: image.into(), replicas: 1, ..ServiceSpec::default() };
        AppSpec { services: BTreeMap::from([("web".to_string(), service)]), single_run: false }
    }

    #[test]
    fn only_a_new_stop_or_rollback_fails_the_change() {
        let tracker = |before: Option<RolloutRow>| RolloutTracker {
            app: "shop".into(),
            submitted: app("new"),
            awaits_retry: false,
            printed: Mutex::default(),
            before: before.into_iter().map(|row| (row.service.clone(), row)).collect(),
        };
        let message_of = |failure: Option<Failure>| failure.map(|failure| failure.message);
        let stopped = tracker(None).stopped(&row("failed", false));
        assert_eq!(
            message_of(stopped).unwrap(),
            "rollout of shop.web stopped with 1 of 3 tasks updated: 1 of 3 tasks failed"
        );
        assert_eq!(message_of(tracker(Some(row("failed", false))).stopped(&row("failed", false))), None);
        assert_eq!(message_of(tracker(None).stopped(&row("going", false))), None);
        for (phase, goes, waits) in
            [("going", true, false), ("reverting", true, false), ("canary", false, true), ("done", false, false)]
        {
            let rollout_state = tracker(None).under_way(&[row(phase, false)]);
            assert_eq!(
                (
                    matches!(rollout_state, RolloutState::InProgress),
                    matches!(rollout_state, RolloutState::AwaitsPromotion(_))
                ),
                (goes, waits),
                "{phase}"
            );
            assert!(
                matches!(tracker(Some(row(phase, false))).under_way(&[row(phase, false)]), RolloutState::Done),
                "{phase}"
            );
        }
        let recounted = RolloutRow { updated: 0, ..row("failed", false) };
        assert_eq!(message_of(tracker(Some(row("failed", false))).stopped(&recounted)), None);
        assert_eq!(message_of(tracker(Some(row("failed", false))).stopped_earlier(&recounted)), None, "it is replaced");
        let current = RolloutRow { to: tracker(None).revision_of("web").unwrap(), ..row("failed", false) };
        assert!(matches!(tracker(Some(current.clone())).under_way(&[current]), RolloutState::StoppedEarlier(_)));
        let (fresh, waits) = (tracker(None), RolloutRow { failed: 0, ..row("going", false) });
        assert!(fresh.unprepared(&row("going", false)).is_some() && fresh.unprepared(&waits).is_none());
        assert_eq!([fresh.note(&waits).is_some(), fresh.note(&waits).is_some()], [true, false]);
        let back = tracker(None).rolled_back(&row("done", true), &app("old"));
        assert!(message_of(back).unwrap().ends_with("because too many of its new tasks failed (1 of 3 tasks failed)"));
        assert_eq!(
            message_of(tracker(None).rolled_back(&row("done", true), &app("new"))),
            None,
            "the rollback belongs to an earlier change"
        );
    }
}
