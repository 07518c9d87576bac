//! A Byzantine member. It has a valid key and admission, and sends arbitrary messages: claims for tasks that it was not
//! awarded, lies about itself, malformed and forged records, and floods.
//!
//! Its statements about itself cannot be verified. The invariants must still hold among the honest peers, and the
//! cluster must recover once an operator has removed it.

use std::sync::Arc;

use rialto_protocol::base::codec::encode;
use rialto_protocol::base::ids::{AppId, BidId, ClaimId, ClusterId, PeerId, TaskId};
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::ledger::ChangeValue;
use rialto_protocol::ledger::budget::BURST_BYTES;
use rialto_protocol::ledger::clock_report::{SignedClockReport, clock_report_to_sign};
use rialto_protocol::ledger::index::{Admission, Departure, SuspicionRecord as Accusation};
use rialto_protocol::ledger::record::{
    Draft, Frame, Kind, Record, RecordKey, SCHEMA, Signature, Stored, VALUE_BYTES_MAX,
};
use rialto_protocol::ledger::sync::{OwnerDigest, Records};
use rialto_protocol::model::machine::{Executor, Machine as Description};
use rialto_protocol::model::{Claim, ClaimState, ClockReport, Resources};
use rialto_protocol::wire::market::{Award, AwardResult, Bid, Solicit};
use rialto_protocol::wire::{Message, StopReason};

use crate::injected_bug::InjectedBug;
use crate::machine::Machine;
use crate::rng::SimRng;
use crate::world::{SimEvent, World};

/// The mean interval between attacks, in µs.
const PAUSE_US: u64 = 400_000;
/// The number of records in an oversized frame.
const MANY: u64 = 100;
/// The probability that a hostile machine sends one flood.
const FLOODS: f64 = 0.3;
/// The maximum number of attacks before the flood.
const FLOOD_AFTER_MAX: u64 = 50;
/// The size of each record of a flood, in bytes. [`MANY`] of them nearly reach the message size limit.
const FLOOD_RECORD_BYTES: usize = 10_000;
/// The number of frames in a flood: twice the burst budget of an idle owner.
const FLOOD_FRAMES: u64 = 2 * BURST_BYTES / (MANY * FLOOD_RECORD_BYTES as u64);

/// The state of a hostile machine.
#[derive(Clone, Debug)]
pub struct Hostile {
    me: PeerId,
    /// The sequence number of its last record.
    last: u64,
    counter: u64,
    beat_us: u64,
    /// The number of attacks so far.
    attacks: u64,
    /// Whether it sends a flood.
    floods: bool,
    /// The number of attacks before the flood.
    flood_after: u64,
    rng: SimRng,
}

impl Hostile {
    /// Creates the state for a machine whose last honest record has the number `last`.
    pub fn new(me: PeerId, last: u64, seed: u64) -> Self {
        let mut flood = SimRng::new(seed, "flood");
        let (floods, flood_after) = (flood.chance(FLOODS), flood.between(1, FLOOD_AFTER_MAX));
        Self { me, last, counter: 0, beat_us: 0, attacks: 0, floods, flood_after, rng: SimRng::new(seed, "hostile") }
    }
}

impl World {
    /// Performs one attack and schedules the next.
    pub(super) fn attack_step(&mut self, machine: usize) {
        let Some(mut hostile) = self.machines[machine].hostile.take() else { return };
        self.attack(machine, &mut hostile);
        hostile.attacks += 1;
        // Only a flood exposes ignored budgets, and few seeds have one.
        let floods = hostile.floods || self.plant == Some(InjectedBug::Brain(BrainBug::IgnoreBudgets));
        if floods && hostile.attacks == hostile.flood_after {
            self.flood(machine, &mut hostile);
        }
        let next = self.now_us + 1_000 + hostile.rng.exponential(PAUSE_US);
        self.machines[machine].hostile = Some(hostile);
        self.schedule(next, SimEvent::Attack { machine });
    }

    fn attack(&mut self, machine: usize, hostile: &mut Hostile) {
        let me = self.machines[machine].id;
        let others: Vec<usize> = (0..self.machines.len()).filter(|at| *at != machine).collect();
        // Without heartbeats, the others would mark it down.
        if hostile.beat_us + 900_000 <= self.now_us {
            hostile.beat_us = self.now_us;
            for to in &others {
                self.send_unchecked(
                    machine,
                    *to,
                    Message::Heartbeat { life: hostile.counter, clock: Default::default() },
                );
            }
        }
        let Some(to) = hostile.rng.pick(&others).copied() else { return };
        let victim = self.machines[to].id;
        let messages = match hostile.rng.below(13) {
            0 => {
                let accusation = encode(&Accusation { subject: victim, life: 1 });
                vec![self.forged(hostile, victim, Kind::VERDICT, "x", accusation)]
            }
            1 => self.boast(hostile, me),
            2 => self.usurp(hostile, me, machine),
            3 => self.malformed_records(hostile, me),
            4 => vec![self.lying_vitals(hostile, me)],
            5 => {
                let life = if hostile.rng.chance(0.5) { u64::MAX } else { hostile.rng.below(5) };
                let value = encode(&Accusation { subject: victim, life });
                vec![self.own(hostile, me, Kind::VERDICT, &victim.hex(), Some(value))]
            }
            6 => self.bad_changes(hostile, me, machine),
            7 => {
                let mut number = || hostile.rng.number() >> 8;
                let mut stand = || OwnerDigest { complete: number(), loose: number(), held: number() };
                let owners = self.machines.iter().map(|one| (one.id, stand())).collect();
                vec![Message::Digest { of: 1, ranges: vec![0], owners }]
            }
            8 => self.partial_sync(hostile, machine, to),
            9 => self.orders(hostile, to),
            10 => vec![self.forged_admission(hostile, victim)],
            11 => vec![self.forged_departure(hostile, &others)],
            _ => self.too_much(hostile, me),
        };
        for message in messages {
            self.send_unchecked(machine, to, message);
        }
    }

    /// Responds to a message that a hostile machine receives.
    pub(super) fn hostile_receives(&mut self, machine: usize, from: usize, message: &Message) {
        let Some(mut hostile) = self.machines[machine].hostile.take() else { return };
        let answer = match message {
            Message::Solicit(solicit) => Some(best_bid(&mut hostile, solicit)),
            Message::Award(award) => self.accept_falsely(&mut hostile, machine, award),
            _ => None,
        };
        self.machines[machine].hostile = Some(hostile);
        if let Some(answer) = answer {
            self.send_unchecked(machine, from, answer);
        }
    }

    /// Responds to an award by accepting it with invented claims, or not at all.
    fn accept_falsely(&mut self, hostile: &mut Hostile, machine: usize, award: &Arc<Award>) -> Option<Message> {
        for slot in &award.slots {
            let task = TaskId { app: award.app.clone(), service: award.service.clone(), slot: slot.slot.clone() };
            self.promises.forged.insert(task);
        }
        let _ = machine;
        let claims = award.slots.iter().map(|slot| (slot.slot.clone(), ClaimId(hostile.rng.bytes()))).collect();
        let answer = AwardResult { auction: award.auction, bid: award.bid, answer: Ok(claims) };
        hostile.rng.chance(0.5).then_some(Message::Verdict(answer))
    }

    /// Sends a message without the checks of an honest driver.
    fn send_unchecked(&mut self, from: usize, to: usize, message: Message) {
        if !self.machines[to].is_up() || !self.network.open_both(from, to) {
            return;
        }
        let process = self.machines[to].process;
        if let [Some(at_us), _] = self.network.fate(self.now_us, from, to, false) {
            self.schedule(at_us, SimEvent::Deliver { from, to, process, message });
        }
    }

    /// Builds a correctly signed record of its own.
    fn own(&mut self, hostile: &mut Hostile, me: PeerId, kind: Kind, id: &str, value: Option<Vec<u8>>) -> Message {
        let records = vec![record(me, hostile.last + 1, kind, id, value)];
        Message::Frame(Arc::new(self.framed(hostile, me, records)))
    }

    fn framed(&mut self, hostile: &mut Hostile, me: PeerId, records: Vec<Arc<Record>>) -> Frame {
        let draft = Draft { owner: me, prev: hostile.last, records };
        hostile.last += draft.records.len() as u64;
        let signature = self.signer.sign(&me, &draft.to_sign());
        self.promises.owners.vouch(&signature);
        draft.seal(signature).0
    }

    /// Builds a record in another peer's name, with a random signature.
    fn forged(&self, hostile: &mut Hostile, victim: PeerId, kind: Kind, id: &str, value: Vec<u8>) -> Message {
        let prev = self.promises.owners.last(&victim) + hostile.rng.below(3);
        let draft = Draft { owner: victim, prev, records: vec![record(victim, prev + 1, kind, id, Some(value))] };
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&hostile.rng.bytes::<32>());
        let (frame, stored) = draft.seal(Signature(bytes));
        if hostile.rng.chance(0.3) { Message::Told(stored) } else { Message::Frame(Arc::new(frame)) }
    }

    /// Admits a peer that does not exist. The admission is forged in another peer's name, or names a different cluster,
    /// or is valid. Every member may write a valid one, and it only grows an allow list.
    fn forged_admission(&mut self, hostile: &mut Hostile, victim: PeerId) -> Message {
        let peer = PeerId(hostile.rng.bytes());
        let mut admission =
            Admission { peer, cluster: self.cluster, invitation: None, nonce: None, at: hostile.rng.number() };
        if hostile.rng.chance(0.5) {
            return self.forged(hostile, victim, Kind::ADMISSION, &peer.hex(), encode(&admission));
        }
        if hostile.rng.chance(0.5) {
            admission.cluster = ClusterId(hostile.rng.bytes());
        }
        let me = hostile.me;
        self.own(hostile, me, Kind::ADMISSION, &peer.hex(), Some(encode(&admission)))
    }

    /// Forges one peer's record of the removal of another.
    fn forged_departure(&mut self, hostile: &mut Hostile, others: &[usize]) -> Message {
        let mut one = || hostile.rng.pick(others).map_or(PeerId([0; 32]), |at| self.machines[*at].id);
        let (author, victim) = (one(), one());
        let last = hostile.rng.chance(0.5).then_some(0);
        self.forged(hostile, author, Kind::DEPARTURE, &victim.hex(), encode(&Departure { peer: victim, last }))
    }

    /// Sends stop and start commands for a task that runs on the target.
    fn orders(&mut self, hostile: &mut Hostile, to: usize) -> Vec<Message> {
        let live: Vec<(ClaimId, AppId)> = self.machines[to]
            .executor
            .live
            .iter()
            .map(|(claim, container)| (*claim, container.spec.task.app.clone()))
            .collect();
        let Some((claim, app)) = hostile.rng.pick(&live).cloned() else { return Vec::new() };
        vec![Message::Stop { claim, app: app.clone(), why: StopReason::Unwanted }, Message::Go { claim, app }]
    }

    /// Sends an unsolicited sync response about another owner. It may claim a sequence number that the owner never
    /// reached, omit all records but the last, or claim that all the others were replaced.
    fn partial_sync(&mut self, hostile: &mut Hostile, machine: usize, to: usize) -> Vec<Message> {
        let lags = |at: &usize| {
            let brain = self.machines[to].brain.as_ref();
            brain.is_some_and(|brain| brain.complete(&self.machines[*at].id) < self.newest(*at))
        };
        let authors: Vec<usize> = (0..self.machines.len()).filter(|at| *at != machine && *at != to).collect();
        let behind: Vec<usize> = authors.iter().copied().filter(lags).collect();
        let author = hostile.rng.pick(&behind).or_else(|| hostile.rng.pick(&authors)).copied();
        let Some((author, last)) = author.and_then(|at| Some((at, self.newest_record(at)?))) else { return Vec::new() };
        let owner = self.machines[author].id;
        let known = self.machines[to].brain.as_ref().map_or(0, |brain| brain.complete(&owner));
        let through = if hostile.rng.chance(0.5) { 1 << 40 } else { last.record.seq };
        let (after, replaces_below) = if hostile.rng.chance(0.3) { (0, through) } else { (known, 0) };
        let records = vec![last];
        vec![Message::Records(Records { owner, after, through, replaces_below, records, more: false, cut: false })]
    }

    fn newest(&self, machine: usize) -> u64 {
        self.newest_record(machine).map_or(0, |one| one.record.seq)
    }

    /// Returns the last durable record that a machine wrote.
    fn newest_record(&self, machine: usize) -> Option<Arc<Stored>> {
        let Machine { id, disk, .. } = &self.machines[machine];
        let key = |kind, text: &str| (*id, RecordKey { kind: Kind(kind), id: text.into() });
        let own = disk.records.range(key(0, "")..).take_while(|((owner, _), _)| owner == id);
        own.map(|(_, stored)| stored).max_by_key(|one| one.record.seq).cloned()
    }

    /// Describes itself with extreme capacity, age and version values.
    fn boast(&mut self, hostile: &mut Hostile, me: PeerId) -> Vec<Message> {
        hostile.counter += 1;
        let extreme = |rng: &mut SimRng| if rng.chance(0.5) { u64::MAX } else { 0 };
        let machine = Description {
            name: "m0".into(),
            addresses: vec!["nowhere".into(); 20],
            labels: Default::default(),
            capacity: Resources::of(u64::MAX, u64::MAX),
            allows: Vec::new(),
            protocol: u32::MAX,
            version: "\u{0}".into(),
            life: hostile.counter,
            life_since: extreme(&mut hostile.rng),
            draining: hostile.rng.chance(0.2),
            switched_off: false,
            label_overrides: Default::default(),
            restarting_until: hostile.rng.chance(0.3).then_some(u64::MAX),
            executor: Executor::Null,
            network: None,
        };
        vec![self.own(hostile, me, Kind::MACHINE, "", Some(encode(&machine)))]
    }

    /// Claims a task that runs elsewhere, with extreme timestamps or as finished.
    fn usurp(&mut self, hostile: &mut Hostile, me: PeerId, machine: usize) -> Vec<Message> {
        let live = |(at, one): (usize, &Machine)| {
            let tasks = one.executor.live.values().map(|container| container.spec.task.clone());
            if at == machine { Vec::new() } else { tasks.collect() }
        };
        let tasks: Vec<TaskId> = self.machines.iter().enumerate().flat_map(live).collect();
        let Some(task) = hostile.rng.pick(&tasks).cloned() else { return Vec::new() };
        self.promises.forged.insert(task.clone());
        let states = [ClaimState::Accepted, ClaimState::Running, ClaimState::Stopping, ClaimState::Exited];
        let state = hostile.rng.pick(&states).copied().unwrap_or(ClaimState::Running);
        let stamp = if hostile.rng.chance(0.5) { 0 } else { u64::MAX };
        let claim = Claim {
            id: ClaimId(hostile.rng.bytes()),
            task,
            attempt: if hostile.rng.chance(0.3) { u32::MAX } else { 1 },
            bid: BidId(hostile.rng.bytes()),
            revision: hostile.rng.number(),
            state,
            need: Resources::of(u64::MAX, u64::MAX),
            accepted_at: stamp,
            started_at: Some(stamp),
            ended_at: state.has_ended().then_some(stamp),
            exit_code: state.has_ended().then_some(0),
            ..Claim::default()
        };
        vec![self.own(hostile, me, Kind::CLAIM, &claim.id.hex(), Some(encode(&claim)))]
    }

    /// Sends malformed values and unknown record kinds.
    fn malformed_records(&mut self, hostile: &mut Hostile, me: PeerId) -> Vec<Message> {
        let kinds = [1, 2, 3, 4, 5, 6, 7, 9, 0, 99, 255];
        let kind = Kind(hostile.rng.pick(&kinds).copied().unwrap_or(0));
        let value = (0..hostile.rng.below(100)).map(|_| hostile.rng.number() as u8).collect();
        let id = "é".repeat(hostile.rng.below(40) as usize);
        let value = hostile.rng.chance(0.8).then_some(value);
        let mut messages = vec![self.own(hostile, me, kind, &id, value)];
        if let Message::Frame(frame) = &messages[0] {
            let mut unsound = Frame::clone(frame);
            unsound.prev = u64::MAX - hostile.rng.below(3);
            messages.push(Message::Frame(Arc::new(unsound)));
        }
        messages
    }

    fn lying_vitals(&self, hostile: &mut Hostile, me: PeerId) -> Message {
        hostile.counter += 1;
        let full = hostile.rng.chance(0.5);
        let vitals = ClockReport {
            started: u64::MAX,
            counter: hostile.counter,
            at: u64::MAX,
            ahead_ms: Some(i64::MIN),
            used: if full { Resources::of(u64::MAX, u64::MAX) } else { Resources::default() },
            load_millis: u64::MAX,
            images: Vec::new(),
        };
        let signature = self.signer.sign(&me, &clock_report_to_sign(&me, &vitals));
        Message::Vitals(vec![Arc::new(SignedClockReport::new(me, vitals, signature))])
    }

    /// Sends invalid document changes: for existing apps, for the highest generation, and for unknown apps.
    fn bad_changes(&mut self, hostile: &mut Hostile, me: PeerId, machine: usize) -> Vec<Message> {
        let known = self.machines.iter().enumerate().filter(|(at, _)| *at != machine);
        let known: Vec<String> = known
            .flat_map(|(_, one)| one.executor.live.values().map(|container| container.spec.task.app.name.clone()))
            .collect();
        let name = hostile.rng.pick(&known).cloned().unwrap_or_else(|| "ghost".into());
        let generation = if hostile.rng.chance(0.5) { u32::MAX } else { hostile.rng.below(3) as u32 };
        let app = AppId { namespace: "default".into(), name, generation };
        let bytes = (0..hostile.rng.below(200)).map(|_| hostile.rng.number() as u8).collect();
        let change = ChangeValue { app, bytes, author: "x".repeat(1_000), summary: String::new() };
        let id = rialto_protocol::base::ids::hex(&hostile.rng.bytes::<16>());
        vec![self.own(hostile, me, Kind::CHANGE, &id, Some(encode(&change)))]
    }

    /// Sends a frame with very many records, and a record over the size limit.
    fn too_much(&mut self, hostile: &mut Hostile, me: PeerId) -> Vec<Message> {
        let first = hostile.last + 1;
        let records = (0..MANY)
            .map(|n| record(me, first + n, Kind::EVENT, &format!("{}", (first + n) % 1_000), Some(vec![7; 50])));
        let many = Message::Frame(Arc::new(self.framed(hostile, me, records.collect())));
        // The record is outside the sequence, so its rejection leaves no gap.
        let draft = Draft {
            owner: me,
            prev: hostile.last,
            records: vec![record(me, hostile.last + 1, Kind::EVENT, "large", Some(vec![0; VALUE_BYTES_MAX + 1]))],
        };
        let signature = self.signer.sign(&me, &draft.to_sign());
        let (_, stored) = draft.seal(signature);
        vec![many, Message::Told(stored.clone()), Message::Keep { token: 1, records: stored }]
    }

    /// Sends more than its budget to all peers at once. The flood rewrites one record of an unknown kind, so a peer
    /// that accepts part of it stores almost nothing.
    fn flood(&mut self, machine: usize, hostile: &mut Hostile) {
        let me = hostile.me;
        self.trace.line(self.now_us, || format!("m{machine} floods the others"));
        self.promises.budget.floods(self.now_ms(), me);
        for _ in 0..FLOOD_FRAMES {
            let first = hostile.last + 1;
            let records =
                (0..MANY).map(|n| record(me, first + n, Kind(99), "flood", Some(vec![7; FLOOD_RECORD_BYTES])));
            let frame = Arc::new(self.framed(hostile, me, records.collect()));
            for to in (0..self.machines.len()).filter(|to| *to != machine) {
                self.send_unchecked(machine, to, Message::Frame(frame.clone()));
            }
        }
    }
}

/// Builds a bid with the best possible score, sometimes for more tasks than were solicited.
fn best_bid(hostile: &mut Hostile, solicit: &Solicit) -> Message {
    Message::Bid(Bid {
        auction: solicit.auction,
        bid: BidId(hostile.rng.bytes()),
        count: if hostile.rng.chance(0.5) { u32::MAX } else { solicit.count },
        score: i64::MAX,
        ..Bid::default()
    })
}

fn record(owner: PeerId, seq: u64, kind: Kind, id: &str, value: Option<Vec<u8>>) -> Arc<Record> {
    let key = RecordKey { kind, id: id.into() };
    Arc::new(Record { owner, key, seq, stamp: u64::MAX, schema: SCHEMA, value })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::BUDGET;

    /// Returns four machines, one of which has flooded the others.
    fn flooded(plant: Option<InjectedBug>) -> World {
        let mut world = World::new(1, 4);
        world.plant = plant;
        world.gather();
        world.turn_hostile(3);
        let hostile = world.machines[3].hostile.as_mut().unwrap();
        (hostile.floods, hostile.flood_after) = (true, 1);
        world.run_until(world.now_ms() + 1_000);
        world
    }

    #[test]
    fn peers_reject_the_part_of_a_flood_that_exceeds_the_budget() {
        let world = flooded(None);
        // Each of the three peers accepts about half of it.
        assert!(world.counts.refused["over_budget"] > FLOOD_FRAMES, "{:?}", world.counts.refused);
        assert_eq!(world.promises.violations(), []);
    }

    #[test]
    fn accepting_a_whole_flood_is_detected() {
        let world = flooded(Some(InjectedBug::Brain(BrainBug::IgnoreBudgets)));
        assert_eq!(world.promises.violations().first().map(|broken| broken.promise), Some(BUDGET));
    }
}
