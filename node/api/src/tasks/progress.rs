//! Derives from an app's task rows whether the app is running or has finished.

use rialto_protocol::api::{SLEEPING, TaskRow};
pub use rialto_protocol::api::{has_ended, present};
use rialto_protocol::model::{AppSpec, Mode, Restart, ServiceSpec};

/// The tasks that a request refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// An app, one of its services, or one slot of a service.
    Tasks { app: String, service: Option<String>, slot: Option<String> },
    /// One claim, by its hexadecimal id.
    Claim { app: String, claim: String },
}

impl Target {
    /// Parses `app`, `app.service` or `app.service.slot`.
    pub fn of(name: &str) -> Self {
        let mut parts = name.splitn(3, '.').map(str::to_string);
        let app = parts.next().unwrap_or_default();
        Target::Tasks { app, service: parts.next(), slot: parts.next() }
    }

    pub fn app(&self) -> &str {
        match self {
            Target::Tasks { app, .. } | Target::Claim { app, .. } => app,
        }
    }

    /// Whether the row belongs to the target.
    pub fn means(&self, row: &TaskRow) -> bool {
        match self {
            Target::Tasks { app, service, slot } => {
                row.app == *app
                    && service.as_ref().is_none_or(|service| row.service == *service)
                    && slot.as_ref().is_none_or(|slot| row.slot == *slot)
            }
            Target::Claim { claim, .. } => row.claim.as_ref() == Some(claim),
        }
    }
}

/// Whether the document still specifies the row's slot. A non-numeric slot, such as an array index or a scheduled time,
/// counts while its service has replicas.
pub fn is_wanted(row: &TaskRow, app: Option<&AppSpec>) -> bool {
    let service = app.and_then(|app| app.services.get(&row.service));
    service.is_some_and(|service| {
        service.replicas > 0 && row.slot.parse::<u32>().map_or(true, |slot| slot <= service.replicas)
    })
}

/// Whether the row's slot has reached its final state.
pub fn is_final(row: &TaskRow, app: Option<&AppSpec>) -> bool {
    let service = app.and_then(|app| app.services.get(&row.service));
    let Some(service) = service.filter(|_| is_wanted(row, app)) else {
        return row.lost || has_ended(row);
    };
    row.lost
        || row.done
        || match row.state.as_str() {
            // The whole gang may start again, until its steward records the outcomes.
            _ if service.restarts_together() => false,
            "exited" => service.finishes(row.exit_code),
            // A task that had started was interrupted, and its steward decides whether to retry it.
            "failed" => service.restart == Restart::No && row.started_at.is_none(),
            // A machine stopped a task that is still desired (a drain, or a duplicate won). It restarts elsewhere.
            _ => false,
        }
}

/// Whether all tasks of the target have finished, so that following them would show nothing more.
pub fn is_finished(target: &Target, app: Option<&AppSpec>, rows: &[TaskRow]) -> bool {
    let slots = present(rows.iter().filter(|row| target.means(row)));
    if !slots.values().all(|row| is_final(row, app)) {
        return false;
    }
    // Tasks that the document specifies but that have no row yet are still to come.
    !slots.is_empty() || app.is_none_or(|app| wanted(target, app).all(|(_, service)| service.replicas == 0))
}

/// Whether every service of the target runs all its replicas, and they pass any health check. A batch task counts once
/// it has started or finished.
pub fn is_running(target: &Target, app: &AppSpec, rows: &[TaskRow]) -> bool {
    let slots = present(rows.iter().filter(|row| target.means(row)));
    // A scheduled service need not be running now.
    wanted(target, app).filter(|(_, service)| service.schedule.is_none()).all(|(name, service)| {
        let mut running = 0;
        for row in slots.values().filter(|row| row.service == *name) {
            match row.state.as_str() {
                _ if is_up(row) => running += 1,
                "pending" | "accepted" | "starting" => return false,
                // A global service has no replica count, so every task that exists must be healthy.
                "running" if service.mode == Mode::Global && row.reason.is_none() => return false,
                _ if service.may_end() && is_final(row, Some(app)) => running += 1,
                _ => {}
            }
        }
        let one_slot = matches!(target, Target::Tasks { slot: Some(_), .. });
        // Only the last thousand finished runs have rows. If none is pending, the rest have run.
        let enough = match service.mode {
            // One task per eligible machine. Each pending task has a row.
            Mode::Global => 0,
            Mode::Replicated if one_slot => service.replicas.min(1),
            Mode::Replicated => service.replicas,
        };
        running >= if service.is_batch() { enough.min(1) } else { enough }
    })
}

/// Whether a task is running, up to date, and healthy if it has a health check. A replica that sleeps counts too.
pub fn is_up(row: &TaskRow) -> bool {
    let is_fit = row.health.as_deref().is_none_or(|health| health == "healthy");
    // A running task with a reason is on an unresponsive machine.
    row.state == "running" && row.reason.is_none() && !row.outdated && is_fit || row.state == SLEEPING
}

fn wanted<'a>(target: &'a Target, app: &'a AppSpec) -> impl Iterator<Item = (&'a String, &'a ServiceSpec)> {
    app.services.iter().filter(move |(name, _)| match target {
        Target::Tasks { service, .. } => service.as_ref().is_none_or(|service| service == *name),
        Target::Claim { .. } => false,
    })
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use std::collections::BTreeMap;

    pub fn row(slot: &str, state: &str, attempt: u32) -> TaskRow {
        TaskRow {
            task: format!("shop.web.{slot}"),
            app: "shop".into(),
            service: "web".into(),
            slot: slot.into(),
            machine: None,
            state: state.into(),
            address: None,
            ports: Vec::new(),
            attempt,
            started_at: None,
            exit_code: (state == "exited").then_some(0),
            claim: Some(format!("{attempt:032x}")),
            reason: None,
            oom_killed: false,
            health: None,
            lost: false,
            done: false,
            outdated: false,
            accepted_at: None,
            ended_at: None,
        }
    }

    fn app(replicas: u32, restart: Restart) -> AppSpec {
        let service = ServiceSpec { image: "host".into(), replicas, restart, ..Default::default() };
        AppSpec { services: BTreeMap::from([("web".into(), service)]), single_run: false }
    }

    #[test]
    fn target_is_parsed_from_a_dotted_name() {
        let tasks = |service: Option<&str>, slot: Option<&str>| Target::Tasks {
            app: "shop".into(),
            service: service.map(Into::into),
            slot: slot.map(Into::into),
        };
        assert_eq!(Target::of("shop"), tasks(None, None));
        assert_eq!(Target::of("shop.web"), tasks(Some("web"), None));
        assert_eq!(Target::of("shop.web.2026-10-01T03:00:00.5"), tasks(Some("web"), Some("2026-10-01T03:00:00.5")));
    }

    #[test]
    fn a_run_is_finished_when_its_last_attempt_is() {
        let target = Target::of("shop");
        let batch = app(1, Restart::No);
        let lost = TaskRow { lost: true, ..row("1", "running", 1) };
        let cases: [(Vec<TaskRow>, bool); 10] = [
            (vec![], false),
            (vec![row("1", "pending", 0)], false),
            (vec![row("1", "running", 1)], false),
            (vec![row("1", "exited", 1)], true),
            (vec![row("1", "failed", 1)], true),
            (vec![row("1", "stopped", 1)], false),
            (vec![row("1", "preempted", 1)], false),
            (vec![row("1", "exited", 1), row("1", "pending", 0)], false),
            (vec![lost], true),
            // Two machines ran it, and the superseded duplicate is listed first.
            (vec![row("1", "superseded", 1), row("1", "exited", 1)], true),
        ];
        for (rows, finished) in cases {
            assert_eq!(is_finished(&target, Some(&batch), &rows), finished, "{rows:?}");
        }
        assert!(is_finished(&target, None, &[row("1", "stopped", 1)]));
        assert!(is_finished(&target, None, &[]));
        assert!(!is_finished(&target, None, &[row("1", "stopping", 1)]));
        assert!(is_finished(&target, Some(&app(0, Restart::No)), &[row("1", "stopped", 1)]));
        assert!(!is_finished(&target, Some(&app(1, Restart::Always)), &[row("1", "exited", 1)]));
        let failed = TaskRow { exit_code: Some(1), ..row("1", "exited", 1) };
        assert!(!is_finished(&target, Some(&app(1, Restart::OnFailure)), std::slice::from_ref(&failed)));
        // The steward reports that its retries are exhausted.
        let spent = TaskRow { done: true, ..failed };
        assert!(is_finished(&target, Some(&app(1, Restart::OnFailure)), &[spent]));
    }

    #[test]
    fn a_service_runs_when_all_replicas_do() {
        let target = Target::of("shop");
        let two = app(2, Restart::Always);
        let one_runs = vec![row("1", "running", 1)];
        assert!(!is_running(&target, &two, &one_runs));
        assert!(!is_running(&target, &two, &[row("1", "running", 1), row("2", "pending", 0)]));
        assert!(!is_running(&target, &two, &[row("1", "running", 1), row("2", "exited", 3)]));
        assert!(is_running(&target, &two, &[row("1", "running", 1), row("2", "running", 4), row("2", "exited", 3)]));
        for (health, runs) in [("starting", false), ("unhealthy", false), ("healthy", true)] {
            let row = TaskRow { health: Some(health.into()), ..row("1", "running", 1) };
            assert_eq!(is_up(&row), runs, "{health}");
            assert_eq!(is_running(&target, &app(1, Restart::Always), &[row]), runs, "{health}");
        }
        assert!(is_running(&target, &app(0, Restart::Always), &[row("1", "stopped", 1)]));
        assert!(is_running(&target, &app(1, Restart::No), &[row("1", "exited", 1)]));
        assert!(is_running(&Target::of("shop.web.1"), &two, &one_runs));
        assert!(is_running(&target, &app(1, Restart::Always), &[row("1", "stopped", 1), row("1", SLEEPING, 0)]));
    }
}
