//! Follows the result of a deploy that no user watches.

use rialto_protocol::api::{ChangeResult, ChangeState};
use rialto_protocol::model::{AppSpec, ServiceSpec};
use rialto_protocol::view::{Definition, ResultWatch, View};

/// How long the failure of a job can still undo its deploy, in ms.
const JOB_MS: u64 = 3_600_000;

pub(crate) enum Verdict {
    Open,
    /// The deploy has succeeded, but a job still runs and may fail.
    Up,
    Good,
    Bad {
        reason: String,
        service: Option<String>,
    },
}

/// Identifies a service's name and revision.
fn fingerprint(name: &str, service: &ServiceSpec) -> u64 {
    name.bytes().fold(service.revision(), |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

pub(crate) fn fingerprints(spec: &AppSpec) -> Vec<u64> {
    spec.services.iter().map(|(name, service)| fingerprint(name, service)).collect()
}

/// The services that lack one of these fingerprints.
pub(crate) fn services_without(spec: &AppSpec, proven: &[u64]) -> Vec<String> {
    let changed = spec.services.iter().filter(|(name, service)| !proven.contains(&fingerprint(name, service)));
    changed.map(|(name, _)| name.clone()).collect()
}

/// A deploy that a worker has made.
pub(crate) struct Deploy<'a> {
    pub app: &'a str,
    /// Its change, if that still speaks for the services.
    pub change: Option<&'a str>,
    /// The services that differ from the last good state. Only their failure is a reason to go back.
    pub services: Vec<String>,
    /// In ms since the Unix epoch.
    pub since: u64,
}

/// A worker's memory of one deploy.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    change: ResultWatch,
    /// The services whose present definition is watched.
    services: Vec<String>,
    definition: ResultWatch,
    /// Since when only running jobs are left, in monotonic ms.
    up_ms: Option<u64>,
}

impl Watch {
    pub fn look(&mut self, view: View<'_>, deploy: Deploy<'_>, now_ms: u64) -> Verdict {
        let Deploy { app, change, mut services, since } = deploy;
        if services.is_empty() {
            return Verdict::Good;
        }

        if let Some(result) = change.and_then(|id| view.watch_change_of(app, id, &mut self.change)) {
            let is_blamed = result.service.as_ref().is_some_and(|service| services.contains(service));
            match result.state {
                ChangeState::Open => return Verdict::Open,
                ChangeState::Failed | ChangeState::RolledBack if is_blamed => return bad(result),
                ChangeState::Succeeded => services.retain(|service| result.running_jobs.contains(service)),
                // The result says nothing about these services. A restart or a scaling may have superseded it.
                _ => {}
            }
        }
        if services.is_empty() {
            return Verdict::Good;
        }

        // A service without tasks succeeds with any version, so its verdict waits for its start.
        let is_stopped = services.iter().any(|service| view.is_stopped_unproven(app, service));

        if self.services != services {
            self.services.clone_from(&services);
            self.definition = ResultWatch::default();
            self.up_ms = None;
        }
        let Some(result) = view.watch_definition(app, &Definition::Revised { services, since }, &mut self.definition)
        else {
            return Verdict::Open;
        };
        match result.state {
            ChangeState::Open => Verdict::Open,
            ChangeState::Succeeded if is_stopped => Verdict::Open,
            ChangeState::Succeeded if result.running_jobs.is_empty() => Verdict::Good,
            ChangeState::Succeeded if now_ms < *self.up_ms.get_or_insert(now_ms) + JOB_MS => Verdict::Up,
            ChangeState::Succeeded => Verdict::Good,
            ChangeState::Failed => bad(result),
            // The next look judges the definition that has replaced this one.
            state => {
                self.definition = ResultWatch::default();
                if state == ChangeState::RolledBack { bad(result) } else { Verdict::Open }
            }
        }
    }
}

fn bad(result: ChangeResult) -> Verdict {
    Verdict::Bad { reason: result.reason.unwrap_or_default(), service: result.service }
}
