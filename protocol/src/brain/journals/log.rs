//! A leader's write path: applies operations, writes them as segments, and has a second peer confirm them.
//!
//! The operations of one commit form a batch. Results, awards and the start of gangs wait until their batch is
//! confirmed. A peer confirms only the head stream, so a leader that has been replaced can no longer act. A leader
//! without any live neighbour confirms its batches itself.

use std::collections::VecDeque;
use std::sync::Arc;

use serde_bytes::ByteBuf;

use super::{Journals, send_about};
use crate::base::codec::encode;
use crate::base::ids::{AppId, BidId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::{Env, Signal};
use crate::brain::gossip::{self, Gossip};
use crate::framework::{Confirmed, Op, Outcome, Refusal, Segment, record_key};
use crate::ledger::budget::CHANGED_BYTES_MAX;
use crate::ledger::record::{Kind, RecordKey};
use crate::membership::State;
use crate::wire::Message;
use crate::wire::framework::Body;

/// The size of a segment's operations, unless one alone is larger. Such a segment fits in a frame.
const SEGMENT_BYTES: usize = 12 << 10;
/// The overhead of a segment, in bytes.
const SEGMENT_OVERHEAD: usize = 320;
/// A checkpoint follows once the later segments exceed this size, and this multiple of the last checkpoint.
const LOG_BYTES_MIN: usize = 512 << 10;
const LOG_FACTOR: usize = 3;
/// Interval at which a confirmation is requested again, in ms.
const RETRY_MS: u64 = 200;
/// The number of segments that a request for confirmation carries. Gossip delivers the others.
const CARRIED_MAX: usize = 2;
/// After a batch with this many calls, submissions get no flush of their own for this many ms. The delay would slow a
/// client that makes only a few calls at a time.
const CROWD_CALLS: usize = 8;
const CROWDED_MS: u64 = 250;
/// Marks the tokens of those requests.
const TOKEN_MARK: u64 = 1 << 63;
/// The maximum number of actions that wait for a confirmation. Further results are dropped, and their calls repeated.
const DEFERRED_MAX: usize = 8_192;
/// How long obsolete segments are kept for the reuse of their keys, in ms.
const OBSOLETE_MS: u64 = 600_000;

/// An action that waits for a confirmation.
#[derive(Debug)]
pub(in crate::brain) enum Deferred {
    Result { to: PeerId, id: u64, outcome: Outcome },
    Award(BidId),
    Send(PeerId, Body),
}

/// The segments of one commit.
#[derive(Debug)]
struct Batch {
    number: u64,
    last_segment: u64,
    /// The keys of its last segments.
    keys: Vec<RecordKey>,
    reaches: Confirmed,
    /// The first segment of the checkpoint that it holds.
    checkpoint: Option<u64>,
    /// Whether it was written as confirmed, because no other peer was live.
    is_alone: bool,
    is_durable: bool,
}

/// The state of the stream that this peer writes.
#[derive(Debug, Default)]
pub(super) struct Log {
    pub stream: u32,
    /// The encoded operations of the next batch.
    ops: Vec<ByteBuf>,
    /// The number of calls among them.
    calls: usize,
    /// The monotonic time until which new tasks wait for the flush of their placement, in ms.
    crowded_until_ms: u64,
    /// Whether the next batch is written even without operations.
    is_forced: bool,
    needs_checkpoint: bool,
    /// The number of the last batch.
    batches: u64,
    unconfirmed: VecDeque<Batch>,
    /// Each action with the batch that it waits for.
    deferred: VecDeque<(u64, Deferred)>,
    /// The last confirmed segment.
    confirmed_segment: u64,
    /// The confirmed position that the records state.
    published: Confirmed,
    bytes: usize,
    checkpoint_bytes: usize,
    /// The indexes of this peer's obsolete records, and the monotonic time since when they are, in ms.
    obsolete: Vec<u32>,
    obsolete_ms: u64,
    next_index: u32,
    retry_ms: Option<u64>,
    /// The peer that confirmed the last batch.
    keeper: Option<PeerId>,
}

impl Log {
    /// Begins a stream with a checkpoint. Its records get the indexes from `next_index`.
    pub(super) fn new(stream: u32, next_index: u32) -> Self {
        Self { stream, next_index, needs_checkpoint: true, ..Self::default() }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.retry_ms
    }

    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.retry_ms.is_some_and(|retry_ms| retry_ms <= now_ms)
    }

    fn has_batch(&self) -> bool {
        !self.ops.is_empty() || self.is_forced || self.needs_checkpoint
    }

    /// Whether everything so far is confirmed.
    pub(super) fn is_confirmed(&self) -> bool {
        self.ops.is_empty() && !self.needs_checkpoint && self.unconfirmed.is_empty()
    }

    /// Whether another peer has the last checkpoint, and so all that this stream has taken over from others.
    pub(super) fn has_confirmed(&self) -> bool {
        !self.needs_checkpoint && self.unconfirmed.iter().all(|batch| batch.checkpoint.is_none())
    }

    fn token(&self, batch: u64) -> u64 {
        TOKEN_MARK | u64::from(self.stream) << 31 | batch & 0x7fff_ffff
    }
}

/// Divides operations among segments. There is always at least one.
fn cut(ops: Vec<ByteBuf>) -> Vec<Vec<ByteBuf>> {
    let (mut all, mut last, mut bytes) = (Vec::new(), Vec::new(), 0);
    for op in ops {
        if bytes + op.len() > SEGMENT_BYTES && !last.is_empty() {
            all.push(std::mem::take(&mut last));
            bytes = 0;
        }
        bytes += op.len() + 2;
        last.push(op);
    }
    all.push(last);
    all
}

impl Journals {
    /// Applies operations to a framework that this peer leads, and queues them for the next commit.
    pub(in crate::brain) fn append(&mut self, env: &mut Env, app: &AppId, ops: impl IntoIterator<Item = Op>) {
        let wall = env.majority_now().wall;
        let Some(log) = self.logs.get_mut(app) else { return };
        let stream = env.state.journal_mut(app).stream_mut(log.stream);
        let Some(table) = stream.and_then(|stream| stream.table.as_mut()) else { return };
        let time = (table.header().time != wall).then_some(Op::Time(wall));
        let (mut urgency, is_crowded) = (Urgency::Now, env.cx.now().ms < log.crowded_until_ms);
        for op in time.into_iter().chain(ops) {
            // The placement of a new task follows shortly, and must be written too.
            if is_crowded && matches!(op, Op::Submit(..)) {
                urgency = Urgency::Soon;
            }
            log.calls += usize::from(matches!(op, Op::Call(_)));
            log.ops.push(ByteBuf::from(encode(&op)));
            table.apply(op);
        }
        env.cx.promise_write(urgency);
        env.table_changed(app);
    }

    /// Has the next commit write the whole table, which was changed without operations.
    pub(in crate::brain) fn request_checkpoint(&mut self, env: &mut Env, app: &AppId) {
        self.logs.get_mut(app).into_iter().for_each(|log| log.needs_checkpoint = true);
        env.cx.promise_write(Urgency::Now);
        env.table_changed(app);
    }

    /// Performs an action once all operations so far are confirmed.
    pub(in crate::brain) fn defer(&mut self, env: &mut Env, app: &AppId, action: Deferred) {
        let Some(log) = self.logs.get_mut(app) else { return };
        if log.is_confirmed() || env.cx.has(InjectedBug::ActUnconfirmed) {
            return self.perform_deferred(env, app, action);
        }
        if log.deferred.len() < DEFERRED_MAX || matches!(action, Deferred::Award(_)) {
            let is_next = !log.ops.is_empty() || log.needs_checkpoint;
            let last = log.unconfirmed.back().map_or(log.batches, |batch| batch.number);
            log.deferred.push_back((if is_next { log.batches + 1 } else { last }, action));
        }
    }

    /// Sends an award once its placement is confirmed.
    pub(in crate::brain) fn defer_award(&mut self, env: &mut Env, app: &AppId, bid: BidId) {
        self.defer(env, app, Deferred::Award(bid));
    }

    fn perform_deferred(&self, env: &mut Env, app: &AppId, action: Deferred) {
        match action {
            Deferred::Result { to, id, outcome } => {
                let log = self.logs.get(app);
                let position = log.map(|log| (log.stream, log.confirmed_segment));
                send_about(env, to, app, Body::Result { id, outcome, position });
            }
            Deferred::Award(bid) => env.signal(Signal::AwardConfirmed(bid)),
            Deferred::Send(to, body) => send_about(env, to, app, body),
        }
    }

    /// Writes the queued operations of all frameworks. Call it right before a flush.
    pub(in crate::brain) fn write_journals(&mut self, env: &mut Env) {
        let due = self.logs.iter().filter(|(_, log)| log.has_batch());
        for app in due.map(|(app, _)| app.clone()).collect::<Vec<_>>() {
            self.write_batch(env, &app);
        }
    }

    fn write_batch(&mut self, env: &mut Env, app: &AppId) {
        let (me, now, is_alone) = (env.cx.me(), env.cx.now().ms, is_alone(env));
        let Some(log) = self.logs.get_mut(app) else { return };
        let journal = env.state.journal_mut(app);
        let Some(stream) = journal.stream_mut(log.stream) else { return };
        let Some(table) = &stream.table else { return };
        let reaches = Confirmed::all_of(table);
        let is_checkpoint = log.needs_checkpoint || log.bytes > LOG_BYTES_MIN.max(LOG_FACTOR * log.checkpoint_bytes);
        let mut ops = std::mem::take(&mut log.ops);
        if std::mem::take(&mut log.calls) >= CROWD_CALLS {
            log.crowded_until_ms = now + CROWDED_MS;
        }
        // A batch that only publishes the confirmed position needs no confirmation itself.
        let is_awaited = is_checkpoint || !ops.is_empty() || !log.unconfirmed.is_empty();
        if is_checkpoint {
            ops = table.checkpoint().iter().map(|op| ByteBuf::from(encode(op))).collect();
        }
        let segments = cut(ops);
        let (first, last) = (stream.applied + 1, stream.applied + segments.len() as u64);
        let (term, confirmed) = (stream.term, if is_alone { reaches } else { stream.confirmed });
        stream.applied = last;
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for (number, ops) in (first..).zip(segments) {
            let checkpoint = is_checkpoint.then_some((first, last));
            let value = encode(&Segment { stream: log.stream, term, number, confirmed, checkpoint, ops });
            let index = log.obsolete.pop().unwrap_or_else(|| {
                log.next_index += 1;
                log.next_index - 1
            });
            let key = record_key(app, index);
            bytes += value.len() + SEGMENT_OVERHEAD;
            journal.track(me, index, Some((log.stream, number)));
            env.cx.write(Kind::JOURNAL, &key, Some(value), Urgency::Now);
            keys.push(RecordKey { kind: Kind::JOURNAL, id: key.into() });
        }
        env.cx.charge(&app.namespace, bytes);
        (log.bytes, log.checkpoint_bytes) =
            if is_checkpoint { (0, bytes) } else { (log.bytes + bytes, log.checkpoint_bytes) };
        (log.is_forced, log.needs_checkpoint, log.published) = (false, false, confirmed);
        log.batches += 1;
        if is_awaited {
            keys.drain(..keys.len().saturating_sub(CARRIED_MAX));
            let (number, checkpoint) = (log.batches, is_checkpoint.then_some(first));
            let batch = Batch { number, last_segment: last, keys, reaches, checkpoint, is_alone, is_durable: false };
            log.unconfirmed.push_back(batch);
        }
    }

    /// Handles a durable commit, which holds every batch that has been written.
    pub(in crate::brain) fn journals_committed(&mut self, env: &mut Env, gossip: &Gossip) {
        let mut apps = Vec::new();
        for (app, log) in &mut self.logs {
            if let Some(batch) = log.unconfirmed.back_mut().filter(|batch| !batch.is_durable) {
                batch.is_durable = true;
                apps.push(app.clone());
            }
        }
        apps.iter().for_each(|app| self.request_confirmation(env, gossip, app, false));
    }

    /// Requests the confirmation of the last durable batch, which confirms all earlier ones too. A retry asks for the
    /// first one instead, because a peer that lags behind a busy leader never has the last.
    ///
    /// Each request costs its receiver a disk flush. The leader therefore asks only the peer that confirmed last, and
    /// asks two peers if that one is late or unavailable.
    fn request_confirmation(&mut self, env: &mut Env, gossip: &Gossip, app: &AppId, is_retry: bool) {
        let last = self.logs.get(app).and_then(|log| log.keeper);
        let last = last.filter(|peer| !is_retry && gossip::can_hold_copies(env, peer));
        let (me, keepers) = (env.cx.me(), last.map_or_else(|| gossip.copy_holders(env), |peer| vec![peer]));
        let Some(log) = self.logs.get_mut(app) else { return };
        log.keeper = last;
        let earlier_ms = log.retry_ms.take().filter(|_| !is_retry);
        let mut durable = log.unconfirmed.iter().filter(|batch| batch.is_durable);
        let Some(batch) = (if is_retry { durable.next() } else { durable.next_back() }) else { return };
        let (number, token) = (batch.number, log.token(batch.number));
        if batch.is_alone {
            return self.confirm_batches(env, app, number);
        }
        let records: Vec<Arc<_>> =
            batch.keys.iter().filter_map(|key| env.state.ledger().get(&me, key)).cloned().collect();
        log.retry_ms = earlier_ms.or(Some(env.cx.now().ms + env.wait_for_all_ms(RETRY_MS, 3)));
        for keeper in keepers.into_iter().filter(|_| !records.is_empty()) {
            env.cx.send(keeper, Message::Keep { token, records: records.clone() });
        }
    }

    pub(in crate::brain) fn retry_confirmation(&mut self, env: &mut Env, gossip: &Gossip, app: &AppId) {
        let now = env.cx.now().ms;
        if !self.is_retry_due(now, app) {
            return;
        }
        self.request_confirmation(env, gossip, app, true);
        if is_alone(env) {
            self.force_batch(env, app, Urgency::Now);
        }
    }

    fn force_batch(&mut self, env: &mut Env, app: &AppId, urgency: Urgency) {
        self.logs.get_mut(app).into_iter().for_each(|log| log.is_forced = true);
        env.cx.promise_write(urgency);
    }

    /// Handles another peer's response to a request for confirmation. Returns `false` if the token is not of one.
    pub(in crate::brain) fn handle_confirmation(
        &mut self,
        env: &mut Env,
        from: PeerId,
        token: u64,
        is_applied: bool,
    ) -> bool {
        let batch = self.logs.iter_mut().find_map(|(app, log)| {
            let batch = log.unconfirmed.iter().find(|batch| batch.is_durable && log.token(batch.number) == token)?;
            log.keeper = is_applied.then_some(from);
            Some((app.clone(), batch.number))
        });
        batch.filter(|_| is_applied).into_iter().for_each(|(app, number)| self.confirm_batches(env, &app, number));
        token & TOKEN_MARK != 0
    }

    /// Marks the batches up to `number` as confirmed, and performs the actions that waited for them.
    fn confirm_batches(&mut self, env: &mut Env, app: &AppId, number: u64) {
        let (me, now) = (env.cx.me(), env.cx.now().ms);
        let Some(log) = self.logs.get_mut(app) else { return };
        let journal = env.state.journal_mut(app);
        let mut reached = None;
        while log.unconfirmed.front().is_some_and(|batch| batch.number <= number)
            && let Some(batch) = log.unconfirmed.pop_front()
        {
            (log.confirmed_segment, reached) = (batch.last_segment, Some(batch.reaches));
            if let Some(first) = batch.checkpoint {
                let old = journal.records_of(me).rev().filter(|(_, id, segment)| *id == log.stream && *segment < first);
                (log.obsolete, log.obsolete_ms) = (old.map(|(index, ..)| index).collect(), now);
            }
        }
        let (Some(reached), Some(stream)) = (reached, journal.stream_mut(log.stream)) else { return };
        stream.confirmed = reached;
        log.retry_ms =
            log.unconfirmed.iter().any(|batch| batch.is_durable).then_some(now + env.wait_for_all_ms(RETRY_MS, 3));
        let ready = log.deferred.iter().take_while(|(batch, _)| *batch <= number).count();
        let actions: Vec<_> = log.deferred.drain(..ready).collect();
        if reached.exceeds(log.published) {
            self.force_batch(env, app, Urgency::Ordinary);
        }
        actions.into_iter().for_each(|(_, action)| self.perform_deferred(env, app, action));
        env.dirty.notify_app(app.clone());
    }

    /// Writes the rest of a stream that ends, with its last confirmed position.
    pub(in crate::brain) fn end_stream(&mut self, env: &mut Env, app: &AppId) {
        let Some(log) = self.logs.get_mut(app) else { return };
        let stream = env.state.journals().get(app).and_then(|journal| journal.streams().get(&log.stream));
        let is_unpublished = stream.is_some_and(|stream| stream.confirmed.exceeds(log.published));
        // The table has the queued operations, so they are written too. It must equal that of the other peers.
        if is_unpublished || log.has_batch() {
            self.write_batch(env, app);
        }
        self.logs.remove(app);
    }

    /// Deletes the obsolete segments whose keys were not needed again. `at_once` skips the wait for that.
    pub(in crate::brain) fn delete_obsolete_segments(&mut self, env: &mut Env, app: &AppId, at_once: bool) {
        let now = env.cx.now().ms;
        let Some(log) = self.logs.get_mut(app) else { return };
        if at_once || log.obsolete_ms + OBSOLETE_MS <= now {
            for index in std::mem::take(&mut log.obsolete) {
                env.write_and_apply(Kind::JOURNAL, &record_key(app, index), None, Urgency::Ordinary);
            }
        }
    }
}

/// Refuses new work while a namespace writes faster than its share of this peer's budget allows, or while its journals
/// take more of this peer's storage than remains free.
pub(in crate::brain) fn check_write_budget(env: &mut Env, namespace: &str) -> Result<(), Refusal> {
    let is_full = env.state.ledger().owner(&env.cx.me()).is_some_and(|own| {
        let (free, prefix) = (CHANGED_BYTES_MAX.saturating_sub(own.bytes), format!("{namespace}/"));
        let segments = || own.of_kind(Kind::JOURNAL).filter(|one| one.record.key.id.starts_with(&prefix));
        own.bytes > free && segments().map(|one| one.record.size() as u64).sum::<u64>() >= free
    });
    if is_full || !env.cx.may_write(namespace) {
        return Err(Refusal::Busy(
            "the framework's leader has reached its write limit; wait a moment, then try again".into(),
        ));
    }
    Ok(())
}

/// Whether no other peer could confirm a batch. A suspected peer still might.
fn is_alone(env: &Env) -> bool {
    let is_away = |peer: &PeerId| env.state.index().machines.get(peer).is_some_and(|m| m.restarting_until.is_some());
    let members = env.peers.members();
    members.live().all(|peer| peer == env.cx.me() || is_away(&peer) && members.state(&peer) == State::Alive)
}
