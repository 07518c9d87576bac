//! Decides whether a change has rolled out. Only the services that differ from the last good revision count.
//!
//! The steward judges a rollout that has an `update_config`. It lets any other keep crashing until its deadline, and a
//! new service has no rollout at all, so their tasks are judged here.

use std::collections::BTreeMap;

use rialto_protocol::api::{RolloutRow, SLEEPING, TaskRow, has_ended};
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::rollout::{MONITOR_MS, Phase};
use rialto_protocol::model::{AppSpec, Mode, ServiceSpec};
use rialto_protocol::steward::array;
use rialto_protocol::view::{TaskFilter, View};

use super::{JOB_CRASHES, Rules};

/// How long the failure of a job can still fail its deploy, in ms.
const JOB_MS: u64 = 3_600_000;

pub(crate) enum Verdict {
    Open,
    /// All tasks are up, but a job still runs and may fail.
    Up,
    Good,
    Bad(String),
}

/// Identifies a service's name and revision.
pub(crate) fn fingerprint(name: &str, service: &ServiceSpec) -> u64 {
    name.bytes().fold(service.revision(), |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

pub(crate) fn fingerprints(spec: &AppSpec) -> Vec<u64> {
    spec.services.iter().map(|(name, service)| fingerprint(name, service)).collect()
}

/// The timers of one rollout, in monotonic ms. They start again at a new worker.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    /// Since when all tasks are up, and when the newest of them was accepted.
    up_since: Option<(u64, Option<String>)>,
    /// The service that has caused the last bad verdict.
    pub blamed: String,
    /// When it first looked.
    began: Option<u64>,
    /// Since when a service waits without a rollout or a job that could explain it.
    stalled_since: Option<u64>,
}

impl Judge {
    /// Judges the app `name`, which was deployed at `since`. `proven` has the fingerprints of the last good revision.
    pub fn look(&mut self, view: View<'_>, name: &str, proven: &[u64], since: u64, now_ms: u64) -> Verdict {
        let (Some(spec), Some(rollouts)) = (view.app_spec(name), view.rollouts(name)) else { return Verdict::Open };
        let rows = view.tasks(&TaskFilter { app: Some(name.into()), ..TaskFilter::default() });
        let mut by_service: BTreeMap<&str, Vec<&TaskRow>> = BTreeMap::new();
        // A dispatched run is not part of a deploy.
        for row in rows.iter().filter(|row| array::parts(&row.slot).0.is_none()) {
            by_service.entry(&row.service).or_default().push(row);
        }
        let changed = spec.services.iter().filter(|(name, service)| {
            service.replicas > 0 && service.schedule.is_none() && !proven.contains(&fingerprint(name, service))
        });
        let services = changed.map(|(name, spec)| {
            let revision = format!("{:016x}", spec.revision());
            let rollout = rollouts.iter().find(|row| row.service == *name && row.to == revision);
            Service { name, spec, rollout, rows: by_service.remove(name.as_str()).unwrap_or_default() }
        });
        self.judge(&Rules::new(&spec), &services.collect::<Vec<_>>(), &rfc3339(since), now_ms)
    }

    fn judge(&mut self, rules: &Rules, services: &[Service<'_>], since: &str, now_ms: u64) -> Verdict {
        if let Some((name, reason)) = services.iter().find_map(|one| Some((one.name, one.failure(rules, since)?))) {
            self.blamed = name.into();
            self.up_since = None;
            return Verdict::Bad(reason);
        }
        let waiting = services.iter().filter(|service| !service.is_up());
        let Some(slowest) = waiting.max_by_key(|service| service.spec.rollout.progress_deadline_ms()) else {
            let lasting = services.iter().filter(|service| !service.spec.is_batch()).flat_map(Service::live);
            let newest = lasting.filter_map(|row| row.accepted_at.clone()).max();
            let held = self.up_since.take().filter(|(_, held)| *held == newest);
            let (up_ms, _) = self.up_since.insert(held.unwrap_or((now_ms, newest)));
            return match () {
                () if !services.is_empty() && now_ms < *up_ms + MONITOR_MS => Verdict::Open,
                () if now_ms < *up_ms + JOB_MS && services.iter().any(Service::is_unfinished_job) => Verdict::Up,
                () => Verdict::Good,
            };
        };
        self.up_since = None;
        // Each attempt of a job looks like progress, and others may wait for its success for ever.
        let is_late = now_ms >= *self.began.get_or_insert(now_ms) + slowest.spec.rollout.progress_deadline_ms();
        if let Some(row) = services.iter().filter(|_| is_late).find_map(Service::endless_retry) {
            self.blamed.clone_from(&row.service);
            return Verdict::Bad(format!("{} keeps failing{}", row.task, ending(row)));
        }
        if services.iter().any(Service::is_busy) {
            self.stalled_since = None;
        } else if now_ms >= *self.stalled_since.get_or_insert(now_ms) + slowest.spec.rollout.progress_deadline_ms() {
            self.blamed = slowest.name.into();
            let reason = slowest.live().find_map(|row| row.reason.as_deref());
            return Verdict::Bad(format!("{} did not start before its deadline{}", slowest.name, detail(reason)));
        }
        Verdict::Open
    }
}

/// A changed service.
struct Service<'a> {
    name: &'a str,
    spec: &'a ServiceSpec,
    /// The rollout to its current revision.
    rollout: Option<&'a RolloutRow>,
    rows: Vec<&'a TaskRow>,
}

impl Service<'_> {
    fn live(&self) -> impl Iterator<Item = &TaskRow> {
        self.rows.iter().copied().filter(|row| !has_ended(row) && !row.lost)
    }

    fn current(&self) -> impl Iterator<Item = &TaskRow> {
        self.rows.iter().copied().filter(|row| !row.outdated)
    }

    fn is_rolling(&self) -> bool {
        self.rollout.is_some_and(|row| row.phase != Phase::Done.word())
    }

    fn is_busy(&self) -> bool {
        self.is_rolling() || (self.spec.is_batch() && self.current().any(|row| row.state == "running"))
    }

    /// The last failure of a job that has unlimited retries, and no success after many of them.
    fn endless_retry(&self) -> Option<&TaskRow> {
        let ends = || self.current().filter(|row| has_ended(row));
        let is_endless = self.spec.is_batch() && self.spec.batch.retries.is_none() && ends().count() >= JOB_CRASHES;
        ends().max_by_key(|row| row.attempt).filter(|_| is_endless && ends().all(|row| row.exit_code != Some(0)))
    }

    /// Many servers have `restart: no`. A port, a route or a health check tells them from jobs.
    fn is_unfinished_job(&self) -> bool {
        let is_server = self.spec.gets_requests() || self.spec.ports.iter().any(|port| port.container > 0);
        self.spec.is_batch() && !is_server && self.spec.container.health.is_none() && self.live().count() > 0
    }

    /// Whether all tasks serve. A job is up once one of its tasks runs or has succeeded.
    fn is_up(&self) -> bool {
        if self.spec.is_batch() {
            return self.current().any(|row| serves(row) || row.exit_code == Some(0)) || self.live().count() == 0;
        }
        let wanted = if self.spec.mode == Mode::Global { 0 } else { self.spec.replicas as usize };
        !self.is_rolling() && self.live().all(serves) && self.live().count() >= wanted
    }

    /// Why the service has failed. Tasks that were accepted before `since` belong to an earlier try.
    fn failure(&self, rules: &Rules, since: &str) -> Option<String> {
        let stopped = self.rollout.filter(|row| [Phase::Failed.word(), Phase::Reverting.word()].contains(&&*row.phase));
        if let Some(row) = stopped {
            return Some(format!("the rollout of {} failed{}", self.name, detail(row.reason.as_deref())));
        }
        let is_new = |row: &TaskRow| row.accepted_at.as_deref().is_some_and(|at| at >= since);
        if let Some(row) = self.current().find(|row| rules.is_failed_job(row) && (row.done || is_new(row))) {
            return Some(format!("the job {} failed{}", row.task, ending(row)));
        }
        let is_judged_by_steward = self.is_rolling() && self.spec.rollout.update.is_some();
        if self.is_up() && !self.spec.is_batch() || is_judged_by_steward {
            return None;
        }
        let new = || self.current().filter(|row| is_new(row));
        if let Some(row) = new().find(|row| row.state == "running" && row.health.as_deref() == Some("unhealthy")) {
            return Some(format!("{} is unhealthy{}", row.task, detail(row.reason.as_deref())));
        }
        let rows = rules.crash_loop(new())?;
        let last = rows.into_iter().max_by_key(|row| row.attempt)?;
        Some(format!("{} keeps failing{}", last.task, ending(last)))
    }
}

fn serves(row: &TaskRow) -> bool {
    let is_healthy = row.health.as_deref().is_none_or(|health| health == "healthy");
    (row.state == "running" && !row.outdated && is_healthy) || row.state == SLEEPING
}

fn ending(row: &TaskRow) -> String {
    row.exit_code.map_or_else(|| detail(row.reason.as_deref()), |code| format!(" with exit code {code}"))
}

fn detail(reason: Option<&str>) -> String {
    reason.map(|reason| format!(": {reason}")).unwrap_or_default()
}
