//! Measures one peer as if it had a process of its own: its CPU time, traffic, connections and heap.
//!
//! The peer decodes its own copy of the ledger and of each message, and other peers get copies of what it sends. Its
//! brain therefore shares no allocation, and no value that is derived from one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nix::time::ClockId;
use rialto_protocol::base::codec::{decode, encode};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::wire::{CONNECTION_IDLE_MS, Message, PeerIncoming, PeerMessage, STREAM_IDLE_MS, encode_packed};
use rialto_protocol::{Brain, Config, Effect, Event, Input, Now, Output, Restored};
use rialto_sim::size::bytes::{HEADER, with_transport};

use crate::heap::charge;

/// How long the mesh keeps a connection without a link after its last message, in ms.
const IDLE_MS: u64 = STREAM_IDLE_MS + CONNECTION_IDLE_MS;

/// What a peer has used in one period.
#[derive(Debug, Default)]
pub struct Usage {
    /// The CPU time of the brain, and that of encoding and decoding messages.
    pub brain: Duration,
    pub codec: Duration,
    /// The size of the IP packets, with one write for each message.
    pub sent_bytes: usize,
    pub received_bytes: usize,
    /// The new frames and clock reports. A daemon verifies a signature for each.
    pub signatures: usize,
    pub commits: usize,
    /// The connections that either end has opened.
    pub dials: usize,
    /// The number and the bytes of the messages of each kind, in both directions.
    pub kinds: BTreeMap<&'static str, (usize, usize)>,
}

/// The measurements of one peer.
#[derive(Debug, Default)]
pub struct Meter {
    pub usage: Usage,
    /// The bytes that the brain has requested from the allocator and not freed.
    pub heap_bytes: isize,
    /// The last step's outputs. The next step frees them, so that they are charged to the peer.
    outputs: Vec<Output>,
    linked: BTreeSet<PeerId>,
    /// The monotonic time of the last message to or from each peer, in ms.
    talked_ms: BTreeMap<PeerId, u64>,
}

impl Meter {
    pub fn open(&mut self, config: Config, restored: &Restored, now: Now) -> (Brain, Vec<Output>) {
        let (brain, outputs) = charge(&mut self.heap_bytes, || {
            let records = restored.records.iter().map(|one| decode(&encode(one)).expect("a record decodes")).collect();
            let restored = Restored { records, owners: restored.owners.clone(), local: restored.local.clone() };
            Brain::open(config, restored, now)
        });
        self.outputs = outputs;
        let outputs = self.copy_outputs(now);
        (brain, outputs)
    }

    pub fn step(&mut self, brain: &mut Brain, now: Now, input: &Input) -> Vec<Output> {
        let received = match input {
            Input::Event(Event::Received { from, message, .. }) => {
                self.usage.signatures += match message {
                    Message::Frame(_) if brain.is_news(message) => 1,
                    Message::Vitals(all) if brain.is_news(message) => all.len(),
                    _ => 0,
                };
                Some((*from, PeerMessage::from(message.clone())))
            }
            Input::Peer { from, message, .. } => Some((*from, message.clone())),
            Input::Event(Event::Link { peer, up }) => {
                _ = if *up { self.linked.insert(*peer) } else { self.linked.remove(peer) };
                None
            }
            _ => None,
        };
        let received = received.map(|(from, message)| {
            let bytes = encoded(&message);
            self.usage.received_bytes += self.count(from, &message, &bytes, now);
            (from, bytes)
        });
        let Self { usage, heap_bytes, outputs, .. } = self;
        charge(heap_bytes, || {
            let input = match &received {
                Some((from, bytes)) => {
                    Input::Peer { from: *from, message: timed(&mut usage.codec, || decoded(bytes)), verified: true }
                }
                None => input.clone(),
            };
            timed(&mut usage.brain, || {
                *outputs = brain.step(now, input);
                std::hint::black_box(brain.next_deadline());
            });
        });
        self.copy_outputs(now)
    }

    /// The number of open connections.
    pub fn connections(&self, now: Now) -> usize {
        let is_open = |(peer, ms): &(&PeerId, &u64)| now.ms < **ms + IDLE_MS && !self.linked.contains(*peer);
        self.linked.len() + self.talked_ms.iter().filter(is_open).count()
    }

    fn copy_outputs(&mut self, now: Now) -> Vec<Output> {
        let mut copies = self.outputs.clone();
        for output in &mut copies {
            match output {
                Output::Peer { to, message } => {
                    let bytes = timed(&mut self.usage.codec, || encoded(message));
                    self.usage.sent_bytes += self.count(*to, message, &bytes, now);
                    *message = decoded(&bytes);
                }
                Output::Effect(Effect::Commit { .. }) => self.usage.commits += 1,
                _ => {}
            }
        }
        copies
    }

    /// Counts a message to or from a peer, and returns the size of its IP packets.
    fn count(&mut self, peer: PeerId, message: &PeerMessage, bytes: &[u8], now: Now) -> usize {
        let is_open = self.talked_ms.insert(peer, now.ms).is_some_and(|ms| now.ms < ms + IDLE_MS);
        self.usage.dials += usize::from(!is_open && !self.linked.contains(&peer));
        let size = with_transport(HEADER + bytes.len());
        let kind = self.usage.kinds.entry(message.kind()).or_default();
        *kind = (kind.0 + 1, kind.1 + size);
        size
    }
}

fn encoded(message: &PeerMessage) -> Vec<u8> {
    match message {
        PeerMessage::Message(Message::Frame(frame)) => encode_packed(frame),
        other => encode(other),
    }
}

fn decoded(bytes: &[u8]) -> PeerMessage {
    match PeerMessage::receive(bytes) {
        Ok(PeerIncoming::Message(message)) => message,
        other => panic!("cannot decode a message: {other:?}"),
    }
}

/// Calls `work`, and adds its CPU time to `total`. Unlike real time, that leaves out the waits for a core.
fn timed<T>(total: &mut Duration, work: impl FnOnce() -> T) -> T {
    let now = || Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().expect("Linux has this clock"));
    let began = now();
    let result = work();
    *total += now() - began;
    result
}
