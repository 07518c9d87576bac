//! Voluntary stops never exceed a disruption budget.
//!
//! The check runs when a machine commits to stopping a task that serves. A slot is down from the voluntary stop of its
//! last serving task until another one serves. A task that is lost in any other way counts as down only after
//! [`UNNOTICED_MS`], because no machine can know of it at once.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::{Claim, ClaimState};

use crate::executor::{Phase, VirtualExecutor};

/// How long the loss of a task may go unnoticed, in ms.
const UNNOTICED_MS: u64 = 30_000;

/// A task that has served and was not stopped voluntarily.
#[derive(Debug)]
struct Replica {
    slot: String,
    machine: usize,
    /// When the task was lost, in ms.
    lost_ms: Option<u64>,
}

/// The tasks of the app whose budget is checked. It has one service with a fixed size, and nothing but voluntary stops and
/// faults ends its tasks.
#[derive(Debug, Default)]
pub(crate) struct Disruptions {
    /// The app's name, its replica count and its budget.
    budget: Option<(String, u32, u32)>,
    replicas: BTreeMap<ClaimId, Replica>,
    stopped: BTreeSet<ClaimId>,
}

impl Disruptions {
    /// Starts to check an app, before it is deployed.
    pub fn enforce(&mut self, app: &str, replicas: u32, max_unavailable: u32) {
        self.budget = Some((app.into(), replicas, max_unavailable));
    }

    /// Notes that a machine has lost power.
    pub fn powered_off(&mut self, at_ms: u64, machine: usize) {
        for replica in self.replicas.values_mut().filter(|replica| replica.machine == machine) {
            replica.lost_ms.get_or_insert(at_ms);
        }
    }

    /// Checks a claim that has become durable on `machine`, which has this executor.
    pub fn durable(
        &mut self,
        at_ms: u64,
        machine: usize,
        claim: &Claim,
        executor: &VirtualExecutor,
    ) -> Result<(), String> {
        let Some((app, size, budget)) = self.budget.as_ref().filter(|(app, ..)| *app == claim.task.app.name) else {
            return Ok(());
        };
        let slot = &claim.task.slot;
        if claim.state == ClaimState::Running && claim.health.serves() {
            self.replicas.entry(claim.id).or_insert_with(|| Replica { slot: slot.clone(), machine, lost_ms: None });
            return Ok(());
        }
        if claim.state != ClaimState::Stopping {
            self.replicas.entry(claim.id).and_modify(|replica| replica.lost_ms = replica.lost_ms.or(Some(at_ms)));
            return Ok(());
        }
        self.stopped.insert(claim.id);
        if self.replicas.remove(&claim.id).is_none_or(|replica| replica.lost_ms.is_some()) {
            return Ok(());
        }
        let counts = |replica: &&Replica| replica.lost_ms.is_none_or(|lost_ms| at_ms < lost_ms + UNNOTICED_MS);
        let mut up: BTreeSet<&String> = self.replicas.values().filter(counts).map(|replica| &replica.slot).collect();
        // A machine knows that its own tasks serve before their claims are durable.
        for (id, container) in executor.live.iter().filter(|(_, container)| container.spec.task.app.name == *app) {
            let serves = container.phase == Phase::Running && container.health.serves() && !self.stopped.contains(id);
            up.extend(serves.then_some(&container.spec.task.slot));
        }
        let down = (*size as usize).saturating_sub(up.len());
        if up.contains(slot) || down <= *budget as usize {
            return Ok(());
        }
        let reason = claim.reason.as_deref().unwrap_or_default();
        Err(format!(
            "m{machine} stopped {} ({reason}), so {down} replicas are down under a budget of {budget}",
            claim.task
        ))
    }
}
