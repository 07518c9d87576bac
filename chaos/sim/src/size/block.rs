//! A block: a subset of the cluster's peers with its own event queue. A commit takes 1 ms and a container start 5 ms.
//!
//! Blocks share no mutable state, so each can run on its own core. A block passes everything that affects other peers
//! to the cluster.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use rialto_protocol::base::ids::{ClaimId, PeerId, TaskId, rendezvous};
use rialto_protocol::event::TaskReport;
use rialto_protocol::ledger::record::Signature;
use rialto_protocol::model::Health;
use rialto_protocol::wire::{Incoming, Message, PeerMessage, encode_packed, receive};
use rialto_protocol::{Action, Brain, Event, Input, Now, Output};

use super::bytes::{MessageSizer, with_transport};
use super::driver::Driver;
use super::tally::{Tally, kind};
use crate::SimRng;
use crate::queue::Queue;

/// The wall clock at the start, in Unix ms.
pub const WALL_MS: u64 = 1_750_000_000_000;
/// The monotonic clock at the start, in ms.
pub const BEGIN_MS: u64 = 1_000;
/// The minimum delay of a message. The maximum is three times as long.
pub const HOP_US: u64 = 100;
pub const DIAL_US: u64 = 1_500;
const COMMIT_US: u64 = 1_000;
const SIGN_US: u64 = 50;
const START_US: u64 = 5_000;
/// The peer that decodes its own copy of each new frame. The others share one copy and the values derived from it, so
/// only this peer shows what a frame costs.
const DECODING_PEER: u32 = 1;

/// Converts a simulated time in µs to the clocks that a brain reads.
pub fn now_at(us: u64) -> Now {
    Now { ms: us / 1000, wall: WALL_MS + us / 1000 - BEGIN_MS }
}

/// The messages that one brain step sends to one peer. They arrive together, and usually there is only one.
#[derive(Debug)]
pub struct Packet {
    pub from: u32,
    pub to: u32,
    /// Whether a persistent connection carries the messages.
    pub is_linked: bool,
    sender: PeerId,
    at_us: u64,
    /// The size of the messages with their headers.
    bytes: usize,
    message: PeerMessage,
    more: Vec<PeerMessage>,
}

/// The output of a block that the cluster must handle.
#[derive(Debug, Default)]
pub struct Outgoing {
    pub packets: Vec<Packet>,
    /// The peers whose desired links changed, each with the new set.
    pub wants: Vec<(u32, BTreeSet<u32>)>,
    pub retired: Vec<usize>,
}

#[derive(Debug)]
enum QueuedEvent {
    Wake { peer: u32, due_ms: u64 },
    Deliver(Packet),
    Tell { peer: u32, input: Input },
}

/// One peer.
#[derive(Debug)]
pub struct Peer {
    pub id: PeerId,
    pub brain: Brain,
    pub driver: Box<dyn Driver>,
    pub armed: Option<u64>,
    pub wants: BTreeSet<u32>,
    pub linked: BTreeSet<u32>,
    /// The running tasks, by claim.
    pub live: BTreeMap<ClaimId, TaskId>,
    /// The size of the IP packets that the peer has sent.
    pub sent_bytes: u64,
}

/// A record whose dissemination is being timed.
#[derive(Debug)]
pub struct Watch {
    pub owner: PeerId,
    pub seq: u64,
    pub since_us: u64,
    /// When each peer received the record, in µs.
    pub held: BTreeMap<u32, u64>,
}

/// A range of peers with consecutive indexes.
#[derive(Debug)]
pub struct Block {
    pub now_us: u64,
    /// The index of the first peer.
    first: u32,
    pub peers: Vec<Peer>,
    /// The index of every peer in the cluster.
    numbers: Arc<HashMap<PeerId, u32>>,
    queue: Queue<QueuedEvent>,
    /// The messages that the current brain step has sent so far.
    sent_packets: Vec<Packet>,
    pub outgoing: Outgoing,
    rng: SimRng,
    sizer: MessageSizer,
    pub tally: Tally,
    pub watch: Option<Watch>,
    /// See [`super::InitialState::vitals_every_ms`].
    vitals_every_ms: u64,
}

impl Block {
    /// Creates an empty block.
    pub fn new(seed: u64, first: u32, numbers: Arc<HashMap<PeerId, u32>>, vitals_every_ms: u64) -> Self {
        Self {
            now_us: BEGIN_MS * 1000,
            first,
            peers: Vec::new(),
            numbers,
            queue: Queue::default(),
            sent_packets: Vec::new(),
            outgoing: Outgoing::default(),
            rng: SimRng::new(seed, &format!("block {first}")),
            sizer: MessageSizer::default(),
            tally: Tally::default(),
            watch: None,
            vitals_every_ms,
        }
    }

    pub fn peer_mut(&mut self, peer: u32) -> &mut Peer {
        &mut self.peers[(peer - self.first) as usize]
    }

    /// The time of the block's next event, in µs.
    pub fn next_us(&self) -> Option<u64> {
        self.queue.next_us()
    }

    /// Processes all events up to and including this time.
    pub fn run_until(&mut self, until_us: u64) {
        while let Some((at_us, what)) = self.queue.pop(until_us) {
            self.now_us = at_us;
            match what {
                QueuedEvent::Wake { peer, due_ms } => self.wake(peer, due_ms),
                QueuedEvent::Deliver(Packet { sender, to, message, more, .. }) => {
                    for message in std::iter::once(message).chain(more) {
                        match message {
                            PeerMessage::Message(message) => {
                                self.feed(to, Event::Received { from: sender, message, verified: true });
                            }
                            message => self.feed(to, Input::Peer { from: sender, message, verified: true }),
                        }
                    }
                }
                QueuedEvent::Tell { peer, input } => self.feed(peer, input),
            }
        }
    }

    /// Queues the delivery of a packet to a peer of this block.
    pub fn expect(&mut self, packet: Packet) {
        assert!(packet.at_us > self.now_us, "a block ran ahead of another by more than the message delay");
        self.queue.push(packet.at_us, QueuedEvent::Deliver(packet));
    }

    pub fn tell(&mut self, peer: u32, after_us: u64, input: impl Into<Input>) {
        self.queue.push(self.now_us + after_us, QueuedEvent::Tell { peer, input: input.into() });
    }

    pub fn feed(&mut self, peer: u32, input: impl Into<Input>) {
        let Peer { brain, driver, live, .. } = &mut self.peers[(peer - self.first) as usize];
        let mut input: Input = input.into();
        let mut is_news = true;
        match &input {
            Input::Event(Event::Received { message, .. }) => {
                is_news = brain.is_news(message);
                self.tally.received(message, is_news);
            }
            Input::Event(Event::Task { claim, report }) if report.is_end() => drop(live.remove(claim)),
            _ => {}
        }
        let mut kind = match &input {
            Input::Event(event) => kind(event, is_news),
            Input::Peer { message, .. } => message.kind(),
            Input::Request { .. } => "request",
            _ => "machine",
        };
        let mut began = Instant::now();
        if peer == DECODING_PEER
            && is_news
            && let Input::Event(Event::Received { message: Message::Frame(frame), .. }) = &mut input
        {
            kind = "decoded frame";
            let bytes = encode_packed(frame);
            began = Instant::now();
            let Ok(Incoming::Message(Message::Frame(copy))) = receive(&bytes) else {
                panic!("cannot decode {frame:?}")
            };
            *frame = copy;
        }
        let outputs = driver.step(brain, now_at(self.now_us), input);
        self.tally.handled(kind, began.elapsed());
        if let Some(watch) = self.watch.as_mut().filter(|watch| brain.complete(&watch.owner) >= watch.seq) {
            watch.held.entry(peer).or_insert(self.now_us);
        }
        // A duplicate message causes no brain step, so the deadline is unchanged.
        if is_news || !outputs.is_empty() {
            self.perform(peer, outputs);
        }
    }

    fn wake(&mut self, peer: u32, due_ms: u64) {
        let target = self.peer_mut(peer);
        if target.armed.take_if(|armed| *armed == due_ms).is_none() {
            return;
        }
        match target.brain.next_deadline() {
            Some(due) if due <= self.now_us / 1000 => self.feed(peer, Event::Woke),
            _ => self.arm(peer),
        }
    }

    fn arm(&mut self, peer: u32) {
        let target = self.peer_mut(peer);
        let Some(due_ms) = target.brain.next_deadline() else { return };
        if target.armed.is_some_and(|armed| armed <= due_ms) {
            return;
        }
        target.armed = Some(due_ms);
        self.queue.push(self.now_us.max(due_ms * 1000), QueuedEvent::Wake { peer, due_ms });
    }

    pub fn perform(&mut self, peer: u32, outputs: Vec<Output>) {
        for output in outputs {
            match Action::from(output) {
                Action::Send { to, message } => self.send(peer, &to, message),
                Action::Commit { commit, drafts, .. } => {
                    let signatures = vec![Signature([0; 64]); drafts.len()];
                    self.tell(peer, COMMIT_US, Event::Committed { commit, signatures });
                }
                Action::Store { token: Some(token), .. } => self.tell(peer, COMMIT_US, Event::Stored { token }),
                Action::SignVitals { vitals } => {
                    let signature = Signature([0; 64]);
                    let mut wait_us = SIGN_US;
                    if vitals.counter == 1 && self.vitals_every_ms > 0 {
                        wait_us = self.rng.below(self.vitals_every_ms * 1000);
                        // The second report follows a quarter of the interval after the start, or later.
                        if wait_us > self.vitals_every_ms * 250 {
                            continue;
                        }
                    }
                    self.tell(peer, wait_us, Event::VitalsSigned { counter: vitals.counter, signature });
                }
                Action::Links { peers } => {
                    let others = peers.iter().filter_map(|(id, _)| self.numbers.get(id).copied());
                    let wanted = others.filter(|other| *other != peer).collect();
                    self.outgoing.wants.push((peer, wanted));
                }
                Action::Prepare { job, .. } => self.tell(peer, START_US, Event::Prepared { job, result: Ok(()) }),
                Action::Start { claim, spec } => {
                    self.peer_mut(peer).live.insert(claim, spec.task.clone());
                    let report = TaskReport::Running {
                        image_digest: None,
                        started_at: now_at(self.now_us).wall,
                        health: Health::None,
                        ailment: None,
                    };
                    self.tell(peer, START_US, Event::Task { claim, report });
                }
                Action::Stop { claim, .. } => {
                    self.peer_mut(peer).live.remove(&claim);
                    let ended_at = now_at(self.now_us).wall;
                    let report = TaskReport::Exited { exit_code: 143, oom_killed: false, ended_at };
                    self.tell(peer, START_US, Event::Task { claim, report });
                }
                Action::Report { what, .. } => *self.tally.reports.entry(what.name()).or_default() += 1,
                Action::Retire { .. } => self.outgoing.retired.push(peer as usize),
                Action::Store { token: None, .. }
                | Action::Members { .. }
                | Action::LockTraffic { .. }
                | Action::Forget { .. }
                | Action::Meter { .. }
                | Action::Discard { .. }
                | Action::Reply { .. }
                | Action::Changed { .. }
                | Action::Acquire { .. }
                | Action::Rights { .. }
                | Action::Permits { .. }
                | Action::Transfer { .. }
                | Action::Release { .. }
                | Action::Note { .. } => {}
                // This network has no kernels to probe, so heartbeat timeouts detect its failures.
                Action::ProbeLink { .. } => {}
                Action::Prove { .. } | Action::Resize { .. } | Action::AwaitRequests { .. } | Action::Copy { .. } => {
                    panic!("a large cluster does not simulate proofs, resizes, proxies or block volumes")
                }
            }
        }
        let bytes: usize = self.sent_packets.iter().map(|packet| with_transport(packet.bytes)).sum();
        self.peer_mut(peer).sent_bytes += bytes as u64;
        self.outgoing.packets.append(&mut self.sent_packets);
        self.arm(peer);
    }

    fn send(&mut self, from: u32, to: &PeerId, message: PeerMessage) {
        let bytes = match &message {
            PeerMessage::Message(Message::Frame(frame)) if self.peer_mut(from).brain.reads_packed_frames(to) => {
                self.sizer.weigh_packed(frame)
            }
            PeerMessage::Message(other) => self.sizer.weigh(other),
            other => self.sizer.weigh_once(other),
        };
        match &message {
            PeerMessage::Message(message) => self.tally.sent(message, bytes),
            other => self.tally.sent_as(other.kind(), bytes),
        }
        let Some(to) = self.numbers.get(to).copied().filter(|to| *to != from) else { return };
        let peer = self.peer_mut(from);
        let (sender, is_linked) = (peer.id, peer.linked.contains(&to));
        if !is_linked && !matches!(message, PeerMessage::Message(Message::Want(_) | Message::Vitals(_))) {
            self.tally.apart.messages += 1;
            self.tally.apart.bytes += bytes as u64;
        }
        if let Some(packet) = self.sent_packets.iter_mut().find(|packet| packet.to == to) {
            packet.bytes += bytes;
            return packet.more.push(message);
        }
        // Without a link, a connection must be opened first.
        let dial_us = if is_linked { 0 } else { DIAL_US };
        let at_us = self.now_us + dial_us + HOP_US + rendezvous(u64::from(from), u64::from(to)) % (2 * HOP_US);
        self.sent_packets.push(Packet { from, to, is_linked, sender, at_us, bytes, message, more: Vec::new() });
    }
}
