//! Queries about the disk space of namespaces: what to measure, how much is left, and who exceeds a limit.

use std::collections::{BTreeMap, BTreeSet};

use super::{Reach, View};
use crate::api::findings::Finding;
use crate::api::listed;
use crate::base::ids::{AppId, PeerId};
use crate::brain::{rules, volumes};
use crate::membership::State;
use crate::model::disk_use::DiskTargets;
use crate::model::format::amount;
use crate::model::namespace::unqualify;
use crate::model::resources::DISK_BYTES;
use crate::model::{ServiceSpec, Volume};
use crate::wire::OVER_DISK_LIMIT;

/// How long `status` names a task that was killed for a disk limit, in ms.
const KILLED_SHOWN_MS: u64 = 600_000;

/// A namespace whose data this machine must keep measuring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskWatch {
    pub targets: DiskTargets,
    /// In bytes. `None` if the limit is gone, and one more measurement withdraws this machine's report.
    pub limit: Option<u64>,
    /// The bytes that the namespace can still write.
    pub room: u64,
    /// The bytes that count against the limit apart from this machine's data.
    pub elsewhere: u64,
}

impl View<'_> {
    /// The data on this machine of each namespace that `is_meant` selects and that has any.
    pub fn own_disk_targets(&self, is_meant: impl Fn(&str) -> bool) -> BTreeMap<String, DiskTargets> {
        let mut all: BTreeMap<String, DiskTargets> = BTreeMap::new();
        for claim in self.brain.bidder().live().map(|mine| &mine.claim) {
            if is_meant(&claim.task.app.namespace) {
                all.entry(claim.task.app.namespace.clone()).or_default().tasks.insert(claim.id);
            }
        }
        for volume in self.brain.index().volumes.of(&self.brain.me()) {
            let namespace = unqualify(&volume.name).0;
            if is_meant(namespace) && !self.is_leaving(volume) {
                all.entry(namespace.into()).or_default().volumes.insert(volume.id);
            }
        }
        all
    }

    /// Whether one of this machine's volumes is being handed over to another. It counts there, and must not count twice.
    fn is_leaving(&self, volume: &Volume) -> bool {
        let (env, me) = (&self.brain.env, self.brain.me());
        !volume.given_up
            && match volumes::transit_of(env, &volume.name) {
                Some(transit) => transit.to != me,
                None => !volumes::volume_counts(env, &me, volume),
            }
    }

    /// The namespaces to measure for their disk limits. `None` if there is no such limit in the cluster.
    pub fn disk_watches(&self) -> Option<BTreeMap<String, DiskWatch>> {
        let index = self.brain.index();
        let reported: Vec<&str> = index.disk_uses.namespaces_on(self.brain.me()).collect();
        if reported.is_empty() && !index.has_disk_limits() {
            return None;
        }
        let mut all = self.own_disk_targets(|namespace| index.disk_limit(namespace).is_some());
        for namespace in reported {
            all.entry(namespace.into()).or_default();
        }
        let watch = |(namespace, targets): (String, DiskTargets)| {
            let limit = index.disk_limit(&namespace);
            let used = rules::disk_used(&self.brain.env, &namespace);
            let own = index.disk_uses.get(&namespace, &self.brain.me()).map_or(0, |report| report.bytes);
            let (room, elsewhere) = (limit.unwrap_or(0).saturating_sub(used), used.saturating_sub(own));
            (namespace, DiskWatch { targets, limit, room, elsewhere })
        };
        Some(all.into_iter().map(watch).collect())
    }

    /// The data of the view's namespace on this machine, if it has a disk limit. The number is the part that belonged to
    /// drills at the last report, in bytes, which does not count against the limit.
    pub fn own_disk_watch(&self) -> Option<(DiskWatch, u64)> {
        let watch = self.disk_watches()?.remove(self.namespace)?;
        let report = self.brain.index().disk_uses.get(self.namespace, &self.brain.me());
        Some((watch, report.map_or(0, |report| report.drill_bytes)))
    }

    /// The members that store a volume of a namespace that `is_meant` selects: those that are up, then the others.
    pub fn machines_storing(&self, is_meant: impl Fn(&str) -> bool) -> (Vec<PeerId>, Vec<PeerId>) {
        let volumes = self.brain.index().volumes.iter().filter(|(_, volume)| is_meant(unqualify(&volume.name).0));
        let machines: BTreeSet<PeerId> = volumes.map(|(peer, _)| *peer).collect();
        let members = machines.into_iter().filter(|peer| !self.has_departed(peer));
        members.partition(|peer| self.brain.members().state(peer) <= State::Suspect)
    }

    /// By namespace, the size of its images in bytes, as a disk quota counts it.
    pub fn image_disk_bytes(&self) -> BTreeMap<String, u64> {
        self.brain.index().image_bytes(None)
    }

    /// The bytes by which the data of the view's namespace may still grow. `None` if it has no disk limit.
    pub fn disk_room(&self) -> Option<u64> {
        let limit = self.brain.index().disk_limit(self.namespace)?;
        Some(limit.saturating_sub(rules::disk_used(&self.brain.env, self.namespace)))
    }

    /// The bytes of new images that fit under the disk limit of the view's namespace, and a sentence about that limit.
    /// `None` if it has none.
    pub fn image_room(&self) -> Option<(u64, String)> {
        let (env, namespace) = (&self.brain.env, self.namespace);
        let limit = self.brain.index().disk_limit(namespace)?;
        let (allocated, used) =
            (env.shares()?.account(namespace).held.get(DISK_BYTES), rules::disk_used(env, namespace));
        let [shown, allocated_shown, used_shown] = [limit, allocated, used].map(|bytes| amount(DISK_BYTES, bytes));
        let text = format!(
            "namespace {namespace} has a disk limit of {shown}, with {allocated_shown} allocated and {used_shown} used"
        );
        Some((limit.saturating_sub(allocated.max(used)), text))
    }

    /// The reason why a disk quota keeps a slot's task from starting, if it does.
    pub(super) fn disk_wait(&self, app: &AppId, name: &str, spec: &ServiceSpec, slot: &str) -> Option<String> {
        let task_bytes = if rules::has_sizes(spec) { spec.need().get(DISK_BYTES) } else { 0 };
        rules::disk_hold(&self.brain.env, (app, name, spec), Some(slot), task_bytes)
    }

    /// For each namespace, a warning if it exceeds its disk limit, and one that names the tasks that were killed.
    pub(super) fn disk_limit_findings(&self, reach: Reach) -> Vec<Finding> {
        let index = self.brain.index();
        let namespaces = index.namespaces.iter().map(|namespace| namespace.name.as_str());
        let limited = namespaces.filter(|name| index.disk_limit(name).is_some());
        let mut warnings = Vec::new();
        for namespace in limited.filter(|name| self.only(reach).is_none_or(|only| only == *name)) {
            let finding = |text| Finding::new(Finding::DISK_LIMIT, Some(namespace), namespace, text);
            warnings.extend(rules::disk_excess(&self.brain.env, namespace).map(finding));
            let view = self.in_namespace(namespace);
            let killed = view.claims_within(Reach::Namespace).filter(|entry| {
                let is_recent = |at: u64| self.now.wall.saturating_sub(at) < KILLED_SHOWN_MS;
                entry.claim.reason.as_deref() == Some(OVER_DISK_LIMIT)
                    && entry.ended_at(self.now).is_none_or(is_recent)
                    && self.brain.documents().get(&entry.claim.task.app).is_some_and(|document| !document.deleted)
            });
            let tasks: BTreeSet<String> = killed.map(|entry| entry.claim.task.to_string()).collect();
            if !tasks.is_empty() {
                warnings.push(finding(format!(
                    "the disk limit of namespace {namespace} recently stopped {}",
                    listed(tasks)
                )));
            }
        }
        warnings
    }
}
