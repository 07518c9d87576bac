//! Queries about machine pools: their definitions, their controller and their machines.

use super::{Reach, View, is_apart};
use crate::api::{PoolMachineRow, PoolRow, Pools};
use crate::base::ids::{PeerId, TaskId};
use crate::base::order::OrderBy;
use crate::brain::{Duty, volumes};
use crate::model::machine_pool::{Pool, PoolReport};
use crate::model::namespace::unqualify;
use crate::model::{Claim, ClaimState, Executor, Machine, Mode, OnLost, ServiceSpec};

/// A job that has run for this long keeps its machine, in ms. A drain would wait for it or discard its work.
const LONG_JOB_MS: u64 = 300_000;

/// A member of the cluster that a pool has created.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PoolMember {
    /// The name under which the provider knows the machine.
    pub name: String,
    pub peer: PeerId,
    /// Whether it has published its record. Before that it is neither up nor down.
    pub has_joined: bool,
    pub has_departed: bool,
    pub is_up: bool,
    /// Whether it drains on request, and not because it shuts down.
    pub is_draining: bool,
    /// Whether it joined after the pool got its present shape.
    pub has_shape: bool,
}

impl<'a> View<'a> {
    /// The pool with this name.
    pub fn pool(&self, name: &str) -> Option<&'a Pool> {
        self.brain.index().pools.get(name)
    }

    /// The machine that should control all pools, if there are any. Peers may disagree for a moment, which is safe.
    pub fn pool_controller(&self) -> Option<PeerId> {
        let index = self.brain.index();
        index.pools.iter().next()?;
        let eligible = index.machines.iter().filter(|(peer, _)| self.brain.env.is_eligible_for(Duty::Pools, peer));
        let best = eligible.min_by_key(|(peer, machine)| {
            (
                self.brain.state().is_pooled(peer),
                machine.draining,
                matches!(machine.executor, Executor::None(_)) || self.is_unfit_for_duty(peer),
                **peer,
            )
        });
        best.map(|(peer, _)| *peer)
    }

    /// The names of the pools that this peer should control now.
    pub fn controlled_pools(&self) -> Vec<String> {
        let is_mine = self.brain.env.acts_as(self.pool_controller(), self.now.ms);
        self.brain.index().pools.iter().filter(|_| is_mine).map(|pool| pool.spec.name.clone()).collect()
    }

    /// The machines that were admitted with a pool's invitations, including those that have been removed since.
    pub fn pool_members(&self, pool: &Pool) -> Vec<PoolMember> {
        let (index, machine_of) = (self.brain.index(), pool.spec.machine_of());
        let members = index.admissions.iter().filter_map(|(peer, (_, admission))| {
            let name = machine_of(&admission.invitation?)?;
            let machine = index.machines.get(peer);
            Some(PoolMember {
                name,
                peer: *peer,
                has_joined: machine.is_some(),
                has_departed: self.has_departed(peer),
                is_up: machine.is_some() && self.is_up_now(peer),
                is_draining: machine.is_some_and(|machine| machine.draining && !machine.switched_off),
                has_shape: admission.at >= pool.shaped_at,
            })
        });
        members.collect()
    }

    /// This peer's report about a pool.
    pub fn own_pool_report(&self, name: &str) -> Option<&'a PoolReport> {
        self.brain.index().pools.report(name, &self.brain.me())
    }

    pub(super) fn pool_report(&self, name: &str) -> Option<&'a PoolReport> {
        self.brain.index().pools.report(name, &self.pool_controller()?)
    }

    /// The volume that keeps a pool from deleting a machine, as a clause. A machine that is up keeps every volume and
    /// copy. One that is down keeps those of which no machine that is up has a complete copy. Anonymous volumes
    /// and unfetched outputs count while their machine is up.
    pub fn volume_keeping(&self, peer: &PeerId) -> Option<String> {
        let volumes = &self.brain.index().volumes;
        let kept = volumes.of(peer).filter(|volume| volumes.counts(volume)).find(|volume| {
            let has_other_copy = volumes.copies.get(&volume.id).is_some_and(|block| {
                block.copies().any(|(other, _)| self.is_up_now(&other) && block.is_usable(&other))
            });
            self.is_up_now(peer) || !has_other_copy
        });
        let Some(kept) = kept else {
            if self.has_unfetched_outputs(peer) && self.is_up_now(peer) {
                return Some("it stores outputs that wait for `rialto job fetch` or `rialto job discard`".into());
            }
            let task = self.anonymous_volume_user(peer).filter(|_| self.is_up_now(peer))?;
            let task = self.titled(&task.app.namespace, task.to_string());
            return Some(format!("it stores an anonymous volume of {task}"));
        };
        let (namespace, name) = unqualify(&kept.name);
        Some(format!("it stores volume {}", self.titled(namespace, name.to_string())))
    }

    /// A replica of a long-running service whose anonymous volumes are on a machine. It may be stopped or asleep.
    fn anonymous_volume_user(&self, peer: &PeerId) -> Option<TaskId> {
        let (env, index) = (&self.brain.env, self.brain.index());
        index.volumes.anonymous.of(*peer).next()?;
        let is_lasting = |spec: &ServiceSpec| needs_capacity(spec) && !spec.is_batch();
        let holders = |task: &TaskId| volumes::anonymous_holders(env, &task.app, &task.service, &task.slot);
        let is_here = |task: &TaskId| {
            let last = volumes::last_started(env, &task.app, &task.service, &task.slot);
            holders(task).contains(peer) && last.is_none_or(|last| last.owner == *peer)
        };
        let mut claimed = index.claims_of(peer).map(|claim| &claim.task);
        if let Some(task) = claimed.find(|task| self.service_wanting(task).is_some_and(is_lasting) && is_here(task)) {
            return Some(task.clone());
        }
        // The claims of a service that has not run for a while are gone.
        self.services_within(Reach::Cluster).find_map(|(document, name)| {
            let mut claims = index.slots(&document.app, name).into_iter().flat_map(|slots| slots.values()).flatten();
            if !is_lasting(&document.spec.services[name]) || claims.any(|entry| !entry.claim.state.has_ended()) {
                return None;
            }
            let task = |slot: u32| TaskId { app: document.app.clone(), service: name.into(), slot: slot.to_string() };
            (1..=u32::MAX).map(task).take_while(|task| !holders(task).is_empty()).find(is_here)
        })
    }

    /// The task or the invitation that keeps a pool from draining a machine, as a clause.
    pub fn work_keeping(&self, peer: &PeerId) -> Option<String> {
        if self.has_open_invitation(peer) {
            return Some("it has issued an invitation that is still open".into());
        }
        let now = self.brain.env.majority_now().wall;
        let why = |claim: &Claim| {
            let task = &claim.task;
            let spec = self.service_wanting(task).filter(|spec| needs_capacity(spec))?;
            let is_job = spec.is_batch() || is_apart(&task.slot) || matches!(spec.on_lost, OnLost::Retry(_));
            let why = match () {
                () if spec.guard().is_some() => "must not run twice",
                () if spec.options().keeps_machine => "has `keeps_machine`",
                () if spec.gang => "belongs to a gang",
                () if task.app.is_framework() => "belongs to a framework",
                () if is_job && now.saturating_sub(claim.accepted_at) >= LONG_JOB_MS => "is a long job",
                () => return None,
            };
            Some(format!("its task {} {why}", self.titled(&task.app.namespace, task.to_string())))
        };
        self.brain
            .index()
            .claims_of(peer)
            .filter(|claim| claim.state < ClaimState::Stopping)
            .find_map(|claim| why(claim))
    }

    /// Names a task that would need another machine after a drain, as a clause.
    fn busy_with(&self, peer: &PeerId) -> Option<String> {
        let work = self.work_on(peer);
        let first = work.first()?;
        let service = self.titled(&first.app.namespace, format!("{}.{}", first.app.name, first.service));
        Some(format!("it runs {service}{}", if work.len() > 1 { " and other services" } else { "" }))
    }

    /// Whether a machine drains and has no task left. This peer then knows all its records up to that point, so it
    /// knows every volume that those tasks created.
    pub fn is_drained(&self, peer: &PeerId) -> bool {
        let index = self.brain.index();
        let has_gap = self.brain.ledger().owner(peer).is_some_and(|owner| owner.complete < owner.top());
        let is_empty = index.claims_of(peer).all(|claim| claim.state.has_ended());
        !has_gap && is_empty && index.machines.get(peer).is_some_and(|machine| machine.draining)
    }

    /// All pools.
    pub fn pool_list(&self) -> Pools {
        build!(Pools {
            pools: self.brain.index().pools.iter().filter_map(|pool| self.pool_row(&pool.spec.name)).collect()
        })
    }

    /// One pool and its machines.
    pub fn pool_row(&self, name: &str) -> Option<PoolRow> {
        let (pool, report) = (self.pool(name)?, self.pool_report(name).cloned().unwrap_or_default());
        let members = self.pool_members(pool).into_iter().filter(|member| member.has_joined && !member.has_departed);
        let rows = members.map(|PoolMember { name, peer, is_up, is_draining, .. }| {
            build!(PoolMachineRow {
                name,
                id: peer.hex(),
                state: match (is_up, is_draining) {
                    (false, _) => "down",
                    (true, true) => "draining",
                    (true, false) => "alive",
                }
                .into(),
                kept_because: self
                    .volume_keeping(&peer)
                    .or_else(|| is_up.then(|| self.work_keeping(&peer).or_else(|| self.busy_with(&peer))).flatten()),
            })
        });
        let mut machines: Vec<PoolMachineRow> = rows.collect();
        machines.order_by(|one, other| one.name.cmp(&other.name));
        let state = if pool.is_being_removed() { "removing" } else { "active" };
        Some(build!(PoolRow {
            spec: pool.spec.clone(),
            state: if pool.spec.paused { "paused" } else { state }.into(),
            controller: self.pool_controller().map(|peer| self.name_of(&peer)),
            machines,
            starting: report.starting,
            deleting: report.deleting,
            problems: self.pool_problems(pool),
        }))
    }

    fn pool_problems(&self, pool: &Pool) -> Vec<String> {
        let name = &pool.spec.name;
        match pool.spec.paused {
            true => vec![format!("it is paused; `rialto pool resume {name}` lets it grow and shrink")],
            false => self.pool_report(name).map(|report| report.problems.clone()).unwrap_or_default(),
        }
    }

    /// The problems of all pools. Only cluster administrators see them.
    pub(super) fn pool_warnings(&self, reach: Reach) -> Vec<String> {
        let pools = self.brain.index().pools.iter().filter(|_| self.only(reach).is_none());
        let of_pool = |pool: &'a Pool| {
            self.pool_problems(pool).into_iter().map(move |problem| format!("pool {}: {problem}", pool.spec.name))
        };
        pools.flat_map(of_pool).collect()
    }

    /// The record that a new machine of a pool would publish.
    pub(super) fn machine_of_shape(&self, pool: &Pool) -> Option<Machine> {
        let (own, shape) = (self.brain.index().machines.get(&self.brain.me())?, &pool.spec.shape);
        Some(Machine {
            name: pool.spec.machine_name(0),
            labels: shape.labels.clone(),
            capacity: shape.capacity(),
            allows: shape.allows.clone(),
            draining: false,
            restarting_until: None,
            executor: if own.executor == Executor::Null { Executor::Null } else { Executor::Container },
            ..Machine::clone(own)
        })
    }
}

/// Whether a service's tasks can make a pool grow, and keep it from shrinking.
pub(super) fn needs_capacity(spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Replicated && !spec.is_spare() && !spec.is_provider_task()
}
