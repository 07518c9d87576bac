//! Queries that show users which tasks are spare, and how many there are.

use std::collections::BTreeSet;

use super::{Reach, View};
use crate::api::{SpareStatus, TaskRow, present};
use crate::base::codec::is_default;
use crate::model::ClaimState;

/// An eviction is counted in the status for this long, in ms.
const RECENT_MS: u64 = 3_600_000;

impl View<'_> {
    /// The names of the spare tasks among the `rows` of one app or of all. A task's present claim decides, because a
    /// deploy can change the tier.
    pub fn spare_tasks(&self, app: Option<&str>, rows: &[TaskRow]) -> BTreeSet<String> {
        let claims = self.claims_of(app).filter(|entry| entry.claim.need.is_spare());
        let claims: BTreeSet<String> = claims.map(|entry| entry.claim.id.hex()).collect();
        let mut services = BTreeSet::new();
        for document in
            self.living_of(app).map(|(_, document)| document).chain(self.frameworks_within(Reach::Namespace))
        {
            let spare = document.spec.services.iter().filter(|(_, service)| service.is_spare());
            services.extend(spare.map(|(name, _)| (document.app.name.as_str(), name.as_str())));
        }
        if claims.is_empty() && services.is_empty() {
            return BTreeSet::new();
        }
        let is_spare = |row: &&TaskRow| match &row.claim {
            Some(claim) => claims.contains(claim),
            None => services.contains(&(row.app.as_str(), row.service.as_str())),
        };
        present(rows).into_values().filter(is_spare).map(|row| row.task.clone()).collect()
    }

    /// The numbers of spare tasks, unless all are 0.
    pub(super) fn spare_status(&self, reach: Reach) -> Option<SpareStatus> {
        let mut status = SpareStatus::default();
        for entry in self.claims_within(reach).filter(|entry| entry.claim.need.is_spare()) {
            let is_recent = entry.claim.ended_at.is_some_and(|at| self.now.wall.saturating_sub(at) < RECENT_MS);
            status.running += u32::from(entry.claim.state == ClaimState::Running && self.absence(entry).is_none());
            status.evicted += u32::from(entry.claim.state == ClaimState::Preempted && is_recent);
        }
        let services = self.services_within(reach).filter(|(document, name)| document.spec.services[*name].is_spare());
        status.pending = services.map(|(document, name)| self.pending_of(document, name)).fold(0, u32::saturating_add);
        (!is_default(&status)).then_some(status)
    }
}
