//! Queries about shipped content: which versions the cluster keeps, and which machines keep them.

use std::collections::{BTreeMap, BTreeSet};

use super::View;
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::membership::State;
use crate::model::Executor;
use crate::model::namespace::{qualify, unqualify};
use crate::model::shipped::{COPIES, app_and_path, digest_in};

/// The number of versions of each path that are kept for rollbacks, in addition to the deployed one.
const EARLIER_MAX: usize = 10;

/// One version of a shipped path.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShippedVersion {
    pub namespace: String,
    /// The name of the image that holds it.
    pub name: String,
    pub retention: Retention,
    /// The reachable machines that have it.
    pub holders: Vec<PeerId>,
    /// The machines that must fetch it to complete its copies.
    pub wanted_on: Vec<PeerId>,
    /// Whether it is deployed although another version is newer, as after a rollback.
    pub is_revived: bool,
}

/// The reason for keeping a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Retention {
    /// A deployed service mounts it.
    Deployed,
    /// A rollback may need it.
    Earlier,
    /// It may be deleted.
    Expired,
}

impl View<'_> {
    /// The shipped content of all namespaces, most needed first.
    pub fn shipped_versions(&self) -> Vec<ShippedVersion> {
        let (mut unseen, remembered) = self.shipped_uses();
        let mut paths: BTreeMap<(&str, &str), Vec<(u64, &str)>> = BTreeMap::new();
        for (stored, holders) in &self.brain.index().images {
            let (namespace, name) = unqualify(stored);
            let at = holders.values().map(|image| image.at).max().unwrap_or(0);
            if let Some((_, path)) = app_and_path(name) {
                paths.entry((namespace, path)).or_default().push((at, name));
            }
        }
        let mut versions = Vec::new();
        for ((namespace, _), mut all) in paths {
            all.sort_unstable_by(|one, other| other.cmp(one));
            let mut earlier = 0;
            for (_, name) in all {
                let stored = qualify(namespace, name);
                let has_history = app_and_path(name).is_some_and(|(app, _)| remembered.contains(&(namespace, app)));
                let retention = match unseen.remove(&stored) {
                    true => Retention::Deployed,
                    false if has_history && earlier < EARLIER_MAX => Retention::Earlier,
                    false => Retention::Expired,
                };
                let is_revived = retention == Retention::Deployed && earlier > 0;
                earlier += usize::from(retention != Retention::Deployed);
                versions.push(ShippedVersion { is_revived, ..self.shipped_version(&stored, retention) });
            }
        }
        versions.extend(unseen.iter().map(|stored| self.shipped_version(stored, Retention::Deployed)));
        versions.order_by_key(|version| version.retention);
        versions
    }

    /// The reachable machines that have shipped content of this namespace, and those that must fetch it.
    pub fn shipped_copies(&self, name: &str) -> (Vec<PeerId>, Vec<PeerId>) {
        let holders: Vec<PeerId> = self.image_holders(name).into_iter().map(|(peer, _)| peer).collect();
        // All versions of a path prefer the same machines, which then fetch only the layers that have changed.
        let path = app_and_path(name).filter(|_| digest_in(name).is_some());
        let wanted_on = path.map_or_else(Vec::new, |(_, path)| self.copy_targets(&holders, ring_of(path), |_| true));
        (holders, wanted_on)
    }

    /// The machines that must fetch shipped content or an image from `holders` to complete its copies.
    pub(super) fn copy_targets(
        &self,
        holders: &[PeerId],
        ring: u64,
        can_store: impl Fn(&PeerId) -> bool,
    ) -> Vec<PeerId> {
        let (index, lasting) = (self.brain.index(), self.lasting(holders));
        let is_permanent = |peer: &PeerId| !self.brain.state().is_pooled(peer);
        let permanent: Vec<PeerId> = lasting.iter().copied().filter(is_permanent).collect();
        let missing = COPIES.saturating_sub(permanent.len());
        if missing == 0 || holders.is_empty() {
            return Vec::new();
        }
        let others = index.machines.iter().filter(|(peer, machine)| {
            machine.executor == Executor::Container
                && !machine.draining
                && self.brain.members().state(peer) == State::Alive
                && !index.vitals.get(*peer).is_some_and(|report| report.signed.vitals.is_disk_full())
                && !holders.contains(peer)
                && can_store(peer)
        });
        let (preferred, pooled): (Vec<PeerId>, Vec<PeerId>) = others.map(|(peer, _)| *peer).partition(is_permanent);
        let mut targets = self.machines_for_copies(&permanent, preferred, ring, missing);
        let missing = COPIES.saturating_sub(lasting.len() + targets.len());
        targets.extend(self.machines_for_copies(&lasting, pooled, ring, missing));
        targets
    }

    /// The holders whose copies count. A draining machine is about to go.
    pub(super) fn lasting(&self, holders: &[PeerId]) -> Vec<PeerId> {
        let stays = |peer: &&PeerId| self.brain.index().machines.get(*peer).is_some_and(|machine| !machine.draining);
        holders.iter().filter(stays).copied().collect()
    }

    fn shipped_version(&self, stored: &str, retention: Retention) -> ShippedVersion {
        let (namespace, name) = unqualify(stored);
        let (holders, mut wanted_on) = View { namespace, ..*self }.shipped_copies(name);
        if retention == Retention::Expired {
            wanted_on.clear();
        }
        ShippedVersion {
            namespace: namespace.into(),
            name: name.into(),
            retention,
            holders,
            wanted_on,
            is_revived: false,
        }
    }

    /// The stored names of the deployed content, and the namespaces and names of the apps that have a history.
    fn shipped_uses(&self) -> (BTreeSet<String>, BTreeSet<(&str, &str)>) {
        let (mut deployed, mut remembered) = (BTreeSet::new(), BTreeSet::new());
        for (app, document) in self.brain.documents().iter().filter(|(_, document)| !document.is_empty()) {
            remembered.insert((app.namespace.as_str(), app.name.as_str()));
            let services = document.spec.services.values().filter(|_| !document.deleted);
            let mounts = services.flat_map(|service| &service.container.mounts.shipped);
            deployed.extend(mounts.map(|mount| qualify(&app.namespace, &mount.image(&app.name))));
        }
        (deployed, remembered)
    }
}

/// The position of a name on the ring of rendezvous hashing.
pub(super) fn ring_of(name: &str) -> u64 {
    blake3::hash(name.as_bytes()).as_bytes()[..8].iter().fold(0, |ring, byte| ring << 8 | u64::from(*byte))
}
