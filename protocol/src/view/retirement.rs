//! The daemon's queries about pools: what the cluster would lose with a machine, and the tasks of providers.

use std::collections::BTreeSet;

use super::machine_pools::needs_capacity;
use super::{Reach, Retention, View};
use crate::base::ids::{ClaimId, PeerId};
use crate::brain::rules;
use crate::ledger::index::images::ImageCopy;
use crate::model::namespace::unqualify;
use crate::model::shipped::is_shipped;
use crate::model::{Resources, ServiceSpec};

impl View<'_> {
    /// Why a pool must not delete a live machine yet, apart from its tasks and volumes. A drain removes all these
    /// obstacles except an open invitation.
    pub fn retirement_obstacle(&self, peer: &PeerId) -> Option<String> {
        if self.has_open_invitation(peer) {
            return Some("it issued an invitation that is still open".into());
        }
        if self.brain.ledger().owner(peer).is_some_and(|owner| owner.complete < owner.top()) {
            return Some("some of its records have not arrived here yet".into());
        }
        self.sole_image(peer).or_else(|| self.sole_key(peer))
    }

    /// Whether a machine has issued an open invitation that only it can honour.
    pub fn has_open_invitation(&self, peer: &PeerId) -> bool {
        let open = self.brain.state().open_invitations(self.cluster_time());
        open.values().any(|(inviter, record)| inviter == peer && !record.is_reusable())
    }

    /// The machines that pools have created, including those that have been removed since.
    pub fn pooled_machines(&self) -> BTreeSet<PeerId> {
        self.brain.index().pools.iter().flat_map(|pool| self.pool_members(pool)).map(|member| member.peer).collect()
    }

    /// Whether a pool could create a machine that is large enough for a task of this namespace.
    pub(super) fn fits_a_pool(&self, service: &ServiceSpec) -> bool {
        let index = self.brain.index();
        let Some(namespace) = index.namespaces.get(self.namespace).filter(|_| needs_capacity(service)) else {
            return false;
        };
        index.pools.iter().any(|pool| {
            let fits = pool.spec.shape.capacity().lacks(&Resources::default(), &service.need()).is_none();
            fits && pool.bounds().1 > 0 && namespace.policy.allows_pool(&pool.spec.name)
        })
    }

    /// Whether `other` can keep what `peer` has.
    fn outlasts(&self, other: &PeerId, peer: &PeerId) -> bool {
        let stays = self.brain.index().machines.get(other).is_some_and(|machine| !machine.draining);
        other != peer && stays && rules::is_reachable(&self.brain.env, other)
    }

    fn sole_image(&self, peer: &PeerId) -> Option<String> {
        let index = self.brain.index();
        let mut kept = None;
        index.images.iter().find_map(|(stored, holders)| {
            let ((namespace, name), own) = (unqualify(stored), holders.get(peer)?);
            let copies: Vec<ImageCopy<'_>> =
                index.copies_of(namespace, name).filter(|copy| copy.image.digest == own.digest).collect();
            if !copies.iter().any(ImageCopy::is_imported) || copies.iter().any(|copy| self.outlasts(&copy.peer, peer)) {
                return None;
            }
            // Nothing copies the versions that no deploy or rollback needs.
            let is_needed = if is_shipped(name) {
                let mut versions = kept.get_or_insert_with(|| self.shipped_versions()).iter();
                versions
                    .any(|one| one.namespace == namespace && one.name == name && one.retention != Retention::Expired)
            } else {
                // The machine deletes an earlier build itself once no revision names it.
                true
            };
            is_needed.then(|| format!("it has the only copy of image {}", self.titled(namespace, name.into())))
        })
    }

    fn sole_key(&self, peer: &PeerId) -> Option<String> {
        let secrets = &self.brain.index().secrets;
        let is_sole = secrets
            .keys_in_use()
            .iter()
            .map(|key| secrets.readers(key))
            .any(|readers| readers.contains(peer) && !readers.iter().any(|other| self.outlasts(other, peer)));
        is_sole.then(|| "no other machine can decrypt some secrets yet".into())
    }

    /// Whether a task of this machine runs a pool's provider.
    pub fn is_provider_task(&self, claim: &ClaimId) -> bool {
        let spec = self.brain.bidder().claims.get(claim).and_then(|mine| mine.spec.as_ref());
        spec.is_some_and(|spec| spec.container.options().provider.is_some())
    }

    /// The names of this namespace's provider tasks for which no peer waits any more.
    pub fn abandoned_provider_tasks(&self) -> Vec<String> {
        let now = self.cluster_time();
        let old = self.apps_within(Reach::Namespace).filter(|(_, document)| {
            let mut marks = document.spec.services.values().filter_map(|one| one.container.options().provider.as_ref());
            marks.any(|mark| mark.expires_at < now)
        });
        old.map(|(app, _)| app.name.clone()).collect()
    }
}
