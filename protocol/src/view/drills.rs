//! Queries about drills: when an app's next one is due, how the last ones ended, and which copies they have left.

use std::collections::BTreeSet;

use super::findings::is_lasting;
use super::{Finding, Reach, View};
use crate::api::{DrillStatus, VolumeBackupStatus};
use crate::base::ids::{AppId, PeerId};
use crate::base::time::rfc3339;
use crate::model::AppSpec;
use crate::model::backup_record::BackupAccess;
use crate::model::drill::{DrillReport, DrillRun};
use crate::model::namespace::cli_for;
use crate::steward::cron::{LATE_MS, next_run};
use crate::wire::PROTOCOL_TRUST;

const DAY_MS: u64 = 86_400_000;
/// How long a drill proves the backups of its app. A quarterly schedule is enough.
const PROOF_MS: u64 = 100 * DAY_MS;

/// What this peer must do about drills. Each app is given by its namespace and its name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DrillDuties {
    /// The apps whose scheduled drills this peer runs, each with the time until the next one, in ms.
    pub scheduled: Vec<(String, String, u64)>,
    /// The copies that this peer must remove, unless it still runs their drills.
    pub copies: Vec<(String, String)>,
    /// The apps for which this peer has reported a drill without an end.
    pub unfinished: Vec<(String, String)>,
    /// The apps that are gone, and for which this peer still has a report.
    pub stale: Vec<(String, String)>,
}

/// A drill that a machine has reported without an end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningDrill {
    pub peer: PeerId,
    pub machine: String,
    pub started_at: u64,
    /// See [`DrillRun::subject`]. `None` if the peer is too old to report it.
    pub subject: Option<String>,
}

/// The reports of all machines about one app. Times are in ms since the Unix epoch.
#[derive(Default)]
struct History {
    passed: Option<(u64, u64)>,
    failed: Option<(u64, String)>,
    running_on: Option<PeerId>,
    latest: Option<DrillRun>,
    /// Whether the drill that passed no longer counts. A target or a secret has changed, or it `was_local`.
    is_outdated: bool,
    /// Whether that drill read a directory on the machine that wrote to it, and another machine could read it now.
    was_local: bool,
}

impl View<'_> {
    /// The first drill or schedule raises the floor, so most clusters without one need no search.
    fn may_have_drills(&self) -> bool {
        self.brain.state().floor().is_some_and(|floor| floor.protocol >= PROTOCOL_TRUST)
    }

    fn drill_history(&self, app: &AppId) -> History {
        let mut history = History::default();
        // A time from a clock that was ahead must not hide a later result.
        let is_past = |at: u64| at <= self.cluster_time().saturating_add(LATE_MS);
        let mut proved = None;
        for report in self.reports_of::<DrillReport>(&app.namespace, &app.name) {
            let DrillReport { generation, running_since, passed, failed, latest, .. } = report.value;
            if generation != app.generation {
                continue;
            }
            if passed > history.passed && passed.is_some_and(|(at, _)| is_past(at)) {
                history.passed = passed;
                proved = report.value.proved;
            }
            history.failed = history.failed.max(failed.filter(|(at, _)| is_past(*at)));
            if let Some(run) = latest.filter(|run| is_past(run.started_at))
                && history.latest.as_ref().is_none_or(|other| other.started_at < run.started_at)
            {
                history.latest = Some(run);
            }
            if running_since.is_some() && self.is_up_now(&report.peer) {
                history.running_on = Some(report.peer);
            }
        }

        if let Some((began, _)) = history.passed {
            let view = self.in_namespace(&app.namespace);
            let local = |access: &BackupAccess| BackupAccess { is_local: true, ..access.clone() };
            let mut unproved = view.backup_destinations(&app.name);
            unproved.retain(|access| match &proved {
                // The directory may be on its machine's own disk, so another machine must read it as soon as one can.
                Some(proved) if proved.contains(&local(access)) => {
                    !view.drill_sources(&app.name).contains(&local(access))
                }
                Some(proved) => !proved.contains(access),
                None => self.was_set_since(access, began),
            });
            history.is_outdated = !unproved.is_empty();
            history.was_local =
                proved.is_some_and(|proved| unproved.iter().any(|access| proved.contains(&local(access))));
        }
        history
    }

    /// The start of the next scheduled drill. The first one starts as soon as all volumes with backups have one, and
    /// so does the first one after a change of their target or secret.
    fn next_drill(&self, app: &AppId, spec: &AppSpec, history: &History) -> Option<u64> {
        let now = self.cluster_time();
        spec.drill_schedules().next()?;
        let passed_at = history.passed.map(|(at, _)| at);
        let failed_at = history.failed.as_ref().map(|(at, _)| *at);
        if history.is_outdated && passed_at > failed_at && self.in_namespace(&app.namespace).has_backups_of(&app.name) {
            return Some(now);
        }
        match passed_at.max(failed_at) {
            Some(last) => spec.drill_schedules().filter_map(|cron| next_run(cron, last, now)).min(),
            None => self.in_namespace(&app.namespace).has_backups_of(&app.name).then_some(now),
        }
    }

    /// The drills of the apps within `reach` that have a schedule or a result, by namespace and name.
    pub(super) fn drill_statuses(&self, reach: Reach) -> Vec<DrillStatus> {
        if !self.may_have_drills() {
            return Vec::new();
        }
        let reports = self.reports::<DrillReport>();
        let reported: BTreeSet<(&str, &str)> = reports.iter().map(|one| (&*one.scope, &*one.name)).collect();
        let drilled = self.apps_within(reach).filter(|(app, document)| {
            reported.contains(&(&*app.namespace, &*app.name)) || document.spec.drill_schedules().next().is_some()
        });
        drilled.filter_map(|(app, document)| self.status_of_drills(app, &document.spec)).collect()
    }

    /// The drills of an app of the view's namespace. `None` if it has neither a schedule nor a result.
    pub fn drill_status(&self, name: &str) -> Option<DrillStatus> {
        let app = self.brain.state().app_named(self.namespace, name)?;
        self.status_of_drills(app, &self.brain.documents().get(app)?.spec)
    }

    fn status_of_drills(&self, app: &AppId, spec: &AppSpec) -> Option<DrillStatus> {
        let history = self.drill_history(app);
        let next_at = self.next_drill(app, spec, &history);
        let History { passed, failed, running_on, latest, is_outdated, .. } = history;
        let last_result_at = passed.map(|(at, _)| at).max(failed.as_ref().map(|(at, _)| *at));
        let is_reported = last_result_at.is_some() || running_on.is_some() || latest.is_some();
        if spec.drill_schedules().next().is_none() && !is_reported {
            return None;
        }

        // An older peer may have run a later drill, of which it has reported only the result.
        let latest = latest.filter(|run| Some(run.started_at) >= last_result_at);
        let cancelled =
            latest.as_ref().is_some_and(|run| run.ended_at.is_some() && Some(run.started_at) > last_result_at);
        let failed = failed.filter(|(failed_at, _)| passed.is_none_or(|(passed_at, _)| *failed_at > passed_at));
        let passed = if is_outdated { None } else { passed };
        Some(build!(DrillStatus {
            namespace: app.namespace.clone(),
            app: app.name.clone(),
            restored_at: passed.map(|(at, _)| rfc3339(at)),
            age_ms: passed.map(|(at, _)| self.cluster_time().saturating_sub(at)),
            took_ms: passed.map(|(_, took_ms)| took_ms),
            failed_at: failed.as_ref().map(|(at, _)| rfc3339(*at)),
            error: failed.map(|(_, error)| error),
            ended_at: latest.as_ref().and_then(|run| run.ended_at).map(rfc3339),
            asked_by: latest.map(|run| run.asked_by),
            cancelled,
            running_on: running_on.map(|peer| self.name_of(&peer)),
            next_at: next_at.map(rfc3339),
        }))
    }

    /// The apps whose last drill has failed, and those whose backups no drill has restored lately.
    pub(super) fn drill_findings(&self, reach: Reach, backups: &[VolumeBackupStatus]) -> Vec<Finding> {
        let drills = self.drill_statuses(reach);
        let mut all = Vec::new();
        for DrillStatus { namespace, app, error, .. } in &drills {
            let Some(error) = error else { continue };
            let text = format!("the last drill of {app} failed: {error}");
            // A failed drill counts as a failed backup. Its subject ends with a slash, unlike the name of any volume.
            let finding = Finding::new(Finding::BACKUP_FAILED, Some(namespace), format!("{app}/"), text).in_app(app);
            all.push(finding.cured_by(format!("`{} app drill {app}` runs another", cli_for(namespace))));
        }
        let saved = backups.iter().filter(|backup| backup.age_ms.is_some());
        let saved: BTreeSet<(&str, &str)> = saved.map(|backup| (&*backup.namespace, &*backup.volume)).collect();
        let apps = self.apps_within(reach).take_while(|_| !saved.is_empty());
        for (app @ AppId { namespace, name, .. }, document) in apps.filter(|(_, document)| is_lasting(document)) {
            let drill = drills.iter().find(|drill| (&drill.namespace, &drill.app) == (namespace, name));
            let age_ms = drill.and_then(|drill| drill.age_ms);
            let is_settled = age_ms.is_some_and(|ms| ms < PROOF_MS)
                || drill.is_some_and(|drill| drill.error.is_some())
                || document.spec.services.values().any(|service| service.accepts(Finding::BACKUP_UNPROVEN));
            let is_saved = |volume: &String| saved.contains(&(namespace.as_str(), volume.as_str()));
            if is_settled || !self.in_namespace(namespace).volumes_of_app(name).iter().any(is_saved) {
                continue;
            }
            let history = self.drill_history(app);
            let since = match age_ms {
                Some(ms) => format!("for {} days", ms / DAY_MS),
                None if history.was_local => "through another machine than the one that took its backups".into(),
                None if history.is_outdated => "since its backup target or secret changed".into(),
                None => "yet".into(),
            };
            let text = format!("no drill has restored {name} {since}");
            let finding = Finding::new(Finding::BACKUP_UNPROVEN, Some(namespace), name, text).in_app(name);
            all.push(finding.cured_by(format!("`{} app drill {name}` proves its backups", cli_for(namespace))));
        }
        all
    }

    /// This peer's duties in all namespaces. `None` if the cluster has never had a drill or a schedule.
    pub fn drill_duties(&self) -> Option<DrillDuties> {
        self.may_have_drills().then_some(())?;
        let me = self.brain.me();
        let mut duties = DrillDuties::default();
        let is_worker = |app: &AppId| self.is_worker_for(&format!("drill/{}/{}", app.namespace, app.name));
        for (app, document) in self.apps_within(Reach::Cluster) {
            if let Some(mark) = document.spec.drill_mark() {
                if mark.peer == me || !self.is_up_now(&mark.peer) && is_worker(app) {
                    duties.copies.push((app.namespace.clone(), app.name.clone()));
                }
            } else if document.spec.drill_schedules().next().is_some() && is_worker(app) {
                let history = self.drill_history(app);
                if let Some(at) = self.next_drill(app, &document.spec, &history)
                    && history.running_on.is_none()
                    && self.in_namespace(&app.namespace).data_hold(&app.name).is_none()
                {
                    let due_in_ms = at.saturating_sub(self.cluster_time());
                    duties.scheduled.push((app.namespace.clone(), app.name.clone(), due_in_ms));
                }
            }
        }
        for report in self.reports::<DrillReport>().into_iter().filter(|report| report.peer == me) {
            let app = self.brain.state().app_named(&report.scope, &report.name);
            if app.is_none_or(|app| app.generation != report.value.generation) {
                duties.stale.push((report.scope, report.name));
            } else if report.value.running_since.is_some() {
                duties.unfinished.push((report.scope, report.name));
            }
        }
        Some(duties)
    }

    /// This peer's report about an app of the view's namespace, or a new one. `None` if there is no such app.
    pub fn own_drill_report(&self, name: &str) -> Option<DrillReport> {
        let generation = self.brain.state().app_named(self.namespace, name)?.generation;
        let mut reports = self.reports_of::<DrillReport>(self.namespace, name).into_iter();
        let own = reports.find(|report| report.peer == self.brain.me() && report.value.generation == generation);
        let mut report = own.map(|report| report.value).unwrap_or_default();
        report.generation = generation;
        if report.running_since.is_none() {
            report.reading = Some(self.drill_sources(name));
        }
        Some(report)
    }

    /// The drills of an app of the view's namespace that run on machines that are up.
    pub fn running_drills(&self, name: &str) -> Vec<RunningDrill> {
        let Some(app) = self.brain.state().app_named(self.namespace, name) else { return Vec::new() };
        let mut running = Vec::new();
        for report in self.reports_of::<DrillReport>(self.namespace, name) {
            let Some(started_at) = report.value.running_since else { continue };
            if report.value.generation == app.generation && self.is_up_now(&report.peer) {
                let subject = report.value.latest.filter(|run| run.started_at == started_at).map(|run| run.subject);
                running.push(RunningDrill {
                    peer: report.peer,
                    machine: self.name_of(&report.peer),
                    started_at,
                    subject,
                });
            }
        }
        running
    }

    /// See [`DrillReport::result_of`].
    pub fn drill_result(&self, name: &str, drill: &RunningDrill) -> Option<Result<u64, String>> {
        let mut reports = self.reports_of::<DrillReport>(self.namespace, name).into_iter();
        reports.find(|report| report.peer == drill.peer)?.value.result_of(drill.started_at)
    }

    /// Whether a task of this machine with this address belongs to the copy of a drill.
    pub fn is_drill_address(&self, address: std::net::Ipv4Addr) -> bool {
        let mut specs = self.brain.bidder().live().filter_map(|mine| mine.spec.as_deref());
        self.may_have_drills()
            && specs.any(|spec| spec.address == Some(address) && spec.container.options().drill.is_some())
    }
}
