//! This machine's own claims: when each may start, and the resources that it holds until its container is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Bidder;
use crate::base::ids::ClaimId;
use crate::base::time::Now;
use crate::model::{Claim, ClaimState, OnLost, Resources, TaskSpec};
use crate::wire::StopReason;
use crate::wire::market::Award;

/// One of this machine's own claims.
#[derive(Clone, Debug)]
pub struct LocalClaim {
    pub claim: Claim,
    /// `None` once the claim has ended.
    pub spec: Option<Arc<TaskSpec>>,
    /// The reason, if a stop was requested.
    pub stopping: Option<StopReason>,
    /// Whether the executor knows of the task.
    pub started: bool,
    /// For a gang member, the deadline for the steward's start signal, in monotonic ms.
    pub hold_until_ms: Option<u64>,
    /// When the task exceeds its maximum run time, in monotonic ms.
    pub due_ms: Option<u64>,
    /// Whether the task must not be repeated, which exempts it from preemption.
    pub once: bool,
}

impl LocalClaim {
    fn new(claim: Claim, spec: Option<Arc<TaskSpec>>) -> Self {
        Self { claim, spec, stopping: None, started: false, hold_until_ms: None, due_ms: None, once: false }
    }

    /// The final state of the claim once it has been stopped.
    pub fn stopped(&self) -> ClaimState {
        match self.stopping {
            Some(StopReason::Duplicate) => ClaimState::Superseded,
            Some(StopReason::Preempted) => ClaimState::Preempted,
            _ => ClaimState::Stopped,
        }
    }

    /// Records the wall-clock start of the task. Its deadline is converted to monotonic time once, because the wall
    /// clock may be changed.
    pub fn runs(&mut self, now: Now, started_at: u64) {
        let deadline_ms = self.spec.as_ref().and_then(|spec| spec.deadline_ms);
        if let (Some(deadline_ms), None) = (deadline_ms, self.due_ms) {
            let ran_ms = now.wall.saturating_sub(started_at);
            self.due_ms = Some(now.ms.saturating_add(deadline_ms.saturating_sub(ran_ms)));
        }
    }
}

impl Bidder {
    /// Turns a reservation into claims and releases the unused rest. Gang members wait for the start signal until
    /// `hold_until_ms`.
    pub fn accept(&mut self, award: &Award, claims: Vec<(Claim, TaskSpec)>, hold_until_ms: Option<u64>) {
        self.reservations.remove(&award.bid);
        self.offered.remove(&award.bid);
        self.recount_reserved();
        self.fill_hold(&award.app, &award.service, claims.len());
        let once = award.on_lost == OnLost::Retry(0);
        for (claim, spec) in claims {
            let of_bid = self.by_bid.entry(claim.bid).or_insert_with(|| Vec::with_capacity(award.slots.len()));
            of_bid.push((claim.task.slot.clone(), claim.id));
            self.allocate(&claim);
            let id = claim.id;
            self.index_spec(id, &spec);
            let spec = Some(Arc::new(spec));
            self.claims.insert(id, LocalClaim { hold_until_ms, once, ..LocalClaim::new(claim, spec) });
            if hold_until_ms.is_some() {
                self.holds.insert(id);
            }
        }
        self.recount_inherited();

        #[cfg(debug_assertions)]
        self.assert_open_bids();
    }

    /// Restores one of this machine's claims from the store.
    pub fn restore(&mut self, claim: Claim, spec: Option<TaskSpec>) {
        if !claim.state.has_ended() {
            self.allocate(&claim);
            if let Some(spec) = &spec {
                self.index_spec(claim.id, spec);
            }
        }
        self.by_bid.entry(claim.bid).or_default().push((claim.task.slot.clone(), claim.id));
        // The final state depends on the stop reason, so recover it from the stored text.
        let stopping = StopReason::of_claim(&claim)
            .filter(|reason| matches!(reason, StopReason::Duplicate | StopReason::Preempted | StopReason::Overdue))
            .filter(|_| claim.state == ClaimState::Stopping);
        self.claims.insert(claim.id, LocalClaim { stopping, ..LocalClaim::new(claim, spec.map(Arc::new)) });
    }

    /// Sets the spec of a live claim that was restored without one.
    pub(crate) fn set_spec(&mut self, id: &ClaimId, spec: Arc<TaskSpec>) {
        let Some(mine) = self.claims.get_mut(id) else { return };
        mine.spec = Some(spec.clone());
        self.index_spec(*id, &spec);
        self.unreviewed.insert(*id);
    }

    /// Replaces the spec of a live claim. A changed deadline still counts from the task's start.
    pub(crate) fn update_spec(&mut self, now: Now, id: &ClaimId, spec: TaskSpec) {
        let Some(mine) = self.claims.get_mut(id) else { return };
        let has_new_deadline = mine.spec.as_ref().is_none_or(|old| old.deadline_ms != spec.deadline_ms);
        let spec = Arc::new(spec);
        mine.spec = Some(spec.clone());
        if !has_new_deadline {
            return;
        }

        mine.due_ms = None;
        if let Some(started_at) = mine.claim.started_at {
            mine.runs(now, started_at);
        }
        self.timed.remove(id);
        self.index_spec(*id, &spec);
    }

    fn index_spec(&mut self, id: ClaimId, spec: &TaskSpec) {
        if spec.deadline_ms.is_some() {
            self.timed.insert(id);
        }
        if !spec.container.mounts.filesystems.is_empty() {
            self.mounting.insert(id);
        }
    }

    fn allocate(&mut self, claim: &Claim) {
        self.live.insert(claim.id);
        self.namespaces.insert(claim);
        self.unreviewed.insert(claim.id);
        self.guests.extend(claim.network_of.map(|_| claim.id));
        self.used.add(&claim.need);
        self.addresses.extend(claim.address);
        if !claim.takes_over.is_empty() {
            self.successors.insert(claim.id);
        }
    }

    /// Releases the resources of a claim that has ended. Returns the claims that were waiting for it and can now start.
    pub fn ended(&mut self, claim: &ClaimId) -> Vec<ClaimId> {
        self.holds.remove(claim);
        self.timed.remove(claim);
        self.mounting.remove(claim);
        self.unreviewed.remove(claim);
        self.live.remove(claim);
        self.guests.remove(claim);
        self.measured.remove(claim);
        if let Some(mine) = self.claims.get_mut(claim) {
            self.namespaces.remove(&mine.claim);
            self.used.sub(&mine.claim.need);
            if let Some(address) = &mine.claim.address {
                self.addresses.remove(address);
            }
            mine.spec = None;
            mine.hold_until_ms = None;
        }
        let before: Vec<ClaimId> = self.successors.iter().copied().collect();
        self.recount_inherited();
        let unblocked: Vec<ClaimId> = before
            .into_iter()
            .filter(|successor| !self.successors.contains(successor) && self.may_start(successor))
            .collect();

        #[cfg(debug_assertions)]
        self.assert_victims_ended(&unblocked);
        unblocked
    }

    /// Whether an accepted claim can start: it waits neither for its gang nor for its victims.
    pub fn may_start(&self, claim: &ClaimId) -> bool {
        let Some(mine) = self.claims.get(claim) else { return false };
        mine.claim.state <= ClaimState::Starting && mine.hold_until_ms.is_none() && !self.successors.contains(claim)
    }

    /// Makes a gang member wait for the start signal.
    pub fn hold(&mut self, claim: &ClaimId, until_ms: u64) {
        if let Some(mine) = self.claims.get_mut(claim) {
            mine.hold_until_ms = Some(until_ms);
            self.holds.insert(*claim);
        }
    }

    /// Handles the start signal. Returns whether the claim can start now.
    pub fn go(&mut self, claim: &ClaimId) -> bool {
        let Some(mine) = self.claims.get_mut(claim) else { return false };
        let waited = mine.hold_until_ms.take().is_some();
        self.holds.remove(claim);
        waited && self.may_start(claim)
    }

    /// A claim, unless it has ended.
    pub(crate) fn live_claim(&self, id: &ClaimId) -> Option<&LocalClaim> {
        self.claims.get(id).filter(|mine| !mine.claim.state.has_ended())
    }

    /// The claims that have not ended.
    pub(crate) fn live(&self) -> impl Iterator<Item = &LocalClaim> {
        self.live.iter().filter_map(|id| self.live_claim(id))
    }

    /// The live claims that have joined the network of another claim.
    pub(crate) fn guests(&self) -> impl Iterator<Item = &LocalClaim> {
        self.guests.iter().filter_map(|id| self.live_claim(id))
    }

    /// The live claims that wait for their victims to end.
    pub(crate) fn successors(&self) -> impl Iterator<Item = &LocalClaim> {
        self.successors.iter().filter_map(|id| self.live_claim(id))
    }

    /// The live claims that mount a file system.
    pub(crate) fn mounting(&self) -> impl Iterator<Item = &LocalClaim> {
        self.mounting.iter().filter_map(|id| self.live_claim(id))
    }

    /// The claims that have a maximum run time.
    pub fn timed(&self) -> impl Iterator<Item = &LocalClaim> {
        self.timed.iter().filter_map(|id| self.claims.get(id))
    }

    /// The gang members whose start signal is overdue.
    pub fn forsaken(&self, now_ms: u64) -> Vec<ClaimId> {
        let over =
            |id: &&ClaimId| self.claims.get(id).and_then(|mine| mine.hold_until_ms).is_some_and(|ms| ms <= now_ms);
        self.holds.iter().filter(over).copied().collect()
    }

    /// Recomputes the resources that claims share with their victims, so that these are counted once. This includes a
    /// victim that several claims succeed.
    pub fn recount_inherited(&mut self) {
        let live = |id: &ClaimId| self.claims.get(id).filter(|mine| !mine.claim.state.has_ended());
        let mut shared = Resources::default();
        let mut successors = BTreeSet::new();
        let mut left: BTreeMap<ClaimId, Resources> = BTreeMap::new();
        for successor in &self.successors {
            let Some(mine) = live(successor) else { continue };
            let mut need = mine.claim.need.clone();
            for victim in mine.claim.takes_over.iter().filter_map(live) {
                successors.insert(*successor);
                let left = left.entry(victim.claim.id).or_insert_with(|| victim.claim.need.clone());
                let both = left.least(&need);
                left.sub(&both);
                need.sub(&both);
                shared.add(&both);
            }
        }
        self.successors = successors;
        self.shared = shared;
    }

    /// Drops an ended claim from memory.
    pub fn forget(&mut self, claim: &ClaimId) {
        if let Some(mine) = self.claims.remove(claim) {
            self.forget_award(&mine.claim);
        }
    }

    /// Removes a claim from the response to a repeated award.
    pub(crate) fn forget_award(&mut self, claim: &Claim) {
        if let Some(claims) = self.by_bid.get_mut(&claim.bid) {
            claims.retain(|(_, id)| *id != claim.id);
            if claims.is_empty() {
                self.by_bid.remove(&claim.bid);
            }
        }
    }
}
