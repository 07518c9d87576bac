//! Reports the progress of a deploy: as a live tree on a terminal, and as plain lines otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};

use rialto_protocol::api::{PullRow, SLEEPING, TaskRow, present};
use rialto_protocol::model::{AppSpec, Mode, ServiceSpec};

use super::tree::tree;
use crate::commands::ps::state;
use crate::commands::reminder;
use crate::live_view::LiveView;
use crate::output::{one_line, report};

/// The maximum number of reasons printed during one deploy.
const REASONS_MAX: usize = 10;

pub struct Progress {
    app: String,
    /// Keyed by service name.
    services: BTreeMap<String, DesiredService>,
    shown: String,
    printed: BTreeSet<String>,
    /// Present if stderr is a terminal.
    live_view: Option<LiveView>,
}

/// The desired state of a service.
struct DesiredService {
    image: String,
    /// `None` if the rows decide the count, as for a global service, which has one task per eligible machine.
    replicas: Option<u32>,
    is_job: bool,
}

/// The progress of one service.
pub struct ServiceProgress<'a> {
    pub name: &'a str,
    pub image: &'a str,
    /// The slots whose task of the current revision is ready.
    pub running: usize,
    /// The further slots in which a task of an earlier revision still serves.
    pub outdated: usize,
    pub wanted: usize,
    pub sleeps: bool,
    /// Whether all its tasks have run to completion.
    pub is_done: bool,
    /// The tasks that are not ready.
    pub waiting: Vec<&'a TaskRow>,
}

impl ServiceProgress<'_> {
    /// Formats the tasks that serve: `web 2/3`, or `web 3/3 (1 updated)` during a rollout.
    pub fn counts(&self) -> String {
        let Self { name, running, outdated, wanted, .. } = self;
        match outdated {
            _ if self.sleeps => format!("{name} {SLEEPING}"),
            0 if self.is_done => format!("{name} {running}/{wanted} done"),
            0 => format!("{name} {running}/{wanted}"),
            _ => format!("{name} {}/{wanted} ({running} updated)", running + outdated),
        }
    }
}

impl Progress {
    pub fn new(app: &str, spec: &AppSpec) -> Self {
        // A deploy does not wait for scheduled services.
        let lasting = spec.services.iter().filter(|(_, service)| service.schedule.is_none());
        let wanted = |service: &ServiceSpec| DesiredService {
            image: service.image.clone(),
            replicas: (service.mode == Mode::Replicated).then_some(service.replicas),
            is_job: service.is_batch(),
        };
        let services = lasting.map(|(name, service)| (name.clone(), wanted(service))).collect();
        let live_view = io::stderr().is_terminal().then(LiveView::default);
        Self { app: app.into(), services, shown: String::new(), printed: BTreeSet::new(), live_view }
    }

    /// Counts only the tasks that it is given, for a command that waits for one replica.
    pub fn ignore_replica_counts(&mut self) {
        for service in self.services.values_mut() {
            service.replicas = None;
        }
    }

    /// Returns whether the live tree is shown. Only the tree displays image pulls.
    pub fn is_live(&self) -> bool {
        self.live_view.is_some()
    }

    /// Redraws the tree, or prints the lines that are new.
    pub fn see(&mut self, rows: &[TaskRow], remarks: &[String], pulls: &[PullRow]) {
        let new = self.changes(rows, remarks);
        reminder::set_awaited(self.awaited(rows));
        if let Some(mut live_view) = self.live_view.take() {
            live_view.draw(&tree(&self.app, &self.services_progress(rows), pulls, remarks, LiveView::height()));
            self.live_view = Some(live_view);
            return;
        }
        new.reasons.iter().for_each(|line| report(format!("  {line}")));
        if let Some(summary) = new.summary {
            report(format!("{}: {summary}", self.app));
        }
    }

    /// Returns the latest count of ready tasks per service.
    pub fn summary(&self) -> &str {
        if self.shown.is_empty() { "no task status is available" } else { &self.shown }
    }

    /// The task that holds the deploy up. One that is pending usually waits for one that runs.
    fn awaited(&self, rows: &[TaskRow]) -> Option<String> {
        let describe = |row: &TaskRow| match row.state.as_str() {
            "running" if !serves(row) => Some(format!("the health check of {}", row.task)),
            "running" if self.services.get(&row.service)?.is_job => Some(format!("the job {}", row.task)),
            "accepted" | "starting" => Some(format!("the start of {}", row.task)),
            _ => None,
        };
        rows.iter().filter(|row| !row.outdated).find_map(describe)
    }

    fn services_progress<'a>(&'a self, rows: &'a [TaskRow]) -> Vec<ServiceProgress<'a>> {
        let present = present(rows);
        let of = |(name, service): (&'a String, &'a DesiredService)| {
            // Skip dispatched runs, whose slots are not numbers: they are not part of the deploy.
            let is_own = |row: &&TaskRow| {
                row.service == *name
                    && service.replicas.is_none_or(|most| row.slot.parse().is_ok_and(|slot: u32| slot <= most))
            };
            let own = present.values().copied().filter(is_own);
            let (up, mut waiting): (Vec<&TaskRow>, Vec<&TaskRow>) = own.partition(|row| is_up(row));
            let wanted = service.replicas.map_or(up.len() + waiting.len(), |replicas| replicas as usize);
            let old = rows.iter().filter(is_own).filter(|row| row.outdated && serves(row));
            let mut old: BTreeSet<&String> = old.map(|row| &row.task).collect();
            for row in &up {
                old.remove(&row.task);
            }
            // Tasks of the old revision are counted but not listed. The rollout replaces them later.
            waiting.retain(|row| !row.outdated);
            waiting.sort_by_key(|row| (row.slot.parse().unwrap_or(u32::MAX), &row.slot));
            let (running, outdated, sleeps) = (up.len(), old.len(), up.iter().any(|row| row.state == SLEEPING));
            let is_done = service.is_job && running == wanted.max(1) && up.iter().all(|row| row.state == "exited");
            ServiceProgress { name, image: &service.image, running, outdated, wanted, sleeps, is_done, waiting }
        };
        self.services.iter().map(of).collect()
    }

    fn changes(&mut self, rows: &[TaskRow], remarks: &[String]) -> Changes {
        let counts = self.services_progress(rows).into_iter();
        let counts = counts.map(|service| service.counts());
        let summary = counts.collect::<Vec<_>>().join(", ");
        // Stopped and superseded tasks ended on purpose.
        let is_notable = |row: &&TaskRow| match row.state.as_str() {
            "running" => row.health.as_deref() == Some("unhealthy"),
            state => !["stopped", "superseded"].contains(&state),
        };
        let of_rows = rows.iter().filter(is_notable).filter_map(|row| {
            match (&row.reason, row.exit_code) {
                (Some(reason), _) => Some(format!("{} is {}: {}", row.task, row.state, one_line(reason))),
                // A batch task succeeded.
                (None, Some(0)) => None,
                (None, Some(_)) => Some(format!("{} {}", row.task, state(row))),
                (None, None) => None,
            }
        });
        let mut reasons = Vec::new();
        for reason in of_rows.chain(remarks.iter().map(|remark| one_line(remark))) {
            if self.printed.len() < REASONS_MAX && self.printed.insert(reason.clone()) {
                reasons.push(reason);
            }
        }
        let changed = summary != self.shown;
        if changed {
            self.shown = summary.clone();
        }
        Changes { summary: changed.then_some(summary), reasons }
    }
}

/// Returns whether a task of the current revision is running and healthy, has succeeded, or sleeps.
pub fn is_up(row: &TaskRow) -> bool {
    !row.outdated && (serves(row) || row.state == "exited" && row.exit_code == Some(0) || row.state == SLEEPING)
}

/// Returns whether a task of any revision is running and healthy.
pub fn serves(row: &TaskRow) -> bool {
    let is_fit = row.health.as_deref().is_none_or(|health| health == "healthy");
    // A running task has a reason only if its machine is not responding.
    row.state == "running" && is_fit && row.reason.is_none()
}

struct Changes {
    summary: Option<String>,
    reasons: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::model::Schedule;

    #[test]
    fn only_changes_are_printed() {
        let service = |replicas| ServiceSpec { image: "host".into(), replicas, ..ServiceSpec::default() };
        let services = BTreeMap::from([("web".to_string(), service(2)), ("db".to_string(), service(1))]);
        let mut progress = Progress::new("shop", &AppSpec { services, single_run: false });
        let row = |service: &str, slot: &str, state: &str, reason: Option<&str>| TaskRow {
            task: format!("shop.{service}.{slot}"),
            app: "shop".into(),
            service: service.into(),
            slot: slot.into(),
            machine: None,
            state: state.into(),
            address: None,
            ports: vec![],
            attempt: 1,
            started_at: None,
            exit_code: None,
            claim: None,
            reason: reason.map(Into::into),
            oom_killed: false,
            health: None,
            outdated: false,
            lost: false,
            done: false,
            accepted_at: None,
            ended_at: None,
        };
        let rows = [row("web", "1", "running", None), row("db", "1", "pending", Some("no machine has 64 GiB free"))];
        let first = progress.changes(&rows, &["holding back".into()]);
        assert_eq!(first.summary.as_deref(), Some("db 0/1, web 1/2"));
        assert_eq!(first.reasons, ["shop.db.1 is pending: no machine has 64 GiB free", "holding back"]);
        let again = progress.changes(&rows, &["holding back".into()]);
        assert!(again.summary.is_none() && again.reasons.is_empty());

        let old = |slot| TaskRow { outdated: true, ..row("web", slot, "running", None) };
        for (new, counts) in [("starting", "db 0/1, web 2/2 (0 updated)"), ("running", "db 0/1, web 2/2 (1 updated)")] {
            let rows = [row("web", "1", new, None), old("1"), old("2")];
            assert_eq!(progress.changes(&rows, &[]).summary.as_deref(), Some(counts));
        }

        let each = ServiceSpec { mode: Mode::Global, ..service(1) };
        let nightly = ServiceSpec { schedule: Some(Schedule::default()), ..service(1) };
        let services = [("agent", each), ("job", service(1)), ("nightly", nightly)];
        let services = services.map(|(name, service)| (name.to_string(), service));
        let mut progress = Progress::new("shop", &AppSpec { services: services.into(), single_run: false });
        let rows = [
            row("agent", "m1", "running", None),
            row("agent", "m2", "pending", None),
            row("job", "1", "running", None),
            row("job", "r5d2c-1", "running", None),
        ];
        assert_eq!(progress.changes(&rows, &[]).summary.as_deref(), Some("agent 1/2, job 1/1"));
    }
}
