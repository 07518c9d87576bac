//! A wrapper around TiKV's `raft` library. No other module uses the library.
//!
//! The library is a stepped state machine with no thread, task or clock, so the simulator runs the same code as real
//! peers. It has pre-vote, quorum checks, read indexes, joint consensus and learners, and TiKV has used it for years.
//! Rialto uses its prost encoding. Its only random input is the election timeout, which this module derives from a
//! seed.
//!
//! - `log`: the in-memory log.
//! - `members`: membership changes.
//! - `log_loss`: recovery from a lost or rolled-back disk.
//! - `repair`: snapshots on request, for a replica whose store has diverged.

mod log;
mod log_loss;
mod members;
mod repair;

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use prost_of_raft as prost;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, HardState, Message, MessageType, Snapshot};
use raft::{Config, ProgressState, RawNode, SnapshotStatus, StateRole};

use log::Log;

/// The interval between calls of [`Consensus::tick`], in ms.
pub const TICK_MS: u64 = 50;
/// The heartbeat interval, in ticks. A follower campaigns after `ELECTION_TICKS` to `ELECTION_TICKS_MAX` without one.
pub(crate) const HEARTBEAT_TICKS: usize = 2;
const ELECTION_TICKS: usize = 8;
const ELECTION_TICKS_MAX: usize = 13;
/// The round trips that `ELECTION_TICKS` last on slow links.
const ELECTION_ROUND_TRIPS: u64 = 10;
/// A snapshot that is not acknowledged within this many ticks is sent again.
const SNAPSHOT_TICKS: u32 = 60;
/// The maximum size of the entries in one message, and of all uncommitted entries.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
const UNCOMMITTED_BYTES_MAX: u64 = 32 << 20;
/// The maximum number of unacknowledged append messages per follower.
const INFLIGHT_MAX: usize = 256;

/// A replica's persistent state. Each part is in the library's encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Saved {
    /// The Raft hard state: term, vote and commit index.
    pub hard: Option<Vec<u8>>,
    pub snapshot: Option<Vec<u8>>,
    /// The log entries, by index.
    pub entries: BTreeMap<u64, Vec<u8>>,
}

impl Saved {
    /// Returns the initial state of a group with `node` as its only voter and `state` as its snapshot.
    pub fn founding(node: u64, state: Vec<u8>) -> Self {
        let mut snapshot = Snapshot { data: state, ..Snapshot::default() };
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (1, 1);
        metadata.mut_conf_state().voters = vec![node];
        let hard = HardState { term: 1, vote: 0, commit: 1 };
        Self { hard: Some(hard.encode_to_vec()), snapshot: Some(snapshot.encode_to_vec()), entries: BTreeMap::new() }
    }

    /// Applies a batch of writes.
    pub fn write(&mut self, writes: &Writes) {
        if let Some(hard) = &writes.hard {
            self.hard = Some(hard.clone());
        }
        if let Some(snapshot) = &writes.snapshot {
            self.snapshot = Some(snapshot.clone());
        }
        if writes.reset {
            self.entries.clear();
        }
        if let Some((first, _)) = writes.entries.first() {
            self.entries.split_off(first);
            self.entries.extend(writes.entries.iter().cloned());
        }
        self.entries = self.entries.split_off(&(writes.trim_to + 1));
    }
}

/// A batch of changes to the persistent state. They must be written atomically, in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    /// The number to pass to [`Consensus::persisted`] once the batch is on disk.
    pub number: u64,
    pub hard: Option<Vec<u8>>,
    pub snapshot: Option<Vec<u8>>,
    /// Whether to delete all stored entries before adding `entries`.
    pub reset: bool,
    /// Contiguous entries. They replace all stored entries from the first one's index on.
    pub entries: Vec<(u64, Vec<u8>)>,
    /// Entries up to and including this index are deleted.
    pub trim_to: u64,
    /// Whether the batch must be synced to disk before it is acknowledged.
    pub must_sync: bool,
}

/// A committed log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decided {
    /// Data that a replica proposed.
    Data { context: Vec<u8>, data: Vec<u8> },
    /// A membership change.
    Voters,
}

/// The work that results from the inputs since the previous step.
#[derive(Debug, Default)]
pub struct Step {
    pub writes: Option<Writes>,
    /// Messages to send at once.
    pub sends: Vec<(u64, Vec<u8>)>,
    /// Messages to send only after `writes` is on disk.
    pub promises: Vec<(u64, Vec<u8>)>,
    /// A snapshot that replaces the state machine.
    pub state: Option<Vec<u8>>,
    pub decided: Vec<Decided>,
    /// For each read request, its context and the index that must be applied before it is served.
    pub reads: Vec<(Vec<u8>, u64)>,
}

/// The leader and the members of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub term: u64,
    /// The leader's node ID, or 0 if none is known.
    pub leader: u64,
    pub is_leader: bool,
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
    /// Whether a membership change is in progress.
    pub changing: bool,
    /// The index of the last applied entry.
    pub applied: u64,
}

/// The reason why a proposal was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotProposed {
    #[error("this node is not the leader")]
    NotLeader,
    #[error("too many uncommitted proposals")]
    Busy,
}

/// The error for persistent state that cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the lock group's log is damaged: {0}")]
pub struct Damaged(String);

impl Damaged {
    /// Wraps an error that was found while decoding a snapshot's state.
    pub fn of(why: String) -> Self {
        Self(why)
    }
}

/// A Raft node.
pub struct Consensus {
    raw: RawNode<Log>,
    /// The generator state for election timeouts.
    seed: u64,
    /// The current election timeout, with the term and role for which it was drawn.
    drawn: Option<(u64, u8, usize)>,
    /// The write number of a received snapshot that is not on disk yet.
    snapshot_written: Option<u64>,
    /// For each follower with a snapshot in flight, the ticks since it was sent.
    snapshots: BTreeMap<u64, u32>,
    /// Whether this node must not become the leader.
    barred: bool,
    /// The last index that this node is known to have had, if its disk has since lost entries.
    had: u64,
    /// Whether a heartbeat, and with it the leader's commit index, has arrived since this node started.
    heartbeat_seen: bool,
    /// The time since the last tick that counted toward the timeouts, in ms.
    uncounted_ms: u64,
}

impl Consensus {
    /// Restores a node from its persistent state. Also returns the snapshot's data, if there is a snapshot.
    pub fn restore(node: u64, seed: u64, saved: &Saved) -> Result<(Self, Option<Vec<u8>>), Damaged> {
        let log = Log::restore(saved)?;
        let config = Config {
            id: node,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_election_tick: ELECTION_TICKS_MAX,
            applied: log.snapshot.get_metadata().index,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MAX,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            check_quorum: true,
            pre_vote: true,
            batch_append: true,
            ..Config::default()
        };
        let state = (!log.snapshot.is_empty()).then(|| log.snapshot.data.to_vec());
        let silent = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, log, &silent).map_err(|error| Damaged(error.to_string()))?;
        let (drawn, snapshot_written, snapshots) = (None, None, BTreeMap::new());
        let had = saved.hard.as_deref().map_or(0, log_loss::stored_had);
        let mut this = Self {
            raw,
            seed,
            drawn,
            snapshot_written,
            snapshots,
            barred: false,
            had,
            heartbeat_seen: false,
            uncounted_ms: 0,
        };
        this.draw();
        Ok((this, state))
    }

    /// Advances time by [`TICK_MS`].
    pub fn tick(&mut self) {
        self.tick_with(0);
    }

    /// Like [`Consensus::tick`], for members that are `round_trip_ms` apart. On slow links, only some ticks count toward
    /// the timeouts, so that an election waits for ten round trips. Heartbeats keep their interval, because other members
    /// may assume a shorter round trip.
    pub(crate) fn tick_with(&mut self, round_trip_ms: u64) {
        let counted_ms = TICK_MS.max(round_trip_ms * ELECTION_ROUND_TRIPS / ELECTION_TICKS as u64);
        self.uncounted_ms += TICK_MS;
        if self.uncounted_ms < counted_ms {
            let elapsed = std::mem::take(&mut self.raw.raft.election_elapsed);
            self.raw.tick();
            self.raw.raft.election_elapsed = elapsed;
            return;
        }
        self.uncounted_ms %= counted_ms;
        self.raw.tick();
        let raft = &mut self.raw.raft;
        if !raft.promotable() && raft.pass_election_timeout() {
            // A node that cannot campaign would otherwise keep a dead leader forever.
            raft.leader_id = 0;
        }
        self.draw();
        self.leave_joint();
        self.time_out_snapshots();
    }

    /// Handles a message from node `from`. A malformed or misaddressed message is dropped.
    pub fn message(&mut self, from: u64, bytes: &[u8]) {
        self.receive(from, bytes);
    }

    /// Like [`Consensus::message`]. Returns whether the message is routine: a heartbeat or replication without a fault.
    pub(crate) fn receive(&mut self, from: u64, bytes: &[u8]) -> bool {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse};
        let Ok(message) = Message::decode(bytes) else { return false };
        let is_routine =
            matches!(message.get_msg_type(), MsgHeartbeat | MsgHeartbeatResponse | MsgAppend | MsgAppendResponse)
                && message.term == self.term()
                && !message.reject;
        self.handle_message(from, message);
        is_routine
    }

    fn handle_message(&mut self, from: u64, mut message: Message) {
        if message.from != from || message.to != self.raw.raft.id || self.disturbs_repair(&message) {
            return;
        }
        match message.get_msg_type() {
            // The replica forwards writes itself, because it must route the responses.
            MessageType::MsgPropose => return,
            // A node that lost acknowledged entries must not vote until it has them again.
            kind if log_loss::elects(kind) && self.has_lost_entries() => return,
            MessageType::MsgSnapshot if self.has_lost_entries() => self.had = self.had.max(message.commit),
            MessageType::MsgHeartbeat => {
                self.heartbeat_seen = true;
                if message.commit > self.raw.raft.raft_log.last_index() {
                    self.miss(&mut message);
                }
            }
            // A rejection would lower the leader's match index before a heartbeat shows how much this node lost.
            MessageType::MsgAppend if !self.heartbeat_seen && message.index > self.raw.raft.raft_log.last_index() => {
                return;
            }
            MessageType::MsgAppendResponse if message.reject => self.rewind_follower(&message),
            _ => {}
        }
        let term = self.term();
        // An error means that the message does not apply in the current state. It is dropped.
        let _ = self.raw.step(message);
        self.withdraw_outdated_request(term);
        self.draw();
    }

    /// Reports that a node is currently unreachable.
    pub fn unreachable(&mut self, node: u64) {
        self.raw.report_unreachable(node);
    }

    /// Starts an election without waiting for the timeout.
    pub fn campaign(&mut self) {
        let _ = self.raw.campaign();
        self.draw();
    }

    /// Appends an entry to the log, if this node leads.
    pub fn propose(&mut self, context: Vec<u8>, data: Vec<u8>) -> Result<(), NotProposed> {
        if self.raw.raft.state != StateRole::Leader {
            return Err(NotProposed::NotLeader);
        }
        if self.raw.raft.lead_transferee.is_some() {
            return Err(NotProposed::NotLeader);
        }
        self.raw.propose(context, data).map_err(|_| NotProposed::Busy)
    }

    /// Requests a read index. It arrives with `context` in a later [`Step`], unless the request is lost.
    pub fn read(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    /// Returns the next batch of work. Call it until it returns `None`.
    pub fn step(&mut self) -> Option<Step> {
        if !self.raw.has_ready() {
            return None;
        }
        let mut ready = self.raw.ready();
        let mut step = Step::default();
        let mut writes = Writes { number: ready.number(), must_sync: ready.must_sync(), ..Writes::default() };
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().clone();
            step.state = Some(snapshot.data.to_vec());
            writes.snapshot = Some(snapshot.encode_to_vec());
            writes.reset = true;
            self.snapshot_written = Some(ready.number());
            self.raw.mut_store().install(snapshot);
        }
        let entries = ready.take_entries();
        writes.entries = entries.iter().map(|entry| (entry.index, entry.encode_to_vec())).collect();
        self.raw.mut_store().append(entries);
        if let Some(hard) = ready.hs() {
            writes.hard = Some(self.encode_hard_state(hard));
            self.raw.mut_store().hard = hard.clone();
        }
        step.sends = encoded(self.with_commit_index(ready.take_messages()));
        step.promises = encoded(ready.take_persisted_messages());
        step.reads = ready.take_read_states().into_iter().map(|read| (read.request_ctx, read.index)).collect();
        let committed = ready.take_committed_entries();
        self.raw.advance_append_async(ready);
        step.writes = Some(writes);
        if !committed.is_empty() {
            step.decided = committed.into_iter().filter_map(|entry| self.decide(entry)).collect();
            self.raw.advance_apply();
        }
        self.draw();
        Some(step)
    }

    fn decide(&mut self, entry: Entry) -> Option<Decided> {
        match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => None,
            EntryType::EntryNormal => {
                Some(Decided::Data { context: entry.context.to_vec(), data: entry.data.to_vec() })
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                // An invalid change fails in the same way on every replica, because the outcome depends only on the
                // log.
                let change = ConfChangeV2::decode(entry.data.as_ref()).ok()?;
                self.raw.apply_conf_change(&change).ok()?;
                let raft = &mut self.raw.raft;
                if raft.state == StateRole::Leader && raft.prs().get(raft.id).is_none() {
                    // The previous leader began the change that removed this node.
                    raft.become_follower(raft.term, 0);
                }
                Some(Decided::Voters)
            }
        }
    }

    /// Reports that the write with this number, and all earlier ones, are on disk.
    pub fn persisted(&mut self, number: u64) {
        self.raw.on_persist_ready(number);
        if self.snapshot_written.is_some_and(|snapshot| snapshot <= number) {
            self.snapshot_written = None;
            self.raw.advance_apply();
        }
        self.draw();
    }

    /// Takes `state` as the snapshot at the last applied index and trims the log. Returns the writes to persist.
    pub fn compact(&mut self, state: Vec<u8>) -> Option<Writes> {
        let applied = self.raw.raft.raft_log.applied();
        let conf = self.raw.raft.prs().conf().to_conf_state();
        let term = self.raw.raft.raft_log.term(applied).ok()?;
        if self.snapshot_written.is_some() || applied == 0 {
            return None;
        }
        let mut snapshot = Snapshot { data: state, ..Snapshot::default() };
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (applied, term);
        metadata.set_conf_state(conf);
        let trim_to = self.raw.store().keep_from(applied);
        let writes = Writes { snapshot: Some(snapshot.encode_to_vec()), trim_to, ..Writes::default() };
        let log = self.raw.mut_store();
        log.snapshot = snapshot;
        log.trim(trim_to);
        Some(writes)
    }

    /// The number of entries applied since the last snapshot.
    pub fn since_snapshot(&self) -> u64 {
        let log = &self.raw.raft.raft_log;
        log.applied().saturating_sub(log.store.snapshot.get_metadata().index)
    }

    pub fn group(&self) -> Group {
        let raft = &self.raw.raft;
        let conf = raft.prs().conf().to_conf_state();
        Group {
            term: raft.term,
            leader: raft.leader_id,
            is_leader: raft.state == StateRole::Leader,
            voters: conf.voters.into_iter().collect(),
            learners: conf.learners.into_iter().chain(conf.learners_next).collect(),
            changing: raft.has_pending_conf() || !conf.voters_outgoing.is_empty(),
            applied: raft.raft_log.applied(),
        }
    }

    /// Whether the log is empty, so that this node knows no group.
    pub fn is_blank(&self) -> bool {
        self.raw.raft.raft_log.last_index() == 0
    }

    /// Whether `node` is a voter or a learner.
    pub fn knows(&self, node: u64) -> bool {
        self.raw.raft.prs().get(node).is_some()
    }

    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub fn applied(&self) -> u64 {
        self.raw.raft.raft_log.applied()
    }

    /// Times out snapshots in flight. The library would wait for their outcome forever.
    fn time_out_snapshots(&mut self) {
        let waiting = self.raw.raft.prs().iter().filter(|(_, there)| there.state == ProgressState::Snapshot);
        let waiting: BTreeSet<u64> = waiting.map(|(node, _)| *node).collect();
        self.snapshots.retain(|node, _| waiting.contains(node));
        for node in waiting {
            let ticks = self.snapshots.entry(node).or_default();
            *ticks += 1;
            if *ticks >= SNAPSHOT_TICKS {
                self.snapshots.remove(&node);
                self.raw.report_snapshot(node, SnapshotStatus::Failure);
            }
        }
    }

    /// Sets the election timeout from the seed, because the library's own randomness cannot be reproduced.
    fn draw(&mut self) {
        let (term, role) = (self.raw.raft.term, self.raw.raft.state as u8);
        let ticks = match self.drawn {
            Some((of_term, of_role, ticks)) if (of_term, of_role) == (term, role) => ticks,
            _ => {
                self.seed = mixed(self.seed);
                let ticks = ELECTION_TICKS + (self.seed % (ELECTION_TICKS_MAX - ELECTION_TICKS) as u64) as usize;
                self.drawn = Some((term, role, ticks));
                ticks
            }
        };
        self.raw.raft.set_randomized_election_timeout(ticks);
    }
}

/// Returns the next value of a splitmix64 sequence.
fn mixed(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn encoded(messages: Vec<Message>) -> Vec<(u64, Vec<u8>)> {
    messages.into_iter().map(|message| (message.to, message.encode_to_vec())).collect()
}
