//! Publishes how much of a replaced stream this peer has vouched for, so that a merge keeps it.
//!
//! A leader responds before its records state the confirmation. If it crashes in between, only other peers know that a
//! client relies on its last submissions: the one that confirmed them, and those that have shown their events. Each of
//! them writes a `receipt` record when it sees a new head that lacks those submissions, and deletes it after the merge.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::codec::encode;
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::framework::{Confirmed, Stream, Table, parse_key, record_key};
use crate::ledger::record::{Kind, Stored};

/// Confirms a journal record if this peer's table includes it and no newer leader has taken over. Returns whether
/// it does.
fn confirm_segment(env: &mut Env, writer: PeerId, key: &str) -> bool {
    let Some((app, index)) = parse_key(key) else { return false };
    let is_applied = env.state.journals().get(&app).is_some_and(|journal| journal.has_applied(writer, index));
    if is_applied {
        vouch_for_head(env, &app);
    }
    is_applied
}

/// Notes that a client may rely on the whole head, because this peer confirms or shows it.
pub(in crate::brain) fn vouch_for_head(env: &mut Env, app: &AppId) {
    if env.state.journals().contains_key(app) {
        env.state.journal_mut(app).vouch_for_head(env.cx.me());
    }
}

/// The part of a stream on which a client may rely, according to its writer and to the receipts.
pub(in crate::brain) fn promised(env: &Env, app: &AppId, stream: &Stream, table: &Table) -> Confirmed {
    let receipts = env.state.receipts(app).filter(|(id, ..)| *id == table.header().stream);
    receipts.fold(stream.confirmed, |all, (.., one)| all.join(one)).within(table)
}

/// Writes this peer's receipts for a framework, and deletes those that are no longer needed.
pub(in crate::brain) fn review_receipts(env: &mut Env, app: &AppId) {
    let me = env.cx.me();
    let own = || env.state.receipts(app).filter(|(_, owner, _)| *owner == me);
    let journal = env.state.journals().get(app);
    let head = journal.and_then(|journal| journal.head()).map(|(_, table)| table);
    let streams = journal.into_iter().flat_map(|journal| journal.streams().keys().copied());
    let replaced = streams.filter(|id| head.is_some_and(|head| head.header().stream != *id));
    let mut changes = Vec::new();
    for id in replaced.chain(own().map(|(id, ..)| id)).collect::<BTreeSet<u32>>() {
        let written = own().find(|(stream, ..)| *stream == id).map(|(.., position)| position);
        let needed = journal.and_then(|journal| journal.streams().get(&id)).and_then(|stream| {
            let position = stream.vouched.join(written.unwrap_or_default());
            let is_merged =
                head.zip(stream.table.as_ref()).is_some_and(|(head, table)| head.includes(table, 0, position));
            (position.exceeds(stream.confirmed) && !is_merged).then_some(position)
        });
        changes.extend((needed != written).then_some((id, needed)));
    }
    for (id, position) in changes {
        let value = position.map(|position| encode(&position));
        env.write_and_apply(Kind::RECEIPT, &record_key(app, id), value, Urgency::Now);
    }
}

/// Confirms the journal segments among the records that a leader sent. Returns `false` if one is not applied here.
pub(in crate::brain) fn confirm_segments(env: &mut Env, records: &[Arc<Stored>]) -> bool {
    let mut segments = records.iter().map(|one| &one.record).filter(|one| one.key.kind == Kind::JOURNAL);
    segments.all(|one| confirm_segment(env, one.owner, &one.key.id))
}
