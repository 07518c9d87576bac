//! Closes a framework that has been silent for its failover timeout, and empties the table of a closed one.
//!
//! The failure detector takes seconds to notice a partition, and the timeout may be shorter. A leader therefore also
//! polls some live peers, and closes the framework only if all of them respond that they have not heard from it.

use std::collections::BTreeSet;

use super::Frameworks;
use super::calls::note_framework;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::journals::{self, Journals};
use crate::framework::Op;
use crate::wire::framework::Body;

/// The maximum number of peers in a poll.
const POLLED_MAX: usize = 8;
/// How long the last events of a closed framework stay readable, in ms.
const LAST_EVENTS_MS: u64 = 60_000;

/// A leader's evidence about the silence of its framework.
#[derive(Debug)]
pub(super) struct Expiry {
    /// The monotonic time from which silence counts, in ms. It restarts whenever this peer may be cut off.
    since_ms: u64,
    /// The open poll, with the peers that have not responded.
    poll: Option<(u64, BTreeSet<PeerId>)>,
    /// The monotonic time before which no other poll replaces it, in ms. A review comes too soon for slow links.
    poll_until_ms: u64,
}

impl Expiry {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { since_ms: now_ms, poll: None, poll_until_ms: 0 }
    }
}

impl Frameworks {
    fn is_expired(&self, env: &Env, journals: &Journals, app: &AppId) -> bool {
        let both = self.leaders.get(app).zip(env.state.table(app).filter(|table| table.is_open()));
        both.is_some_and(|(leader, table)| {
            let since_ms = leader.expiry.since_ms.max(journals.contact_ms(app).unwrap_or(0));
            // An open stream reports a contact only about once a second.
            since_ms + table.session().failover_ms + env.wait_for_all_ms(super::REVIEW_MS, 8) <= env.cx.now().ms
        })
    }

    pub(super) fn review_expiry(&mut self, env: &mut Env, journals: &mut Journals, app: &AppId) {
        empty_if_closed(env, journals, app);
        let (me, now, is_reckless) = (env.cx.me(), env.cx.now().ms, env.cx.has(InjectedBug::ExpireWhenCutOff));
        let (is_cut_off, is_expired) =
            (!journals::sees_majority(env) && !is_reckless, self.is_expired(env, journals, app));
        let Some(expiry) = self.leaders.get_mut(app).map(|leader| &mut leader.expiry) else { return };
        let is_awaited = expiry.poll.as_ref().is_some_and(|(_, awaited)| !awaited.is_empty());
        if is_awaited && is_expired && !is_cut_off && now < expiry.poll_until_ms {
            return;
        }
        expiry.poll = None;
        if is_cut_off {
            expiry.since_ms = now;
        }
        if is_cut_off || !is_expired {
            return;
        }
        let mut peers: Vec<PeerId> = env.peers.members().live().filter(|peer| *peer != me).collect();
        while peers.len() > POLLED_MAX {
            peers.swap_remove((env.cx.draw() % peers.len() as u64) as usize);
        }
        if peers.is_empty() || is_reckless {
            return self.expire(env, journals, app);
        }
        let id = env.cx.draw();
        expiry.poll_until_ms = now + env.wait_for_all_ms(0, 12);
        expiry.poll = Some((id, peers.iter().copied().collect()));
        peers.into_iter().for_each(|peer| journals::send_about(env, peer, app, Body::Poll { id }));
    }

    pub(super) fn handle_polled(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        from: PeerId,
        app: &AppId,
        id: u64,
        silent_ms: Option<u64>,
    ) {
        let now = env.cx.now().ms;
        let Some(expiry) = self.leaders.get_mut(app).map(|leader| &mut leader.expiry) else { return };
        let Some((_, awaited)) = expiry.poll.as_mut().filter(|(open, _)| *open == id) else { return };
        awaited.remove(&from);
        let is_complete = awaited.is_empty();
        expiry.since_ms = expiry.since_ms.max(silent_ms.map_or(0, |silent_ms| now.saturating_sub(silent_ms)));
        if is_complete && self.is_expired(env, journals, app) && journals::sees_majority(env) {
            self.expire(env, journals, app);
        }
    }

    fn expire(&mut self, env: &mut Env, journals: &mut Journals, app: &AppId) {
        let Some(table) = env.state.table(app) else { return };
        let (close, seconds) = (table.close(env.majority_now().wall), table.session().failover_ms / 1_000);
        journals.append(env, app, [close]);
        note_framework(env, app, format!("closed after {seconds} s without contact"));
        self.request_sweep(app);
    }
}

pub(super) fn answer_poll(env: &mut Env, journals: &Journals, from: PeerId, app: &AppId, id: u64) {
    let silent_ms = journals.contact_ms(app).map(|contact_ms| env.cx.now().ms - contact_ms);
    journals::send_about(env, from, app, Body::Polled { id, silent_ms });
}

/// Drops the tasks of a closed framework once they have ended, and a reader has had time to see that.
fn empty_if_closed(env: &mut Env, journals: &mut Journals, app: &AppId) {
    let Some(table) = env.state.table(app).filter(|table| !table.is_open()) else { return };
    let is_quiet = env.majority_now().wall.abs_diff(table.header().time) > LAST_EVENTS_MS;
    if is_quiet && (table.task_count() > 0 || !table.header().calls.is_empty()) && !table.has_unfinished() {
        journals.append(env, app, [Op::Clear]);
        journals.request_checkpoint(env, app);
    }
}
