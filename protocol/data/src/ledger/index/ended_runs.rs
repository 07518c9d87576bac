//! The claims of single runs that have ended.
//!
//! The maps of [`LedgerIndex::claims`] take more than 1 KB for one claim, and a peer holds thousands of ended runs. Some
//! time after its only claim has ended, a run therefore moves to a separate table. Code that needs only active claims
//! may read `claims`. Other code uses the methods here.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;
use std::sync::Arc;

use super::{ClaimEntry, LedgerIndex, Slots};
use crate::base::ids::{AppId, PeerId};
use crate::base::table::Table;
use crate::ledger::memo::Memo;
use crate::model::Claim;

/// The number of runs that keep their maps after their end. Their steward and their clients are about to read them.
const RECENT_MAX: usize = 128;

#[derive(Clone, Debug, Default)]
pub(super) struct EndedRuns {
    recent: VecDeque<Arc<Claim>>,
    pub(super) earlier: Table<AppId, Arc<EndedRun>>,
}

#[derive(Debug, PartialEq)]
pub(super) struct EndedRun {
    entry: ClaimEntry,
    /// The claim by service and slot, once it has been needed in that form.
    services: Memo<BTreeMap<String, Slots>>,
}

impl EndedRuns {
    pub(super) fn new() -> Self {
        Self { recent: VecDeque::new(), earlier: Table::with_packed_keys(AppId::packed) }
    }
}

fn services_of(entry: &ClaimEntry) -> BTreeMap<String, Slots> {
    let task = &entry.claim.task;
    [(task.service.clone(), [(task.slot.clone(), vec![entry.clone()])].into())].into()
}

fn entries(services: &BTreeMap<String, Slots>) -> impl Iterator<Item = &ClaimEntry> {
    services.values().flat_map(Slots::values).flatten()
}

impl LedgerIndex {
    /// The claims of an app, by service and slot.
    #[doc(hidden)]
    pub fn services(&self, app: &AppId) -> Option<&BTreeMap<String, Slots>> {
        let of_run = || self.ended_runs.earlier.get(app).map(|run| run.services.get(|| services_of(&run.entry)));
        self.claims.get(app).map(Arc::as_ref).or_else(of_run)
    }

    /// The claims of the apps in a range. They are not sorted by app.
    #[doc(hidden)]
    pub fn claims_in(&self, apps: impl RangeBounds<AppId> + Clone) -> impl Iterator<Item = &ClaimEntry> {
        let ended = self.ended_runs.earlier.range(apps.clone()).map(|(_, run)| &run.entry);
        ended.chain(self.claims.range(apps).flat_map(|(_, services)| entries(services)))
    }

    /// The apps that have claims, in no particular order.
    #[doc(hidden)]
    pub fn apps_with_claims(&self) -> impl Iterator<Item = &AppId> {
        self.ended_runs.earlier.keys().chain(self.claims.keys())
    }

    /// Notes that a claim of a single run has ended, and compacts an earlier run.
    #[doc(hidden)]
    pub fn run_ended(&mut self, claim: Arc<Claim>) {
        let recent = &mut self.ended_runs.recent;
        recent.push_back(claim);
        let Some(oldest) = (recent.len() > RECENT_MAX).then(|| recent.pop_front()).flatten() else { return };
        let app = &oldest.task.app;
        let mut all = self.claims.get(app).into_iter().flat_map(|services| entries(services));
        let only = all.next().filter(|only| only.claim.state.has_ended() && all.next().is_none()).cloned();
        drop(all);
        if let Some(entry) = only {
            self.claims.remove(app);
            self.ended_runs.earlier.entry(app, || Arc::new(EndedRun { entry, services: Memo::default() }));
        }
    }

    /// Removes a claim if it is that of a compacted run. Returns whether it was.
    pub(super) fn remove_ended(&mut self, owner: PeerId, claim: &Claim) -> bool {
        let is_same = |run: &Arc<EndedRun>| run.entry.owner == owner && run.entry.claim.id == claim.id;
        let earlier = &mut self.ended_runs.earlier;
        earlier.get(&claim.task.app).is_some_and(is_same) && earlier.remove(&claim.task.app).is_some()
    }

    /// Gives a compacted run its maps back, before it gets another claim.
    pub(super) fn expand_ended(&mut self, app: &AppId) {
        if let Some(run) = self.ended_runs.earlier.remove(app) {
            self.claims.insert(app.clone(), Arc::new(services_of(&run.entry)));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::ids::{ClaimId, TaskId};
    use crate::model::ClaimState;

    fn app(number: u8) -> AppId {
        AppId { name: number.to_string(), ..AppId::default() }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn compacting_changes_no_result(steps in prop::collection::vec((0..12u8, 0..2u8, 0..5u8), 400..600)) {
            let (mut compact, mut plain) = (LedgerIndex::new(), LedgerIndex::default());
            let mut has_compacted = false;
            for (number, owner, action) in steps {
                let (id, owner) = (ClaimId([number; 16]), PeerId([owner; 32]));
                let task = TaskId { app: app(number / 2), service: "run".into(), slot: (number % 2).to_string() };
                let state = if action == 0 { ClaimState::Running } else { ClaimState::Exited };
                let claim = (action < 2).then(|| Arc::new(Claim { id, task, state, ..Claim::default() }));
                prop_assert_eq!(compact.claim(1, owner, id, claim.clone()), plain.claim(1, owner, id, claim.clone()));
                claim.iter().cycle().take(2).for_each(|claim| compact.run_ended(claim.clone()));
                has_compacted |= !compact.ended_runs.earlier.is_empty();
                prop_assert_eq!(compact.find(&owner, &id), plain.find(&owner, &id));
                prop_assert_eq!(compact.all_claims().count(), plain.all_claims().count());
                let finished = plain.all_claims().filter(|entry| entry.claim.state.has_ended()).count();
                prop_assert_eq!((compact.tallies.finished, plain.tallies.finished), (finished, finished));
                prop_assert_eq!(compact.apps_with_claims().count(), plain.claims.len());
                for app in (0..6).map(app) {
                    prop_assert_eq!(compact.services(&app), plain.claims.get(&app).map(Arc::as_ref));
                    prop_assert!(compact.claims_in(&app..=&app).eq(plain.claims_in(&app..=&app)));
                }
            }
            prop_assert!(has_compacted);
        }
    }
}
