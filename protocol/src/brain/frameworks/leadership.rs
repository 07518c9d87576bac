//! Decides who leads each framework, begins and ends terms, merges other streams and deletes obsolete ones.
//!
//! The writer of the head stream leads for as long as it is live. Otherwise rendezvous hashing names the successor.
//! There is no vote, so each side of a partition may have a leader. The one with the higher term merges the other's
//! stream when they meet.

use super::{Frameworks, Leader, expiry, tasks};
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::journals::{self, Journals};
use crate::brain::retention;
use crate::brain::steward::{self, Steward};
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

impl Frameworks {
    /// Whether this peer may not know yet that a framework exists, or who leads it.
    pub(super) fn is_unsettled(&self, env: &Env, app: &AppId) -> bool {
        env.cx.now().ms < self.stale_until_ms && env.has_other_members()
            || steward::is_new_steward(env, app)
            || env.standing.is_held
    }

    /// Begins or ends this peer's term as the members and the journal require.
    pub(super) fn review_leadership(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        steward: &mut Steward,
        app: &AppId,
    ) {
        let is_mine = env.steward_of(app) == Some(env.cx.me());
        if let Some(stream) = journals.stream_of(app) {
            let is_current =
                |table: &Table| table.header().stream == stream && table.header().submitted < SUBMISSIONS_MAX;
            if is_mine && env.state.table(app).is_some_and(is_current) {
                return self.merge_streams(env, journals, app);
            }
            self.end_term(env, journals, steward, app);
        }
        if is_mine && needs_leader(env, journals, app) && journals.may_act_for(env, app) {
            self.stand_for(env, journals, steward, app);
        } else {
            self.candidates.remove(app);
        }
    }

    /// Prepares to lead a framework for a call that opens it. Returns whether this peer leads it now.
    pub(super) fn lead_for_opening(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        steward: &mut Steward,
        app: &AppId,
    ) -> bool {
        if env.state.journals().contains_key(app) {
            self.stand_for(env, journals, steward, app);
        } else if !self.is_unsettled(env, app) {
            self.begin_term(env, journals, steward, app);
        }
        self.leaders.contains_key(app)
    }

    /// Begins a term after a settling period, in which the records of the previous leader arrive.
    fn stand_for(&mut self, env: &mut Env, journals: &mut Journals, steward: &mut Steward, app: &AppId) {
        let now = env.cx.now().ms;
        let Some(until_ms) = self.candidates.get(app).copied() else {
            let head = env.state.journals().get(app).and_then(Journal::head);
            let is_down = head.is_some_and(|(head, _)| env.peers.members().state(&head.writer) > State::Suspect);
            self.candidates.insert(
                app.clone(),
                now + if is_down { env.wait_for_all_ms(SUCCESSION_MS, 6) } else { env.settle_ms() },
            );
            return steward::sync_with_random_peers(env);
        };
        if now < until_ms {
            return;
        }
        if now < self.stale_until_ms || env.standing.is_held {
            self.candidates.insert(app.clone(), now + env.wait_for_all_ms(SUCCESSION_MS, 6));
            return;
        }
        self.begin_term(env, journals, steward, app);
    }

    fn begin_term(&mut self, env: &mut Env, journals: &mut Journals, steward: &mut Steward, app: &AppId) {
        let (me, id, now) = (env.cx.me(), env.cx.draw() as u32, env.cx.now().ms);
        let journal = env.state.journal_mut(app);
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
        journals.begin_stream(app, id, next_index);
        let (tasks, expiry) = (tasks::Tracker::default(), expiry::Expiry::new(now));
        self.candidates.remove(app);
        self.leaders.insert(app.clone(), Leader { tasks, expiry, fruitless: Default::default() });
        steward.adopt_framework(&env.state, &env.cx, app);
        journals.request_checkpoint(env, app);
        self.merge_streams(env, journals, app);
        self.request_sweep(app);
    }

    fn end_term(&mut self, env: &mut Env, journals: &mut Journals, steward: &mut Steward, app: &AppId) {
        journals.end_stream(env, app);
        self.leaders.remove(app);
        steward.release_framework(env, app);
    }

    fn merge_streams(&mut self, env: &mut Env, journals: &mut Journals, app: &AppId) {
        let Some(id) = journals.stream_of(app) else { return };
        for _ in 0..env.state.journals().get(app).map_or(0, |journal| journal.streams().len()) {
            let found = unmerged(env, app);
            let Some((segment, other, counted)) = found.map(|(one, table, count)| (one.applied, table.clone(), count))
            else {
                return;
            };
            journals.append(env, app, []);
            let own = env.state.journal_mut(app).stream_mut(id).and_then(|stream| stream.table.as_mut());
            own.into_iter().for_each(|own| own.merge(&other, segment, counted));
            journals.request_checkpoint(env, app);
            self.request_sweep(app);
        }
    }

    /// Deletes this peer's streams that the head includes, and the last stream of a framework that was closed long ago.
    pub(super) fn delete_obsolete_streams(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        steward: &mut Steward,
        app: &AppId,
    ) {
        let (me, wall) = (env.cx.me(), env.majority_now().wall);
        let Some(journal) = env.state.journals().get(app) else { return };
        let Some((head, table)) = journal.head() else { return };
        if head.writer == me && !journals.has_confirmed(app).unwrap_or(journal.streams().len() <= 1) {
            return;
        }
        // While another stream exists, the closed one keeps it from becoming the head again.
        let kept_ms = CLOSED_MS.min(env.cx.config().forget_after_ms);
        let is_old =
            table.session().closed_at.is_some_and(|at| wall.saturating_sub(at) > kept_ms) || table.epoch() == 0;
        let is_over = is_old && journal.streams().len() == 1 && !needs_leader(env, journals, app);
        let is_obsolete = |id: u32, stream: &Stream| match &stream.table {
            _ if id == table.header().stream => is_over,
            Some(own) if table.includes(own, stream.applied, Confirmed::all_of(own)) => true,
            Some(own) => {
                table.includes(own, stream.applied, journals::promised(env, app, stream, own))
                    && !awaits_receipts(env, own)
            }
            None => stream.term < head.term,
        };
        let own = journal.streams().iter().filter(|(id, stream)| stream.writer == me && is_obsolete(**id, stream));
        let obsolete: Vec<u32> = own.map(|(id, _)| *id).collect();
        let is_closed = !table.is_open();
        if is_over && !obsolete.is_empty() {
            self.end_term(env, journals, steward, app);
            retention::delete_stewardship(env, app);
        }
        if !obsolete.is_empty() {
            let records = env.state.journal_mut(app).records_of(me).filter(|(_, id, _)| obsolete.contains(id));
            for index in records.map(|(index, ..)| index).collect::<Vec<_>>() {
                env.write_and_apply(Kind::JOURNAL, &record_key(app, index), None, Urgency::Ordinary);
            }
        }
        journals.delete_obsolete_segments(env, app, is_closed);
    }
}

fn needs_leader(env: &Env, journals: &Journals, app: &AppId) -> bool {
    let Some(table) = env.state.table(app) else { return false };
    table.is_open()
        || table.task_count() > 0
        || journals.is_present(env.cx.now().ms, app)
        || env.state.may_run(app)
        || unmerged(env, app).is_some()
}

/// The part of a stream that counts in a merge.
///
/// No client was promised an unconfirmed submission or epoch. Its client has repeated the call at the successor,
/// where the task may have run and been acknowledged since, so it is dropped. A writer that is down may have had no
/// time to publish a confirmation, and the peer that holds the receipt may be down too. Records that arrive in the
/// writer's absence have been replicated, so they count.
fn counted(env: &Env, app: &AppId, stream: &Stream, table: &Table) -> Confirmed {
    let (members, now) = (env.peers.members(), env.cx.now().ms);
    let is_gone = members.state(&stream.writer) > State::Suspect
        && members.since(&stream.writer).is_some_and(|since_ms| since_ms <= stream.received_ms)
        && stream.received_ms + env.settle_ms() <= now;
    match is_gone || env.cx.has(InjectedBug::MergeUnconfirmed) {
        true => Confirmed::all_of(table),
        false => journals::promised(env, app, stream, table),
    }
}

/// A stream that the head does not include, with the part that counts.
fn unmerged<'a>(env: &'a Env, app: &AppId) -> Option<(&'a Stream, &'a Table, Confirmed)> {
    let journal = env.state.journals().get(app)?;
    let (_, head) = journal.head()?;
    let others = journal.tables().filter(|(_, table)| table.header().stream != head.header().stream);
    let mut counted = others.map(|(stream, table)| (stream, table, counted(env, app, stream, table)));
    counted.find(|(stream, table, part)| !head.includes(table, stream.applied, *part))
}

/// Whether a receipt for a replaced stream may still arrive.
fn awaits_receipts(env: &Env, table: &Table) -> bool {
    let (members, now) = (env.peers.members(), env.cx.now().ms);
    let age_ms = env.majority_now().wall.abs_diff(table.header().time);
    let is_steady = |peer: PeerId| {
        members.state(&peer) == State::Alive && members.since(&peer).is_some_and(|ms| ms + RECEIPTS_MS <= now)
    };
    let has_heard_all =
        || age_ms >= RECEIPTS_MS && members.live_count() == members.known_count() && members.live().all(is_steady);
    age_ms < UNCONFIRMED_MS_MAX.min(env.cx.config().forget_after_ms) && !has_heard_all()
}
