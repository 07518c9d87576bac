//! P5: no two runs of a strict singleton overlap, and an exactly-once task runs only once.
//!
//! The check observes the containers in true time, regardless of the state of brains, lease renewers and the lock
//! group. A singleton is identified by its service, across app generations. Its fencing token must increase with each
//! run. A task whose lock key is deleted may overlap with its successor, but must end within one lease lifetime.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::{ClaimId, TaskId};
use rialto_protocol::lease::TTL_SECONDS;
use rialto_protocol::model::{Guard, TaskSpec};

/// The current and past runs of guarded tasks.
#[derive(Debug, Default)]
pub struct Strict {
    live: BTreeMap<(String, String), (ClaimId, usize)>,
    by_claim: BTreeMap<ClaimId, (String, String)>,
    tokens: BTreeMap<(String, String), u64>,
    /// The number of starts of each singleton.
    runs: BTreeMap<(String, String), u32>,
    /// The running tasks whose key was deleted, each with its machine and the time of the deletion in ms.
    keyless: BTreeMap<ClaimId, (usize, u64)>,
    once: BTreeSet<TaskId>,
    /// The machines whose disks were rolled back. They may not know that they already ran a task.
    forked: BTreeSet<usize>,
}

impl Strict {
    /// Checks a new container.
    pub fn made(&mut self, machine: usize, claim: ClaimId, spec: &TaskSpec) -> Result<(), String> {
        match spec.guard {
            None => Ok(()),
            Some(Guard::Once) => self.made_once(machine, &spec.task),
            Some(Guard::Lease) => self.made_alone(machine, claim, spec),
        }
    }

    fn made_once(&mut self, machine: usize, task: &TaskId) -> Result<(), String> {
        if self.once.insert(task.clone()) || self.forked.contains(&machine) {
            return Ok(());
        }
        Err(format!("m{machine} started the exactly-once task {task} again"))
    }

    fn made_alone(&mut self, machine: usize, claim: ClaimId, spec: &TaskSpec) -> Result<(), String> {
        let name = (super::key(&spec.task.app), spec.task.service.clone());
        let task = &spec.task;
        if let Some((_, other)) = self.live.get(&name) {
            return Err(format!("m{machine} started the strict singleton {task} while it was running on m{other}"));
        }
        let token = spec.environment.get("RIALTO_FENCE_TOKEN").and_then(|token| token.parse().ok()).unwrap_or(0);
        let before = self.tokens.insert(name.clone(), token).unwrap_or(0);
        self.by_claim.insert(claim, name.clone());
        *self.runs.entry(name.clone()).or_default() += 1;
        self.live.insert(name, (claim, machine));
        if token <= before {
            return Err(format!(
                "m{machine} started {task} with token {token}, which is not higher than the earlier token {before}"
            ));
        }
        Ok(())
    }

    /// Records that a container is gone.
    pub fn gone(&mut self, claim: &ClaimId) {
        self.keyless.remove(claim);
        if let Some(name) = self.by_claim.remove(claim) {
            self.live.remove(&name);
        }
    }

    /// Records that the key with this token is deleted, if a running task holds it. Returns whether one does.
    pub(crate) fn key_deleted(&mut self, token: u64, now_ms: u64) -> bool {
        let name = self.tokens.iter().find(|(_, latest)| **latest == token).map(|(name, _)| name);
        let Some((claim, machine)) = name.and_then(|name| self.live.remove(name)) else { return false };
        self.by_claim.remove(&claim);
        self.keyless.insert(claim, (machine, now_ms));
        true
    }

    /// Checks that no task has outlived its key by a lease lifetime.
    pub(crate) fn check_lost_keys(&self, now_ms: u64) -> Result<(), String> {
        match self.keyless.values().find(|(_, since_ms)| since_ms + TTL_SECONDS as u64 * 1000 <= now_ms) {
            Some((machine, since_ms)) => {
                Err(format!("m{machine} still runs a strict singleton whose key was deleted at {since_ms} ms"))
            }
            None => Ok(()),
        }
    }

    /// Records that a machine's disk was rolled back.
    pub fn forked(&mut self, machine: usize) {
        self.forked.insert(machine);
    }

    /// The number of times that a singleton was started.
    pub fn runs(&self, app: &str, service: &str) -> u32 {
        self.runs.get(&(app.to_string(), service.to_string())).copied().unwrap_or(0)
    }
}
