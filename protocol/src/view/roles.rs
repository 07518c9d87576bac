//! The API roles that a user would gain by entering a task or a volume on this machine.

use super::{Reach, View};
use crate::base::ids::ClaimId;
use crate::model::Volume;
use crate::model::access::Role;

impl View<'_> {
    /// The role of a local task, from the revision that it runs. A task whose specification was lost counts as an admin.
    pub fn task_role(&self, claim: &ClaimId) -> Option<Role> {
        let spec = self.brain.bidder().claims.get(claim).and_then(|mine| mine.spec.as_ref());
        spec.map_or(Some(Role::Admin), |spec| spec.api)
    }

    /// Whether this machine has a task that has not ended. An ended task has no specification, and so no known role.
    pub fn has_live_task(&self, claim: &ClaimId) -> bool {
        self.brain.bidder().claims.get(claim).is_some_and(|mine| !mine.claim.state.has_ended())
    }

    /// The highest role among the local tasks and the deployed services that mount a volume.
    pub fn volume_role(&self, volume: &Volume) -> Option<Role> {
        let tasks = self.brain.bidder().claims.values().filter(|mine| !mine.claim.state.has_ended());
        let tasks = tasks.filter_map(|mine| mine.spec.as_ref());
        let tasks = tasks.filter(|spec| spec.volumes.values().any(|id| *id == volume.id)).map(|spec| spec.api);
        let services = self.services_within(Reach::Namespace).map(|(document, name)| {
            let service = &document.spec.services[name];
            // Scaling up would give any replica's volume to a task.
            service
                .api
                .filter(|_| self.brain.state().mounts_volume((&document.app, name, service), u32::MAX, &volume.name))
        });
        tasks.chain(services).max().flatten()
    }
}
