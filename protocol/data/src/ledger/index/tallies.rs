//! Counts the claims of each framework template, so that an auction need not read thousands of finished ones.
//! Also counts the finished claims of all apps.

use std::collections::BTreeMap;

use crate::base::ids::{AppId, PeerId};
use crate::model::{Claim, ClaimState};

/// The claims of one template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Tally {
    /// By machine, the claims that have not ended.
    pub live: BTreeMap<PeerId, u32>,
    pub failed: u32,
    /// The claims that state the digest of their image.
    pub with_digest: u32,
}

#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Tallies {
    /// The tallies of all frameworks. Empty ones are left out.
    frameworks: BTreeMap<AppId, BTreeMap<String, Tally>>,
    /// The number of claims in the cluster that have ended.
    pub finished: usize,
}

impl Tallies {
    /// Returns `None` for an app that is not a framework, whose claims are not counted.
    pub fn of(&self, app: &AppId, service: &str) -> Option<&Tally> {
        static EMPTY: Tally = Tally { live: BTreeMap::new(), failed: 0, with_digest: 0 };
        app.is_framework()
            .then(|| self.frameworks.get(app).and_then(|services| services.get(service)).unwrap_or(&EMPTY))
    }

    /// Adds a claim if `step` is 1, and removes it if `step` is -1.
    pub(super) fn count(&mut self, owner: PeerId, claim: &Claim, step: i32) {
        let (is_live, has_failed) = (!claim.state.has_ended(), claim.state == ClaimState::Failed);
        if !is_live {
            self.finished = self.finished.saturating_add_signed(step as isize);
        }
        let (app, service) = (&claim.task.app, &claim.task.service);
        if !app.is_framework() || !(is_live || has_failed || claim.image_digest.is_some()) {
            return;
        }
        let services = super::entry(&mut self.frameworks, app);
        let tally = super::entry(services, service);
        let add = |count: &mut u32, applies: bool| *count = count.saturating_add_signed(step * i32::from(applies));
        add(tally.live.entry(owner).or_default(), is_live);
        add(&mut tally.failed, has_failed);
        add(&mut tally.with_digest, claim.image_digest.is_some());
        if tally.live[&owner] == 0 {
            tally.live.remove(&owner);
        }
        if *tally == Tally::default() {
            services.remove(service);
        }
        if services.is_empty() {
            self.frameworks.remove(app);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::{ClaimId, TaskId};
    use crate::ledger::index::LedgerIndex;

    #[test]
    fn tally_follows_the_claims_of_a_framework() {
        let (app, machine) = (AppId::of_framework("default", "queue"), PeerId([1; 32]));
        let mut index = LedgerIndex::default();
        let mut set = |number: u8, state: Option<ClaimState>| {
            let (id, slot) = (ClaimId([number; 16]), number.to_string());
            let task = TaskId { app: app.clone(), service: "work".into(), slot };
            let image_digest = (number == 1).then(|| "sha256:1".to_owned());
            let claim = state.map(|state| Arc::new(Claim { id, task, state, image_digest, ..Claim::default() }));
            index.claim_shared(0, machine, id, claim, None);
            let tally = index.tallies.of(&app, "work").unwrap();
            (tally.live.get(&machine).copied(), tally.failed, tally.with_digest, index.tallies.frameworks.len())
        };
        assert_eq!(set(1, Some(ClaimState::Running)), (Some(1), 0, 1, 1));
        assert_eq!(set(2, Some(ClaimState::Accepted)), (Some(2), 0, 1, 1));
        assert_eq!(set(2, Some(ClaimState::Failed)), (Some(1), 1, 1, 1));
        assert_eq!(set(1, Some(ClaimState::Exited)), (None, 1, 1, 1));
        assert_eq!(set(1, None), (None, 1, 0, 1));
        assert_eq!(set(2, None), (None, 0, 0, 0));
    }
}
