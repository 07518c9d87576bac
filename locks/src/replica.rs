//! One member of the lock group. [`Replica::handle`] takes inputs, and [`Replica::flush`] returns the outputs.
//!
//! - `leader`: the leader's duties and leader changes.
//! - `reads`: linearizable reads and lease renewals.
//! - `hash_check`: the comparison of stores between replicas, and the repair of one that differs.
//! - `rest`: the slower ticks of an unused group.
//! - `distance`: the waits on slow links.
//! - `force_new`: recovery after the loss of a quorum.

mod distance;
mod force_new;
mod hash_check;
mod leader;
mod reads;
mod rest;

use std::collections::VecDeque;

use crate::KeySpace;
use crate::cbor;
use crate::consensus::{Consensus, Damaged, Decided, Group, NotProposed, Saved, Step, Writes};
use crate::injected_bug::InjectedBug;
use crate::kv::{Applied, Op, OpResult, Range, RequestError};
use crate::lessor::Lessor;
use crate::pending::{Forwarded, Origin, Pending, Proposed};
use crate::store::Store;
use crate::unresponsive::Unresponsive;
use crate::voters::Candidate;
use crate::wire::{Body, Envelope, Request};
use hash_check::HashCheck;
pub use hash_check::{HASH_CHECK_MS, Integrity};
use rest::Rest;

/// Every request gets a response within this many ms on a LAN. Without a quorum, the response is an error.
pub const RESPONSE_TIMEOUT_MS: u64 = 4_500;
/// The maximum number of pending requests. Further requests are rejected.
pub const PENDING_MAX: usize = 16_384;
/// The maximum size of one operation, in bytes. It equals etcd's limit.
pub const OP_BYTES_MAX: usize = 3 << 19;
/// The maximum number of operations, and of bytes, in one log entry.
const ENTRY_OPS_MAX: usize = 512;
const ENTRY_BYTES_MAX: usize = 2 << 20;
/// A snapshot is taken after this many entries, or this many bytes of entries.
const SNAPSHOT_ENTRIES: u64 = 8_192;
const SNAPSHOT_BYTES: usize = 16 << 20;

/// The driver's ID for a request. The response carries the same ID.
pub type Ticket = u64;

/// The parameters for starting a replica.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: u64,
    /// The group's epoch. A forced new group has a higher one.
    pub epoch: u64,
    /// The random seed. It must differ at each start.
    pub seed: u64,
}

/// An event that a replica handles.
#[derive(Clone, Debug)]
pub enum Input {
    /// [`crate::consensus::TICK_MS`] have passed.
    Tick,
    /// An encoded [`Envelope`] from another replica.
    Parcel { from: u64, bytes: Vec<u8> },
    /// A message to this node was lost.
    Unreachable(u64),
    /// The write with this number, and all earlier ones, are on disk.
    Persisted { epoch: u64, number: u64 },
    /// A client request that the leader must serve.
    Ask { ticket: Ticket, ask: Request },
    /// A client request for a linearizable read.
    Read { ticket: Ticket, range: Range },
    /// Like [`Input::Read`], in any key space.
    ReadIn { ticket: Ticket, space: KeySpace, range: Range },
    /// The status of all peers, according to gossip.
    Candidates(Vec<Candidate>),
    /// An operator has declared the other voters permanently lost. This replica forms a new group alone.
    ForceNew,
    /// Like [`Input::ForceNew`], with the wall-clock time in ms that the revisions of a restored store follow.
    ForceNewAt(u64),
}

/// An action for the driver. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    Send {
        to: u64,
        bytes: Vec<u8>,
    },
    Write(Writes),
    /// Replaces the whole persistent state. Later writes belong to this epoch.
    Replace {
        epoch: u64,
        saved: Saved,
    },
    Answer {
        ticket: Ticket,
        answer: Result<Applied, RequestError>,
    },
}

/// An encoded Raft message with its recipient.
type RaftMessage = (u64, Vec<u8>);

/// The deterministic state machine of one group member.
pub struct Replica {
    config: Config,
    consensus: Consensus,
    store: Store,
    lessor: Lessor,
    pending: Pending,
    hashes: HashCheck,
    rest: Rest,
    candidates: Vec<Candidate>,
    unresponsive: Unresponsive,
    /// The term in which this replica took up the leader's duties, while it leads.
    leads: Option<u64>,
    /// The last known leader.
    leader: u64,
    /// Messages that wait for the write with this number to reach the disk.
    held: VecDeque<(u64, Vec<RaftMessage>)>,
    /// The number of the last write that is waited for. `persisted` is the last one on disk.
    awaited: u64,
    persisted: u64,
    /// The last ID given to a write batch, a read batch or a forwarded request.
    last_number: u64,
    /// The size of the entries applied since the last snapshot.
    applied_bytes: usize,
    voters_changed: bool,
    /// Whether another replica reported that this one was removed. Cleared when a leader is known again.
    gone: bool,
    damaged: bool,
    plant: Option<InjectedBug>,
    now_ms: u64,
    /// The longest round trip between members, in ms.
    round_trip_ms: u64,
    out: Vec<Output>,
}

impl Replica {
    /// Restores a replica from its persistent state. With empty state, it waits for a leader to send a snapshot.
    pub fn restore(config: Config, saved: &Saved) -> Result<Self, Damaged> {
        let (consensus, state) = Consensus::restore(config.node, config.seed, saved)?;
        let store = match state {
            Some(state) => Store::decode(&state).map_err(|error| Damaged::of(error.to_string()))?,
            None => Store::default(),
        };
        // A response to an earlier run of this replica must not match a request of this run.
        let last_number = config.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 1;
        Ok(Self {
            config,
            consensus,
            store,
            lessor: Lessor::default(),
            pending: Pending::default(),
            hashes: HashCheck::default(),
            rest: Rest::default(),
            candidates: Vec::new(),
            unresponsive: Unresponsive::default(),
            leads: None,
            leader: 0,
            held: VecDeque::new(),
            awaited: 0,
            persisted: 0,
            last_number,
            applied_bytes: 0,
            voters_changed: false,
            gone: false,
            damaged: false,
            plant: None,
            now_ms: 0,
            round_trip_ms: 0,
            out: Vec::new(),
        })
    }

    /// Returns the initial persistent state of a group with `node` as its only voter.
    pub fn founding(node: u64, store: &Store) -> Saved {
        Saved::founding(node, store.encode())
    }

    /// Enables a deliberate bug. See [`crate::injected_bug`].
    pub fn plant(&mut self, plant: InjectedBug) {
        self.plant = Some(plant);
    }

    /// Flips a bit in the value of `key`, outside the log. The simulator uses it to imitate faulty memory.
    #[doc(hidden)]
    pub fn corrupt(&mut self, key: &[u8]) {
        self.store.corrupt(key);
    }

    /// The local store, which may be stale. It must not be served while [`Replica::has_diverged`].
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The leader and the members, as far as this replica knows. A replica that has diverged lists itself as a
    /// learner, so that its clients move to other voters.
    pub fn group(&self) -> Group {
        let mut group = self.consensus.group();
        if self.gone || (group.leader == 0 && !self.consensus.knows(self.config.node)) {
            // A removed replica gets no updates, so its member list is unreliable.
            group.voters.clear();
            group.learners.clear();
        }
        if self.has_diverged() && group.voters.remove(&self.config.node) {
            group.learners.insert(self.config.node);
        }
        group
    }

    pub fn epoch(&self) -> u64 {
        self.config.epoch
    }

    /// Whether the replica has stopped because it received a snapshot that it cannot decode.
    pub fn is_damaged(&self) -> bool {
        self.damaged
    }

    /// Handles one input. `now_ms` is the caller's monotonic clock.
    pub fn handle(&mut self, now_ms: u64, input: Input) {
        self.now_ms = self.now_ms.max(now_ms);
        if !matches!(input, Input::Tick | Input::Parcel { .. } | Input::Persisted { .. } | Input::Candidates(_)) {
            self.wake();
        }
        match input {
            _ if self.damaged => {}
            Input::Tick => self.tick(),
            Input::Parcel { from, bytes } => self.parcel(from, &bytes),
            Input::Unreachable(node) => self.consensus.unreachable(node),
            // Acknowledgements of writes from another epoch are ignored.
            Input::Persisted { epoch, number } if epoch == self.config.epoch => self.persisted(number),
            Input::Persisted { .. } => {}
            Input::Ask { ticket, ask } => self.asked(ticket, ask),
            Input::Read { ticket, range } => self.read(ticket, KeySpace::default(), range),
            Input::ReadIn { ticket, space, range } => self.read(ticket, space, range),
            Input::Candidates(candidates) => {
                self.unresponsive.readmit(&candidates);
                self.rest_on_candidates(&candidates);
                self.candidates = candidates;
            }
            Input::ForceNew => self.force_new(0),
            Input::ForceNewAt(wall_ms) => self.force_new(wall_ms),
        }
    }

    /// Processes the inputs since the previous call and returns the outputs. Call it when no more input is queued.
    pub fn flush(&mut self, now_ms: u64) -> Vec<Output> {
        self.now_ms = self.now_ms.max(now_ms);
        self.follow_leader();
        self.propose();
        self.request_read_index();
        while let Some(step) = self.consensus.step() {
            self.perform(step);
            self.follow_leader();
        }
        self.serve_reads();
        self.acknowledge_applied();
        self.snapshot();
        std::mem::take(&mut self.out)
    }

    fn tick(&mut self) {
        if !self.rest_tick() {
            return;
        }
        self.consensus.tick_with(self.round_trip_ms);
        self.follow_leader();
        self.leader_tick();
        self.hash_check_tick();
        self.retry_reads();
        self.expire_requests();
    }

    fn parcel(&mut self, from: u64, bytes: &[u8]) {
        // A malformed message is dropped.
        let Ok(Envelope { epoch, body }) = Envelope::decode(bytes) else { return };
        if epoch != self.config.epoch && !self.follows(epoch, from) {
            return;
        }
        match body {
            Body::Raft(message) => {
                self.notify_removed(from);
                let is_routine = self.consensus.receive(from, &message);
                self.rest_on_message(from, is_routine);
            }
            Body::Gone { index } => self.gone |= self.consensus.leader() == 0 && index >= self.consensus.applied(),
            Body::Ask { id, ask } => {
                self.wake();
                let origin = Origin::There { node: from, id };
                if self.pending.len() >= PENDING_MAX {
                    return self.answer(origin, Err(RequestError::Busy));
                }
                self.lead(origin, ask);
            }
            Body::Told { id, answer } => self.told(from, id, answer),
            Body::Hash { round, hash } => self.receive_hash(from, round, hash),
            Body::Rest(is_resting) => self.receive_rest(from, is_resting),
            // Only the epoch of this message matters.
            Body::Anew => {}
        }
    }

    /// Notifies a sender that it is no longer a member, if that is so.
    fn notify_removed(&mut self, node: u64) {
        if (self.gone || self.consensus.leader() != 0) && !self.consensus.knows(node) {
            let index = self.consensus.applied();
            self.send(node, Body::Gone { index });
        }
    }

    fn persisted(&mut self, number: u64) {
        self.persisted = self.persisted.max(number);
        self.consensus.persisted(number);
        while self.held.front().is_some_and(|(held, _)| *held <= number) {
            let Some((_, messages)) = self.held.pop_front() else { return };
            self.send_raft(messages);
        }
    }

    fn asked(&mut self, ticket: Ticket, ask: Request) {
        if self.has_diverged() {
            return self.answer(Origin::Here(ticket), Err(RequestError::NoLeader));
        }
        if matches!(&ask, Request::Write(op) if op.weight() > OP_BYTES_MAX) {
            return self.answer(Origin::Here(ticket), Err(RequestError::TooLarge));
        }
        if self.pending.len() >= PENDING_MAX {
            return self.answer(Origin::Here(ticket), Err(RequestError::Busy));
        }
        self.route(ticket, ask, self.response_deadline_ms());
    }

    /// Routes a local client's request to the leader.
    fn route(&mut self, ticket: Ticket, ask: Request, until_ms: u64) {
        if self.consensus.is_leader() {
            return self.lead(Origin::Here(ticket), ask);
        }
        match self.consensus.leader() {
            0 => self.pending.leaderless.push_back((ticket, ask, until_ms)),
            leader => {
                let id = self.number();
                self.send(leader, Body::Ask { id, ask: ask.clone() });
                self.pending.forwarded.insert(id, Forwarded { ticket, ask, to: leader, until_ms });
            }
        }
    }

    fn told(&mut self, from: u64, id: u64, answer: Result<Applied, RequestError>) {
        let Some(forwarded) = self.pending.forwarded.remove(&id).filter(|forwarded| forwarded.to == from) else {
            return;
        };
        let Forwarded { ticket, ask, until_ms, .. } = forwarded;
        match (answer, ask) {
            // The request was not applied. The next tick sends it to the current leader.
            (Err(RequestError::NotLeader), ask) => self.pending.leaderless.push_back((ticket, ask, until_ms)),
            (Ok(applied), Request::Write(op)) if self.plant != Some(InjectedBug::EarlyAck) => {
                self.pending.unapplied.push((ticket, op.space(), applied, until_ms));
            }
            (answer, _) => self.answer(Origin::Here(ticket), answer),
        }
    }

    /// Acknowledges the forwarded writes that the local store now includes. The leader's response can arrive before
    /// that, and the client's next serializable read or watch would then start from before its own write.
    fn acknowledge_applied(&mut self) {
        let store = &self.store;
        let due = self
            .pending
            .unapplied
            .extract_if(.., |(_, space, applied, _)| applied.revision <= store.space(space).revision());
        self.out.extend(due.map(|(ticket, _, applied, _)| Output::Answer { ticket, answer: Ok(applied) }));
    }

    /// Sends the response to the request's origin.
    fn answer(&mut self, origin: Origin, answer: Result<Applied, RequestError>) {
        match origin {
            Origin::Here(ticket) => self.out.push(Output::Answer { ticket, answer }),
            Origin::There { node, id } => self.send(node, Body::Told { id, answer }),
            Origin::HashCheck => {}
            Origin::Lessor(lease) => {
                // A revocation with an unknown outcome may still commit, so the lease stays expired.
                if !matches!(answer, Ok(_) | Err(RequestError::LeaseNotFound | RequestError::Unknown)) {
                    self.lessor.cancel_expiry(&lease);
                }
            }
        }
    }

    fn send(&mut self, to: u64, body: Body) {
        let bytes = Envelope { epoch: self.config.epoch, body }.encode();
        self.out.push(Output::Send { to, bytes });
    }

    fn send_raft(&mut self, messages: Vec<(u64, Vec<u8>)>) {
        for (to, message) in messages {
            self.send(to, Body::Raft(message));
        }
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Performs one step of the Raft node.
    fn perform(&mut self, step: Step) {
        self.send_raft(step.sends);
        if let Some(writes) = step.writes {
            self.write(writes, step.promises);
        }
        if let Some(state) = step.state {
            match Store::decode(&state) {
                Ok(store) => {
                    self.store = store;
                    self.store_replaced();
                }
                Err(_) => self.damaged = true,
            }
        }
        let mut entries: Vec<(Vec<u8>, Vec<Op>)> = Vec::new();
        for decided in step.decided {
            match decided {
                // The snapshot that repairs the store will include this entry.
                Decided::Data { .. } if self.has_diverged() => {}
                Decided::Data { context, data } => {
                    self.applied_bytes += data.len();
                    // All replicas must treat an entry alike, so one that cannot be decoded is a no-op.
                    entries.push((context, cbor::decode(&data).unwrap_or_default()));
                }
                Decided::Voters => self.voters_changed = true,
            }
        }
        // A replica that replays its log skips the hash checks that are long over.
        let last_check = entries.iter().rposition(|(_, ops)| ops.iter().any(hash_check::is_marker));
        for (at, (context, ops)) in entries.into_iter().enumerate() {
            self.apply(&context, ops);
            if last_check == Some(at) {
                self.report_hash(context);
            }
        }
        if last_check.is_some() {
            self.compare_hashes();
        }
        self.learn_indexes(step.reads);
    }

    fn write(&mut self, writes: Writes, promises: Vec<(u64, Vec<u8>)>) {
        let (number, must_sync) = (writes.number, writes.must_sync);
        let is_empty = writes == Writes { number, must_sync, ..Writes::default() };
        if !is_empty {
            self.out.push(Output::Write(writes));
        }
        if self.plant == Some(InjectedBug::HastyPromise) {
            self.send_raft(promises);
            self.awaited = number;
        } else if must_sync || self.awaited > self.persisted {
            // Later messages queue behind an awaited write, to keep their order.
            self.awaited = number;
            if is_empty {
                self.out.push(Output::Write(Writes { number, ..Writes::default() }));
            }
            self.held.push_back((number, promises));
        } else {
            self.send_raft(promises);
            self.consensus.persisted(number);
        }
    }

    /// Applies a log entry and responds to the requests that this replica proposed in it.
    fn apply(&mut self, context: &[u8], ops: Vec<Op>) {
        let mut origins = self.origins(context).into_iter();
        for op in ops {
            let answer = self.store.apply(&op);
            self.follow_leases(&op, &answer);
            if let Some(origin) = origins.next() {
                self.answer(origin, answer);
            }
        }
    }

    /// Removes and returns the origins of the requests in the entry with this context.
    fn origins(&mut self, context: &[u8]) -> Vec<Origin> {
        let number = |bytes: &[u8]| bytes.try_into().map(u64::from_be_bytes).unwrap_or_default();
        let (Some(seed), Some(batch)) = (context.get(..8), context.get(8..16)) else { return Vec::new() };
        if number(seed) != self.config.seed {
            return Vec::new();
        }
        self.pending.proposed.remove(&number(batch)).map(|proposed| proposed.origins).unwrap_or_default()
    }

    /// Updates the lease deadlines after an operation, if this replica leads.
    fn follow_leases(&mut self, op: &Op, answer: &Result<Applied, RequestError>) {
        if self.leads.is_none() {
            return;
        }
        let inner = if let Op::In { op, .. } = op { op.as_ref() } else { op };
        match (inner, answer.as_ref().map(|applied| &applied.answer)) {
            (_, Ok(OpResult::Granted { id, ttl_seconds })) => {
                self.start_lease(&(op.space(), *id), *ttl_seconds);
            }
            (Op::Revoke { id, .. }, Ok(_)) => self.lessor.forget(&(op.space(), *id)),
            (Op::RemoveSpace(space), Ok(_)) => self.lessor.forget_space(space),
            _ => {}
        }
    }

    /// Proposes the queued writes, batched into entries.
    fn propose(&mut self) {
        while !self.pending.batch.is_empty() {
            let mut bytes = 0;
            let fitting = self.pending.batch.iter().take(ENTRY_OPS_MAX).take_while(|(_, op)| {
                bytes += op.weight();
                bytes <= ENTRY_BYTES_MAX
            });
            let count = fitting.count().max(1);
            let (origins, ops): (Vec<Origin>, Vec<Op>) = self.pending.batch.drain(..count).unzip();
            let number = self.number();
            let context = [self.config.seed.to_be_bytes(), number.to_be_bytes()].concat();
            match self.consensus.propose(context, cbor::encode(&ops)) {
                Ok(()) => {
                    let until_ms = self.response_deadline_ms();
                    self.pending.proposed.insert(number, Proposed { origins, until_ms });
                }
                Err(why) => self.not_proposed(origins, ops, why),
            }
        }
    }

    fn not_proposed(&mut self, origins: Vec<Origin>, ops: Vec<Op>, why: NotProposed) {
        for (origin, op) in origins.into_iter().zip(ops) {
            match (why, origin) {
                (NotProposed::NotLeader, Origin::Here(ticket)) => {
                    let until_ms = self.response_deadline_ms();
                    self.pending.leaderless.push_back((ticket, Request::Write(op), until_ms));
                }
                (NotProposed::NotLeader, origin) => self.answer(origin, Err(RequestError::NotLeader)),
                (NotProposed::Busy, origin) => self.answer(origin, Err(RequestError::Busy)),
            }
        }
    }

    /// Takes a snapshot when the log has grown long, or when a new or diverged member needs a current one.
    fn snapshot(&mut self) {
        let bytes_max = SNAPSHOT_BYTES.max(self.store.total(|store| store.size().1));
        let is_long = self.consensus.since_snapshot() >= SNAPSHOT_ENTRIES || self.applied_bytes >= bytes_max;
        let is_needed = self.voters_changed || self.consensus.owes_snapshot();
        if !(is_long || is_needed) || self.damaged || self.has_diverged() {
            return;
        }
        if let Some(writes) = self.consensus.compact(self.store.encode()) {
            self.out.push(Output::Write(writes));
            self.voters_changed = false;
            self.applied_bytes = 0;
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use RESPONSE_TIMEOUT_MS as ANSWER_MS_MAX;
