//! Models record dissemination: a push over each persistent connection, and periodic anti-entropy.

use std::sync::Arc;

use rialto_protocol::membership::Member;

use super::{Action, COMMIT_US, COMPARE_US, Cluster, Event, Message};
use crate::ledger::Record;

/// The number of links that carry records unrelated to failures.
const EAGER: usize = 3;
/// The minimum interval between requests for the same gap, in µs.
const PULL_AGAIN_US: u64 = 300_000;
/// How long the finding that a machine is unreachable is believed, in µs.
const UNREACHABLE_US: u64 = 1_500_000;

impl Cluster {
    /// Filters out known records before membership sees them, as the driver does.
    pub(super) fn is_new(&self, machine: usize, event: &Event) -> bool {
        match event {
            Event::Received { send: Message::Frame { owner, seq } | Message::Forwarded { owner, seq }, .. } => {
                *owner != machine && !self.nodes[machine].replica.has(*owner, *seq)
            }
            _ => true,
        }
    }

    pub(super) fn receive(&mut self, machine: usize, from: usize, send: Message) {
        let now = self.now();
        match send {
            Message::Heartbeat { life } => {
                let id = self.ids[from];
                self.nodes[machine].members.heard(now, &id, life);
            }
            Message::Unreachable { subject, life } => {
                self.nodes[machine].members.reported_unreachable(now, &self.ids[from], &subject, life);
            }
            Message::Frame { owner, seq } => {
                self.nodes[machine].replica.take(owner, seq);
                self.push(machine, from, owner, seq);
                self.read(machine, owner, seq);
                let complete = self.nodes[machine].replica.complete(owner);
                if complete < seq {
                    self.pull_gap(machine, from, owner, complete);
                }
            }
            Message::Forwarded { owner, seq } => {
                self.nodes[machine].replica.take(owner, seq);
                self.read_late(machine, owner, seq);
            }
            Message::Compare { sum } => {
                let replica = &self.nodes[machine].replica;
                if replica.sum() != sum {
                    let digest = Message::Digest(Arc::new(replica.digest()));
                    self.send(machine, from, digest);
                }
            }
            Message::Digest(theirs) => {
                let (lacks, has) = self.nodes[machine].replica.differences(&theirs);
                if !lacks.is_empty() {
                    self.send(machine, from, Message::Pull(lacks));
                }
                if !has.is_empty() {
                    self.send(machine, from, Message::Records(has));
                }
            }
            Message::Pull(wanted) => {
                let replica = &self.nodes[machine].replica;
                let has = wanted.into_iter().map(|(owner, after)| (owner, after, replica.complete(owner)));
                let has: Vec<_> = has.filter(|(_, after, through)| after < through).collect();
                if !has.is_empty() {
                    self.send(machine, from, Message::Records(has));
                }
            }
            Message::Records(all) => {
                for (owner, after, through) in all.into_iter().filter(|(owner, ..)| *owner != machine) {
                    for seq in after + 1..=through {
                        if self.nodes[machine].replica.take(owner, seq) {
                            self.read_late(machine, owner, seq);
                        }
                    }
                }
            }
        }
    }

    /// Passes a record to membership, unless a later record with the same key is held.
    pub(super) fn read(&mut self, machine: usize, owner: usize, seq: u32) {
        let now = self.now();
        let replica = &self.nodes[machine].replica;
        if self.log.is_outdated(owner, seq, |later| replica.has(owner, later)) {
            return;
        }
        let id = self.ids[owner];
        match self.log.get(owner, seq) {
            Record::Machine { life } => {
                let member = Member { id, rack: None, life, restarting_until: None, wall: 0, draining: false };
                self.nodes[machine].members.upsert(now, member);
            }
            Record::Verdict { subject, life, unreachable_us } => {
                let (subject, members) = (self.ids[subject], &mut self.nodes[machine].members);
                match unreachable_us.is_some_and(|us| self.queue.now_us() <= us + UNREACHABLE_US) {
                    true => members.verdict_unreachable(now, &id, &subject, life),
                    false => members.verdict(now, &id, &subject, life),
                }
            }
            Record::Withdrawn { .. } => {}
        }
    }

    /// Applies a record that did not arrive by push, and forwards it if it changes a member's state.
    pub(super) fn read_late(&mut self, machine: usize, owner: usize, seq: u32) {
        let members = &self.nodes[machine].members;
        let matters = match self.log.get(owner, seq) {
            Record::Machine { life } => members.is_relief(&self.ids[owner], life),
            Record::Verdict { subject, life, .. } => members.is_charge(&self.ids[subject], life),
            Record::Withdrawn { .. } => false,
        };
        self.read(machine, owner, seq);
        if matters {
            let to: Vec<usize> = self.nodes[machine].links.iter().copied().filter(|to| *to != owner).collect();
            for to in to {
                self.send(machine, to, Message::Forwarded { owner, seq });
            }
        }
    }

    pub(super) fn pull_gap(&mut self, machine: usize, from: usize, owner: usize, complete: u32) {
        let now_us = self.queue.now_us();
        let asked = &mut self.nodes[machine].asked_us;
        asked.retain(|(_, until_us)| *until_us > now_us);
        if asked.iter().all(|(other, _)| *other != owner) {
            asked.push((owner, now_us + PULL_AGAIN_US));
            self.send(machine, from, Message::Pull(vec![(owner, complete)]));
        }
    }

    /// Writes a record. It is sent once it is durable.
    pub(super) fn write(&mut self, machine: usize, record: Record) {
        let seq = self.log.write(machine, record);
        let at_us = self.queue.now_us() + COMMIT_US + self.network.rng.below(COMMIT_US);
        self.queue.schedule(at_us, Action::Arrive { machine, event: Event::Durable { seq } });
    }

    /// Pushes failure-related records over every link, and other records over a few links.
    pub(super) fn push(&mut self, machine: usize, from: usize, owner: usize, seq: u32) {
        let most = match self.log.get(owner, seq) {
            Record::Withdrawn { .. } => EAGER,
            Record::Machine { .. } | Record::Verdict { .. } => usize::MAX,
        };
        let to = self.nodes[machine].links.iter().copied().take(most).filter(|to| *to != from && *to != owner);
        for to in to.collect::<Vec<_>>() {
            self.send(machine, to, Message::Frame { owner, seq });
        }
    }

    pub(super) fn compare(&mut self, machine: usize) {
        if self.nodes[machine].dead {
            return;
        }
        let again_us = self.queue.now_us() + COMPARE_US + self.network.rng.below(COMPARE_US / 2);
        self.queue.schedule(again_us, Action::Compare { machine });
        let members = &self.nodes[machine].members;
        let nth = self.network.rng.below(members.live_count() as u64) as usize;
        let with = members.live().nth(nth).map(|id| self.at(&id));
        if let Some(with) = with.filter(|with| *with != machine && !self.nodes[machine].paused) {
            let sum = self.nodes[machine].replica.sum();
            self.send(machine, with, Message::Compare { sum });
        }
    }
}
