//! Decides whether the tasks of a block volume can all leave their machine now.
//!
//! A switchover stops them together, and they stay down until it has ended. It therefore begins only when nothing is
//! left to wait for.

use super::copies::CopyGroup;
use super::{budget_for, fits_budget, stop_order};
use crate::base::ids::{ClaimId, PeerId, TaskId};
use crate::ledger::index::ClaimEntry;
use crate::ledger::index::copies::BlockVolume;
use crate::membership::State;
use crate::model::{Claim, ClaimState, Mode, ServiceSpec};

/// Why a switchover does not begin yet. Each text continues the words "waits for".
#[derive(Debug)]
pub(crate) enum SwitchDelay {
    /// It ends by itself.
    Passing(String),
    /// It needs a user's help.
    Lasting(String),
}

impl CopyGroup<'_> {
    /// Whether a drain of the primary moves a volume to another copy, now or later.
    pub(crate) fn can_switch(&self, block: &BlockVolume) -> bool {
        block.layout().members.len() > 1 && self.pinned_by(block).is_none()
    }

    /// Why the tasks cannot leave the draining machine `from` now.
    pub(crate) fn switch_delay(&self, from: &PeerId) -> Option<SwitchDelay> {
        let state = &self.env.state;
        let is_other = |home: &PeerId| home != from && !state.is_draining(home) && state.can_mount(home);
        let Some(to) = self.home(Some(from)).filter(is_other) else {
            let mut text = "a copy in sync on another machine that can run its tasks".to_string();
            if let Some((peer, reason)) = self.unmountable_member(from) {
                text += &format!("; {} cannot mount its copy, because {reason}", state.machine_name(&peer));
            }
            return Some(if self.expects_copy(from) { SwitchDelay::Passing(text) } else { SwitchDelay::Lasting(text) });
        };
        if self.is_crowded(&to) {
            return Some(SwitchDelay::Lasting(format!("room for its tasks on {}", self.env.state.machine_name(&to))));
        }
        if let Some(conflict) = self.budget_conflict() {
            return Some(SwitchDelay::Lasting(format!("a larger disruption budget: {conflict}")));
        }
        let work = self.work_on(from).map(|task| format!("{task} to finish"));
        let awaited = work.or_else(|| self.spent_budget(from)).or_else(|| self.leaving_dependent());
        awaited.map(SwitchDelay::Passing)
    }

    /// Whether another machine has a copy that will be ready without a user's help.
    fn expects_copy(&self, from: &PeerId) -> bool {
        let members = self.blocks().iter().flat_map(|(_, block)| &block.layout().members);
        let has_member = members.filter(|peer| *peer != from).any(|peer| {
            let is_up = self.env.peers.members().state(peer) <= State::Suspect;
            let is_able = self.env.state.can_mount(peer) && self.cannot_run(peer).is_none();
            is_up && is_able && !self.env.state.is_draining(peer)
        });

        // The primary is about to replace a copy that cannot be mounted.
        let has_room =
            |peer: &PeerId| self.blocks().iter().all(|(_, block)| self.obstacle(block.layout().size, peer).is_none());
        let has_replacement = || self.env.peers.members().live().any(|peer| peer != *from && has_room(&peer));
        has_member || (self.unmountable_member(from).is_some() && has_replacement())
    }

    /// A machine other than `from` that cannot mount its copy, and the reason.
    fn unmountable_member(&self, from: &PeerId) -> Option<(PeerId, &str)> {
        let members = self.blocks().iter().flat_map(|(_, block)| &block.layout().members);
        members.filter(|peer| *peer != from).find_map(|peer| Some((*peer, self.env.state.mount_obstacle(peer)?)))
    }

    /// A task that uses the volumes on a machine, and must run to its end.
    pub(crate) fn work_on(&self, peer: &PeerId) -> Option<&TaskId> {
        let machine = self.env.state.machine_name(peer);
        let is_work = |claim: &&Claim| {
            let service = self.env.state.desired_service(&claim.task.app, &claim.task.service);
            service.filter(|service| service.is_batch() || service.runs_once()).is_some_and(|service| {
                let names = service.container.mounts.task_names(&claim.task, &machine);
                claim.state < ClaimState::Stopping && names.iter().any(|(name, _)| self.ties.volumes.contains(name))
            })
        };
        self.claims_on(peer).find(is_work).map(|claim| &claim.task)
    }

    fn spent_budget(&self, from: &PeerId) -> Option<String> {
        let is_budgeted =
            |claim: &&Claim| self.ties.tasks.contains(&claim.task) && budget_for(self.env, claim).is_some();
        let users: Vec<&Claim> = self.claims_on(from).filter(is_budgeted).collect();
        let ids: Vec<ClaimId> = users.iter().map(|claim| claim.id).collect();
        let blocked = users.into_iter().find(|claim| !fits_budget(self.env, claim, &ids))?;
        Some(format!("the disruption budget of {}", blocked.task))
    }

    /// A stateless dependent that is still being handed over. The stop of its dependency would wait for it. Dependents
    /// with volumes do not count, because they could be waiting for this group.
    fn leaving_dependent(&self) -> Option<String> {
        let env = self.env;
        let is_stateless = |service: &ServiceSpec| service.mode == Mode::Replicated && service.may_overlap();
        let is_leaving = |entry: &&ClaimEntry| {
            entry.claim.state == ClaimState::Running
                && env.state.is_draining(&entry.owner)
                && env.peers.members().state(&entry.owner) <= State::Suspect
                && !self.ties.tasks.contains(&entry.claim.task)
                && entry.claim.network_of.is_none()
        };
        self.ties.services.iter().find_map(|(task, _)| {
            let document = env.state.documents().get(&task.app)?;
            let dependents = stop_order::dependents_of(document, &task.service).into_iter();
            let stateless = dependents.filter(|name| document.spec.services.get(*name).is_some_and(is_stateless));
            let slots = stateless.filter_map(|name| env.state.index().slots(&task.app, name));
            let leaving = slots.flat_map(|slots| slots.values()).flatten().find(is_leaving)?;
            Some(format!("{} to leave", leaving.claim.task))
        })
    }
}
