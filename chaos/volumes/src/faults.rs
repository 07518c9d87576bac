//! The faults, and their random schedule.

use rialto_node_mirror::Input;
use rialto_node_mirror::store::{BLOCK, File};
use rialto_protocol::model::copies::Intent;

use crate::world::{MACHINES, ProcessEvent, machine_of, peer};
use crate::{Verdict, World};

/// A volume grows up to this many blocks.
const BLOCKS_MAX: u64 = 48;

/// Something that happens to one machine, or to all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// The process dies, and the page cache survives.
    Kill,
    PowerLoss,
    /// A kill or a power loss between two of the next operations of the disk.
    Crash,
    /// All machines lose power.
    Blackout,
    /// The process stands still.
    Pause,
    /// The disk returns errors, and then restarts.
    DiskFailure,
    SlowDisk,
    /// No sync returns.
    StuckDisk,
    /// Other files take all free space. They leave what the copy frees.
    FullDisk,
    /// Other files also take the space that the copy frees.
    GreedyNeighbour,
    FlippedBit,
    /// The copy's files are replaced by an empty copy.
    Wipe,
    /// The machine reaches no other copy, but still the lock group.
    Partition,
    /// The frames to or from one other copy stall.
    OneWayCut,
    /// The machine reaches nothing, and the brains consider it down.
    Isolation,
    ResetLinks,
    SlowLinks,
    /// The machine does not reach the lock group.
    NoQuorum,
    /// Requests and replies are lost or arrive seconds late.
    SlowRegister,
    LostSwaps,
    /// Swaps take effect without a reply.
    LostReplies,
    /// A new lock group starts from an earlier value of the register, or from none.
    Rollback,
    /// An arbitrary intent that accepts no loss and deletes nothing.
    HostileIntent,
    /// An order that lacks a copy, or that creates the volume again.
    HostileMembers,
    AcceptLoss,
    /// The machine's copy moves to a spare machine.
    Move,
    Growth,
    Scrub,
    FailingMount,
    Remount,
}

use Fault::*;

const ALL: [Fault; 30] = [
    Kill,
    PowerLoss,
    Crash,
    Blackout,
    Pause,
    DiskFailure,
    SlowDisk,
    StuckDisk,
    FullDisk,
    GreedyNeighbour,
    FlippedBit,
    Wipe,
    Partition,
    OneWayCut,
    Isolation,
    ResetLinks,
    SlowLinks,
    NoQuorum,
    SlowRegister,
    LostSwaps,
    LostReplies,
    Rollback,
    HostileIntent,
    HostileMembers,
    AcceptLoss,
    Move,
    Growth,
    Scrub,
    FailingMount,
    Remount,
];

impl World {
    /// Each seed uses some kinds of fault, so that rare combinations get their turn.
    pub(crate) fn choose_faults(&mut self) -> Vec<Fault> {
        let percent = self.pick(&[15, 30, 60]);
        let mut kinds: Vec<Fault> = ALL.into_iter().filter(|_| self.chance(percent)).collect();
        kinds.push(self.pick(&[Crash, Isolation, PowerLoss]));
        // After a rollback only the copies know the last value, so all of them must exist and be named in the orders.
        if kinds.contains(&Rollback) {
            kinds.retain(|kind| !matches!(kind, Wipe | HostileMembers));
        }
        kinds
    }

    pub(crate) fn inject_randomly(&mut self, kinds: &[Fault], ms: u64) -> Verdict {
        let gap = self.pick(&[1_500, 5_000, 12_000]);
        while self.now < ms {
            // Faults come in bursts, so that one often hits the recovery from another.
            let delay = if self.chance(40) { self.draw(0..300) } else { self.draw(0..gap) };
            self.run(delay)?;
            let members: Vec<usize> = self.brain.members.iter().copied().collect();
            let primary = self
                .written
                .last()
                .map(|register| machine_of(register.primary))
                .filter(|primary| members.contains(primary));
            let machine = primary.filter(|_| self.chance(30)).unwrap_or_else(|| self.pick(&members));
            let longest = self.pick(&[500, 3_000, 3_000, 9_000, 9_000, 9_000, 25_000]);
            let duration = if self.chance(1) { 70_000 } else { self.draw(0..longest) };
            let fault = self.pick(kinds);
            self.inject(fault, machine, duration);
        }
        Ok(())
    }

    /// Begins a fault that lasts `ms`, if it has a duration. It replaces the machine's earlier fault of that kind.
    pub fn inject(&mut self, fault: Fault, machine: usize, ms: u64) {
        self.trace(|| format!("{machine} suffers {fault:?} for {ms} ms"));
        let until = self.now + ms;
        // A sync that is already stuck stays so for the time of the earlier fault.
        let earlier_ms = if fault == StuckDisk { self.fault_ms(fault, machine) } else { 0 };
        self.faults.insert((fault, machine), until.max(self.now + earlier_ms));
        let other = (machine + self.draw(1..MACHINES as u64) as usize) % MACHINES;
        match fault {
            Kill | PowerLoss => {
                self.end_process(machine, if self.machines[machine].disk.has_crashed() { PowerLoss } else { fault }, ms)
            }
            Blackout => (0..MACHINES).for_each(|machine| {
                let ms = self.draw(0..ms + 1);
                self.end_process(machine, PowerLoss, ms);
            }),
            Crash | DiskFailure if !self.machines[machine].disk.has_crashed() => {
                let (how, nth) = (self.pick(&[Kill, PowerLoss]), self.draw(1..40));
                self.machines[machine].crash = (fault == Crash).then_some((how, ms));
                self.machines[machine].disk.crash_after(nth);
            }
            FullDisk => self.machines[machine].disk.set_capacity(Some(self.machines[machine].disk.used())),
            FlippedBit => {
                let (block, bit) = (self.draw(2..self.settings.blocks), self.draw(64..4096));
                if self.report(machine).is_formatted {
                    self.history.flipped.insert(block as usize);
                    self.history.may_hide_flips |= self.machines[machine].process.is_none();
                    self.machines[machine].disk.flip_bit(File::Image, block * BLOCK * 8 + bit);
                }
            }
            Wipe => {
                let has_data = |other: &usize| *other != machine && self.report(*other).is_formatted;
                if self.brain.members.iter().filter(|other| Some(**other) != self.brain.retiring).any(has_data) {
                    self.wipe(machine);
                    self.machines[machine].down_until = until;
                }
            }
            Partition | Isolation => {
                (0..MACHINES).for_each(|other| self.cut(machine, other, ms));
                if fault == Isolation {
                    self.faults.insert((NoQuorum, machine), until);
                }
            }
            OneWayCut => {
                let (from, to) = self.pick(&[(machine, other), (other, machine)]);
                self.network.cut_until[from][to] = until;
            }
            ResetLinks => {
                for link in self.links_of(machine) {
                    self.close(machine, link);
                    self.tell(machine, 0, ProcessEvent::Input(Input::LinkDown { link }));
                }
            }
            Rollback => {
                let lost = self.draw(0..4) as usize;
                self.roll_back(lost);
            }
            HostileIntent => {
                let epoch = (self.epoch() + self.pick(&[1, 1, 1, 0, 2])).saturating_sub(1);
                let promote = Intent::Promote { epoch, patience_ms: 0, accept_data_loss: false };
                let intent = self.pick(&[
                    promote,
                    promote,
                    Intent::HandOver { epoch, to: peer(other) },
                    Intent::Stop,
                    Intent::Keep,
                ]);
                self.order(machine, ms, intent, None);
            }
            HostileMembers => {
                let (intent, omits) = self.pick(&[(Intent::Create, None), (Intent::Keep, Some(other))]);
                self.order(machine, ms, intent, omits);
            }
            AcceptLoss => self.order(
                machine,
                ms,
                Intent::Promote { epoch: self.epoch(), patience_ms: 0, accept_data_loss: true },
                None,
            ),
            Move if self.brain.retiring.is_none() && !self.history.mounts.is_empty() => {
                let spare = (0..MACHINES).find(|spare| !self.brain.members.contains(spare));
                self.brain.members.extend(spare);
                self.brain.retiring = Some(machine);
            }
            Growth if self.brain.size < BLOCKS_MAX * BLOCK => self.brain.size += self.draw(1..7) * BLOCK,
            Scrub => self.brain.scrub_since = self.now + 900_000,
            Remount => self.tell(machine, 0, ProcessEvent::Input(Input::Remount)),
            _ => {}
        }
    }

    /// Stalls the frames between two machines.
    pub fn cut(&mut self, one: usize, other: usize, ms: u64) {
        (self.network.cut_until[one][other], self.network.cut_until[other][one]) = (self.now + ms, self.now + ms);
    }

    /// Replaces the lock group by one that lacks the last `swaps` swaps.
    pub fn roll_back(&mut self, swaps: usize) {
        self.group += 1;
        self.stored = self.written.iter().rev().nth(swaps).cloned();
    }

    /// The time until a fault ends, or 0.
    pub(crate) fn fault_ms(&self, fault: Fault, machine: usize) -> u64 {
        self.faults.get(&(fault, machine)).map_or(0, |until| until.saturating_sub(self.now))
    }

    pub(crate) fn suffers(&self, fault: Fault, machine: usize) -> bool {
        self.fault_ms(fault, machine) > 0
    }

    pub(crate) fn limit_disk(&self, machine: usize) {
        let disk = &self.machines[machine].disk;
        if self.suffers(GreedyNeighbour, machine) {
            disk.set_capacity(Some(disk.used()));
        } else if !self.suffers(FullDisk, machine) {
            disk.set_capacity(None);
        }
    }

    pub(crate) fn replace_failed_disk(&mut self, machine: usize) {
        self.limit_disk(machine);
        if self.machines[machine].disk.has_crashed() && !self.suffers(DiskFailure, machine) {
            self.end_process(machine, PowerLoss, 0);
        }
    }

    /// Runs until every fault has ended and its delayed messages have arrived.
    pub(crate) fn outlast_faults(&mut self) -> Verdict {
        for machine in self.machines.iter_mut().filter(|machine| !machine.disk.has_crashed()) {
            machine.disk.revive();
        }
        let ends = self.faults.values().chain(self.network.cut_until.as_flattened()).copied();
        let ends = ends.chain(self.machines.iter().map(|machine| machine.down_until));
        let end = ends.chain(self.brain.overrides.values().map(|order| order.until)).max().unwrap_or(0);
        let delayed = if self.faults.keys().any(|(fault, _)| *fault == SlowRegister) { 10_000 } else { 1_000 };
        self.run(end.saturating_sub(self.now) + delayed)
    }
}
