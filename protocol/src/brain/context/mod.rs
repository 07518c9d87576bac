//! The context that every component works in: identity, time, randomness and output.
//!
//! [`Context`] collects the actions of one call to [`Brain::react`](super::Brain::react), and owns the only random
//! number generator. The order of actions and of random draws is part of the brain's deterministic behaviour.
//!
//! - `writer`: batches this peer's records and holds actions back until those records are durable.
//! - `write_shares`: divides this peer's write budget among the namespaces.

mod write_shares;
mod writer;

use std::collections::BTreeSet;
use std::sync::Arc;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};

use self::write_shares::WriteShares;
use self::writer::{Durable, Writer};
use crate::action::Action;
use crate::base::ids::PeerId;
use crate::base::injected_bug::{CopyBug, GangBug, InjectedBug, SleepBug};
use crate::base::time::Now;
use crate::brain::{Config, later};
use crate::effect::{BadInput, Note, Reply};
use crate::ledger::budget::BURST_BYTES;
use crate::ledger::record::{Kind, RECORD_BYTES, RecordKey, Signature, Stored, VALUE_BYTES_MAX};
use crate::ledger::store_op::{Local, StoreOp};
use crate::wire::PeerMessage;
pub(super) use writer::Urgency;

/// Requests are refused while this much of the write budget is used, in bytes. Task starts stop earlier. The rest is for
/// the records that cannot wait.
const REQUESTS_BYTES_MAX: u64 = BURST_BYTES / 8 * 7;

/// Identity, clock, random numbers and pending output of one brain.
#[derive(Debug)]
pub(super) struct Context {
    config: Config,
    /// The protocol version that this peer advertises.
    protocol: u32,
    now: Now,
    rng: ChaCha8Rng,
    /// Actions of the current call, in order.
    out: Vec<Action>,
    /// Other peers' records to store at the end of this tick.
    store: Vec<StoreOp>,
    writer: Writer,
    /// Whether further events are queued behind the current one. It then starts no flush and no reconciliation.
    is_deferring: bool,
    /// Another process has written under this identity, so this one must stop writing.
    retired: bool,
    /// Bugs that the simulator injected.
    planted: BTreeSet<InjectedBug>,
    pub(super) gang_bug: Option<GangBug>,
    copy_bug: Option<CopyBug>,
    pub(super) sleep_bug: Option<SleepBug>,
    pub(super) hold_bug: Option<crate::base::injected_bug::HoldBug>,
    pub(super) outage_bug: Option<crate::base::injected_bug::OutageBug>,
    pub(super) result_bug: Option<crate::base::injected_bug::ResultBug>,
    pub(super) retry_bug: Option<crate::base::injected_bug::RetryBug>,
    pub(super) summary_bug: Option<crate::base::injected_bug::SummaryBug>,
    pub(super) resize_bug: Option<crate::base::injected_bug::ResizeBug>,
    /// The user whose request is being handled.
    user: Option<String>,
    /// The namespace of that request, which pays for its writes.
    payer: Option<String>,
    write_shares: WriteShares,
}

impl Context {
    /// Creates the context of a peer whose last own record has the sequence number `last`.
    pub(super) fn new(config: Config, protocol: u32, last: u64, now: Now) -> Self {
        Self {
            protocol,
            now,
            rng: ChaCha8Rng::seed_from_u64(config.seed),
            out: Vec::new(),
            store: Vec::new(),
            writer: Writer::new(config.me, last, now),
            is_deferring: false,
            retired: false,
            user: None,
            payer: None,
            write_shares: WriteShares::default(),
            planted: BTreeSet::new(),
            gang_bug: None,
            copy_bug: None,
            sleep_bug: None,
            hold_bug: None,
            outage_bug: None,
            result_bug: None,
            retry_bug: None,
            summary_bug: None,
            resize_bug: None,
            config,
        }
    }

    pub(super) fn config(&self) -> &Config {
        &self.config
    }

    /// The protocol version that this peer advertises.
    pub(super) fn protocol(&self) -> u32 {
        self.protocol
    }

    /// This peer's identity.
    pub(super) fn me(&self) -> PeerId {
        self.config.me
    }

    /// The time of the current event.
    pub(super) fn now(&self) -> Now {
        self.now
    }

    pub(super) fn writer(&self) -> &Writer {
        &self.writer
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired
    }

    /// Whether the simulator injected this bug.
    pub(super) fn has(&self, plant: InjectedBug) -> bool {
        self.planted.contains(&plant)
    }

    /// Like [`Context::has`], for block volumes.
    pub(super) fn has_copy_bug(&self, bug: CopyBug) -> bool {
        self.copy_bug == Some(bug)
    }

    pub(super) fn inject_copy_bug(&mut self, bug: CopyBug) {
        self.copy_bug = Some(bug);
    }

    /// Sets the time of the next event. Monotonic time never moves backwards.
    pub(super) fn advance(&mut self, now: Now) {
        self.now = Now { ms: now.ms.max(self.now.ms), wall: now.wall };
    }

    /// Takes the admission chain of a joining machine out of the configuration.
    pub(super) fn take_chain(&mut self) -> Vec<Arc<Stored>> {
        std::mem::take(&mut self.config.chain)
    }

    /// Injects a bug for the simulator.
    pub(super) fn inject(&mut self, plant: InjectedBug) {
        if plant == InjectedBug::RewriteOnRestart {
            self.writer.rewind();
        }
        self.planted.insert(plant);
    }

    /// Draws a random number.
    pub(super) fn draw(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// Emits an action without waiting for pending writes.
    pub(super) fn emit(&mut self, action: Action) {
        self.out.push(action);
    }

    /// Emits several actions without waiting for pending writes.
    pub(super) fn emit_all(&mut self, actions: impl IntoIterator<Item = Action>) {
        self.out.extend(actions);
    }

    /// Takes the actions emitted so far.
    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.out)
    }

    /// Takes the messages that this peer addressed to itself out of the actions.
    pub(super) fn take_loopback(&mut self) -> Vec<Action> {
        let me = self.me();
        self.out.extract_if(.., |action| matches!(action, Action::Send { to, .. } if *to == me)).collect()
    }

    /// Emits the held actions that match, although the writes that they wait for are not durable.
    pub(super) fn release_held(&mut self, matches: impl Fn(&Action) -> bool) {
        self.out.extend(self.writer.release(matches));
    }

    /// Writes a value to this peer's disk only. It is not replicated.
    pub(super) fn write_local(&mut self, local: Local, urgency: Urgency) {
        self.writer.write_local(self.now, local, urgency);
    }

    /// Schedules a flush for records that are encoded only when it is due. Held actions wait for them too.
    pub(super) fn promise_write(&mut self, urgency: Urgency) {
        self.writer.promise(self.now, urgency);
    }

    /// Flushes the queued writes without delay, because a client waits for an action that they hold back.
    pub(super) fn expedite_writes(&mut self) {
        self.writer.expedite(self.now);
    }

    /// Whether this tick ends with a flush of own writes.
    pub(super) fn is_flush_due(&self) -> bool {
        !self.is_deferring && self.writer.deadline().is_some_and(|due_ms| due_ms <= self.now.ms)
    }

    pub(super) fn set_deferring(&mut self, is_deferring: bool) {
        self.is_deferring = is_deferring;
    }

    pub(super) fn is_deferring(&self) -> bool {
        self.is_deferring
    }

    /// Queues an operation on the stored records.
    pub(super) fn store(&mut self, op: StoreOp) {
        self.store.push(op);
    }

    /// Queues several operations on the stored records.
    pub(super) fn store_all(&mut self, ops: impl IntoIterator<Item = StoreOp>) {
        self.store.extend(ops);
    }

    /// Emits the queued store operations. With a token, the driver reports when they are durable.
    pub(super) fn flush_store(&mut self, token: Option<u64>) {
        let ops = std::mem::take(&mut self.store);
        self.emit(Action::Store { ops, token });
    }

    /// Ends a tick: emits the queued store operations, then this peer's own writes if they are due.
    pub(super) fn flush(&mut self, live_members: usize) {
        if !self.store.is_empty() {
            self.flush_store(None);
        }
        self.writer.refill(self.now, live_members);
        if !self.is_deferring {
            self.out.extend(self.writer.flush(self.now));
        }
    }

    /// Completes a commit. Returns `None` if it is not the commit in flight.
    pub(super) fn complete_commit(&mut self, commit: u64, signatures: &[Signature]) -> Option<Durable> {
        self.writer.committed(commit, signatures)
    }

    /// Suspends own writes until `until_ms` or [`Context::resume_writes`], because the disk may be an old copy.
    pub(super) fn suspend_writes(&mut self, until_ms: u64) {
        self.writer.doubt(until_ms);
    }

    /// Stops or resumes flushing own writes, independently of [`Context::suspend_writes`].
    pub(super) fn pause_writes(&mut self, paused: bool) {
        self.writer.pause(paused);
    }

    /// Continues own writes above a sequence number that another daemon of this identity has used.
    pub(super) fn skip_past(&mut self, seq: u64) {
        self.writer.skip_past(seq);
    }

    /// Resumes own writes: another peer has confirmed this peer's last sequence number.
    pub(super) fn resume_writes(&mut self) {
        self.writer.trust();
    }

    /// Writes one of this peer's records. An oversized record is reported and dropped, because other peers would reject
    /// it together with the rest of its frame.
    pub(super) fn write(&mut self, kind: Kind, id: &str, mut value: Option<Vec<u8>>, urgency: Urgency) {
        if value.as_ref().is_some_and(|value| value.len() + id.len() + RECORD_BYTES > VALUE_BYTES_MAX) {
            return self.report(Some(self.me()), BadInput::Malformed);
        }
        self.charge_payer(value.as_ref().map_or(0, Vec::len) + id.len() + RECORD_BYTES);
        if self.has(InjectedBug::LaterVersion) {
            value = value.map(later::with_a_new_field);
            self.writer.write(self.now, later::new_record(kind, id), Some(vec![0xf6]), Urgency::Ordinary);
        }
        self.writer.write(self.now, RecordKey { kind, id: id.into() }, value, urgency);
    }

    /// Whether a namespace has not used up its share of this peer's write budget, and the budget itself has room.
    pub(super) fn may_write(&mut self, namespace: &str) -> bool {
        self.write_shares.allows(self.now.ms, namespace) && self.writer.budget_used(self.now.ms) < REQUESTS_BYTES_MAX
    }

    /// Charges bytes to a namespace's share of the write budget.
    pub(super) fn charge(&mut self, namespace: &str, bytes: usize) {
        self.write_shares.charge(self.now.ms, namespace, bytes);
    }

    /// Charges bytes to the namespace of the current request, if there is one.
    pub(super) fn charge_payer(&mut self, bytes: usize) {
        if let Some(namespace) = &self.payer {
            self.write_shares.charge(self.now.ms, namespace, bytes);
        }
    }

    /// Sets the namespace that pays for the following writes.
    pub(super) fn set_payer(&mut self, namespace: Option<String>) {
        self.payer = namespace;
    }

    /// Emits an action once all writes so far are durable.
    pub(super) fn hold(&mut self, action: Action) {
        if self.has(InjectedBug::AnswerTwice) && matches!(action, Action::Reply { .. }) {
            self.emit(action.clone());
        }
        let at_once = self.writer.hold(action);
        self.emit_all(at_once);
    }

    pub(super) fn send(&mut self, to: PeerId, message: impl Into<PeerMessage>) {
        self.emit(Action::Send { to, message: message.into() });
    }

    pub(super) fn report(&mut self, peer: Option<PeerId>, what: BadInput) {
        self.emit(Action::Report { peer, what });
    }

    /// Emits an event on this peer only. Used for events that every peer observes: logging them in the ledger would
    /// turn one change into a record per peer.
    pub(super) fn note_here(&mut self, what: &'static str, subject: impl Into<String>, text: impl Into<String>) {
        self.emit(Action::Note { note: Note { what, subject: subject.into(), text: text.into() } });
    }

    pub(super) fn draw16(&mut self) -> [u8; 16] {
        let mut bytes = [0; 16];
        self.rng.fill_bytes(&mut bytes);
        bytes
    }

    pub(super) fn reply_when_durable(&mut self, request: u64, reply: Reply) {
        self.hold(Action::Reply { request, reply: Ok(reply) });
    }

    pub(super) fn retire(&mut self, reason: String) {
        self.retired = true;
        self.emit(Action::Retire { reason });
    }

    /// The end of a sentence that names the user of the current request, such as ` by alice`. Empty without a user.
    pub(super) fn by_user(&self) -> String {
        self.user.as_ref().map(|user| format!(" by {user}")).unwrap_or_default()
    }

    /// Whether a user made the current request.
    pub(super) fn has_user(&self) -> bool {
        self.user.is_some()
    }

    /// Sets the user whose request is being handled.
    pub(super) fn set_user(&mut self, user: Option<String>) {
        self.user = user;
    }
}

#[cfg(test)]
impl Context {
    pub(super) fn set_now(&mut self, now: Now) {
        self.now = now;
    }
}

#[cfg(test)]
mod tests {
    use crate::base::codec::encode;
    use crate::base::ids::ChangeId;
    use crate::brain::Brain;
    use crate::brain::context::writer::Urgency;
    use crate::brain::test_support::{app, founder, machine};
    use crate::effect::Effect;
    use crate::event::{Event, Request};
    use crate::ledger::record::{Kind, Signature};
    use crate::model::{AppSpec, ServiceSpec};

    #[test]
    fn queued_events_leave_their_flush_to_the_next_wake() {
        let mut brain = founder();
        let mut now = brain.now();
        now.ms += 1_000;
        let is_commit = |effect: &Effect| matches!(effect, Effect::Commit { .. });
        // Complete the commit that founds the cluster.
        let committed = Event::Committed { commit: 1, signatures: vec![Signature([0; 64])] };
        brain.env.cx.write(Kind::EVENT, "1", None, Urgency::Now);
        for event in [committed, Event::TasksFound] {
            assert!(!brain.handle_queued(now, event).iter().any(is_commit));
        }
        assert!(brain.next_deadline().is_some_and(|due_ms| due_ms <= now.ms));
        assert!(brain.handle(now, Event::Woke).iter().any(is_commit));
    }

    #[test]
    fn queued_events_leave_their_reconciliation_to_the_next_wake() {
        let mut brain = founder();
        let (me, mut now) = (brain.env.cx.me(), brain.now());
        brain.env.write_and_apply(Kind::MACHINE, "", Some(encode(&machine(now.wall))), Urgency::Now);
        for _ in 0..10 {
            now.ms += 500;
            brain.handle(now, Event::TasksFound);
        }
        let service = ServiceSpec { image: "host".into(), replicas: 1, ..ServiceSpec::default() };
        let spec = AppSpec { services: [("web".into(), service)].into(), single_run: false };
        let request = Request::Deploy { change: ChangeId([1; 16]), author: "test".into(), app: "shop".into(), spec };
        let has_reconciled = |brain: &Brain| {
            brain.env.state.index().stewardships.get(&app("shop")).is_some_and(|all| all.contains_key(&me))
        };
        brain.handle_queued(now, Event::Request { id: 1, request });
        assert!(!has_reconciled(&brain) && brain.steward.deadline().is_some_and(|due_ms| due_ms <= now.ms));
        brain.handle(now, Event::Woke);
        assert!(has_reconciled(&brain));
    }
}
