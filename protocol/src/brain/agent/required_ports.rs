//! Decides at which ports others must be able to reach a new task before it is ready.
//!
//! A ready task whose claim names no closed port counts as answering at all its ports.

use std::collections::BTreeMap;

use super::Agent;
use crate::base::ids::{ClaimId, TaskId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::event::TaskReport;
use crate::ledger::index::ClaimEntry;
use crate::model::health::HealthTest;
use crate::model::{Claim, ClaimState, PortBinding, ServiceSpec, TaskSpec, closed_ports};
use crate::steward::slot::serves;
use crate::wire::PROTOCOL_V6;

/// The most old tasks of other slots that a replacement is compared with.
const PREDECESSORS_MAX: usize = 8;
/// How many tasks that are about to be replaced a machine remembers, and for how long, in ms.
const OUTGOING_MAX: usize = 1_024;
const OUTGOING_MS: u64 = 600_000;
/// The interval at which withheld reports check whether the older members are gone, in ms.
const WITHHELD_REVIEW_MS: u64 = 2_000;

/// The last ready claims of the tasks that are being replaced, each with the monotonic time at which it lapses, in ms. A
/// claim that stops no longer says where its task answered.
#[derive(Debug, Default)]
pub(super) struct Outgoing(BTreeMap<TaskId, (Claim, u64)>);

impl Outgoing {
    /// Remembers the ready claim of a task whose replacement may run on this machine.
    pub(super) fn remember(&mut self, env: &Env, task: &TaskId) {
        let entries = env.state.index().slots(&task.app, &task.service).and_then(|slots| slots.get(&task.slot));
        let has_ports = |entry: &&ClaimEntry| serves(entry) && entry.claim.ports.iter().any(is_watched);
        let Some(entry) = entries.into_iter().flatten().find(has_ports) else { return };

        let now = env.cx.now().ms;
        self.0.retain(|other, (_, until_ms)| other != task && now < *until_ms);
        if self.0.len() < OUTGOING_MAX {
            self.0.insert(task.clone(), (Claim::clone(&entry.claim), now + OUTGOING_MS));
        }
    }

    fn of(&self, env: &Env, task: &TaskId) -> Option<&Claim> {
        self.0.get(task).filter(|(_, until_ms)| env.cx.now().ms < *until_ms).map(|(claim, _)| claim)
    }
}

/// The closed ports of ready tasks that their claims cannot name yet, because a member is too old.
#[derive(Debug, Default)]
pub(super) struct WithheldPorts {
    descriptions: BTreeMap<ClaimId, String>,
    /// The earliest monotonic time of the next review, in ms.
    review_ms: u64,
}

impl Agent {
    /// Keeps the closed ports from an executor's report if the claim cannot name them.
    pub(super) fn withhold_ports(&mut self, env: &Env, id: ClaimId, report: &TaskReport) {
        self.withheld_ports.descriptions.remove(&id);
        if let TaskReport::Running { health, ailment: Some(text), .. } = report
            && health.serves()
            && closed_ports::is_description(text)
            && !are_closed_ports_reported(env)
        {
            self.withheld_ports.descriptions.insert(id, text.clone());
        }
    }

    /// Writes the withheld ports once all members understand them.
    pub(super) fn publish_withheld_ports(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        if self.withheld_ports.descriptions.is_empty() || now < self.withheld_ports.review_ms {
            return;
        }
        self.withheld_ports.review_ms = now + WITHHELD_REVIEW_MS;
        if !are_closed_ports_reported(env) {
            return;
        }

        for (id, text) in std::mem::take(&mut self.withheld_ports.descriptions) {
            if let Some(mine) = self.bidder.claims.get_mut(&id).filter(|mine| mine.claim.state == ClaimState::Running) {
                mine.claim.reason = Some(text);
                let claim = mine.claim.clone();
                self.write_claim(env, &claim, Urgency::Ordinary);
            }
        }
    }
}

/// The ports of [`TaskSpec::listens`] that have a route, that Rialto's own probe checks, or at which the task's
/// predecessors answer.
pub(super) fn required_ports(env: &Env, outgoing: &Outgoing, claim: &Claim, spec: &TaskSpec) -> Vec<u16> {
    let task = &claim.task;
    let Some(document) = env.state.documents().get(&task.app).filter(|_| !spec.listens.is_empty()) else {
        return Vec::new();
    };
    // A guest may be the one that listens, and may wait for this task to be ready.
    let is_guest = |other: &ServiceSpec| other.container.network.shared_with.as_ref() == Some(&task.service);
    let is_server = document.spec.services.get(&task.service).is_some_and(|service| !service.is_batch());
    if !is_server || document.spec.services.values().any(is_guest) {
        return Vec::new();
    }

    // A version that is restored during a later rollout need not listen at the ports of that rollout's routes.
    let is_current = document.revisions.get(&task.service).is_none_or(|revision| *revision == claim.revision);
    let mut required = if is_current || !has_run(env, claim) { env.state.route_ports_of(claim) } else { Vec::new() };

    // The probe runs inside the task, so it also passes through loopback.
    let test = spec.container.health.as_ref().and_then(|check| check.test.as_ref());
    if let Some(HealthTest::Http { port, .. } | HealthTest::Https { port, .. } | HealthTest::Tcp { port }) = test {
        required.extend(claim.listening_port(*port));
    }

    let predecessors = predecessors(env, outgoing, claim);
    for port in claim.ports.iter().filter(|port| is_watched(port)) {
        if !predecessors.is_empty() && predecessors.iter().all(|old| answers(old, port)) {
            required.extend(claim.listening_port(port.container));
        }
    }

    required.retain(|port| spec.listens.contains(port));
    required.sort_unstable();
    required.dedup();
    required
}

/// Whether the claims of ready tasks name their closed ports. Older peers take a task with a reason for one that is not
/// ready.
pub(super) fn are_closed_ports_reported(env: &Env) -> bool {
    env.state.older_than(PROTOCOL_V6).is_empty()
}

/// Whether a task of a claim's revision has started before. If not, the award may have overtaken its deploy.
fn has_run(env: &Env, claim: &Claim) -> bool {
    let slots = env.state.index().slots(&claim.task.app, &claim.task.service);
    let mut entries = slots.into_iter().flat_map(|slots| slots.values()).flatten();
    entries.any(|entry| entry.claim.revision == claim.revision && entry.claim.started_at.is_some())
}

fn is_watched(port: &PortBinding) -> bool {
    port.protocol == "tcp" && port.following == 0 && port.container > 0
}

/// The ready tasks whose place a new one takes: that of its slot, even if it has stopped since, or else in a rollout
/// the old ones of other slots.
fn predecessors<'a>(env: &'a Env, outgoing: &'a Outgoing, claim: &Claim) -> Vec<&'a Claim> {
    let slots = env.state.index().slots(&claim.task.app, &claim.task.service);
    let is_old = |entry: &ClaimEntry| entry.claim.revision != claim.revision;
    let own: &[ClaimEntry] = slots.and_then(|slots| slots.get(&claim.task.slot)).map(Vec::as_slice).unwrap_or_default();

    let mut found: Vec<&Claim> = own.iter().filter(|entry| serves(entry)).map(|entry| &*entry.claim).collect();
    if found.is_empty() {
        found.extend(outgoing.of(env, &claim.task));
    }
    if found.is_empty() && own.iter().any(is_old) {
        let all = slots.into_iter().flat_map(|slots| slots.values()).flatten();
        let old = all.filter(|entry| serves(entry) && is_old(entry));
        found.extend(old.take(PREDECESSORS_MAX).map(|entry| &*entry.claim));
    }
    if found.is_empty() || are_closed_ports_reported(env) { found } else { Vec::new() }
}

/// Whether a ready task answers at its counterpart of a new task's port.
fn answers(old: &Claim, port: &PortBinding) -> bool {
    let is_counterpart =
        |own: &&PortBinding| own.container == port.container || (own.host == port.host && own.host_ip == port.host_ip);
    let counterparts = old.ports.iter().filter(|own| is_watched(own)).filter(is_counterpart);
    let mut numbers = counterparts.filter_map(|own| old.listening_port(own.container));
    numbers.any(|number| !old.reason.as_deref().is_some_and(|reason| closed_ports::names(reason, number)))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_predecessor_answers_at_its_own_container_port_unless_that_is_closed() {
        let port = |host, container| PortBinding { host, container, protocol: "tcp".into(), ..PortBinding::default() };
        let old = Claim {
            address: Some(Ipv4Addr::LOCALHOST),
            ports: vec![port(8080, 8000), port(9090, 9000)],
            reason: closed_ports::describe(&[9000], &[]),
            ..Claim::default()
        };
        let new = [port(8080, 3000), port(8081, 8000), port(9090, 9000), port(7070, 7000)];
        assert_eq!(new.map(|port| answers(&old, &port)), [true, true, false, false]);
    }
}
