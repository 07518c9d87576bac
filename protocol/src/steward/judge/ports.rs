//! Judges the published ports of a change whose tasks are ready.

use std::collections::BTreeSet;

use super::wording::{failed, line};
use super::{Case, Facts};
use crate::base::ids::PeerId;
use crate::ledger::results::End;
use crate::model::port_report::{PortReport, PortState};
use crate::model::ports::HostPorts;
use crate::steward::slot::serves;

/// How long a machine gets for its report if another has bound the port, in ms.
const REPORT_MS: u64 = 2_000;
/// How long a change waits for the first machine that binds the port, in ms.
const CONFIRMATION_MS: u64 = 30_000;
/// A machine tries a blocked port again within this time, in ms.
const RETRY_MS: u64 = 12_000;
/// The same if it has left single addresses to a program, which gets time for a restart.
const CEDED_RETRY_MS: u64 = 42_000;
/// The most machines that one list names, and the most causes that one message gives.
const NAMES_MAX: usize = 10;
const CAUSES_MAX: usize = 5;

/// What is known about one port or range. Machines appear by name.
#[derive(Clone, Debug, Default)]
pub(crate) struct PortCensus {
    /// The reports of the machines that are alive.
    pub reports: Vec<(String, PortReport)>,
    /// The machines whose report is due.
    pub awaited: Vec<String>,
    /// The machines that may have the port but cannot report. It is empty if the port is bound.
    pub unknown: Vec<String>,
}

impl PortCensus {
    pub fn is_bound(&self) -> bool {
        self.reports.iter().any(|(_, report)| report.state == PortState::Bound)
    }

    /// Whether no report has the port. For a range, all must lack the same one of its ports.
    fn is_closed(&self) -> bool {
        let blocked = || self.reports.iter().map(|(_, report)| report).filter(|one| one.state == PortState::Blocked);
        let is_missing = |number: &u16| blocked().all(|report| report.missing.contains(number));
        !self.is_bound() && blocked().next().is_none_or(|first| first.missing.iter().any(is_missing))
    }

    fn retry_ms(&self) -> u64 {
        if self.reports.iter().all(|(_, report)| report.ceded.is_empty()) { RETRY_MS } else { CEDED_RETRY_MS }
    }

    /// Names the machines that lack the port or a part of it, by cause.
    fn causes(&self) -> Option<String> {
        let mut causes: Vec<(&str, Vec<String>)> = Vec::new();
        for (name, report) in &self.reports {
            let Some(reason) = report.reason.as_deref() else { continue };
            match causes.iter_mut().find(|(known, _)| *known == reason) {
                Some((_, machines)) => machines.push(name.clone()),
                None => causes.push((reason, vec![name.clone()])),
            }
        }

        let others: Vec<String> = causes.iter().skip(CAUSES_MAX).flat_map(|(_, machines)| machines.clone()).collect();
        let mut parts = Vec::new();
        for (reason, machines) in causes.iter().take(CAUSES_MAX) {
            parts.push(format!("on {}: {}", names(machines), line(reason)));
        }
        if !others.is_empty() {
            parts.push(format!("also on {}", names(&others)));
        }
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}

pub(super) enum Ports {
    /// The change may succeed, with these warnings.
    Open(Vec<String>),
    Awaited(String),
    Closed(Box<End>),
}

/// `age_ms` is the time since the change, and `ready_ms` the time since its tasks became ready.
pub(super) fn judge_ports(case: &Case<'_>, facts: &dyn Facts, age_ms: u64, ready_ms: u64) -> Ports {
    let mut warnings = Vec::new();
    let mut awaited = None;
    for (name, target) in &case.request.targets {
        let Some(spec) = case.document.spec.services.get(name) else { continue };
        // A job's ports come and go with its tasks, and the restart of one task changes no port.
        if spec.is_batch() || target.replicas == 0 || case.task.is_some() {
            continue;
        }

        for port in &spec.ports {
            let Some(ports) = port.host_ports() else { continue };
            let hosts = spec.takes(port).then(|| hosts_of(facts, name, &ports));
            let census = facts.port_census(&ports, hosts.as_ref());
            if census.reports.is_empty() && census.awaited.is_empty() {
                continue;
            }

            // An ingress port is bound as soon as the change arrives, and one in host mode once its task runs.
            let waited_ms = if hosts.is_some() { ready_ms } else { age_ms };
            let subject = format!("port {ports} of {}.{name}", case.document.app.name);
            let is_doomed = census.is_closed() && census.unknown.is_empty() && is_new(case, facts, name, &ports);
            let is_waiting = match (is_doomed, census.awaited.is_empty()) {
                (false, is_complete) => !is_complete && waited_ms < REPORT_MS,
                (true, false) => ready_ms < CONFIRMATION_MS,
                // The machine that has the port's address need not be a witness.
                (true, true) if target.is_revised => ports.ip.is_some() && waited_ms < REPORT_MS,
                // The user may have stopped the other program just before repeating the deploy.
                (true, true) => age_ms < census.retry_ms(),
            };

            if is_waiting {
                awaited.get_or_insert_with(|| format!("waiting for the machines to bind {subject}"));
            } else if is_doomed {
                return Ports::Closed(Box::new(failed(name, failure(&subject, &census))));
            } else {
                warnings.extend(warnings_of(&subject, &census));
            }
        }
    }
    awaited.map_or(Ports::Open(warnings), Ports::Awaited)
}

/// The machines that forward a port in host mode to a ready task. A task on the host network binds its ports itself.
fn hosts_of(facts: &dyn Facts, service: &str, ports: &HostPorts) -> BTreeSet<PeerId> {
    let mut hosts = BTreeSet::new();
    for entry in facts.claims(service).values().flatten().filter(|entry| serves(entry)) {
        let has_port = entry.claim.ports.iter().any(|port| !port.ingress && port.host_ports() == *ports);
        if has_port && entry.claim.address.is_some() {
            hosts.insert(entry.owner);
        }
    }
    hosts
}

/// Whether no revision with this port has succeeded. A port that was lost later must not fail an urgent release.
fn is_new(case: &Case<'_>, facts: &dyn Facts, service: &str, ports: &HostPorts) -> bool {
    let claims = facts.claims(service).values().flatten().map(|entry| &entry.claim);
    let with_port = claims.filter(|claim| claim.ports.iter().any(|port| port.host_ports() == *ports));
    let mut revisions: BTreeSet<u64> = with_port.map(|claim| claim.revision).collect();
    revisions.extend(case.document.revisions.get(service).copied());
    revisions.into_iter().all(|revision| case.document.results().proven_at(service, Some(revision)).is_none())
}

fn failure(subject: &str, census: &PortCensus) -> String {
    let causes = census.causes();
    if !census.awaited.is_empty() {
        let causes = causes.map(|causes| format!("; {causes}")).unwrap_or_default();
        let silent = names(&census.awaited);
        return format!("no machine has confirmed {subject}; run `rialto doctor` on {silent}{causes}");
    }
    match causes {
        Some(causes) => format!("no machine can bind {subject}: {causes}; free the port, or publish another"),
        None => format!("no machine has the address of {subject}; change it in the app file"),
    }
}

fn warnings_of(subject: &str, census: &PortCensus) -> Vec<String> {
    let mut warnings = Vec::new();
    match census.causes() {
        Some(causes) => warnings.push(format!("cannot bind {subject} {causes}")),
        None if census.is_closed() && census.awaited.is_empty() && census.unknown.is_empty() => {
            warnings.push(failure(subject, census));
        }
        None => {}
    }

    let silent = [census.awaited.as_slice(), census.unknown.as_slice()].concat();
    if !silent.is_empty() {
        warnings.push(format!("it is not known whether {subject} is open on {}", names(&silent)));
    }
    warnings
}

fn names(machines: &[String]) -> String {
    let listed = machines[..machines.len().min(NAMES_MAX)].join(", ");
    match machines.len().saturating_sub(NAMES_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
