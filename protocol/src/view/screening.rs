//! Decides by arithmetic whether the tasks of some lost machines find room, so that few losses need a simulation.
//!
//! # Invariants
//!
//! - A task counts as placed only if it fits wherever the other displaced tasks go. Whatever this module does not model
//!   goes to the simulator, so a new rule of placement needs a line in `is_simple`.

use std::collections::{BTreeMap, BTreeSet};

use super::{Reach, View};
use crate::api::findings::only_machine;
use crate::base::ids::{AppId, PeerId};
use crate::brain::{rules, volumes};
use crate::ledger::Document;
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use crate::model::{Mode, OnLost, Resources, ServiceSpec};

/// A longer `lost_after` is left to the simulator, in ms.
const LOST_AFTER_MS_MAX: u64 = 300_000;
/// More room than this on one machine makes no difference, in tasks.
const ROOM_MAX: u32 = 100_000;

/// The result for one loss. It leaves out the services that a [`super::Tie`] stops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Screened {
    /// The services for which some order of placement may leave no room.
    pub tight: Vec<(AppId, String)>,
}

/// Tasks of one service that need room after the loss.
struct Demand<'a> {
    document: &'a Document,
    name: &'a str,
    need: Resources,
    /// It is 0 for a service that starts a task only later.
    count: u32,
    /// The machine that has its volumes afterwards.
    only: Option<PeerId>,
}

/// Where a service's volumes let it run after a loss.
enum Storage {
    Anywhere,
    At(PeerId),
    Lost,
}

impl View<'_> {
    /// Screens each loss, given that the lock group keeps its quorum. `None` stands for one that needs a simulation.
    #[doc(hidden)]
    pub fn screen_losses(&self, losses: &[&[PeerId]]) -> Vec<Option<Screened>> {
        // Pending tasks hold room and compete for quota.
        let is_calm = !self.has_pending_tasks();
        losses.iter().map(|lost| is_calm.then(|| self.screen(lost)).flatten()).collect()
    }

    /// Whether a task of any namespace is pending.
    #[doc(hidden)]
    pub fn has_pending_tasks(&self) -> bool {
        self.pending(Reach::Cluster) > 0
    }

    /// The services of an app of this namespace whose tasks on the `lost` machines exceed the free room of the others,
    /// and cannot preempt by priority. It ignores all competing tasks, so it clears no service that it leaves out.
    #[doc(hidden)]
    pub fn services_without_room(&self, app: &str, lost: &[PeerId]) -> Vec<(AppId, String)> {
        let Some((app, document)) = self.living_of(Some(app)).next() else { return Vec::new() };
        let outranks_any = |spec: &ServiceSpec| {
            let mut others = self.services_within(Reach::Cluster).map(|(document, name)| &document.spec.services[name]);
            others.any(|other| !other.is_spare() && other.priority < spec.priority)
        };

        let mut found = Vec::new();
        for (name, spec) in &document.spec.services {
            let entries = self.brain.index().slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten();
            let count = entries.filter(|entry| !entry.claim.state.has_ended() && lost.contains(&entry.owner)).count();
            if count == 0 || !self.must_outlast(document, name) || !self.is_simple(document, name, lost) {
                continue;
            }

            let only = match self.storage_after(document, name, lost) {
                Some(Storage::Anywhere) => None,
                Some(Storage::At(machine)) => Some(machine),
                Some(Storage::Lost) | None => continue,
            };
            // Without any eligible machine, the cause is a rule of placement and not room.
            let room = self.room_for(document, name, only, lost);
            let free: usize = room.iter().map(|tasks| *tasks as usize).sum();
            if !room.is_empty() && free < count && !outranks_any(spec) {
                found.push((app.clone(), name.clone()));
            }
        }
        found
    }

    /// Whether an app of this namespace has all its tasks, and they fit after the loss wherever the other displaced tasks
    /// go. It ignores the pending tasks of other apps. `false` means that only a simulation can tell.
    #[doc(hidden)]
    pub fn has_room_for_app(&self, app: &str, lost: &[PeerId]) -> bool {
        let Some((app, document)) = self.living_of(Some(app)).next() else { return false };
        let is_placed = document.spec.services.keys().all(|name| self.pending_of(document, name) == 0);
        if !is_placed || !self.keeps_majority(lost) {
            return false;
        }

        let Some(demands) = self.demands(lost, Some(app)) else { return false };
        demands.iter().all(|demand| {
            let room = self.room_for(demand.document, demand.name, demand.only, lost);
            let most = u64::from(room.iter().copied().max().unwrap_or(0));
            let claims = lost.iter().flat_map(|peer| self.brain.index().claims_of(peer));
            let rivals = claims.filter(|claim| {
                !claim.state.has_ended() && (claim.task.app != *app || claim.task.service != demand.name)
            });
            let taken: u64 = rivals.map(|claim| displaced(&demand.need, &claim.need).min(most)).sum();
            room.into_iter().map(u64::from).sum::<u64>() >= taken + u64::from(demand.count.max(1))
        })
    }

    fn keeps_majority(&self, lost: &[PeerId]) -> bool {
        let left = self.brain.members().live_count().saturating_sub(lost.len());
        2 * left > self.brain.members().known_count()
    }

    fn screen(&self, lost: &[PeerId]) -> Option<Screened> {
        if !self.keeps_majority(lost) {
            return None;
        }
        let demands = self.demands(lost, None)?;

        // Many services share a size, so comparing each with the sizes is far cheaper than with all other services.
        let mut sizes = BTreeMap::new();
        for demand in &demands {
            let (_, count) = sizes.entry((&demand.need.0, demand.only)).or_insert((demand, 0));
            *count += u64::from(demand.count);
        }

        let mut screened = Screened::default();
        for demand in &demands {
            let room = self.room_for(demand.document, demand.name, demand.only, lost);
            // The simulator names the rule that excludes all machines.
            let most = u64::from(*room.iter().max()?);
            let meets = |other: &Demand<'_>| other.only.zip(demand.only).is_none_or(|(one, two)| one == two);
            let taken_by = |other: &Demand<'_>, count: u64| count * displaced(&demand.need, &other.need).min(most);
            let rivals = sizes.values().filter(|(other, _)| meets(other));
            let taken_by_all: u64 = rivals.map(|(other, count)| taken_by(other, *count)).sum();
            let taken = taken_by_all - taken_by(demand, u64::from(demand.count));
            if room.into_iter().map(u64::from).sum::<u64>() < taken + u64::from(demand.count.max(1)) {
                // Such a task may preempt a service.
                self.must_outlast(demand.document, demand.name).then_some(())?;
                screened.tight.push((demand.document.app.clone(), demand.name.into()));
            }
        }
        Some(screened)
    }

    /// The demands of one app, or of all. `None` if only a simulation can tell whether they are met.
    fn demands(&self, lost: &[PeerId], of_app: Option<&AppId>) -> Option<Vec<Demand<'_>>> {
        let mut all = Vec::new();
        for (document, name) in self.services_within(Reach::Cluster) {
            let app = &document.app;
            if of_app.is_some_and(|wanted| wanted != app) {
                continue;
            }

            let spec = &document.spec.services[name];
            let entries = self.brain.index().slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten();
            let live = entries.filter(|entry| !entry.claim.state.has_ended() && self.is_up_now(&entry.owner));
            let count = live.clone().filter(|entry| lost.contains(&entry.owner)).count() as u32;
            let is_idle = live.clone().next().is_none();
            if spec.is_spare() || is_idle && !self.is_dormant(document, name) {
                continue;
            }
            let only = match self.storage_after(document, name, lost)? {
                Storage::Lost => continue,
                Storage::At(machine) => Some(machine),
                Storage::Anywhere => None,
            };
            let is_pinned = only_machine(spec).is_some_and(|only| lost.iter().any(|peer| self.name_of(peer) == only));
            let stays_global = spec.mode == Mode::Global && live.count() > count as usize;
            if is_pinned || stays_global || count == 0 && !is_idle {
                continue;
            }
            self.is_simple(document, name, lost).then_some(())?;
            all.push(Demand { document, name, need: spec.need(), count, only });
        }

        // These two rules visit whole namespaces, so they are not asked for each service.
        let namespaces: BTreeSet<&str> = all.iter().map(|demand| demand.document.app.namespace.as_str()).collect();
        let are_within_limits = namespaces.into_iter().all(|namespace| self.may_replace_tasks(namespace));
        (are_within_limits && !self.is_any_avoided(&all)).then_some(all)
    }

    /// Whether an anti-affinity rule names one of these services with its app.
    fn is_any_avoided(&self, demands: &[Demand<'_>]) -> bool {
        let mut avoided = BTreeSet::new();
        for (document, name) in self.services_within(Reach::Cluster) {
            let others = document.spec.services[name].placement.apart_from.iter();
            avoided.extend(others.map(|other| (document.app.namespace.as_str(), other.clone())));
        }

        demands.iter().any(|demand| {
            let app = &demand.document.app;
            avoided.contains(&(app.namespace.as_str(), format!("{}/{}", app.name, demand.name)))
        })
    }

    /// Whether a service starts tasks later by itself, because it sleeps or has a schedule.
    pub(super) fn is_dormant(&self, document: &Document, name: &str) -> bool {
        let spec = &document.spec.services[name];
        spec.replicas > 0 && (spec.schedule.is_some() || self.sleeps(&document.app, name))
    }

    /// `None` if only a simulation can tell.
    fn storage_after(&self, document: &Document, name: &str, lost: &[PeerId]) -> Option<Storage> {
        let mut machines = BTreeSet::new();
        let mut is_lost = false;
        let mut is_unknown = false;
        for (stored, is_own) in self.volumes_of_service(document, name) {
            let Some((holder, volume)) = volumes::holder(&self.brain.env, &stored) else { continue };
            let block = self.brain.index().volumes.copies.get(&volume.id);
            if block.is_some_and(|block| {
                block.layout().min_copies > 1 && block.copies().any(|(one, _)| lost.contains(&one))
            }) {
                return None;
            }
            if !lost.contains(&holder) {
                machines.extend((!is_own).then_some(holder));
            } else if block.is_none() {
                is_lost = true;
            } else {
                let successor = self.successor(&volume.id).filter(|next| !lost.contains(next));
                is_unknown |= successor.is_none();
                machines.extend(successor);
            }
        }
        match machines.pop_first() {
            _ if is_lost => Some(Storage::Lost),
            _ if is_unknown || !machines.is_empty() => None,
            Some(machine) => Some(Storage::At(machine)),
            None => Some(Storage::Anywhere),
        }
    }

    /// Whether, by a service's own rules, only room and the filters of machines decide if its tasks start elsewhere.
    fn is_simple(&self, document: &Document, name: &str, lost: &[PeerId]) -> bool {
        let env = &self.brain.env;
        let app = &document.app;
        let spec = &document.spec.services[name];
        let keeps_image = |image: &rules::NamedImage| {
            let copies = image.copies(env, &app.namespace);
            copies.is_empty() || copies.iter().any(|copy| !lost.contains(&copy.peer) && self.is_up_now(&copy.peer))
        };
        spec.mode == Mode::Replicated
            && !spec.gang
            && !spec.ordered
            && spec.on_lost == OnLost::Replace
            && spec.lost_after_ms() <= LOST_AFTER_MS_MAX
            && spec.container.network.shared_with.is_none()
            && spec
                .need()
                .0
                .iter()
                .all(|(what, amount)| *amount == 0 || [CPU_MILLIS, MEMORY_BYTES].contains(&what.as_str()))
            && self.brain.state().progress_of(app, name).is_none_or(|progress| !progress.is_on())
            && rules::apart_from(env, app, name, spec).is_empty()
            && rules::images_to_start(env, app, name, spec).iter().all(keeps_image)
    }

    /// Whether a namespace's limits let each lost task have a replacement.
    fn may_replace_tasks(&self, namespace: &str) -> bool {
        let Some(quota) = self.brain.index().namespaces.get(namespace).map(|one| &one.quota) else { return true };
        let view = self.in_namespace(namespace);
        let is_within = |(what, limit): (&String, &u64)| {
            let live = view.claims_within(Reach::Namespace).filter(|entry| !entry.claim.state.has_ended());
            live.map(|entry| entry.claim.need.get(what)).sum::<u64>() <= *limit
        };
        !quota.hard && quota.limit.0.iter().all(is_within) && rules::disk_excess(&self.brain.env, namespace).is_none()
    }

    /// For each remaining machine that may run a service, the number of further tasks that fit. With `only`, the volumes
    /// count as being on that machine.
    pub(super) fn room_for(&self, document: &Document, name: &str, only: Option<PeerId>, lost: &[PeerId]) -> Vec<u32> {
        let app = &document.app;
        let stated = &document.spec.services[name];
        let moved = only.map(|_| without_volumes(stated));
        let spec = moved.as_ref().unwrap_or(stated);
        let need = spec.need();
        let full = self.machines_with_full_disk();
        let mut room = Vec::new();
        for (peer, machine, used) in self.open_machines() {
            let is_left = !lost.contains(&peer) && only.is_none_or(|only| only == peer);
            if !is_left || rules::passed_over(&self.brain.env, app, &peer, machine, spec, 0).is_some() {
                continue;
            }
            let allowed = match spec.placement.max_per_machine {
                _ if full.contains(&peer) => 0,
                0 => ROOM_MAX,
                most => {
                    let live = self.brain.index().claims_of(&peer).filter(|claim| !claim.state.has_ended());
                    most.saturating_sub(
                        live.filter(|one| one.task.app == *app && one.task.service == name).count() as u32
                    )
                }
            };
            room.push(machine.capacity.copies(used, &need, allowed));
        }
        room
    }
}

fn without_volumes(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.container.mounts.volumes.clear();
    spec
}

/// The most tasks of size `need` whose room one task of size `other` can take.
fn displaced(need: &Resources, other: &Resources) -> u64 {
    let amounts = need.0.iter().filter(|(_, amount)| **amount > 0);
    amounts.map(|(what, amount)| other.get(what).div_ceil(*amount)).max().unwrap_or(0)
}
