//! Capacity checks for a solicitation: whether the task may run here, which resources to reserve, and which tasks to
//! preempt.

use std::collections::BTreeSet;

use super::{Bidder, COUNT_MAX, GANG_RESERVATION_MS, Images, LocalClaim, RESERVATION_MS, Reservation};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::time::Now;
use crate::model::container::unallowed;
use crate::model::resources::CPU_MILLIS;
use crate::model::{Claim, ClaimState, Resources, ServiceRef, Subnet, constraint};
use crate::placement::preemption::{self, victims};
use crate::placement::score::{Demand, FreeResources, place};
use crate::wire::market::{DeclineReason, Solicit, full};

impl Bidder {
    /// The maximum number of copies that may run here regardless of free capacity, or the reason why none may.
    pub(super) fn max_copies(&self, solicit: &Solicit, images: Images<'_>) -> Result<u32, DeclineReason> {
        if let Some(reason) = &self.closed {
            return Err(reason.clone());
        }
        if solicit.stop_when_isolated_ms.is_some_and(|most_ms| most_ms <= self.isolated_ms) {
            return Err(DeclineReason::Isolated);
        }
        if solicit.need.has_gpus() && solicit.gpus.is_none() {
            return Err(DeclineReason::Unsupported("requesting a GPU by its index".into()));
        }
        if let Some(unmet) = constraint::unmet(&solicit.constraints, &self.name, &self.labels) {
            return Err(DeclineReason::Constraint(unmet.to_string()));
        }
        if let Some(ask) = unallowed(&solicit.asks, &self.allows) {
            return Err(DeclineReason::Forbidden(ask.into()));
        }
        if let Some(other) = solicit.apart_from.iter().find(|other| self.tasks_of(&solicit.app.namespace, other) > 0) {
            return Err(DeclineReason::Apart(other.to_string()));
        }
        let count = solicit.count.min(COUNT_MAX);
        let most = match solicit.max_per_machine {
            0 => count,
            most => {
                let own = ServiceRef { app: solicit.app.name.clone(), service: solicit.service.clone() };
                count.min(most.saturating_sub(self.tasks_of(&solicit.app.namespace, &own)))
            }
        };
        // Spare tasks leave half of the addresses to ordinary ones.
        let kept = if solicit.need.is_spare() { Subnet::tasks() as u32 / 2 } else { 0 };
        let addresses = self.addresses_free().saturating_sub(kept);
        if addresses == 0 {
            return Err(DeclineReason::Full(full::ADDRESSES.into()));
        }
        let most = most.min(addresses);
        if most == 0 {
            return Err(DeclineReason::Crowded(solicit.max_per_machine));
        }
        let most = most.min(self.ports_free(&solicit.ports)?);
        if !images.known {
            return Err(DeclineReason::NoImage(solicit.image.clone()));
        }
        match self.capacity.lacks(&Resources::default(), &solicit.need) {
            Some(dimension) => Err(DeclineReason::TooSmall(dimension)),
            None => Ok(most),
        }
    }

    /// The number of a service's tasks that are claimed or reserved on this machine.
    pub fn tasks_of(&self, namespace: &str, other: &ServiceRef) -> u32 {
        let is = |app: &AppId, service: &str| {
            app.namespace == namespace && app.name == other.app && service == other.service
        };
        let of_app = self.live_named(namespace, &other.app);
        let held = of_app.filter(|mine| mine.claim.task.service == other.service).count() as u32;
        let reserved = self.reservations.values().filter(|one| is(&one.app, &one.service)).map(|one| one.count);
        held.saturating_add(reserved.sum())
    }

    /// Reserves `count` copies, or as many as can be bound to GPUs. `None` if no copy can.
    pub(super) fn reserve(
        &self,
        now: Now,
        steward: PeerId,
        solicit: &Solicit,
        count: u32,
        taken: &Resources,
        images: Images<'_>,
    ) -> Option<Reservation> {
        let life_ms = if solicit.gang { GANG_RESERVATION_MS } else { RESERVATION_MS };
        let bonus = if images.present { 1000 } else { 0 };
        let mut reservation = Reservation {
            steward,
            auction: solicit.auction,
            app: solicit.app.clone(),
            service: solicit.service.clone(),
            need: solicit.need.clone(),
            gpus: Vec::new(),
            victims: Vec::new(),
            cost: None,
            held: Resources::default(),
            count,
            score: bonus,
            expires_ms: now.ms + life_ms,
        };
        if solicit.need.is_spare() {
            reservation.score += self.spare_score(&solicit.need, taken);
        } else if !self.capacity.has_gpus() {
            reservation.score += self.score(&solicit.need);
        } else if solicit.need.has_gpus() {
            reservation.score += self.score_selected_gpus(&solicit.need, taken);
        } else {
            let ask = Demand::of(&solicit.need);
            let names: Vec<&str> = self.capacity.gpus(taken).map(|(name, _)| name).collect();
            let mut room = FreeResources::of(&self.capacity, taken);
            let first = place(&room, &ask, &self.mix)?;
            reservation.score -= first.cost + self.mix.scarcity_cost(&ask, &self.name, &self.labels);
            let mut next = Some(first).filter(|_| ask.wants_gpus());
            while let Some(placement) = next {
                let bound = placement.gpus.iter();
                let bound = bound.filter_map(|(gpu, taken)| Some((names.get(*gpu)?.to_string(), *taken)));
                reservation.gpus.push(Resources(bound.collect()));
                room.take(&ask, &placement);
                let more = reservation.gpus.len() < count as usize;
                next = if more { place(&room, &ask, &self.mix) } else { None };
            }
            if ask.wants_gpus() {
                (reservation.need, reservation.count) = (solicit.need.without_gpus(), reservation.gpus.len() as u32);
            }
        }
        reservation.held = reservation.need_of_all(reservation.count as usize);
        Some(reservation)
    }

    /// Reserves capacity by preempting claims of a lower priority that are not already stopping. It reserves as many
    /// copies as possible, each with its own victims.
    pub(super) fn reserve_by_preemption(
        &self,
        now: Now,
        steward: PeerId,
        solicit: &Solicit,
        most: u32,
        taken: &Resources,
        images: Images<'_>,
    ) -> Option<Reservation> {
        let spoken_for: BTreeSet<ClaimId> =
            self.reservations.values().flat_map(|one| one.victims.iter().flatten()).copied().collect();
        let spoken_for: BTreeSet<ClaimId> =
            self.successors().flat_map(|mine| mine.claim.takes_over.iter().copied()).chain(spoken_for).collect();
        let preemptible = |mine: &&LocalClaim| {
            let claim = &mine.claim;
            // A claim that is still waiting for its own victims has no capacity to release yet.
            let has_room = !self.successors.contains(&claim.id) && !spoken_for.contains(&claim.id);
            let is_exempt = mine.once || self.protected.contains(&claim.id);
            claim.state < ClaimState::Stopping && !is_exempt && has_room
        };
        let outranked = self.outranked(&solicit.app.namespace, solicit.priority);
        let mut preemptible: Vec<&Claim> = outranked.filter(preemptible).map(|mine| &mine.claim).collect();
        let mut whole: Option<Reservation> = None;
        let mut left = taken.clone();
        let mut ended: Vec<&Claim> = Vec::new();
        while whole.as_ref().is_none_or(|whole| whole.count < most) && !preemptible.is_empty() {
            let Some(chosen) = victims(&self.capacity, &left, &solicit.need, preemptible.iter().copied()) else {
                break;
            };
            let mut without = left.clone();
            chosen.iter().for_each(|claim| without.sub(&claim.need));
            let Some(one) = self.reserve(now, steward, solicit, 1, &without, images) else { break };
            without.add(&one.held);
            // The victims' surplus becomes free only when they have ended, and other copies do not wait for that.
            left = left.most(&without);
            preemptible.retain(|claim| !chosen.iter().any(|other| other.id == claim.id));
            let whole = whole.get_or_insert_with(|| Reservation { count: 0, gpus: Vec::new(), ..one.clone() });
            whole.count += 1;
            whole.gpus.extend(one.gpus);
            whole.victims.push(preemption::names(&chosen));
            ended.extend(chosen);
        }
        let mut whole = whole?;
        whole.cost = preemption::cost(ended.iter().copied(), now.wall);
        whole.held = left;
        whole.held.sub(taken);
        Some(whole)
    }

    /// Whether the awarded part of a reservation is still available. A victim that ended on its own has released its
    /// capacity to everyone.
    pub fn still_fits(&self, reservation: &Reservation, slots: usize) -> bool {
        if reservation.victims.is_empty() {
            return true;
        }
        let mut taken = self.taken(&reservation.need);
        taken.sub(&reservation.held);
        let live = |id: &&ClaimId| self.claims.get(id).is_some_and(|mine| mine.claim.state < ClaimState::Stopping);
        reservation.victims.iter().take(slots).enumerate().all(|(copy, victims)| {
            let mut need = reservation.need_of(copy);
            victims.iter().filter(live).for_each(|victim| need.sub(&self.claims[victim].claim.need));
            let fits = self.capacity.lacks(&taken, &need).is_none();
            taken.add(&need);
            fits
        })
    }

    /// The score of a machine without GPUs: the share of its scarcest dimension that stays free after one more task, in
    /// thousandths.
    fn score(&self, need: &Resources) -> i64 {
        let mut used = self.withheld();
        used.add(&self.used_for(&self.capacity));
        let share = |name: &String| {
            let capacity = self.capacity.get(name).max(1);
            // Use the measured load too: tasks can exceed their reservations, and not every process is a task.
            let load = if name == CPU_MILLIS { self.load_millis } else { 0 };
            let free = self.capacity.free(&used, name).min(capacity.saturating_sub(load));
            (free.saturating_sub(need.get(name)).saturating_mul(1000) / capacity) as i64
        };
        self.capacity.0.keys().map(share).min().unwrap_or(0)
    }
}
