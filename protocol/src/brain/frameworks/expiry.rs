//! Closes a framework that has been silent for its failover timeout, and empties the table of a closed one.
//!
//! The failure detector takes seconds to notice a partition, and the timeout may be shorter. A leader therefore also
//! polls some live peers, and closes the framework only if all of them respond that they have not heard from it.

use std::collections::BTreeSet;

use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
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
}

impl Expiry {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { since_ms: now_ms, poll: None }
    }
}

impl Brain {
    fn is_expired(&self, app: &AppId) -> bool {
        let both = self.frameworks.leaders.get(app).zip(self.state.table(app).filter(|table| table.is_open()));
        both.is_some_and(|(leader, table)| {
            let since_ms = leader.expiry.since_ms.max(self.frameworks.contacts.get(app).copied().unwrap_or(0));
            // An open stream reports a contact only about once a second.
            since_ms + table.session().failover_ms + super::REVIEW_MS <= self.cx.now().ms
        })
    }

    pub(super) fn review_expiry(&mut self, app: &AppId) {
        self.empty_if_closed(app);
        let (me, now, is_reckless) = (self.cx.me(), self.cx.now().ms, self.cx.has(InjectedBug::ExpireWhenCutOff));
        let (is_cut_off, is_expired) = (!self.sees_majority() && !is_reckless, self.is_expired(app));
        let Some(expiry) = self.frameworks.leaders.get_mut(app).map(|leader| &mut leader.expiry) else { return };
        expiry.poll = None;
        if is_cut_off {
            expiry.since_ms = now;
        }
        if is_cut_off || !is_expired {
            return;
        }
        let mut peers: Vec<PeerId> = self.cluster.members().live().filter(|peer| *peer != me).collect();
        while peers.len() > POLLED_MAX {
            peers.swap_remove((self.cx.draw() % peers.len() as u64) as usize);
        }
        if peers.is_empty() || is_reckless {
            return self.expire(app);
        }
        let id = self.cx.draw();
        expiry.poll = Some((id, peers.iter().copied().collect()));
        peers.into_iter().for_each(|peer| self.send_about(peer, app, Body::Poll { id }));
    }

    pub(super) fn answer_poll(&mut self, from: PeerId, app: &AppId, id: u64) {
        let silent_ms = self.frameworks.contacts.get(app).map(|contact_ms| self.cx.now().ms - contact_ms);
        self.send_about(from, app, Body::Polled { id, silent_ms });
    }

    pub(super) fn handle_polled(&mut self, from: PeerId, app: &AppId, id: u64, silent_ms: Option<u64>) {
        let now = self.cx.now().ms;
        let Some(expiry) = self.frameworks.leaders.get_mut(app).map(|leader| &mut leader.expiry) else { return };
        let Some((_, awaited)) = expiry.poll.as_mut().filter(|(open, _)| *open == id) else { return };
        awaited.remove(&from);
        let is_complete = awaited.is_empty();
        expiry.since_ms = expiry.since_ms.max(silent_ms.map_or(0, |silent_ms| now.saturating_sub(silent_ms)));
        if is_complete && self.is_expired(app) && self.sees_majority() {
            self.expire(app);
        }
    }

    fn expire(&mut self, app: &AppId) {
        let Some(table) = self.state.table(app) else { return };
        let (close, seconds) = (table.close(self.majority_now().wall), table.session().failover_ms / 1_000);
        self.append(app, [close]);
        self.note_framework(app, format!("closed after {seconds} s without contact"));
        self.request_sweep(app);
    }

    /// Drops the tasks of a closed framework once they have ended, and a reader has had time to see that.
    fn empty_if_closed(&mut self, app: &AppId) {
        let Some(table) = self.state.table(app).filter(|table| !table.is_open()) else { return };
        let is_quiet = self.majority_now().wall.abs_diff(table.header().time) > LAST_EVENTS_MS;
        if is_quiet && (table.task_count() > 0 || !table.header().calls.is_empty()) && !table.has_unfinished() {
            self.append(app, [Op::Clear]);
            self.request_checkpoint(app);
        }
    }
}
