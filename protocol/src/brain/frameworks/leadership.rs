//! Decides who leads each framework, begins and ends terms, merges other streams and deletes obsolete ones.
//!
//! The writer of the head stream leads for as long as it is live. Otherwise rendezvous hashing names the successor.
//! There is no vote, so each side of a partition may have a leader. The one with the higher term merges the other's
//! stream when they meet.

use super::{Leader, expiry, log, tasks};
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::brain::steward::SETTLE_MS;
use crate::framework::{Confirmed, Journal, Stream, Table, record_key};
use crate::ledger::record::Kind;
use crate::membership::State;

/// The settling period after a leader has been marked down, in ms. Its records and awards have long arrived by then.
const SUCCESSION_MS: u64 = 1_000;
/// How long a closed framework is kept, in ms. Its logs can be read in that time.
const CLOSED_MS: u64 = 3_600_000;
/// A stream with unconfirmed submissions is kept until every member has been alive for this long, in ms. Their receipts
/// have arrived by then.
const RECEIPTS_MS: u64 = 30_000;
/// How long such a stream is kept while a member is missing, in ms.
const UNCONFIRMED_MS_MAX: u64 = 86_400_000;
/// A stream ends before the numbers of its submissions run out.
const SUBMISSIONS_MAX: u32 = 1 << 31;

impl Brain {
    /// The writer of a framework's head stream, if it can go on leading.
    pub(in crate::brain) fn incumbent(&self, app: &AppId) -> Option<PeerId> {
        let (head, _) = self.state.journals().get(app)?.head()?;
        let machine = self.state.index().machines.get(&head.writer)?;
        let stays = !machine.draining && machine.restarting_until.is_none();
        (stays && self.cluster.members().state(&head.writer) <= State::Suspect).then_some(head.writer)
    }

    /// Whether a peer has written one of a framework's streams.
    pub(in crate::brain) fn has_led(&self, app: &AppId, peer: &PeerId) -> bool {
        self.state.journals().get(app).is_some_and(|one| one.streams().values().any(|stream| stream.writer == *peer))
    }

    /// Whether this peer may not know yet that a framework exists, or who leads it.
    pub(super) fn is_unsettled(&self, app: &AppId) -> bool {
        self.cx.now().ms < self.frameworks.stale_until_ms && self.has_other_members()
            || self.is_new_steward(app)
            || self.identity.is_held()
    }

    /// Begins or ends this peer's term as the members and the journal require.
    pub(super) fn review_leadership(&mut self, app: &AppId) {
        let is_mine = self.steward_of(app) == Some(self.cx.me());
        if let Some(leader) = self.frameworks.leaders.get(app) {
            let is_current = |table: &Table| {
                table.header().stream == leader.log.stream && table.header().submitted < SUBMISSIONS_MAX
            };
            if is_mine && self.state.table(app).is_some_and(is_current) {
                return self.merge_streams(app);
            }
            self.end_term(app);
        }
        if is_mine && self.needs_leader(app) && self.may_act_for(app) {
            self.stand_for(app);
        } else {
            self.frameworks.candidates.remove(app);
        }
    }

    fn needs_leader(&self, app: &AppId) -> bool {
        let Some(table) = self.state.table(app) else { return false };
        table.is_open()
            || table.task_count() > 0
            || self.frameworks.is_present(self.cx.now().ms, app)
            || self.state.may_run(app)
            || self.unmerged(app).is_some()
    }

    /// Prepares to lead a framework for a call that opens it. Returns whether this peer leads it now.
    pub(super) fn lead_for_opening(&mut self, app: &AppId) -> bool {
        if self.state.journals().contains_key(app) {
            self.stand_for(app);
        } else if !self.is_unsettled(app) {
            self.begin_term(app);
        }
        self.frameworks.leaders.contains_key(app)
    }

    /// Begins a term after a settling period, in which the records of the previous leader arrive.
    fn stand_for(&mut self, app: &AppId) {
        let now = self.cx.now().ms;
        let Some(until_ms) = self.frameworks.candidates.get(app).copied() else {
            let head = self.state.journals().get(app).and_then(Journal::head);
            let is_down = head.is_some_and(|(head, _)| self.cluster.members().state(&head.writer) > State::Suspect);
            self.frameworks.candidates.insert(app.clone(), now + if is_down { SUCCESSION_MS } else { SETTLE_MS });
            return self.sync_with_random_peers();
        };
        if now < until_ms {
            return;
        }
        if now < self.frameworks.stale_until_ms || self.identity.is_held() {
            self.frameworks.candidates.insert(app.clone(), now + SUCCESSION_MS);
            return;
        }
        self.begin_term(app);
    }

    fn begin_term(&mut self, app: &AppId) {
        let (me, id, now) = (self.cx.me(), self.cx.draw() as u32, self.cx.now().ms);
        let journal = self.state.journal_mut(app);
        let term = journal.streams().values().map(|stream| stream.term).max().unwrap_or(0).saturating_add(1);
        let (mut table, segment, inherited) = match journal.head() {
            Some((head, table)) if head.writer == me => (table.clone(), head.applied, head.confirmed),
            Some((head, table)) => (table.clone(), head.applied, Confirmed::all_of(table)),
            None => (Table::default(), 0, Confirmed::default()),
        };
        table.begin_stream(id, term, segment);
        let next_index = journal.records_of(me).next_back().map_or(0, |(index, ..)| index.saturating_add(1));
        let mut stream = Stream::new(me, term, Some(table));
        stream.confirmed = Confirmed { submitted: 0, ..inherited };
        journal.begin(id, stream);
        let (log, tasks, expiry) = (log::Log::new(id, next_index), tasks::Tracker::default(), expiry::Expiry::new(now));
        self.frameworks.candidates.remove(app);
        self.frameworks.leaders.insert(app.clone(), Leader { log, tasks, expiry });
        self.steward.adopt_framework(&self.state, &self.cx, app);
        self.request_checkpoint(app);
        self.merge_streams(app);
        self.request_sweep(app);
    }

    fn end_term(&mut self, app: &AppId) {
        self.end_stream(app);
        self.frameworks.leaders.remove(app);
        self.release_framework(app);
    }

    /// The part of a stream that counts in a merge.
    ///
    /// No client was promised an unconfirmed submission or epoch. Its client has repeated the call at the successor,
    /// where the task may have run and been acknowledged since, so it is dropped. A writer that is down may have had no
    /// time to publish a confirmation, and the peer that holds the receipt may be down too. Records that arrive in the
    /// writer's absence have been replicated, so they count.
    fn counted(&self, app: &AppId, stream: &Stream, table: &Table) -> Confirmed {
        let (members, now) = (self.cluster.members(), self.cx.now().ms);
        let is_gone = members.state(&stream.writer) > State::Suspect
            && members.since(&stream.writer).is_some_and(|since_ms| since_ms <= stream.received_ms)
            && stream.received_ms + SETTLE_MS <= now;
        match is_gone || self.cx.has(InjectedBug::MergeUnconfirmed) {
            true => Confirmed::all_of(table),
            false => self.promised(app, stream, table),
        }
    }

    /// A stream that the head does not include, with the part that counts.
    fn unmerged(&self, app: &AppId) -> Option<(&Stream, &Table, Confirmed)> {
        let journal = self.state.journals().get(app)?;
        let (_, head) = journal.head()?;
        let others = journal.tables().filter(|(_, table)| table.header().stream != head.header().stream);
        let mut counted = others.map(|(stream, table)| (stream, table, self.counted(app, stream, table)));
        counted.find(|(stream, table, part)| !head.includes(table, stream.applied, *part))
    }

    fn merge_streams(&mut self, app: &AppId) {
        let Some(id) = self.frameworks.leaders.get(app).map(|leader| leader.log.stream) else { return };
        for _ in 0..self.state.journals().get(app).map_or(0, |journal| journal.streams().len()) {
            let found = self.unmerged(app);
            let Some((segment, other, counted)) = found.map(|(one, table, count)| (one.applied, table.clone(), count))
            else {
                return;
            };
            self.append(app, []);
            let own = self.state.journal_mut(app).stream_mut(id).and_then(|stream| stream.table.as_mut());
            own.into_iter().for_each(|own| own.merge(&other, segment, counted));
            self.request_checkpoint(app);
            self.request_sweep(app);
        }
    }

    /// Whether a receipt for a replaced stream may still arrive.
    fn awaits_receipts(&self, table: &Table) -> bool {
        let (members, now) = (self.cluster.members(), self.cx.now().ms);
        let age_ms = self.majority_now().wall.abs_diff(table.header().time);
        let is_steady = |peer: PeerId| {
            members.state(&peer) == State::Alive && members.since(&peer).is_some_and(|ms| ms + RECEIPTS_MS <= now)
        };
        let has_heard_all =
            || age_ms >= RECEIPTS_MS && members.live_count() == members.known_count() && members.live().all(is_steady);
        age_ms < UNCONFIRMED_MS_MAX.min(self.cx.config().forget_after_ms) && !has_heard_all()
    }

    /// Deletes this peer's streams that the head includes, and the last stream of a framework that was closed long ago.
    pub(super) fn delete_obsolete_streams(&mut self, app: &AppId) {
        let (me, wall) = (self.cx.me(), self.majority_now().wall);
        let Some(journal) = self.state.journals().get(app) else { return };
        let Some((head, table)) = journal.head() else { return };
        let leader = self.frameworks.leaders.get(app);
        if head.writer == me && leader.map_or(journal.streams().len() > 1, |leader| !leader.log.has_confirmed()) {
            return;
        }
        // While another stream exists, the closed one keeps it from becoming the head again.
        let kept_ms = CLOSED_MS.min(self.cx.config().forget_after_ms);
        let is_old =
            table.session().closed_at.is_some_and(|at| wall.saturating_sub(at) > kept_ms) || table.epoch() == 0;
        let is_over = is_old && journal.streams().len() == 1 && !self.needs_leader(app);
        let is_obsolete = |id: u32, stream: &Stream| match &stream.table {
            _ if id == table.header().stream => is_over,
            Some(own) if table.includes(own, stream.applied, Confirmed::all_of(own)) => true,
            Some(own) => {
                table.includes(own, stream.applied, self.promised(app, stream, own)) && !self.awaits_receipts(own)
            }
            None => stream.term < head.term,
        };
        let own = journal.streams().iter().filter(|(id, stream)| stream.writer == me && is_obsolete(**id, stream));
        let obsolete: Vec<u32> = own.map(|(id, _)| *id).collect();
        let is_closed = !table.is_open();
        if is_over && !obsolete.is_empty() {
            self.end_term(app);
            self.delete_stewardship(app);
        }
        if !obsolete.is_empty() {
            let records = self.state.journal_mut(app).records_of(me).filter(|(_, id, _)| obsolete.contains(id));
            for index in records.map(|(index, ..)| index).collect::<Vec<_>>() {
                self.write_and_read(Kind::JOURNAL, &record_key(app, index), None, Urgency::Ordinary);
            }
        }
        self.delete_obsolete_segments(app, is_closed);
    }
}
