//! Decides where a restore writes a volume's data, and whether it must wait for a task.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{PeerId, TaskId, VolumeId};
use crate::brain::{moves, rules, volumes};
use crate::effect::RequestError;
use crate::market::bidder::LocalClaim;
use crate::market::reasons::FilterReason;
use crate::membership::State;
use crate::model::namespace::{cli_for, qualify, unqualify};
use crate::model::volume::whole_name_fault;
use crate::model::volume_move::MOVED_VOLUMES_MAX;
use crate::model::{ClaimState, Executor, Machine, Mode, Resources, ServiceSpec, Volume};
use crate::placement::spread::SpreadCounts;
use crate::steward::array;
use crate::view::{View, is_apart};
use crate::wire::PROTOCOL_POOL;
use crate::wire::market::DeclineReason;

/// The maximum number of machines whose reasons an error lists.
const REASONS_MAX: usize = 3;

/// The destination of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorePlan {
    /// The volume's name within its namespace.
    pub name: String,
    pub peer: PeerId,
    pub machine: String,
    /// Whether that machine's peer is too old to record a restored volume.
    pub is_older: bool,
    /// The volume whose contents are replaced. `None` if the restore creates one.
    pub existing: Option<Volume>,
    /// Whether the restore can be undone even if that volume is empty.
    pub keeps_empty: bool,
    /// Whether the restore fails if it cannot be undone.
    pub must_keep: bool,
    /// The IDs of what the restore and that of the whole app read. It discards no such snapshot.
    pub sources: Vec<String>,
    /// The snapshots of replaced data from before the restore of the whole app. The first other one stays, however often
    /// that restore repeats this one.
    pub older_snapshots: Option<BTreeSet<String>>,
    /// What the user should know about the result.
    pub warnings: Vec<String>,
}

/// A task that keeps a restore from replacing a volume's contents.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VolumeUser {
    pub task: String,
    /// If the task stops or is no longer wanted, its drain and grace periods in ms.
    pub stop_ms: Option<u64>,
}

/// What restricts the machine of a volume.
struct Ties<'a> {
    stored: &'a str,
    /// The name of the machine that had the volume.
    former: Option<String>,
    /// Whether the volume takes the place of one whose machine is down or whose data is missing.
    replaces: bool,
    /// One task of each service that must run with the volume, and the service's other replicas on each machine.
    tasks: Vec<(TaskId, &'a ServiceSpec, BTreeMap<PeerId, u32>)>,
    /// A volume of those tasks that has its data on a machine that is up.
    sibling: Option<(String, PeerId)>,
}

impl View<'_> {
    /// Plans the restore of a volume, given by name or ID. A volume on a machine that is up stays there. Otherwise the
    /// restore creates one, on `machine` or else on the machine that suits its tasks best.
    ///
    /// # Errors
    ///
    /// Fails if no task would use the restored data, or if no machine can take it.
    pub fn plan_restore(&self, name: &str, machine: Option<PeerId>) -> Result<RestorePlan, RequestError> {
        let (env, cli) = (&self.brain.env, cli_for(self.namespace));
        let name = self.restored_name(name)?;
        let stored = qualify(self.namespace, &name);
        let holder = volumes::holder(env, &stored);
        let part = self.part_in_restore(&stored);
        let plan = |peer: PeerId, existing, warnings| {
            let is_older = !self.can_restore(&peer);
            Ok(RestorePlan {
                name: name.clone(),
                peer,
                machine: self.name_of(&peer),
                is_older,
                existing,
                keeps_empty: false,
                must_keep: false,
                sources: Vec::from_iter(part.map(|part| part.from.clone())),
                older_snapshots: part.and_then(|part| part.older_snapshots.clone()),
                warnings,
            })
        };
        let ties = self.ties_of(&stored);
        // A block volume whose files are gone has no file system to fill, so a new volume replaces it.
        let is_lost = volumes::block_named(env, &stored).is_some() && volumes::is_missing(env, &stored);
        if let Some((peer, volume)) = holder.filter(|(peer, _)| self.is_up_now(peer) && !is_lost) {
            // A volume whose data is missing may change machines, and follows the other volumes of its tasks.
            if machine.or(ties.sibling.as_ref().map(|(_, home)| *home)).is_none_or(|wanted| wanted == peer) {
                return plan(peer, Some(volume.clone()), Vec::new());
            }
            if !volumes::is_missing(env, &stored) {
                return Err(RequestError::Denied(format!(
                    "volume {name} already exists on {}; omit --machine, or move it with `{cli} volume move {name}`",
                    self.name_of(&peer)
                )));
            }
        }
        let peer = match machine {
            Some(peer) if !self.is_up_now(&peer) => {
                let message = format!("{} is down; omit --machine, or name a machine that is up", self.name_of(&peer));
                return Err(RequestError::Denied(message));
            }
            Some(peer) => peer,
            None if ties.tasks.is_empty() && ties.former.is_none() => self.brain.me(),
            None => self.best_for_restore(&ties, Some(self.brain.me())).map_err(|reasons| {
                let message = format!("no machine can take volume {name} ({reasons}); choose one with --machine");
                RequestError::Denied(message)
            })?,
        };
        if ties.replaces && !self.can_restore(&peer) {
            let message = format!("{} cannot take over volume {name} until its peer is upgraded", self.name_of(&peer));
            return Err(RequestError::Denied(message));
        }
        plan(peer, None, self.restore_warnings(&ties, &peer))
    }

    /// The machine that suits a volume of the view's namespace best. Every peer chooses the same one.
    pub(super) fn machine_for_recovery(&self, stored: &str) -> Result<PeerId, String> {
        self.best_for_restore(&self.ties_of(stored), None)
    }

    /// The task of this machine that a restore of a volume must wait for. One that keeps running comes first.
    pub fn restore_blocker(&self, id: &VolumeId) -> Option<VolumeUser> {
        let user = |mine: &LocalClaim| {
            let spec = mine.spec.as_ref().filter(|_| !mine.claim.state.has_ended())?;
            let (stored, _) = spec.volumes.iter().find(|(_, used)| *used == id)?;
            let stops = mine.claim.state == ClaimState::Stopping || !self.keeps_mounted(&mine.claim.task, stored);
            let stop_ms = stops.then(|| spec.drain_ms.saturating_add(spec.grace_ms));
            Some(VolumeUser { task: mine.claim.task.to_string(), stop_ms })
        };
        self.brain.bidder().claims.values().filter_map(user).max_by_key(|user| user.stop_ms.unwrap_or(u64::MAX))
    }

    /// Whether a task is still wanted, and its service still mounts a volume.
    fn keeps_mounted(&self, task: &TaskId, stored: &str) -> bool {
        let mounts = |spec| self.brain.state().mounts_volume((&task.app, &task.service, spec), u32::MAX, stored);
        task.app.is_framework() || self.service_wanting(task).is_some_and(mounts)
    }

    /// The service of a task, unless it was removed or no longer has the task's slot.
    pub(super) fn service_wanting(&self, task: &TaskId) -> Option<&ServiceSpec> {
        self.brain.state().desired_service(&task.app, &task.service).filter(|spec| match spec.mode {
            Mode::Global => spec.replicas > 0,
            Mode::Replicated => is_apart(&task.slot) || array::is_own(&task.slot, spec.replicas),
        })
    }

    pub(super) fn is_up_now(&self, peer: &PeerId) -> bool {
        self.brain.members().state(peer) <= State::Suspect
    }

    fn can_restore(&self, peer: &PeerId) -> bool {
        *peer == self.brain.me() || self.brain.state().supports(peer, PROTOCOL_POOL)
    }

    /// Resolves an ID to its volume's name.
    fn restored_name(&self, name: &str) -> Result<String, RequestError> {
        if let Some(awaited) = self.awaited_volume(name) {
            return Ok(awaited.name);
        }
        match self.volume(name, None) {
            Ok(at) if at.counts => Ok(unqualify(&at.volume.name).1.into()),
            Ok(at) => Err(RequestError::Denied(format!(
                "volume {name} on {} was released, so no task would use the restored data; restore {} by its name",
                at.machine,
                unqualify(&at.volume.name).1
            ))),
            Err(_) => whole_name_fault(name).map_or_else(|| Ok(name.into()), |fault| Err(RequestError::Invalid(fault))),
        }
    }

    /// Follows a volume to its tasks, and those to their other volumes, as a move does.
    fn ties_of<'a>(&'a self, stored: &'a str) -> Ties<'a> {
        let env = &self.brain.env;
        let holder = volumes::holder(env, stored).map(|(peer, _)| self.name_of(&peer));
        let awaited = self.brain.index().volumes.awaited.get(stored).and_then(|one| one.former_machine());
        let (replaces, former) = (holder.is_some(), holder.or(awaited.map(Into::into)));
        let mut ties = Ties { stored, former, replaces, tasks: Vec::new(), sibling: None };
        let (mut queue, mut seen) = (vec![stored.to_string()], BTreeSet::from([stored.to_string()]));
        while let Some(name) = queue.pop() {
            let holder = volumes::holder(env, &name).filter(|_| !volumes::is_missing(env, &name));
            if let Some((peer, _)) = holder.filter(|(peer, _)| self.is_up_now(peer)) {
                ties.sibling.get_or_insert((unqualify(&name).1.into(), peer));
                continue;
            }
            for (task, spec) in moves::tasks_tied_to(env, &name) {
                let mounts = &spec.container.mounts;
                let own = if spec.mode == Mode::Global { Vec::new() } else { mounts.replica_names(&task, None) };
                let related = mounts.names(&task.app).chain(own).map(|(name, _)| name);
                queue.extend(related.filter(|name| seen.len() < MOVED_VOLUMES_MAX && seen.insert(name.clone())));
                if ties.tasks.iter().all(|(known, ..)| (&known.app, &known.service) != (&task.app, &task.service)) {
                    let replicas = self.other_replicas(&task, spec);
                    ties.tasks.push((task, spec, replicas));
                }
            }
        }
        ties
    }

    /// The number of a service's other replicas whose own volumes each machine has.
    fn other_replicas(&self, task: &TaskId, spec: &ServiceSpec) -> BTreeMap<PeerId, u32> {
        let mut homes = BTreeSet::new();
        if spec.mode == Mode::Replicated && spec.container.mounts.has_per_replica() {
            // A service that is scaled to 0 for the restore will need all its volumes again.
            let replicas = if spec.replicas == 0 { u32::MAX } else { spec.replicas };
            for (owner, volume) in self.brain.index().volumes.iter() {
                if self.local_name(&volume.name).is_some() && volumes::volume_counts(&self.brain.env, owner, volume) {
                    let slots =
                        self.brain.state().slots_mounting((&task.app, &task.service, spec), replicas, &volume.name);
                    homes.extend(slots.into_iter().filter(|slot| *slot != task.slot).map(|slot| (*owner, slot)));
                }
            }
        }
        let mut counts = BTreeMap::new();
        homes.into_iter().for_each(|(owner, _)| *counts.entry(owner).or_default() += 1);
        counts
    }

    /// Why the tasks of a restored volume could not run on a machine.
    fn unfit_for_restore(&self, ties: &Ties<'_>, peer: &PeerId, machine: &Machine) -> Option<String> {
        match (&machine.executor, &ties.sibling) {
            (Executor::None(reason), _) => return Some(DeclineReason::NoExecutor(reason.clone()).to_string()),
            (_, Some((name, home))) if home != peer => {
                return Some(format!("its tasks also need volume {name}, which is on {}", self.name_of(home)));
            }
            _ if machine.draining => return Some(DeclineReason::Draining.to_string()),
            _ if ties.replaces && !self.can_restore(peer) => return Some("its peer needs an upgrade".into()),
            _ => {}
        }
        ties.tasks.iter().find_map(|(task, spec, replicas)| {
            let service = format!("{}.{}", task.app.name, task.service);
            let former = ties.former.as_deref().filter(|former| *former != machine.name);
            if let Some(former) = former.filter(|former| moves::is_bound(task, spec, ties.stored, former)) {
                return Some(format!("{service} uses this volume only on a machine named {former}"));
            }
            // The volumes and the owner of the network namespace will be on the same machine.
            let mut alone = ServiceSpec::clone(spec);
            (alone.container.network.shared_with, alone.container.mounts.volumes) = (None, Vec::new());
            let has = replicas.get(peer).copied().unwrap_or(0);
            match rules::passed_over(&self.brain.env, &task.app, peer, machine, &alone, has)? {
                FilterReason::Unfit(DeclineReason::Volume { .. }) => None,
                FilterReason::Unfit(reason) => Some(format!("it cannot run {service}: {reason}")),
                _ => Some("it is not available now".into()),
            }
        })
    }

    /// Prefers a machine with room, then one that spreads the replicas, then one with the former machine's name. A tie
    /// goes to `near`. Fails with the reasons of some machines.
    fn best_for_restore(&self, ties: &Ties<'_>, near: Option<PeerId>) -> Result<PeerId, String> {
        let index = self.brain.index();
        let up: Vec<(&PeerId, &Machine)> =
            index.machines.iter().filter(|(peer, _)| self.is_up_now(peer)).map(|(peer, one)| (peer, &**one)).collect();
        let (mut need, mut spreads, mut turn) = (Resources::default(), Vec::new(), None);
        for (task, spec, replicas) in &ties.tasks {
            need.add(&spec.need());
            if spec.container.mounts.has_per_replica() {
                let labels = |peer: &PeerId| index.machines.get(peer).map(|machine| &machine.labels);
                spreads.push(SpreadCounts::of_replicas(&spec.placement, replicas, labels));
                turn = Some(array::parts(&task.slot).1 as usize);
            }
        }
        let (mut fit, mut reasons) = (Vec::new(), Vec::new());
        for (peer, machine) in up {
            match self.unfit_for_restore(ties, peer, machine) {
                Some(reason) => reasons.push(format!("{}: {reason}", machine.name)),
                None => fit.push((peer, machine)),
            }
        }
        let has_copies = self.brain.state().declared_volume(ties.stored).is_some_and(|one| one.options.copies > 0);
        let ranked = fit.iter().enumerate().map(|(at, (peer, machine))| {
            let is_full = machine.capacity.lacks(index.used(peer), &need).is_some();
            let crowding: Vec<Vec<u32>> = spreads.iter().map(|spread| spread.at(peer, &machine.labels)).collect();
            let is_new = ties.former.as_ref() != Some(&machine.name);
            // Concurrent restores do not see each other's volumes, so each slot prefers another machine.
            let is_out_of_turn = turn.is_some_and(|slot| slot % fit.len() != at);
            (
                !self.can_run_host_tasks(peer),
                has_copies && self.brain.state().lacks_copy_support(peer).is_some(),
                is_full,
                crowding,
                is_new,
                is_out_of_turn,
                index.volumes.of(peer).count(),
                Some(**peer) != near,
                **peer,
            )
        });
        reasons.truncate(REASONS_MAX);
        ranked.min().map(|(.., peer)| peer).ok_or_else(|| reasons.join("; "))
    }

    fn restore_warnings(&self, ties: &Ties<'_>, peer: &PeerId) -> Vec<String> {
        let Some(machine) = self.brain.index().machines.get(peer) else { return Vec::new() };
        let (name, there, cli) = (unqualify(ties.stored).1, &machine.name, cli_for(self.namespace));
        let mut warnings = Vec::new();
        if let Some(former) = ties.former.as_ref().filter(|_| ties.replaces) {
            warnings.push(format!(
                "the restore releases the copy of volume {name} on {former}, whose data is unavailable; it is not deleted"
            ));
            warnings.push(format!(
                "this restore cannot be undone by a snapshot; if {former} returns, its copy is listed as `given up`"
            ));
        }
        let crowded = ties.tasks.iter().find(|(.., replicas)| replicas.contains_key(peer));
        let is_numbered = name.rsplit_once('-').is_some_and(|(_, slot)| slot.parse::<u32>().is_ok());
        let problem = match (self.unfit_for_restore(ties, peer, machine), crowded) {
            (Some(reason), _) => Some(format!("the tasks of volume {name} cannot start on {there}: {reason}")),
            (None, Some((task, ..))) => {
                Some(format!("{there} also has another replica of {}.{}", task.app.name, task.service))
            }
            (None, None) if ties.tasks.is_empty() && is_numbered => {
                let stem = ties.stored.trim_end_matches(|c: char| c.is_ascii_digit());
                let mut others = self.brain.index().volumes.of(peer).filter(|one| !one.given_up);
                let other = others.find(|one| one.name.trim_end_matches(|c: char| c.is_ascii_digit()) == stem);
                other.map(|one| {
                    format!("{there} also has volume {}, which may be of another replica", unqualify(&one.name).1)
                })
            }
            (None, None) => None,
        };
        warnings.extend(problem.map(|problem| format!("{problem}; `{cli} volume move {name}` moves the volume")));
        warnings
    }
}
