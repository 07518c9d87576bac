//! Which value the copy should swap into the register: creation, promotion, hand-over, removal and admission.
//!
//! The *register* is a key in the lock group. It names the primary, its *epoch*, and the *in-sync set*: the copies that
//! have every flushed write. A flush waits for every copy in that set, so any of them can take over without a loss. The
//! price is that one copy that does not answer blocks all flushes, until a swap removes it from the set.
//!
//! A copy leaves the in-sync set in these ways:
//!
//! - The primary removes a copy that no longer belongs to the volume, or that reports a disk fault or the loss of its
//!   data (`remove_unusable`).
//! - The primary removes a copy that has been silent for too long, unless fewer than `min_copies` would remain
//!   (`remove_silent`).
//! - A primary that has a disk fault or no data removes itself when it hands its role over (`hand_over`).
//! - A copy that promotes itself keeps only the copies that answer and could serve. If it was not in sync itself, it
//!   keeps none (`plan_promotion`). A copy that begins to format the volume keeps none either (`plan_format`).
//!
//! A copy returns to the set after a resync, once it has answered a flush that waited for it (`admit_joined`).
//!
//! A copy acts as the primary only after a swap of its own, which raises the epoch. That also holds after a restart
//! and after a hand-over, when the register already names it.
//!
//! A condition with `has_bug` is always false in a real copy. It lets the simulator break the rule next to it.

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

/// The state of a copy while it acts as the primary.
pub(crate) struct Primary {
    pub epoch: u64,
    /// The other copies that the register names or may name, each with the time at which it last answered. Every flush
    /// waits for them.
    pub required: BTreeMap<PeerId, u64>,
    pub failed_growth: Option<(u64, Error)>,
}

/// What the copy should do with the register.
pub(crate) enum Plan {
    /// The copy has no reason to change the register.
    Stay,
    /// The copy should swap, but must not. The text is for users.
    Wait(&'static str),
    /// The copy should replace the register's value with this one.
    Swap(Register),
}

impl<D: Disk> Mirror<D> {
    /// Takes the primary's role, after this copy's own swap has stored `register`.
    pub(crate) fn become_primary(&mut self, register: &Register) {
        // A resync can begin while the swap is under way.
        if self.has_failed() || self.saved.is_inconsistent {
            return;
        }

        self.stop_following();
        if register.epoch > FORMAT_EPOCH && self.has_bug(InjectedBug::PromoteEmpty) {
            self.saved.is_whole = true;
        }

        self.primary = Some(Primary { epoch: register.epoch, required: BTreeMap::new(), failed_growth: None });
        self.require(register);
        self.begin_flush();
    }

    /// Gives up the primary's role, if this copy has it.
    pub(crate) fn step_down(&mut self) {
        if self.primary.take().is_some() {
            self.end_streams();
            self.checkpoints.cancel_rounds();
            self.fence(Failure::NotServing);
        }
    }

    /// Makes flushes wait for the in-sync copies of `register` too. A new copy's time to answer starts now.
    pub(crate) fn require(&mut self, register: &Register) {
        let Some(primary) = &mut self.primary else { return };
        for peer in register.in_sync.iter().filter(|peer| **peer != self.me) {
            primary.required.entry(*peer).or_insert(self.now);
        }
    }

    /// Makes the in-sync copies of `register` the only required ones. That is safe only when no swap is pending,
    /// because a swap without an answer leaves either value in force.
    pub(crate) fn require_only(&mut self, register: &Register) {
        self.require(register);
        if let Some(primary) = &mut self.primary {
            primary.required.retain(|peer, _| register.in_sync.contains(peer));
        }
    }

    pub(crate) fn is_required(&self, peer: PeerId) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.required.contains_key(&peer))
    }

    /// Records when each required copy last answered, which `remove_silent` reads.
    ///
    /// A copy counts as answering only while its stream has passed a flush. One that sends heartbeats but is still in
    /// its resync holds up flushes just as an absent one does.
    pub(crate) fn note_answers(&mut self) {
        let Some(primary) = &mut self.primary else { return };
        for (peer, answered_at) in &mut primary.required {
            if let Some(link) = self.links.open.get(peer)
                && let Some(stream) = &link.stream
                && stream.flushed > 0
            {
                *answered_at = link.heard_at.max(*answered_at);
            }
        }
    }

    /// Whether a pending swap names another primary, or a successor is ready for this copy's role.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.register.proposed().is_some_and(|next| next.primary != self.me)
            || self.saved.register.as_ref().is_some_and(|known| self.successor(known).is_some())
    }

    /// Decides what to do with the register. It changes nothing: `update_register` carries the plan out.
    pub(crate) fn plan(&self) -> Plan {
        // The lock group has not answered the first read yet.
        let Some(group) = self.register.group() else { return Plan::Stay };

        // The last flush of a stopping primary may need the removal of a copy that has stopped first.
        let is_unmounting = self.order.intent == Intent::Stop && self.primary.is_some() && self.front.is_attached();
        if self.is_leaving() && !is_unmounting {
            return Plan::Stay;
        }

        let Some(known) = &self.saved.register else {
            let is_creator = self.order.intent == Intent::Create && self.trouble.is_none();
            return if is_creator { Plan::Swap(Register::first(self.me, group)) } else { Plan::Stay };
        };

        if self.may_be_rolled_back() {
            return self.plan_after_rollback(known, group);
        }
        match &self.primary {
            Some(primary) => self.plan_as_primary(primary, known),
            None => self.plan_takeover(known),
        }
    }

    /// The plan of the acting primary: hand the role over, or else bring the in-sync set up to date.
    fn plan_as_primary(&self, primary: &Primary, known: &Register) -> Plan {
        // The role moves only when the volume is unmounted and the successor has answered the last flush.
        if let Some(successor) = self.successor(known) {
            let has_everything = self.stream(successor).is_some_and(|stream| stream.flushed == self.flushes.last);
            if has_everything && !self.front.is_attached() && !self.is_winding_down() {
                return Plan::Swap(self.hand_over(known, successor));
            }
        }

        // Silent copies come last, because their removal depends on how many copies remain.
        let mut in_sync = known.in_sync.clone();
        self.admit_joined(&mut in_sync);
        self.remove_unusable(&mut in_sync);
        self.remove_silent(primary, &mut in_sync);

        if in_sync != known.in_sync {
            Plan::Swap(next_value(known, known.epoch, self.me, in_sync))
        } else if self.ordered_successor(known).is_some() && self.successor(known).is_none() {
            Plan::Wait(NO_SUCCESSOR)
        } else {
            Plan::Stay
        }
    }

    /// Adds the copies that have finished their resync and answered a flush that waited for them.
    ///
    /// The end of the resync is not enough. Until flushes wait for a copy, they can complete with writes that it lacks.
    fn admit_joined(&self, in_sync: &mut BTreeSet<PeerId>) {
        for (peer, stream) in self.streams() {
            let has_joined = stream.joined.is_some_and(|first_awaited| stream.flushed >= first_awaited);
            if has_joined || (stream.is_current() && self.has_bug(InjectedBug::AdmitEarly)) {
                in_sync.insert(peer);
            }
        }
    }

    /// Removes the copies that are known to be of no use. They go at once, even if fewer than `min_copies` remain,
    /// because they can neither answer a flush nor take over.
    fn remove_unusable(&self, in_sync: &mut BTreeSet<PeerId>) {
        in_sync.retain(|peer| {
            // A primary that cannot serve leaves through `hand_over` instead.
            if *peer == self.me {
                return true;
            }

            // The brain's order lists the volume's other copies.
            let belongs_to_volume = self.order.others.contains_key(peer);
            belongs_to_volume && !self.reports_fault_or_loss(*peer)
        });
    }

    /// Removes the copies that have not answered for `silence_ms`, so that flushes can complete without them.
    /// `note_answers` says what counts as an answer.
    fn remove_silent(&self, primary: &Primary, in_sync: &mut BTreeSet<PeerId>) {
        let min_copies: usize = self.order.min_copies.into();
        for (peer, answered_at) in &primary.required {
            let is_silent = self.now - answered_at >= self.silence_ms(*peer);

            // Below `min_copies` the flushes wait anyway, and a silent copy that stays in the set can still take over.
            let enough_would_remain = in_sync.len() > min_copies;
            if is_silent && enough_would_remain {
                in_sync.remove(peer);
            }
        }
    }

    /// The plan of a copy that does not act as the primary.
    fn plan_takeover(&self, known: &Register) -> Plan {
        // A copy without data may format only a volume that no task has used.
        let is_unused = known.epoch == FORMAT_EPOCH || self.has_bug(InjectedBug::FormatAgain);
        if !self.saved.is_whole && is_unused {
            self.plan_format(known)
        } else if known.primary == self.me {
            self.plan_as_named(known)
        } else {
            self.plan_promotion(known)
        }
    }

    /// The plan of an empty copy of an unused volume. It formats the volume if the register names it, or if it is
    /// ordered to create the volume and the named copy has abandoned that work.
    fn plan_format(&self, known: &Register) -> Plan {
        let is_named = known.primary == self.me;
        let named_is_absent_or_faulty = self.reachable(known.primary).is_none_or(|status| status.has_fault);
        let is_abandoned = named_is_absent_or_faulty && self.order_age() >= self.silence_ms(known.primary);
        let is_creator = is_named || (self.order.intent == Intent::Create && is_abandoned);

        if is_creator && self.trouble.is_none() {
            Plan::Swap(next_value(known, FORMAT_EPOCH, self.me, BTreeSet::from([self.me])))
        } else {
            Plan::Stay
        }
    }

    /// The plan of a copy that the register names as the primary, but that does not act as one, as after a restart or a
    /// hand-over.
    fn plan_as_named(&self, known: &Register) -> Plan {
        let missing_data = self.missing_data();
        let cannot_serve = missing_data.is_some() || self.trouble.is_some();
        if cannot_serve && let Some(successor) = self.successor(known) {
            return Plan::Swap(self.hand_over(known, successor));
        }

        if let Some(reason) = missing_data {
            return Plan::Wait(reason);
        }
        if self.has_failed() {
            return Plan::Wait(HAS_FAULT);
        }

        // The set stays as it is. The links may not be open yet, so the other copies get their time to answer.
        Plan::Swap(next_value(known, self.next_epoch(known), self.me, known.in_sync.clone()))
    }

    /// The plan of a secondary. It replaces the primary only on the brain's order.
    fn plan_promotion(&self, known: &Register) -> Plan {
        let Intent::Promote { epoch, patience_ms, accept_data_loss } = self.order.intent else { return Plan::Stay };

        // The order was meant to replace the primary of an earlier epoch.
        if known.epoch > epoch {
            return Plan::Stay;
        }

        // These two hold whatever loss the user accepts.
        if let Some(reason) = self.missing_data() {
            return Plan::Wait(reason);
        }
        if self.trouble.is_some() {
            return Plan::Wait(HAS_FAULT);
        }

        // A copy outside the set may lack flushed writes.
        let is_in_sync = known.in_sync.contains(&self.me);
        if !is_in_sync && !accept_data_loss && !self.has_bug(InjectedBug::PromoteOutOfSync) {
            return Plan::Wait(OUT_OF_SYNC);
        }

        // Perhaps only the primary's daemon has stopped, and its copy still serves.
        let primary_answers = self.reachable(known.primary).is_some_and(|status| status.is_primary);
        if primary_answers && self.order_age() < patience_ms {
            return Plan::Wait(PRIMARY_ANSWERS);
        }

        // Copies that are absent or cannot serve leave the set, whatever `min_copies` says. After a forced promotion
        // all others leave, because they may hold writes that the new primary never had.
        let mut in_sync = BTreeSet::from([self.me]);
        if is_in_sync {
            in_sync.extend(known.in_sync.iter().copied().filter(|peer| self.is_fit(*peer)));
        }
        Plan::Swap(next_value(known, self.next_epoch(known), self.me, in_sync))
    }

    /// The plan after `force-new-group` has replaced the lock group with `group`, whose register may have lost swaps.
    ///
    /// The register alone no longer proves that no other copy has become the primary. The swap therefore waits for the
    /// *witnesses*, the copies that could know of a newer value.
    fn plan_after_rollback(&self, known: &Register, group: u64) -> Plan {
        let newest = self.newest_value(known);

        let (mut next, mut witnesses) = match &self.primary {
            Some(primary) => {
                let is_superseded = newest.primary != self.me || newest.epoch != primary.epoch;
                if is_superseded {
                    return Plan::Wait(ROLLED_BACK);
                }
                let epoch = if self.saved.is_whole { self.next_epoch(newest) } else { FORMAT_EPOCH };

                // Only these copies could have superseded a live primary.
                let witnesses: BTreeSet<PeerId> = primary.required.keys().copied().collect();
                (next_value(newest, epoch, self.me, known.in_sync.clone()), witnesses)
            }
            None => {
                let plan = self.plan_takeover(newest);
                let Plan::Swap(next) = plan else { return plan };

                let witnesses: BTreeSet<PeerId> = self.order.others.keys().chain(&newest.in_sync).copied().collect();
                (next, witnesses)
            }
        };

        // A copy that has seen the new group no longer acts on the old one's answers, so the wait for it is over.
        let has_seen_group = |peer: PeerId| self.reachable(peer).is_some_and(|status| status.group == Some(group));
        witnesses.retain(|peer| *peer != self.me && !has_seen_group(*peer));

        let bug = if self.primary.is_some() { InjectedBug::RewriteAlone } else { InjectedBug::PromoteAfterRollback };
        if !witnesses.is_empty() && !self.accepts_loss(newest) && !self.has_bug(bug) {
            return Plan::Wait(ROLLED_BACK);
        }

        next.group = group;
        next.version += ROLLBACK_GAP;
        Plan::Swap(next)
    }

    /// The newest value that this copy, a linked copy or the lock group has stored.
    ///
    /// Every copy stores a value before it acts on it. After a rollback, the newest value among them thus replaces the
    /// register's.
    fn newest_value<'a>(&'a self, known: &'a Register) -> &'a Register {
        let rumours = self.links.open.values().filter_map(|link| link.status.as_ref()?.register.as_ref());
        let values = rumours.chain(self.register.stored()).chain([known]);
        values.max_by_key(|value| value.version).unwrap_or(known)
    }

    /// The epoch of the primary that follows the one in `known`.
    fn next_epoch(&self, known: &Register) -> u64 {
        // After a rollback, the brain may know a higher epoch from the record of an absent copy.
        let ordered_epoch = match self.order.intent {
            Intent::Promote { epoch, .. } if self.may_be_rolled_back() => epoch,
            _ => 0,
        };
        known.epoch.max(ordered_epoch).saturating_add(1)
    }

    /// Whether the user has forced this copy's promotion, and no newer primary has outdated that order.
    fn accepts_loss(&self, known: &Register) -> bool {
        matches!(self.order.intent, Intent::Promote { epoch, accept_data_loss: true, .. } if known.epoch <= epoch)
    }

    /// The text for users if this copy holds no state that the volume once had. Such a copy must not be the primary.
    fn missing_data(&self) -> Option<&'static str> {
        if self.saved.has_data() || self.has_bug(InjectedBug::PromoteEmpty) {
            None
        } else if self.saved.is_inconsistent {
            Some(INCONSISTENT)
        } else {
            Some(NO_DATA)
        }
    }

    /// The copy to which the brain has ordered a hand-over in the current epoch.
    fn ordered_successor(&self, known: &Register) -> Option<PeerId> {
        match self.order.intent {
            Intent::HandOver { epoch, to } if epoch == known.epoch && to != self.me => Some(to),
            _ => None,
        }
    }

    /// The in-sync copy that should take this one's role, by order or because this one cannot serve.
    fn successor(&self, known: &Register) -> Option<PeerId> {
        if let Some(ordered) = self.ordered_successor(known)
            && self.can_take_over(known, ordered)
        {
            return Some(ordered);
        }

        let has_fault = self.trouble.is_some() && !self.has_bug(InjectedBug::StayWhenFull);
        let must_leave = !self.saved.has_data() || has_fault;
        if !must_leave {
            return None;
        }

        // A copy that cannot be mounted would have to hand over again.
        let cannot_mount = |peer: &PeerId| self.order.others.get(peer).is_some_and(|member| member.cannot_mount);
        known.in_sync.iter().copied().filter(|peer| self.can_take_over(known, *peer)).min_by_key(cannot_mount)
    }

    /// Whether another copy is ready to become the primary.
    fn can_take_over(&self, known: &Register, peer: PeerId) -> bool {
        // Only an acting primary has streams.
        let is_caught_up = self.primary.is_none() || self.stream(peer).is_some_and(|stream| stream.flushed > 0);
        known.in_sync.contains(&peer) && self.is_fit(peer) && is_caught_up
    }

    /// The value that makes `successor` the primary. This copy stays in sync only if it can still follow.
    fn hand_over(&self, known: &Register, successor: PeerId) -> Register {
        let mut in_sync = known.in_sync.clone();
        if !self.saved.has_data() || self.trouble.is_some() {
            in_sync.remove(&self.me);
        }
        next_value(known, self.next_epoch(known), successor, in_sync)
    }

    /// Whether another copy answers and could serve.
    fn is_fit(&self, peer: PeerId) -> bool {
        self.reachable(peer).is_some_and(|status| status.is_whole && status.can_follow)
    }

    /// Whether another copy says that its disk is full, has stalled or has failed, or that it has lost its data.
    fn reports_fault_or_loss(&self, peer: PeerId) -> bool {
        // A copy that does not answer reports nothing. `remove_silent` deals with it.
        let Some(status) = self.reachable(peer) else { return false };

        // A copy whose resync has ended has the data, even if its last status is from before that.
        let is_resynced = self.stream(peer).is_some_and(|stream| stream.is_current());
        let has_lost_data = !status.is_whole && !is_resynced;
        status.has_fault || has_lost_data
    }
}

/// The value that follows `known`.
fn next_value(known: &Register, epoch: u64, primary: PeerId, in_sync: BTreeSet<PeerId>) -> Register {
    let mut next = known.clone();
    next.epoch = epoch;
    next.version = known.version.saturating_add(1);
    next.primary = primary;
    next.in_sync = in_sync;
    next
}
