//! Faults of disks and identities: a full, torn, rolled-back or lost disk, and the removal of a machine.
//!
//! The store guarantees only that transactions are atomic, so a crash loses whole transactions in flight. After the
//! loss of a whole disk, the operator rejoins the machine. `corruption` models the loss of the ledger alone.

use std::collections::BTreeSet;

use rialto_foresee::engine::EngineEvent;
use rialto_protocol::event::Request;

use crate::disk::Disk;
use crate::world::{SimEvent, World};

/// The delay after which the supervisor restarts a failed daemon, in µs.
const RESTART_US: u64 = 1_000_000;
/// The number of peers to which an operator sends a request that must not be lost.
const ORDERED_AT: usize = 3;
/// The ticket of requests whose response is ignored.
const IGNORED_TICKET: u64 = u64::MAX;

impl World {
    /// Fills a machine's disk. The daemon then exits on each commit and is restarted.
    pub fn fill(&mut self, machine: usize) {
        self.machines[machine].full = true;
        self.trace.line(self.now_us, || format!("m{machine}'s disk is full"));
    }

    /// Frees space on a machine's disk.
    pub fn make_room(&mut self, machine: usize) {
        self.machines[machine].full = false;
    }

    /// Handles a failed write. Like the real driver, the daemon exits and loses the writes in flight.
    pub(super) fn write_failed(&mut self, machine: usize) {
        self.crash_keeping(machine, false, 0);
        self.schedule(self.now_us + RESTART_US, EngineEvent::Start { machine });
    }

    /// Cuts power during a commit, which loses all writes in flight. With `broken`, the whole store is lost.
    pub fn tear(&mut self, machine: usize, broken: bool) {
        if broken {
            self.lose_disk(machine, true);
        } else {
            self.crash_keeping(machine, true, 0);
        }
    }

    /// Copies a machine's disk for a later rollback.
    pub fn take_snapshot(&mut self, machine: usize) {
        let target = &mut self.machines[machine];
        if target.joined && target.hostile.is_none() {
            target.snapshot = Some(target.disk.clone());
        }
    }

    /// Powers a machine off and restores the copy of its disk. Returns `false` if there is none.
    pub fn put_back(&mut self, machine: usize) -> bool {
        if !self.machines[machine].belongs() {
            return false;
        }
        let Some(snapshot) = self.machines[machine].snapshot.take() else { return false };
        self.crash_keeping(machine, true, 0);
        let target = &mut self.machines[machine];
        self.promises.put_back(machine, &target.id, &snapshot);
        target.disk = snapshot.crashed();
        target.executor.exits.clear();
        target.disk_lost_ms = Some(self.now_us / 1000);
        self.trace.line(self.now_us, || format!("m{machine}'s disk is rolled back"));
        true
    }

    /// Destroys a machine's disk and identity, after which it rejoins. With `power`, its containers die too. Otherwise
    /// they keep running and the new daemon finds them.
    pub fn lose_disk(&mut self, machine: usize, power: bool) {
        if !self.machines[machine].belongs() || !self.machines[machine].joined {
            return;
        }
        self.crash_keeping(machine, power, 0);
        self.renew(machine);
        let at_ms = self.now_ms() + self.rng.between(1_000, 10_000);
        self.join(machine, at_ms);
    }

    /// Powers a machine off and gives it an empty disk and a new identity. It does not join by itself.
    pub fn reinstall(&mut self, machine: usize) {
        self.crash_keeping(machine, true, 0);
        self.renew(machine);
    }

    /// Handles a retired identity: the operator moves the data directory away and rejoins the machine.
    pub(super) fn retire(&mut self, machine: usize, process: u64) {
        if self.machines[machine].process == process {
            self.lose_disk(machine, false);
        }
    }

    fn renew(&mut self, machine: usize) {
        self.separate_twins(machine);
        self.blocks.erase(machine);
        let id = rialto_protocol::base::ids::PeerId(self.rng.bytes());
        let target = &mut self.machines[machine];
        self.trace.line(self.now_us, || format!("m{machine} lost the identity {} and is now {id}", target.id));
        self.promises.renewed(machine);
        target.id = id;
        target.disk = Disk::default();
        target.snapshot = None;
        target.executor.exits.clear();
        target.disk_lost_ms = Some(self.now_us / 1000);
        target.joined = false;
        target.founding = None;
        target.chain.clear();
        self.at.insert(id, machine);
        for other in &mut self.machines {
            other.members.remove(&machine);
            other.wants.remove(&machine);
        }
    }

    /// Removes a machine from the cluster. The request goes to several peers, because one of them may be about to
    /// discover that its disk was rolled back and never respond.
    pub fn depart(&mut self, machine: usize) {
        let able = |at: &usize| *at != machine && self.machines[*at].serves() && self.machines[*at].belongs();
        let mut able: Vec<usize> = (0..self.machines.len()).filter(able).collect();
        while able.len() > ORDERED_AT {
            let at = self.rng.below(able.len() as u64) as usize;
            able.swap_remove(at);
        }
        let target = &mut self.machines[machine];
        if !target.joined || able.is_empty() {
            return;
        }
        target.departed = true;
        target.disk_lost_ms = Some(self.now_us / 1000);
        let peer = target.id;
        for by in able {
            self.ask(by, IGNORED_TICKET, Request::Depart { peer, force: true, last: None });
        }
    }

    /// Hands a machine over to an attacker for the rest of the run.
    pub fn turn_hostile(&mut self, machine: usize) {
        let target = &self.machines[machine];
        if !target.joined || !target.belongs() {
            return;
        }
        let id = target.id;
        self.crash_keeping(machine, true, 0);
        let last = self.promises.owners.last(&id);
        self.promises.renewed(machine);
        let target = &mut self.machines[machine];
        target.members = BTreeSet::from_iter(0..self.at.len());
        target.disk_lost_ms = Some(self.now_us / 1000);
        target.hostile = Some(crate::hostile::Hostile::new(target.id, last, self.rng.number()));
        self.trace.line(self.now_us, || format!("m{machine} turns hostile"));
        self.schedule(self.now_us + 1, SimEvent::Attack { machine });
    }
}
