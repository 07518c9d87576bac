//! The copy's access to the register: one operation at a time, and what the copy learns from each value.

use rialto_data::base::time::wait_ms;
use rialto_data::model::copies::Intent;
use rialto_data::model::register::{Operation, Register, RegisterReply};

use crate::message::Status;
use crate::roles::{FORMAT_EPOCH, Plan};
use crate::store::{self, Disk};
use crate::{InjectedBug, Mirror, Output};

/// How often an unanswered operation is repeated, and how often a waiting copy reads.
const REPEAT_MS: u64 = 1_000;
/// How often a primary with other copies reads, to notice a new lock group or its own successor. A copy that follows
/// nobody reads as often, because a hand-over may have named it.
const POLL_MS: u64 = 10_000;
/// A swap follows only an answer this recent. A swap cannot be withdrawn, so none should begin without a quorum.
const FRESH_MS: u64 = 500;
/// The lock group counts as unavailable after this long.
const UNAVAILABLE_MS: u64 = 3_000;
/// How long the last copy tries to delete the register.
const DELETE_MS: u64 = 10_000;

#[derive(Default)]
pub(crate) struct RegisterClient {
    /// The last answer, and when it came.
    last: Option<(RegisterReply, u64)>,
    pending: Option<Pending>,
    /// Whether another copy has seen another lock group.
    is_stale: bool,
    ids: u64,
}

struct Pending {
    operation: Operation,
    /// An answer to any attempt since this one ends the operation.
    first_id: u64,
    since: u64,
    sent_at: u64,
}

impl RegisterClient {
    /// The lock group that answered last.
    pub fn group(&self) -> Option<u64> {
        self.last.as_ref().map(|(reply, _)| reply.group)
    }

    /// The value in the last answer.
    pub fn stored(&self) -> Option<&Register> {
        self.last.as_ref()?.0.register.as_ref()
    }

    /// The value of a swap whose outcome is unknown.
    pub fn proposed(&self) -> Option<&Register> {
        if let Operation::Swap { next, .. } = &self.pending.as_ref()?.operation { next.as_ref() } else { None }
    }

    pub fn is_unavailable(&self, now: u64, round_trip_ms: u64) -> bool {
        self.pending.as_ref().is_some_and(|pending| now - pending.since >= wait_ms(UNAVAILABLE_MS, 24, round_trip_ms))
    }
}

impl<D: Disk> Mirror<D> {
    /// Whether the register may have lost swaps, because no copy has written it since the lock group was replaced.
    pub(crate) fn may_be_rolled_back(&self) -> bool {
        let Some(group) = self.register.group() else { return false };
        self.saved.register.as_ref().is_some_and(|known| known.group != group || self.register.stored().is_none())
    }

    pub(crate) fn must_delete_register(&self) -> bool {
        let is_gone =
            self.register.last.is_some() && self.register.stored().is_none() && self.register.pending.is_none();
        self.order.intent == Intent::Delete { is_last: true }
            && !is_gone
            && self.order_age() < wait_ms(DELETE_MS, 32, self.order.round_trip_ms)
    }

    /// Whether the pending swap would promote this copy although that order has ended. An attempt that is under way can
    /// still succeed. The copy then finds itself named, as after a restart.
    fn is_promotion_withdrawn(&self) -> bool {
        // After a rollback, the name in the known value proves nothing.
        let is_promotion = self.register.proposed().is_some_and(|next| next.primary == self.me)
            && self.saved.register.as_ref().is_some_and(|known| known.primary != self.me || self.may_be_rolled_back());
        is_promotion && self.primary.is_none() && !matches!(self.plan(), Plan::Swap(_))
    }

    pub(crate) fn update_register(&mut self) {
        if self.is_promotion_withdrawn() {
            self.begin_operation(Operation::Read);
        }
        if let Some(pending) = &mut self.register.pending {
            if self.now - pending.sent_at >= wait_ms(REPEAT_MS, 8, self.order.round_trip_ms) {
                pending.sent_at = self.now;
                self.register.ids += 1;
                self.out.push(Output::Register { id: self.register.ids, operation: pending.operation.clone() });
            }
            return;
        }
        let Some(age) = self.register.last.as_ref().map(|(_, at)| self.now - at) else {
            return self.begin_operation(Operation::Read);
        };
        if self.must_delete_register() {
            return self.begin_operation(Operation::Swap { expected: self.register.stored().cloned(), next: None });
        }
        let read_after = match self.plan() {
            Plan::Swap(next) if age < FRESH_MS => return self.propose(next),
            Plan::Swap(_) => 0,
            Plan::Wait(_) => REPEAT_MS,
            Plan::Stay if self.register.is_stale => REPEAT_MS,
            Plan::Stay if self.primary.is_some() && !self.order.others.is_empty() => POLL_MS,
            Plan::Stay if self.primary.is_none() && self.following.is_none() => POLL_MS,
            Plan::Stay => return,
        };
        if age >= read_after {
            self.begin_operation(Operation::Read);
        }
    }

    fn propose(&mut self, next: Register) {
        #[cfg(debug_assertions)]
        self.assert_proposal(&next);

        let expected = if self.may_be_rolled_back() { self.register.stored() } else { self.saved.register.as_ref() };
        let expected = expected.cloned();
        // Either value may be in force from now on, so flushes wait for the copies of both.
        if self.has_bug(InjectedBug::RemoveEarly) {
            self.require_only(&next);
        } else if !self.has_bug(InjectedBug::ForgetAdmission) {
            self.require(&next);
        }
        self.begin_operation(Operation::Swap { expected, next: Some(next) });
    }

    fn begin_operation(&mut self, operation: Operation) {
        self.register.ids += 1;
        self.register.is_stale = false;
        let id = self.register.ids;
        self.out.push(Output::Register { id, operation: operation.clone() });
        self.register.pending = Some(Pending { operation, first_id: id, since: self.now, sent_at: self.now });
    }

    /// Any answer settles a swap. Its other attempts can no longer succeed, as the value or the group has changed.
    pub(crate) fn on_register_reply(&mut self, id: u64, reply: RegisterReply) -> store::Result<()> {
        if self.register.pending.as_ref().is_none_or(|pending| id < pending.first_id) {
            return Ok(());
        }
        let value = reply.register.clone();
        self.register.last = Some((reply, self.now));
        let result = value.map_or(Ok(()), |value| self.learn(value));
        let proposed = self.register.proposed().cloned();
        self.register.pending = None;
        result?;
        // A swap whose answer was lost can survive into the next lock group, whose values the copy does not learn.
        let (epoch, stored) = (self.primary.as_ref().map(|primary| primary.epoch), self.register.stored());
        if stored.zip(epoch).is_some_and(|(stored, epoch)| stored.primary == self.me && stored.epoch > epoch) {
            self.step_down();
        }
        if let Some(known) = self.saved.register.clone().filter(|_| !self.may_be_rolled_back()) {
            if self.primary.is_some() {
                self.require_only(&known);
            } else if known.primary == self.me
                && proposed.as_ref() == Some(&known)
                && self.register.stored() == Some(&known)
            {
                self.become_primary(&known);
            }
        }
        Ok(())
    }

    /// Learns from another copy's status, which is faster than the lock group and works without it.
    pub(crate) fn on_rumour(&mut self, status: Status) -> store::Result<()> {
        let group = self.register.group();
        self.register.is_stale |= status.group.is_some() && status.group != group;
        let is_deaf = self.has_bug(InjectedBug::FollowOldEpoch) && self.primary.is_some();
        status.register.filter(|_| !is_deaf).map_or(Ok(()), |value| self.learn(value))
    }

    /// Stores a value that the register has had, if it is newer than the known one, and gives up a role that it ends.
    fn learn(&mut self, value: Register) -> store::Result<()> {
        let is_newer = match &self.saved.register {
            None => true,
            Some(known) if known.group == value.group => value.version > known.version,
            Some(_) => Some(value.group) == self.register.group(),
        };
        if !is_newer {
            return Ok(());
        }
        let is_own = value.primary == self.me && self.register.proposed() == Some(&value);
        if let Some(primary) = &mut self.primary {
            if is_own {
                primary.epoch = value.epoch;
            } else if (value.primary, value.epoch) != (self.me, primary.epoch) {
                self.step_down();
            }
        }
        if self.following.as_ref().is_some_and(|following| following.primary != value.primary) {
            self.stop_following();
        }
        // Another copy has taken the creation over, so this one's file system will never be used.
        let was_formatting = self.saved.register.as_ref().is_some_and(|known| known.epoch == FORMAT_EPOCH);
        if was_formatting && value.primary != self.me {
            self.saved.is_whole = false;
            self.saved.is_inconsistent = false;
        }
        self.saved.register = Some(value);
        self.save()
    }
}
