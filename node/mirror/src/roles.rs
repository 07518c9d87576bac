//! Which value the copy should swap into the register: creation, promotion, hand-over, removal and admission.
//!
//! A copy acts as the primary only after a swap of its own, which raises the epoch. That also holds after a restart
//! and after a hand-over, when the register already names it.

use std::collections::{BTreeMap, BTreeSet};

use rialto_data::base::ids::PeerId;
use rialto_data::model::copies::Intent;
use rialto_data::model::register::Register;

use crate::store::{Disk, Error};
use crate::{Failure, InjectedBug, Mirror};

/// The epoch in which the volume is formatted. No task has used a volume whose register is still in it.
pub(crate) const FORMAT_EPOCH: u64 = 1;
/// How far the version jumps after a rollback, so that it exceeds the lost versions that an absent copy may know.
const ROLLBACK_GAP: u64 = 1 << 20;

const ROLLED_BACK: &str = "the lock group was replaced, and not all copies answer; start their machines, or run \
                           `rialto volume promote --accept-data-loss`";
const NO_DATA: &str = "this copy has no data; promote another one, or restore a backup";
const INCONSISTENT: &str = "this copy is inconsistent, because its resync was interrupted; promote another one, or restore \
                            a backup";
const OUT_OF_SYNC: &str = "this copy is not in sync; start the machine of one that is, or run `rialto volume promote \
                           --accept-data-loss`";
const HAS_FAULT: &str = "this copy's disk is full or has failed; free space, or promote another copy";
const PRIMARY_ANSWERS: &str = "the primary still answers";
const NO_SUCCESSOR: &str = "the copy that should take over is not in sync or does not answer";

pub(crate) struct Primary {
    pub epoch: u64,
    /// The other copies that the register names or may name, each with the time at which it last answered.
    pub required: BTreeMap<PeerId, u64>,
    pub failed_growth: Option<(u64, Error)>,
}

pub(crate) enum Plan {
    Stay,
    /// The copy should swap, but must not. The text is for users.
    Wait(&'static str),
    Swap(Register),
}

impl<D: Disk> Mirror<D> {
    pub(crate) fn become_primary(&mut self, register: &Register) {
        // A resync can begin while the swap is under way.
        if self.has_failed() || self.saved.is_inconsistent {
            return;
        }
        self.stop_following();
        self.saved.is_whole |= register.epoch > FORMAT_EPOCH && self.has_bug(InjectedBug::PromoteEmpty);
        self.primary = Some(Primary { epoch: register.epoch, required: BTreeMap::new(), failed_growth: None });
        self.require(register);
        self.begin_flush();
    }

    pub(crate) fn step_down(&mut self) {
        if self.primary.take().is_some() {
            self.end_streams();
            self.checkpoints.cancel_rounds();
            self.fence(Failure::NotServing);
        }
    }

    /// Makes flushes wait for the in-sync copies of `register` too.
    pub(crate) fn require(&mut self, register: &Register) {
        let Some(primary) = &mut self.primary else { return };
        for peer in register.in_sync.iter().filter(|peer| **peer != self.me) {
            primary.required.entry(*peer).or_insert(self.now);
        }
    }

    pub(crate) fn require_only(&mut self, register: &Register) {
        self.require(register);
        if let Some(primary) = &mut self.primary {
            primary.required.retain(|peer, _| register.in_sync.contains(peer));
        }
    }

    pub(crate) fn is_required(&self, peer: PeerId) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.required.contains_key(&peer))
    }

    /// A copy counts as answering only while its stream has passed a flush.
    pub(crate) fn note_answers(&mut self) {
        for (peer, answered_at) in self.primary.iter_mut().flat_map(|primary| &mut primary.required) {
            let link = self.links.open.get(peer);
            if let Some(link) = link.filter(|link| link.stream.as_ref().is_some_and(|stream| stream.flushed > 0)) {
                *answered_at = link.heard_at.max(*answered_at);
            }
        }
    }

    pub(crate) fn is_handing_over(&self) -> bool {
        self.register.proposed().is_some_and(|next| next.primary != self.me)
            || self.saved.register.as_ref().is_some_and(|known| self.successor(known).is_some())
    }

    pub(crate) fn plan(&self) -> Plan {
        // The last flush of a stopping primary may need the removal of a copy that has stopped first.
        let is_unmounting = self.order.intent == Intent::Stop && self.primary.is_some() && self.front.is_attached();
        let Some(group) = self.register.group().filter(|_| !self.is_leaving() || is_unmounting) else {
            return Plan::Stay;
        };
        let Some(known) = &self.saved.register else {
            let is_creator = self.order.intent == Intent::Create && self.trouble.is_none();
            return if is_creator { Plan::Swap(Register::first(self.me, group)) } else { Plan::Stay };
        };
        if !self.may_be_rolled_back() {
            return match &self.primary {
                Some(primary) => self.plan_as_primary(primary, known),
                None => self.plan_takeover(known),
            };
        }
        // Every copy stores a value before it acts on it. The newest value among them thus replaces the register's.
        let rumours = self.links.open.values().filter_map(|link| link.status.as_ref()?.register.as_ref());
        let newest =
            rumours.chain(self.register.stored()).chain([known]).max_by_key(|value| value.version).unwrap_or(known);
        let (plan, mut witnesses): (Plan, BTreeSet<PeerId>) = match &self.primary {
            Some(primary) if (newest.primary, newest.epoch) != (self.me, primary.epoch) => {
                return Plan::Wait(ROLLED_BACK);
            }
            // Only these copies could have superseded a live primary.
            Some(primary) => {
                let epoch = if self.saved.is_whole { self.next_epoch(newest) } else { FORMAT_EPOCH };
                let next = next_value(newest, epoch, self.me, known.in_sync.clone());
                (Plan::Swap(next), primary.required.keys().copied().collect())
            }
            None => (self.plan_takeover(newest), self.order.others.keys().chain(&newest.in_sync).copied().collect()),
        };
        let Plan::Swap(mut next) = plan else { return plan };
        // A copy that has seen the new group no longer acts on the old one's answers.
        witnesses
            .retain(|peer| *peer != self.me && self.reachable(*peer).is_none_or(|status| status.group != Some(group)));
        let bug = if self.primary.is_some() { InjectedBug::RewriteAlone } else { InjectedBug::PromoteAfterRollback };
        if !witnesses.is_empty() && !self.accepts_loss(newest) && !self.has_bug(bug) {
            return Plan::Wait(ROLLED_BACK);
        }
        (next.group, next.version) = (group, next.version + ROLLBACK_GAP);
        Plan::Swap(next)
    }

    fn plan_as_primary(&self, primary: &Primary, known: &Register) -> Plan {
        if let Some(to) = self.successor(known) {
            let has_everything = self.stream(to).is_some_and(|stream| stream.flushed == self.flushes.last);
            if has_everything && !self.front.is_attached() && !self.is_winding_down() {
                return Plan::Swap(self.hand_over(known, to));
            }
        }
        let mut in_sync = known.in_sync.clone();
        for (peer, stream) in self.streams() {
            let has_joined = stream.joined.is_some_and(|first| stream.flushed >= first);
            if has_joined || stream.is_current() && self.has_bug(InjectedBug::AdmitEarly) {
                in_sync.insert(peer);
            }
        }
        in_sync.retain(|peer| *peer == self.me || self.order.others.contains_key(peer) && !self.is_unfit(*peer));
        // Below `min_copies` the flushes wait anyway, and a silent copy that stays in the set can still take over.
        for (peer, answered_at) in &primary.required {
            if self.now - answered_at >= self.silence_ms(*peer) && in_sync.len() > self.order.min_copies.into() {
                in_sync.remove(peer);
            }
        }
        if in_sync != known.in_sync {
            Plan::Swap(next_value(known, known.epoch, self.me, in_sync))
        } else if self.ordered_successor(known).is_some() && self.successor(known).is_none() {
            Plan::Wait(NO_SUCCESSOR)
        } else {
            Plan::Stay
        }
    }

    /// The plan of a copy that does not act as the primary.
    fn plan_takeover(&self, known: &Register) -> Plan {
        let is_named = known.primary == self.me;
        let is_unused = known.epoch == FORMAT_EPOCH || self.has_bug(InjectedBug::FormatAgain);
        let claim = |epoch, in_sync| Plan::Swap(next_value(known, epoch, self.me, in_sync));
        if !self.saved.is_whole && is_unused {
            let is_abandoned = self.reachable(known.primary).is_none_or(|status| status.has_fault)
                && self.order_age() >= self.silence_ms(known.primary);
            let is_creator = is_named || self.order.intent == Intent::Create && is_abandoned;
            return if is_creator && self.trouble.is_none() {
                claim(FORMAT_EPOCH, [self.me].into())
            } else {
                Plan::Stay
            };
        }
        let has_data = self.saved.has_data() || self.has_bug(InjectedBug::PromoteEmpty);
        let lack = if self.saved.is_inconsistent { INCONSISTENT } else { NO_DATA };
        if is_named {
            return match self.successor(known) {
                Some(to) if !has_data || self.trouble.is_some() => Plan::Swap(self.hand_over(known, to)),
                _ if !has_data => Plan::Wait(lack),
                _ if self.has_failed() => Plan::Wait(HAS_FAULT),
                // The links may not be open yet, so the other copies get their time to answer.
                _ => claim(self.next_epoch(known), known.in_sync.clone()),
            };
        }
        let Intent::Promote { epoch, patience_ms, accept_data_loss } = self.order.intent else { return Plan::Stay };
        let is_in_sync = known.in_sync.contains(&self.me);
        if known.epoch > epoch {
            Plan::Stay
        } else if !has_data {
            Plan::Wait(lack)
        } else if self.trouble.is_some() {
            Plan::Wait(HAS_FAULT)
        } else if !is_in_sync && !accept_data_loss && !self.has_bug(InjectedBug::PromoteOutOfSync) {
            Plan::Wait(OUT_OF_SYNC)
        } else if self.reachable(known.primary).is_some_and(|status| status.is_primary)
            && self.order_age() < patience_ms
        {
            Plan::Wait(PRIMARY_ANSWERS)
        } else {
            let staying = known.in_sync.iter().copied().filter(|peer| is_in_sync && self.is_fit(*peer));
            claim(self.next_epoch(known), staying.chain([self.me]).collect())
        }
    }

    /// After a rollback, the brain may know a higher epoch from the record of an absent copy.
    fn next_epoch(&self, known: &Register) -> u64 {
        let ordered = match self.order.intent {
            Intent::Promote { epoch, .. } if self.may_be_rolled_back() => epoch,
            _ => 0,
        };
        known.epoch.max(ordered).saturating_add(1)
    }

    fn accepts_loss(&self, known: &Register) -> bool {
        matches!(self.order.intent, Intent::Promote { epoch, accept_data_loss: true, .. } if known.epoch <= epoch)
    }

    fn ordered_successor(&self, known: &Register) -> Option<PeerId> {
        match self.order.intent {
            Intent::HandOver { epoch, to } if epoch == known.epoch && to != self.me => Some(to),
            _ => None,
        }
    }

    /// The in-sync copy that should take this one's role, by order or because this one cannot serve.
    fn successor(&self, known: &Register) -> Option<PeerId> {
        let is_ready = |peer: &PeerId| {
            let is_current = self.primary.is_none() || self.stream(*peer).is_some_and(|stream| stream.flushed > 0);
            known.in_sync.contains(peer) && self.is_fit(*peer) && is_current
        };
        let must_leave = !self.saved.has_data() || self.trouble.is_some() && !self.has_bug(InjectedBug::StayWhenFull);
        let volunteers = known.in_sync.iter().copied().filter(|_| must_leave);
        self.ordered_successor(known).into_iter().chain(volunteers).find(is_ready)
    }

    fn hand_over(&self, known: &Register, to: PeerId) -> Register {
        let mut in_sync = known.in_sync.clone();
        if !self.saved.has_data() || self.trouble.is_some() {
            in_sync.remove(&self.me);
        }
        next_value(known, self.next_epoch(known), to, in_sync)
    }

    /// Whether another copy answers and could serve.
    fn is_fit(&self, peer: PeerId) -> bool {
        self.reachable(peer).is_some_and(|status| status.is_whole && status.can_follow)
    }

    /// Whether another copy says that it has failed or lost its data.
    fn is_unfit(&self, peer: PeerId) -> bool {
        let is_current = self.stream(peer).is_some_and(|stream| stream.is_current());
        self.reachable(peer).is_some_and(|status| status.has_fault || !status.is_whole && !is_current)
    }
}

/// The value that follows `known`.
fn next_value(known: &Register, epoch: u64, primary: PeerId, in_sync: BTreeSet<PeerId>) -> Register {
    let mut next = known.clone();
    (next.epoch, next.version, next.primary, next.in_sync) = (epoch, known.version.saturating_add(1), primary, in_sync);
    next
}
