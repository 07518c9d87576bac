//! Which holds are in force, and which tasks they keep away.
//!
//! All peers order the holds in the same way, and a machine follows only the first that names it. The first hold
//! therefore gets all its machines, and two gangs cannot wait for each other.
//!
//! # Invariants
//!
//! - A hold only restricts bids, and applies only while its writer is the app's steward.

use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::HoldBug;
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::hold::HoldRecord;
use crate::model::namespace::quota_amounts;
use crate::model::rank::Rank;
use crate::model::resources::GPU_SHARE;
use crate::model::{Machine, Mode, Resources, ServiceSpec};
use crate::placement::holds::set_aside;
use crate::placement::shares::times;

/// How long a task that may use held capacity must have found no other, in ms. A held machine is the emptiest, and
/// would otherwise win every auction.
const PASS_AFTER_MS: u64 = 2_000;

/// A hold that is in force.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Held<'a> {
    pub app: &'a AppId,
    pub steward: PeerId,
    pub record: &'a HoldRecord,
}

/// The holds that are in force, oldest first.
#[derive(Debug)]
pub(crate) struct Holds<'a>(Vec<Held<'a>>);

impl<'a> Holds<'a> {
    /// Finds the holds of existing apps that their current stewards have written.
    pub fn of(env: &'a Env) -> Self {
        let all = env.state.index().holds.iter();
        let all = all.map(|((steward, app), record)| Held { app, steward: *steward, record });
        let is_in_force = |held: &Held<'_>| {
            let is_steward = env.peers.members().state(&held.steward) <= State::Suspect
                && env.steward_of(held.app) == Some(held.steward);
            (is_steward || env.cx.hold_bug == Some(HoldBug::OutliveSteward)) && held.spec(env).is_some()
        };
        let mut holds: Vec<Held<'a>> = all.filter(is_in_force).collect();
        holds.order_by_key(|held| (held.record.since, held.app));
        Self(holds)
    }

    pub fn iter(&self) -> impl Iterator<Item = Held<'a>> + '_ {
        self.0.iter().copied()
    }

    /// The hold that a machine follows.
    pub fn on(&self, machine: &PeerId) -> Option<Held<'a>> {
        self.iter().find(|held| held.record.machines.contains_key(machine))
    }

    /// The hold for a service.
    pub fn of_service(&self, app: &AppId, service: &str) -> Option<Held<'a>> {
        self.iter().find(|held| held.is_for(app, service))
    }

    /// The hold that keeps a service's tasks of this rank from a part of a machine.
    pub fn against(
        &self,
        env: &Env,
        machine: &PeerId,
        service: (&AppId, &str, &ServiceSpec),
        rank: Option<Rank>,
    ) -> Option<Held<'a>> {
        self.on(machine).filter(|held| !held.admits(env, machine, service, rank))
    }

    /// The resources that [such a hold](Self::against) takes, if the machine's tasks use `used`.
    pub fn withheld(
        &self,
        env: &Env,
        machine: &PeerId,
        used: &Resources,
        service: (&AppId, &str, &ServiceSpec),
        rank: Option<Rank>,
    ) -> Option<Resources> {
        let held = self.against(env, machine, service, rank)?;
        let (record, copies) = (env.state.index().machines.get(machine)?, held.record.machines.get(machine)?.copies);
        Some(set_aside(&record.capacity, used, &need_on(record, held.spec(env)?, &held.record.need)?, copies))
    }

    /// The amounts that count against a namespace's limit before a service's tasks. For a service with a hold, only the
    /// older holds count.
    pub fn amounts_before(&self, env: &Env, app: &AppId, service: &str) -> Resources {
        let mut all = Resources::default();
        let before = self.iter().take_while(|held| !held.is_for(app, service));
        for held in before.filter(|held| held.app.namespace == app.namespace) {
            // Room that is only gathered under the limit goes to higher priorities first.
            let is_outranked =
                || env.state.desired_service(app, service).is_some_and(|spec| spec.priority > held.level(env));
            if !held.record.machines.is_empty() || !is_outranked() {
                all.add(&held.amounts());
            }
        }
        all
    }
}

impl Held<'_> {
    pub fn is_for(&self, app: &AppId, service: &str) -> bool {
        self.app == app && self.record.service == service
    }

    /// What the hold counts against the limit of its namespace.
    pub fn amounts(&self) -> Resources {
        times(&quota_amounts(&self.record.need), self.record.count)
    }

    pub fn spec<'e>(&self, env: &'e Env) -> Option<&'e ServiceSpec> {
        env.state.desired_service(self.app, &self.record.service)
    }

    /// The priority of the starving tasks, with the points that they have gained by waiting.
    fn level(&self, env: &Env) -> i32 {
        Rank::of(self.record.priority, self.record.since, env.majority_now().wall).level
    }

    /// Whether a service's tasks may use the capacity that is held on a machine.
    fn admits(
        &self,
        env: &Env,
        machine: &PeerId,
        (app, name, spec): (&AppId, &str, &ServiceSpec),
        rank: Option<Rank>,
    ) -> bool {
        let wall = env.majority_now().wall;
        let starts_at = self.record.machines.get(machine).map_or(0, |held| held.starts_at);
        let ends_in_time = longest_run_ms(spec).is_some_and(|ms| wall.saturating_add(ms) <= starts_at);
        if self.is_for(app, name) || ends_in_time || is_tied_to(env, machine, app, spec) {
            return true;
        }
        if rank.is_none_or(|rank| wall < rank.since.saturating_add(PASS_AFTER_MS)) {
            return false;
        }
        let is_ahead = match env.shares().filter(|_| app.namespace != self.app.namespace) {
            Some(shares) => {
                let account = shares.account(&app.namespace);
                account.guaranteed_copies(&account.active, &quota_amounts(&spec.need())) > 0
            }
            None => spec.priority > self.level(env),
        };
        is_ahead || !spec.is_batch() && has_ended_on(env, machine, app, name)
    }
}

/// The time after which a job's deadline has stopped its task, in ms.
pub(in crate::brain) fn longest_run_ms(spec: &ServiceSpec) -> Option<u64> {
    Some(spec.batch.deadline_ms.filter(|_| spec.is_batch())?.saturating_add(spec.stop_ms()))
}

/// A task's `need` on one machine, with its share on each GPU that it selects. `None` if the machine lacks one.
pub(in crate::brain) fn need_on(machine: &Machine, spec: &ServiceSpec, need: &Resources) -> Option<Resources> {
    let share = need.get(GPU_SHARE);
    let Some(selection) = spec.container.gpus.as_ref().filter(|_| share > 0) else { return Some(need.clone()) };
    let gpus = selection.on(&machine.capacity, &machine.labels).ok().filter(|gpus| !gpus.is_empty())?;
    let mut bound = need.without_gpus();
    bound.0.extend(gpus.into_iter().map(|name| (name, share)));
    Some(bound)
}

/// Whether a long-running service has tasks that can run only on this machine.
fn is_tied_to(env: &Env, machine: &PeerId, app: &AppId, spec: &ServiceSpec) -> bool {
    let is_here = |(name, _): (String, bool)| volumes::holder(env, &name).is_some_and(|(peer, _)| peer == *machine);
    !spec.is_batch()
        && (spec.mode == Mode::Global
            || spec.container.network.shared_with.is_some()
            || spec.container.mounts.names(app).any(is_here))
}

/// Whether the last attempt of one of a service's slots has ended on this machine.
fn has_ended_on(env: &Env, machine: &PeerId, app: &AppId, service: &str) -> bool {
    let slots = env.state.index().slots(app, service).into_iter().flat_map(|slots| slots.values());
    let mut last = slots.filter_map(|entries| entries.iter().max_by_key(|entry| entry.claim.attempt));
    last.any(|entry: &ClaimEntry| entry.owner == *machine && entry.claim.state.has_ended())
}
