//! The leader's duties, and the handling of leader changes.

use super::Replica;
use crate::KeySpace;
use crate::injected_bug::InjectedBug;
use crate::kv::{Op, RequestError};
use crate::lessor::LeaseKey;
use crate::pending::{Forwarded, Origin, Wait};
use crate::unresponsive::Unresponsive;
use crate::voters;
use crate::wire::Request;

/// The maximum number of leases that expire per tick.
const ENDS_MAX: usize = 256;

impl Replica {
    /// Queues a request that needs the leader, or fails it with `NotLeader`.
    pub(super) fn lead(&mut self, origin: Origin, ask: Request) {
        if !self.consensus.is_leader() {
            return self.answer(origin, Err(RequestError::NotLeader));
        }
        let until_ms = self.response_deadline_ms();
        let wait = match ask {
            Request::Write(op) => return self.pending.batch.push((origin, op)),
            Request::Renew(id) => Wait::Renew { origin, lease: (KeySpace::default(), id) },
            Request::RenewIn(space, id) => Wait::Renew { origin, lease: (space, id) },
            Request::Look(id) => Wait::Look { origin, lease: (KeySpace::default(), id) },
            Request::LookIn(space, id) => Wait::Look { origin, lease: (space, id) },
        };
        match wait {
            Wait::Renew { origin, lease } if self.plant == Some(InjectedBug::BlindRenewal) => {
                self.renew(origin, &lease)
            }
            wait => self.pending.fresh.push((wait, until_ms)),
        }
    }

    /// Detects a leader change and reacts to it.
    pub(super) fn follow_leader(&mut self) {
        let leads = self.consensus.is_leader().then(|| self.consensus.term());
        if leads != self.leads {
            if self.leads.is_some() {
                self.stop_leading();
            }
            self.leads = leads;
            if leads.is_some() {
                let now_ms = self.now_ms;
                self.lessor.begin(&self.store, now_ms);
                self.halve_leases();
                self.unresponsive = Unresponsive::default();
            }
        }
        let leader = self.consensus.leader();
        self.gone &= leader == 0;
        if leader != 0 && leader != self.leader {
            self.leader = leader;
            self.resend_to_new_leader(leader);
        }
    }

    /// Handles the loss of leadership. The next leader may or may not commit the entries that this replica proposed.
    fn stop_leading(&mut self) {
        self.lessor.end();
        for proposed in std::mem::take(&mut self.pending.proposed).into_values() {
            for origin in proposed.origins {
                self.answer(origin, Err(RequestError::Unknown));
            }
        }
        let rounds = std::mem::take(&mut self.pending.reads).into_values().flat_map(|reads| reads.waits);
        let waits: Vec<(Wait, u64)> = rounds.chain(std::mem::take(&mut self.pending.fresh)).collect();
        for (wait, until_ms) in waits {
            match wait {
                Wait::Read { .. } => self.pending.fresh.push((wait, until_ms)),
                Wait::Renew { origin, lease: (space, id) } => {
                    self.elsewhere(origin, Request::Renew(id).within(&space), until_ms)
                }
                Wait::Look { origin, lease: (space, id) } => {
                    self.elsewhere(origin, Request::Look(id).within(&space), until_ms)
                }
            }
        }
    }

    /// Keeps a local request for the next leader, or fails a forwarded one.
    fn elsewhere(&mut self, origin: Origin, ask: Request, until_ms: u64) {
        match origin {
            Origin::Here(ticket) => self.pending.leaderless.push_back((ticket, ask, until_ms)),
            origin => self.answer(origin, Err(RequestError::NotLeader)),
        }
    }

    /// Sends pending requests to a new leader. A write that was sent to the previous leader fails with an unknown
    /// outcome.
    fn resend_to_new_leader(&mut self, leader: u64) {
        for (id, forwarded) in std::mem::take(&mut self.pending.forwarded) {
            let Forwarded { ticket, ask, to, until_ms } = forwarded;
            match ask {
                ask if to == leader => {
                    self.pending.forwarded.insert(id, Forwarded { ticket, ask, to, until_ms });
                }
                Request::Write(_) => self.answer(Origin::Here(ticket), Err(RequestError::Unknown)),
                ask => self.pending.leaderless.push_back((ticket, ask, until_ms)),
            }
        }
        self.route_leaderless();
    }

    /// Routes the requests that wait for a leader, if one is known.
    fn route_leaderless(&mut self) {
        if self.consensus.leader() == 0 {
            return;
        }
        for (ticket, ask, until_ms) in std::mem::take(&mut self.pending.leaderless) {
            self.route(ticket, ask, until_ms);
        }
    }

    /// Runs on every tick. On the leader, it revokes expired leases and adjusts the membership.
    pub(super) fn leader_tick(&mut self) {
        self.route_leaderless();
        if self.leads.is_none() {
            return;
        }
        for (space, id) in self.lessor.take_expired(self.now_ms, ENDS_MAX) {
            let revoke = Op::Revoke { id, expired: true }.within(&space);
            self.pending.batch.push((Origin::Lessor((space, id)), revoke));
        }
        self.unresponsive.observe(self.consensus.others(), self.now_ms);
        if self.candidates.is_empty() {
            return;
        }
        self.unresponsive.mark_down(&mut self.candidates);
        // The leader ranks itself oldest. Gossip differs slightly between peers, and two peers that each ranked
        // themselves newest would pass leadership back and forth.
        let me = self.candidates.iter_mut().filter(|one| one.node == self.config.node);
        me.for_each(|one| one.since_ms = 0);
        let group = self.consensus.group();
        let desired = voters::desired(&group.voters, &self.candidates);
        let learners = voters::learners(&desired, &group.learners, &self.candidates);
        self.consensus.change(&desired, &learners);
    }

    /// Fails the requests whose deadline has passed.
    pub(super) fn expire_requests(&mut self) {
        // A replica that was removed from the group fails all requests at once.
        let now_ms = if self.gone { u64::MAX } else { self.now_ms };
        let mut late = Vec::new();
        self.pending.leaderless.retain(|(ticket, _, until_ms)| {
            let waits = *until_ms > now_ms;
            late.extend((!waits).then_some((Origin::Here(*ticket), RequestError::NoLeader)));
            waits
        });
        self.pending.forwarded.retain(|_, forwarded| {
            let waits = forwarded.until_ms > now_ms;
            late.extend((!waits).then_some((Origin::Here(forwarded.ticket), RequestError::Unknown)));
            waits
        });
        self.pending.unapplied.retain(|(ticket, .., until_ms)| {
            let waits = *until_ms > now_ms;
            late.extend((!waits).then_some((Origin::Here(*ticket), RequestError::Unknown)));
            waits
        });
        self.pending.proposed.retain(|_, proposed| {
            let waits = proposed.until_ms > now_ms;
            if !waits {
                late.extend(proposed.origins.iter().map(|origin| (origin.clone(), RequestError::Unknown)));
            }
            waits
        });
        let rounds = self.pending.reads.values_mut().map(|reads| &mut reads.waits);
        for waits in rounds.chain([&mut self.pending.fresh]) {
            waits.retain(|(wait, until_ms)| {
                let waits = *until_ms > now_ms;
                late.extend((!waits).then(|| (wait.origin(), RequestError::NoLeader)));
                waits
            });
        }
        self.pending.reads.retain(|_, reads| !reads.waits.is_empty());
        for (origin, error) in late {
            self.answer(origin, Err(error));
        }
    }

    pub(super) fn start_lease(&mut self, id: &LeaseKey, ttl_seconds: i64) -> bool {
        let now_ms = self.now_ms;
        let renewed = self.lessor.start(id, ttl_seconds, now_ms);
        self.halve_leases();
        renewed
    }

    /// Only for [`InjectedBug::DoubleGrant`].
    fn halve_leases(&mut self) {
        if self.plant == Some(InjectedBug::DoubleGrant) {
            self.lessor.halve(self.now_ms);
        }
    }
}
