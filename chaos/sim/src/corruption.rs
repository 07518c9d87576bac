//! A corrupted ledger, and the simulated driver of its repair.
//!
//! The store detects any damage when it is opened, so the brain never sees a damaged row. The simulator therefore models
//! corruption as the loss of the whole ledger. The identity, the address cache and the containers remain.

use std::collections::BTreeSet;

use rialto_foresee::engine::{EngineEvent, Links};
use rialto_protocol::Restored;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::brain::{LedgerRepair, RepairError};
use rialto_protocol::ledger::record::Kind;
use rialto_protocol::wire::Message;

use crate::disk::Disk;
use crate::world::{SimEvent, World};

/// The interval at which the driver polls a repair, in µs.
const POLL_US: u64 = 50_000;
/// The delay after which the supervisor restarts a daemon whose repair timed out, in µs.
const RESTART_US: u64 = 1_000_000;

/// The state of a machine whose ledger is corrupted.
#[derive(Debug)]
pub(super) struct Corruption {
    id: PeerId,
    /// The members in the address cache.
    cached: Vec<PeerId>,
    /// The repair, with the daemon run that performs it.
    repair: Option<(u64, LedgerRepair)>,
}

impl World {
    /// Kills a daemon, or with `power` its whole machine, and corrupts its ledger. The next start repairs the ledger.
    pub fn corrupt(&mut self, machine: usize, power: bool) {
        let target = &self.machines[machine];
        if !target.joined || !target.belongs() || self.corrupted.contains_key(&machine) {
            return;
        }
        self.crash(machine, power);
        let target = &mut self.machines[machine];
        let disk = std::mem::take(&mut target.disk);
        let admitted = disk.records.keys().filter(|(_, key)| key.kind == Kind::ADMISSION);
        let cached: BTreeSet<PeerId> = admitted.filter_map(|(_, key)| PeerId::from_hex(&key.id)).collect();
        target.disk_lost_ms = Some(self.now_us / 1000);
        self.corrupted.insert(machine, Corruption { id: target.id, cached: Vec::from_iter(cached), repair: None });
        self.trace.line(self.now_us, || format!("m{machine}'s ledger is corrupted"));
    }

    /// Starts the repair of a corrupted ledger, unless it is running. Returns `false` if the ledger is intact.
    pub(super) fn start_repair(&mut self, machine: usize) -> bool {
        let target = &mut self.machines[machine];
        // A new identity comes with a new disk.
        self.corrupted.retain(|at, corruption| *at != machine || corruption.id == target.id);
        let Some(corruption) = self.corrupted.get_mut(&machine) else { return false };
        if corruption.repair.as_ref().is_none_or(|(process, _)| *process != target.process) {
            target.process += 1;
            let config = target.config(self.cluster, self.minority_hold_ms, self.forget_after_ms);
            let peers = corruption.cached.iter().map(|peer| (*peer, Vec::new())).collect();
            let process = target.process;
            corruption.repair = Some((process, LedgerRepair::new(&config, peers, target.now(self.now_us))));
            self.schedule(self.now_us, SimEvent::Repair { machine, process });
        }
        true
    }

    fn repair_of(&mut self, machine: usize) -> Option<&mut LedgerRepair> {
        let (process, repair) = self.corrupted.get_mut(&machine)?.repair.as_mut()?;
        (*process == self.machines[machine].process).then_some(repair)
    }

    /// Whether a daemon is running that has no brain yet, because it is repairing its ledger.
    pub(super) fn is_repairing(&mut self, machine: usize) -> bool {
        self.repair_of(machine).is_some()
    }

    /// Delivers a message to a daemon that is repairing its ledger.
    pub(super) fn deliver_to_repair(&mut self, machine: usize, from: PeerId, message: &Message) {
        let (now, verified) = (self.machines[machine].now(self.now_us), self.signer.verify(message));
        if let Some(repair) = self.repair_of(machine).filter(|_| verified) {
            repair.receive(now, from, message);
            self.advance_repair(machine);
        }
    }

    pub(super) fn poll_repair(&mut self, machine: usize, process: u64) {
        if self.machines[machine].process == process {
            self.schedule(self.now_us + POLL_US, SimEvent::Repair { machine, process });
            self.advance_repair(machine);
        }
    }

    fn advance_repair(&mut self, machine: usize) {
        let now = self.machines[machine].now(self.now_us);
        let Some(repair) = self.repair_of(machine) else { return };
        let (peers, messages, outcome) = (repair.peers(), repair.poll(now), repair.outcome(now));
        if let Some(peers) = peers {
            self.members(machine, peers.into_iter().map(|(peer, _)| peer));
        }
        messages.into_iter().for_each(|(to, message)| self.send(machine, &to, message));
        let Some(outcome) = outcome else { return };
        self.crash_keeping(machine, false, 0);
        match outcome {
            Ok(restored) if !self.machines[machine].full => self.install(machine, restored),
            Ok(_) | Err(RepairError::Unreachable) => {
                self.schedule(self.now_us + RESTART_US, EngineEvent::Start { machine })
            }
            // The operator moves the data directory away and rejoins the machine.
            Err(_) => self.lose_disk(machine, true),
        }
    }

    /// Stores the result of a repair and starts the brain.
    fn install(&mut self, machine: usize, restored: Restored) {
        let mut disk = Disk::default();
        disk.records.extend(restored.records.into_iter().map(|one| ((one.record.owner, one.record.key.clone()), one)));
        disk.owners.extend(restored.owners.into_iter().map(|(owner, complete, floor)| (owner, (complete, floor))));
        disk.local.extend(restored.local);
        let target = &mut self.machines[machine];
        self.promises.repaired(machine, &target.id, &disk);
        target.disk = disk;
        self.corrupted.remove(&machine);
        self.trace.line(self.now_us, || format!("m{machine} has repaired its ledger"));
        self.start(machine);
    }
}
