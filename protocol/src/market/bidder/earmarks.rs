//! Capacity that is set aside for the replacement of a task.
//!
//! Between the end of an old task and the claim of its replacement, the capacity appears free. An earmark keeps other
//! services from taking it.

use super::{Bidder, Images, LocalClaim};
use crate::base::ids::{AppId, ClaimId, PeerId, TaskId};
use crate::base::time::Now;
use crate::model::{Claim, ClaimState, Resources};
use crate::wire::market::{DeclineReason, Solicit, full};

/// Maximum number of other services' claims whose resources one replacement may use.
const OUTGOING_MAX: usize = 32;

/// The capacity for one replacement.
#[derive(Clone, Debug)]
pub(super) struct Earmark {
    need: Resources,
    /// The old claim. While it is active on this machine, its resources count towards `need`.
    replaces: ClaimId,
}

impl Bidder {
    /// Earmarks capacity for a task that replaces a claim. Returns whether the task fits only once that claim has
    /// ended, or the reason why it does not fit at all.
    pub(crate) fn earmark(
        &mut self,
        now: Now,
        task: &TaskId,
        replaces: ClaimId,
        solicit: &Solicit,
        images: Images<'_>,
    ) -> Result<bool, DeclineReason> {
        self.earmarks.remove(task);
        let old = self.active(&replaces).filter(|old| old.task.app == task.app && old.task.service == task.service);
        let (need, in_place) = match (self.fit(now, solicit, images, None, &[]), old) {
            (Ok(need), _) => (need, false),
            (Err(_), Some(old)) => (self.fit(now, solicit, images, Some(old), &[])?, true),
            (Err(reason), None) => return Err(reason),
        };
        self.earmarks.insert(task.clone(), Earmark { need, replaces });
        Ok(in_place)
    }

    /// Earmarks capacity for a task that fits only once some of the `outgoing` claims of its app's other services have
    /// ended. Returns those claims, or `None` if the task does not fit even then.
    pub(crate) fn earmark_after(
        &mut self,
        now: Now,
        task: &TaskId,
        replaces: ClaimId,
        outgoing: &[ClaimId],
        solicit: &Solicit,
        images: Images<'_>,
    ) -> Option<Vec<ClaimId>> {
        self.earmarks.remove(task);
        let of_app = |id: &ClaimId| self.active(id).filter(|claim| claim.task.app == task.app);
        let old = of_app(&replaces).filter(|old| old.task.service == task.service);
        let others = outgoing.iter().filter_map(of_app).filter(|other| other.task.service != task.service);
        let mut others: Vec<&Claim> = others.take(OUTGOING_MAX).collect();
        if others.is_empty() {
            return None;
        }
        let mut need = self.fit(now, solicit, images, old, &others).ok()?;
        // Wait for as few claims as possible.
        for at in (0..others.len()).rev() {
            let other = others.remove(at);
            match self.fit(now, solicit, images, old, &others) {
                Ok(bound) => need = bound,
                Err(_) => others.insert(at, other),
            }
        }
        let after = others.iter().map(|other| other.id).collect();
        self.earmarks.insert(task.clone(), Earmark { need, replaces });
        Some(after)
    }

    /// Earmarks resources that a plan has found.
    pub(crate) fn set_earmark(&mut self, task: &TaskId, replaces: ClaimId, need: Resources) {
        self.earmarks.insert(task.clone(), Earmark { need, replaces });
    }

    /// Whether capacity is earmarked for a task of this service.
    pub(crate) fn has_earmark(&self, app: &AppId, service: &str) -> bool {
        self.earmarks.keys().any(|task| task.app == *app && task.service == service)
    }

    /// Releases the earmark of a task.
    pub(crate) fn release_earmark(&mut self, task: &TaskId) {
        self.earmarks.remove(task);
    }

    /// The capacity that the earmarks of the selected tasks hold in addition to the active claims.
    pub(super) fn earmarked(&self, counts: impl Fn(&TaskId) -> bool) -> Resources {
        let mut all = Resources::default();
        for (_, earmark) in self.earmarks.iter().filter(|(task, _)| counts(task)) {
            let mut extra = earmark.need.clone();
            self.active(&earmark.replaces).into_iter().for_each(|old| extra.sub(&old.need));
            all.add(&extra);
        }
        all
    }

    fn active(&self, id: &ClaimId) -> Option<&Claim> {
        self.live_claim(id).map(|mine| &mine.claim)
    }

    /// The resources that one copy would get, if its service's claim `without` and the claims `others` had ended.
    /// Preemption is the last resort.
    fn fit(
        &self,
        now: Now,
        solicit: &Solicit,
        images: Images<'_>,
        without: Option<&Claim>,
        others: &[&Claim],
    ) -> Result<Resources, DeclineReason> {
        let mut solicit = Solicit { count: 1, ..solicit.clone() };
        let mut taken = self.taken(&solicit.need);
        taken.add(&self.earmarked(|_| true));
        for other in others {
            // The replacement of that claim keeps the part that it inherits.
            let heirs = self.earmarks.values().filter(|earmark| earmark.replaces == other.id);
            heirs.for_each(|heir| taken.add(&heir.need.least(&other.need)));
            taken.sub(&other.need);
            solicit.ports.retain(|port| other.need.get(&Resources::port(*port)) == 0);
        }
        if let Some(old) = without {
            taken.sub(&old.need);
            solicit.ports.retain(|port| old.need.get(&Resources::port(*port)) == 0);
            solicit.max_per_machine = solicit.max_per_machine.saturating_add(u32::from(solicit.max_per_machine > 0));
        }
        match self.max_copies(&solicit, images) {
            Err(DeclineReason::Full(what)) if what == full::ADDRESSES && (without.is_some() || !others.is_empty()) => {}
            Err(reason) => return Err(reason),
            Ok(_) => {}
        }
        let bind = |taken: &Resources| {
            let fits = self.capacity.copies(taken, &solicit.need, 1) > 0;
            fits.then(|| self.reserve(now, PeerId([0; 32]), &solicit, 1, taken, images)).flatten().map(|one| one.held)
        };
        if let Some(need) = bind(&taken) {
            return Ok(need);
        }
        let is_victim = |mine: &&LocalClaim| {
            let is_own = mine.claim.task.app == solicit.app && mine.claim.task.service == solicit.service;
            mine.claim.state < ClaimState::Stopping
                && !mine.once
                && !self.protected.contains(&mine.claim.id)
                && !is_own
                && others.iter().all(|other| other.id != mine.claim.id)
        };
        let outranked = self.outranked(&solicit.app.namespace, solicit.priority);
        outranked.filter(is_victim).for_each(|victim| taken.sub(&victim.claim.need));
        bind(&taken).ok_or_else(|| DeclineReason::Full(self.shortage(&taken, &solicit.need)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::BidId;
    use crate::market::bidder::BidResponse;

    const NOW: Now = Now { ms: 0, wall: 0 };
    const IMAGES: Images<'static> = Images { known: true, present: true, name: "host" };
    const OLD: ClaimId = ClaimId([1; 16]);

    fn task() -> TaskId {
        TaskId { service: "web".into(), slot: "1".into(), ..TaskId::default() }
    }

    fn solicit(service: &str, cpu_millis: u64) -> Solicit {
        Solicit { service: service.into(), count: 1, need: Resources::of(cpu_millis, 1), ..Solicit::default() }
    }

    /// A machine with 1,000 millicores, of which the old task has 600.
    fn machine() -> Bidder {
        let mut bidder = Bidder { capacity: Resources::of(1_000, 100), ..Bidder::default() };
        let (state, need) = (ClaimState::Running, Resources::of(600, 1));
        bidder.restore(Claim { id: OLD, task: task(), state, need, ..Claim::default() }, None);
        bidder
    }

    #[test]
    fn a_replacement_may_use_the_resources_of_the_old_task() {
        let alone = Solicit { max_per_machine: 1, ..solicit("web", 100) };
        for (solicit, expected) in [
            (solicit("web", 400), Ok(false)),
            (solicit("web", 1_000), Ok(true)),
            (alone, Ok(true)),
            (solicit("web", 1_001), Err(DeclineReason::TooSmall("cpu_millis".into()))),
        ] {
            assert_eq!(machine().earmark(NOW, &task(), OLD, &solicit, IMAGES), expected, "{solicit:?}");
        }
    }

    #[test]
    fn only_the_service_itself_can_use_its_earmark() {
        let mut bidder = machine();
        assert_eq!(bidder.earmark(NOW, &task(), OLD, &solicit("web", 800), IMAGES), Ok(true));
        bidder.claims.get_mut(&OLD).unwrap().claim.state = ClaimState::Stopped;
        bidder.ended(&OLD);
        for (service, cpu_millis, bids) in [("other", 300, false), ("other", 200, true), ("web", 800, true)] {
            let (solicit, bid) = (Arc::new(solicit(service, cpu_millis)), BidId([1; 16]));
            let response = bidder.solicited(NOW, PeerId([1; 32]), &solicit, 0, IMAGES, bid);
            assert_eq!(matches!(response, BidResponse::Bid(_)), bids, "{service} {cpu_millis}");
            bidder.released(&bid);
        }
    }
}
