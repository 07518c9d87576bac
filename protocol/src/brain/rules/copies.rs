//! Decides which machines can store a copy of a block volume, and which should be its primary.
//!
//! Every copy's machine evaluates these rules on its own ledger. They only have to agree most of the time, because the
//! register admits one primary whatever the brains order.

use std::cmp::Reverse;

use super::filter::passed_over;
use super::min_runtime::is_within_min_runtime;
use super::terms::apart_from;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::OutageBug;
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::volumes::{self, Ties};
use crate::ledger::index::copies::BlockVolume;
use crate::market::reasons::FilterReason;
use crate::membership::State;
use crate::model::resources::DISK_BYTES;
use crate::model::volume::Named;
use crate::model::volume_move::MovePhase;
use crate::model::{Claim, Resources, ServiceRef, ServiceSpec, Volume};
use crate::placement::preemption::outranks;
use crate::wire::PROTOCOL_V6;
use crate::wire::market::DeclineReason;

/// Why a machine cannot create a service's block volumes.
pub(in crate::brain) fn unfit_for_copies(
    env: &Env,
    app: &AppId,
    peer: &PeerId,
    service: &ServiceSpec,
) -> Option<DeclineReason> {
    volumes::declared_blocks(service).next()?;
    // A pool asks about a machine that does not exist yet.
    env.state.index().machines.get(peer)?;
    let reason = env.state.lacks_copy_support(peer)?;
    // A replica keeps a plain volume that could not be converted.
    let is_new = |name: &Named| match name.stored(app).split_once("{{") {
        Some((stem, _)) => !env.state.index().volumes.of(peer).any(|one| !one.given_up && one.name.starts_with(stem)),
        None => volumes::holder(env, &name.stored(app)).is_none(),
    };
    let creates = volumes::declared_blocks(service).any(|(name, ..)| is_new(name));
    creates.then(|| DeclineReason::Unsupported(format!("volumes with copies, because {reason}")))
}

/// The machine that should create a service's new volume. That is the holder of a volume which another service needs
/// together with it. For a mirror it is otherwise the only voter of the lock group, without which the volume could not
/// continue anyway.
pub(in crate::brain) fn preferred_primary(env: &Env, app: &AppId, service: &str) -> Option<PeerId> {
    let spec = &env.state.documents().get(app)?.spec;
    let service = spec.services.get(service)?;
    service.container.mounts.names(app).find(|(name, _)| volumes::holder(env, name).is_none())?;
    let tied = volumes::tied_in_app(app, spec, service);
    if let Some((holder, _)) = tied.iter().find_map(|name| volumes::holder(env, name)) {
        return Some(holder);
    }
    let mut blocks = spec.services.values().flat_map(volumes::declared_blocks);
    let is_tied = |name: &Named| !name.is_template() && tied.contains(&name.stored(app));
    env.sole_voter.filter(|_| blocks.any(|(name, options, _)| options.copies > 1 && is_tied(name)))
}

/// The existing volumes that tasks tie together. They must have one primary, and should have the same machines.
pub(crate) struct CopyGroup<'a> {
    pub(super) env: &'a Env,
    pub(super) ties: &'a Ties,
    /// The first is the one with the most copies. The others follow its machines and its primary.
    blocks: Vec<(&'a Volume, &'a BlockVolume)>,
    /// A plain volume and its machine.
    plain: Option<(PeerId, &'a Volume)>,
}

impl<'a> CopyGroup<'a> {
    pub(crate) fn of(env: &'a Env, ties: &'a Ties) -> Self {
        let mut group = Self { env, ties, blocks: Vec::new(), plain: None };
        for (holder, volume) in ties.volumes.iter().filter_map(|name| volumes::holder(env, name)) {
            match env.state.index().volumes.copies.get(&volume.id) {
                Some(block) => group.blocks.push((volume, block)),
                None => group.plain = group.plain.or(Some((holder, volume))),
            }
        }
        group.blocks.order_by_key(|(_, block)| Reverse(block.layout().granted));
        group
    }

    pub(crate) fn blocks(&self) -> &[(&'a Volume, &'a BlockVolume)] {
        &self.blocks
    }

    /// The stored name of the volume that keeps the tasks on a block volume's primary, so that a failover is useless.
    pub(crate) fn pinned_by(&self, block: &BlockVolume) -> Option<&'a str> {
        let plain = self.plain.filter(|(holder, _)| *holder == block.primary()).map(|(_, volume)| volume.name.as_str());
        plain.or(self.ties.volumes.first().filter(|_| self.ties.is_bound).map(String::as_str))
    }

    /// Why the tasks may never run on a machine. A drain or a failure is no such reason.
    pub(crate) fn cannot_run(&self, peer: &PeerId) -> Option<String> {
        let machine = self.env.state.index().machines.get(peer)?;
        self.ties.services.iter().find_map(|(task, service)| {
            let reason = match passed_over(self.env, &task.app, peer, machine, service, 0) {
                Some(FilterReason::Unfit(DeclineReason::Draining | DeclineReason::Volume { .. })) => return None,
                Some(FilterReason::Unfit(reason)) => reason,
                _ => DeclineReason::TooSmall(machine.capacity.lacks(&Resources::default(), &service.need())?),
            };
            Some(format!("it cannot run {}.{}: {reason}", task.app.name, task.service))
        })
    }

    /// Whether other tasks leave a machine no room for those of the group, or exclude them.
    pub(crate) fn is_crowded(&self, peer: &PeerId) -> bool {
        let index = self.env.state.index();
        let (own, others): (Vec<&Claim>, Vec<&Claim>) =
            self.claims_on(peer).partition(|claim| self.ties.tasks.contains(&claim.task));
        let mut need = Resources::default();
        for (first, service) in self.ties.services.iter().filter(|(_, service)| !service.is_batch()) {
            let (app, name) = (&first.app, &first.service);
            let tasks = || self.ties.tasks.iter().filter(|task| (&task.app, &task.service) == (app, name));
            let absent = tasks().filter(|task| own.iter().all(|claim| claim.task != **task));
            absent.for_each(|_| need.add(&service.need()));
            let replicas = others.iter().filter(|claim| (&claim.task.app, &claim.task.service) == (app, name));
            let (most, apart) = (service.placement.max_per_machine as usize, apart_from(self.env, app, name, service));
            let is_apart = |claim: &&Claim| {
                let other = ServiceRef { app: claim.task.app.name.clone(), service: claim.task.service.clone() };
                claim.task.app.namespace == app.namespace && apart.contains(&other)
            };
            if most > 0 && replicas.count() + tasks().count() > most || !apart.is_empty() && others.iter().any(is_apart)
            {
                return true;
            }
        }
        let can_preempt = |claim: &&&Claim| {
            let mut services = self.ties.services.iter();
            !self.ties.services.is_empty()
                && !is_within_min_runtime(self.env, claim)
                && services.all(|(task, service)| outranks(&task.app.namespace, service.priority, claim))
        };
        let mut used = index.used(peer).relevant_to(&need);
        others.iter().filter(can_preempt).for_each(|claim| used.sub(&claim.need));
        index.machines.get(peer).is_none_or(|machine| machine.capacity.lacks(&used, &need).is_some())
    }

    /// Whether a service of the group is pending, and has no task with the volumes.
    pub(crate) fn is_waiting(&self) -> bool {
        let Some((_, block)) = self.blocks.first() else { return false };
        self.ties.services.iter().filter(|(_, service)| !service.is_batch()).any(|(first, _)| {
            let is_its = |claim: &Claim| {
                (&claim.task.app, &claim.task.service) == (&first.app, &first.service)
                    && self.ties.tasks.contains(&claim.task)
            };
            let reports = self.env.state.index().stewardships.get(&first.app);
            let report = reports.and_then(|reports| reports.get(&self.env.steward_of(&first.app)?));
            report.is_some_and(|report| report.pending.iter().any(|pending| pending.service == first.service))
                && !self.claims_on(&block.primary()).any(is_its)
        })
    }

    /// How long the tasks wait for a machine, in ms. `default_ms` applies to a service without `lost_after`.
    pub(crate) fn lost_after_ms(&self, default_ms: u64) -> u64 {
        let services = self.ties.services.iter().map(|(_, service)| service);
        // A schedule has no task most of the time, and must not override the setting of its neighbours.
        let waits = services.filter_map(|one| one.lost_after_ms.or((!one.is_batch()).then_some(default_ms)));
        waits.max().unwrap_or(default_ms)
    }

    /// Whether a task of the group has a live claim on a machine.
    pub(crate) fn runs_on(&self, peer: &PeerId) -> bool {
        self.claims_on(peer).any(|claim| self.ties.tasks.contains(&claim.task))
    }

    pub(super) fn claims_on(&self, peer: &PeerId) -> impl Iterator<Item = &'a Claim> + use<'a> {
        let claims: Vec<&Claim> = self.env.state.index().claims_of(peer).map(|claim| &**claim).collect();
        claims.into_iter().filter(|claim| !claim.state.has_ended())
    }

    /// Why a machine cannot take a new copy of this size, in bytes.
    pub(crate) fn obstacle(&self, size: u64, peer: &PeerId) -> Option<String> {
        let (env, index) = (self.env, self.env.state.index());
        let machine = index.machines.get(peer).filter(|_| self.is_responsive(peer));
        let Some(machine) = machine else { return Some("it is not reachable".into()) };
        if let Some(reason) = env.state.lacks_copy_support(peer) {
            return Some(reason.into());
        }
        if machine.draining {
            return Some("it is draining".into());
        }
        if index.vitals.get(peer).is_some_and(|heard| heard.signed.vitals.is_disk_full()) {
            return Some("its disk is nearly full".into());
        }
        self.cannot_run(peer).or_else(|| (size > self.free_disk(peer)).then(|| "it lacks unreserved disk space".into()))
    }

    /// The disk space of a machine that nothing has reserved, in bytes.
    pub(crate) fn free_disk(&self, peer: &PeerId) -> u64 {
        let index = self.env.state.index();
        let free = index.machines.get(peer).map_or(0, |machine| machine.capacity.free(index.used(peer), DISK_BYTES));
        free.saturating_sub(volumes::expected_bytes(self.env, peer))
    }

    /// Whether a machine's daemon is running, as far as this peer knows.
    fn is_responsive(&self, peer: &PeerId) -> bool {
        let machine = self.env.state.index().machines.get(peer);
        self.env.peers.members().state(peer) == State::Alive
            && machine.is_some_and(|one| one.restarting_until.is_none())
    }

    /// Whether a machine is, or could at once become, the primary of a volume.
    pub(crate) fn is_ready(&self, block: &BlockVolume, peer: &PeerId) -> bool {
        let is_silent = || block.copy(&block.primary()).is_some_and(|record| record.report.silent.contains(peer));
        block.is_usable(peer)
            && match *peer == block.primary() {
                true => self.env.peers.members().state(peer) <= State::Suspect,
                false => self.is_responsive(peer) && !is_silent(),
            }
    }

    /// Whether a machine has all the volumes mounted, or could mount them.
    pub(crate) fn can_serve(&self, peer: &PeerId) -> bool {
        let is_mounted = |block: &BlockVolume| block.copy(peer).is_some_and(|record| record.report.is_mounted);
        self.env.state.can_mount(peer) || self.blocks.iter().all(|(_, block)| is_mounted(block))
    }

    /// Whether a secondary is in sync on a live machine that would serve it.
    pub(crate) fn has_able_successor(&self, block: &BlockVolume) -> bool {
        self.successors(block).iter().any(|peer| block.is_usable(peer) && self.would_serve(peer))
    }

    /// Whether a secondary would mount the volumes and keep them.
    pub(crate) fn would_serve(&self, peer: &PeerId) -> bool {
        self.env.state.can_mount(peer) && !self.would_hand_back(peer)
    }

    /// Whether a secondary would return the volumes at once to a primary that cannot mount them, again and again. An
    /// older peer does that in a drain, because it ignores what other machines can mount.
    fn would_hand_back(&self, peer: &PeerId) -> bool {
        let state = &self.env.state;
        let is_stranded = |block: &BlockVolume| block.primary() != *peer && !state.can_mount(&block.primary());
        state.is_draining(peer)
            && !state.supports(peer, PROTOCOL_V6)
            && self.blocks.iter().any(|(_, block)| is_stranded(block))
    }

    /// Whether a secondary that cannot be mounted should take over, because a machine that can mount the volume needs
    /// the data. Otherwise that would only put the primary's copy out of sync, and kill any tasks that still run.
    pub(crate) fn needs_source(&self, block: &BlockVolume) -> bool {
        let state = &self.env.state;
        let could_be_filled = |peer: PeerId| {
            let has_place = block.copy(&peer).is_some() || self.obstacle(block.layout().size, &peer).is_none();
            has_place && state.can_mount(&peer) && !state.is_switched_off(&peer)
        };
        block.is_formatted() && !self.has_able_successor(block) && self.env.peers.members().live().any(could_be_filled)
    }

    /// Whether a user's promotion or move wants a machine as the primary.
    pub(crate) fn is_requested(&self, peer: &PeerId) -> bool {
        self.blocks.iter().any(|(volume, block)| {
            let promotion = block.copy(peer).and_then(|record| record.promotion);
            let mut moves = self.env.state.index().volumes.moves.of_name(&volume.name);
            promotion.is_some_and(|promotion| promotion.epoch == block.epoch())
                || moves.any(|((source, _), one)| {
                    (*source, one.to, one.phase) == (block.primary(), *peer, MovePhase::HandedOver)
                })
        })
    }

    /// The machine that should be the primary of all volumes. It stays the same without a reason to change. `draining`
    /// is a machine to treat as if it drained.
    pub(crate) fn home(&self, draining: Option<&PeerId>) -> Option<PeerId> {
        let (_, first) = self.blocks.first()?;
        if let Some((holder, _)) = self.plain {
            return Some(holder);
        }
        let is_ready = |peer: &PeerId| self.blocks.iter().all(|(_, block)| self.is_ready(block, peer));
        let candidates = first.copies().map(|(peer, _)| peer).filter(|peer| !self.ties.is_bound && is_ready(peer));
        let needs_room = self.is_waiting() && self.env.cx.outage_bug != Some(OutageBug::StayCrowded);
        let best = candidates.min_by_key(|peer| {
            // A changed placement rule restarts no task.
            let cannot_run = !self.runs_on(peer) && self.cannot_run(peer).is_some();
            let is_unfit = (!self.can_serve(peer) || self.would_hand_back(peer), cannot_run);
            let is_leaving = draining == Some(peer) || self.env.state.is_draining(peer);
            let is_full = needs_room && self.is_crowded(peer);
            (is_unfit, is_leaving, !self.is_requested(peer), is_full, *peer != first.primary(), self.preference(peer))
        });
        Some(best.unwrap_or(first.primary()))
    }

    /// The live machines with a copy, in the order in which they try to take over from the primary. Those that seem out
    /// of sync come last: the register may be ahead of the ledger, and otherwise refuses them.
    pub(crate) fn successors(&self, block: &BlockVolume) -> Vec<PeerId> {
        let is_candidate =
            |peer: &PeerId| *peer != block.primary() && self.env.peers.members().state(peer) <= State::Suspect;
        let copies = block.copies().filter(|(peer, record)| is_candidate(peer) && record.report.fault.is_none());
        let mut ranked: Vec<_> = copies
            .map(|(peer, record)| {
                let gaps = self.blocks.iter().filter(|(_, other)| !other.is_usable(&peer)).count();
                let seen = record.report.register.as_ref().map(|register| (register.epoch, register.version));
                let recency = (!block.is_usable(&peer)).then_some((!record.report.is_formatted, Reverse(seen)));
                let cannot_mount = !self.env.state.can_mount(&peer);
                let is_unfit = (cannot_mount, !self.is_responsive(&peer), self.cannot_run(&peer).is_some());
                ((recency, is_unfit, gaps, self.env.state.is_draining(&peer), self.preference(&peer)), peer)
            })
            .collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, peer)| peer).collect()
    }

    /// Orders equally able machines: the primary of most volumes, then one with room, then one in the primary's
    /// site, then the only voter.
    fn preference(&self, peer: &PeerId) -> (Reverse<usize>, bool, bool, bool, PeerId) {
        let led = self.blocks.iter().filter(|(_, block)| block.primary() == *peer).count();
        let is_far = self.blocks.iter().any(|(_, block)| self.env.state.index().are_far(&block.primary(), peer));
        (Reverse(led), self.is_crowded(peer), is_far, self.env.sole_voter != Some(*peer), *peer)
    }

    /// Why the disruption budgets would never let all tasks stop at once.
    pub(crate) fn budget_conflict(&self) -> Option<String> {
        self.ties.services.iter().find_map(|(first, _)| {
            let budget = super::budget_of(self.env, &first.app, &first.service)?.max_unavailable;
            let count =
                self.ties.tasks.iter().filter(|task| (&task.app, &task.service) == (&first.app, &first.service));
            let (count, app, service) = (count.count(), &first.app.name, &first.service);
            (count > budget as usize).then(|| {
                format!("{count} replicas of {app}.{service} must stop at once, and its max_unavailable is {budget}")
            })
        })
    }
}
