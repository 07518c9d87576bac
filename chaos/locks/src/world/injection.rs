//! Injects faults into the world, and ends them before the run does.

use rialto_locks::Replica;
use rialto_locks::consensus::Group;

use super::{Event, Machine, World};
use crate::disk::Disk;
use crate::faults::Fault;

impl World {
    pub(super) fn strike(&mut self, end: u64) {
        if self.now + self.calm >= end {
            return self.heal();
        }
        // Of the machines that believe they lead, the one with the highest term does.
        let term = |machine: &Machine| {
            let group = machine.replica.as_ref().map(|replica| replica.group())?;
            (group.is_leader && machine.paused_until <= self.now).then_some(group.term)
        };
        let leaders = self.machines.iter().enumerate().filter_map(|(at, machine)| Some((term(machine)?, at)));
        let leader = leaders.max().map(|(_, at)| at);
        let fault = Fault::draw(&mut self.fault_rng, self.machines.len(), leader, self.settings.only);
        let limit = end - self.calm;
        let until = |for_ms: u64| (self.now + for_ms * 1_000).min(limit);
        match fault {
            Fault::Crash { node, for_ms } => {
                let back = until(for_ms);
                self.crash(node);
                self.at(back, Event::Start { node });
            }
            Fault::Pause { node, for_ms } => self.machines[node].paused_until = until(for_ms),
            Fault::Part { side, for_ms } => self.part(&side, until(for_ms)),
            Fault::Stray { node, for_ms, cut_ms } => {
                self.machines[node].paused_until = until(for_ms);
                let side: Vec<bool> = (0..self.machines.len()).map(|at| at == node).collect();
                self.part(&side, until(for_ms + cut_ms));
            }
            Fault::Blackout { side, after_ms, for_ms } => {
                let (dark, back) = (until(after_ms), until(after_ms + for_ms));
                for node in (0..side.len()).filter(|node| side[*node]) {
                    self.machines[node].slow_until = dark;
                }
                self.at(dark, Event::Blackout { side, back });
            }
            Fault::OneWay { from, to, for_ms } => drop(self.cuts.insert((from, to), until(for_ms))),
            Fault::Lose { percent, for_ms } => self.lossy = (percent, until(for_ms)),
            Fault::SlowDisk { node, for_ms } => self.machines[node].slow_until = until(for_ms),
            Fault::Depart { node } => {
                // At least four machines stay, and each fault removes only one.
                let staying = self.machines.iter().filter(|machine| !machine.departed).count();
                if staying > 4 && self.now > 3 * self.calm {
                    self.machines[node].departed = true;
                }
            }
        }
        let next = self.fault_rng.exponential(1_500_000);
        self.at(self.now + 50_000 + next, Event::Strike);
    }

    /// Damages a voter's log, so that the voter restarts with an empty one. Raft tolerates that only while the other
    /// voters are intact, so the fault waits for such a moment. Any other fault may follow during the recovery.
    pub(super) fn corrupt(&mut self, end: u64) {
        if self.now + 2 * self.calm >= end {
            return;
        }
        let group = |node: &u64| {
            let machine = &self.machines[*node as usize - 1];
            machine.replica.as_ref().filter(|_| machine.paused_until <= self.now).map(Replica::group)
        };
        let all = (1..=self.machines.len() as u64).filter_map(|node| group(&node));
        let leader = all.filter(|group| group.is_leader).max_by_key(|group| group.term);
        let is_intact = |leader: &Group| {
            let follows =
                |own: Group| (own.term, own.applied, &own.voters) == (leader.term, leader.applied, &leader.voters);
            leader.voters.len() >= 3
                && !leader.changing
                && leader.voters.iter().all(|node| group(node).is_some_and(follows))
        };
        let mut pause = 100_000;
        if let Some(leader) = leader.filter(is_intact) {
            let voters = Vec::from_iter(leader.voters);
            let node = voters[self.corruption_rng.below(voters.len() as u64) as usize] as usize - 1;
            self.crash(node);
            self.machines[node].disk = Disk::default();
            let back = self.now + self.corruption_rng.between(1_000, 2_000_000);
            self.at(back, Event::Start { node });
            pause = self.corruption_rng.between(1_000_000, 8_000_000);
        }
        self.at(self.now + pause, Event::Corrupt);
    }

    /// Cuts all links between the two sides.
    fn part(&mut self, side: &[bool], until: u64) {
        for from in 0..side.len() {
            for to in (0..side.len()).filter(|to| side[*to] != side[from]) {
                self.cuts.insert((from, to), until);
            }
        }
    }

    pub(super) fn crash(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        machine.replica = None;
        machine.disk.crash();
        machine.since = self.now;
        let orphans: Vec<u64> =
            self.requests.iter().filter(|(_, (_, at))| *at == node).map(|(request, _)| *request).collect();
        for request in orphans {
            if let Some((client, _)) = self.requests.remove(&request) {
                let handled = self.clients[client].give_up();
                self.handled(client, handled);
            }
        }
    }

    fn heal(&mut self) {
        self.cuts.clear();
        self.lossy = (0, 0);
        for node in 0..self.machines.len() {
            self.machines[node].paused_until = 0;
            self.at(self.now, Event::Start { node });
        }
    }
}
