//! The facts from which a pool's controller plans: the pending tasks, and the tasks on each machine.

use std::collections::BTreeMap;

use super::machine_pools::needs_capacity;
use super::{FOR_ADMINS, View};
use crate::base::ids::{AppId, PeerId, TaskId};
use crate::brain::{rules, steward, volumes};
use crate::ledger::index::Pending;
use crate::membership::State;
use crate::model::machine_pool::Pool;
use crate::model::namespace::quota_amounts;
use crate::model::{ClaimState, Machine, Mode, Resources, ServiceRef, ServiceSpec};
use crate::placement::shares::Headroom;

/// The number of pending services per namespace that a pool considers.
const PENDING_MAX: usize = 1_000;
/// Stands for a machine that does not exist yet.
const NEW_MACHINE: PeerId = PeerId([0; 32]);

/// Some tasks of one service that need a machine.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Work<'a> {
    pub app: &'a AppId,
    pub service: &'a str,
    pub spec: &'a ServiceSpec,
    pub count: u32,
    /// How long the oldest of the tasks has been pending, in ms.
    pub waited_ms: u64,
}

/// Why a service's pending tasks do not grow a pool.
enum NoGrowth {
    Unfit,
    NoPermission,
    Paused,
}

impl<'a> View<'a> {
    /// The machines that are up and take tasks, each with its record and its reservations.
    pub fn open_machines(&self) -> impl Iterator<Item = (PeerId, &'a Machine, &'a Resources)> + use<'a> {
        let brain = self.brain;
        let all = brain.index().machines.iter();
        let open = all.filter(move |(peer, machine)| brain.members().state(peer) == State::Alive && !machine.draining);
        open.map(move |(peer, machine)| (*peer, &**machine, brain.index().used(peer)))
    }

    /// The machines that are up and drain.
    pub fn draining_machines(&self) -> Vec<PeerId> {
        let all = self.brain.index().machines.iter();
        all.filter(|(peer, machine)| machine.draining && self.is_up_now(peer)).map(|(peer, _)| *peer).collect()
    }

    /// The pending tasks that more capacity would start, within the limits of their namespaces.
    pub fn pending_work(&self) -> Vec<Work<'a>> {
        let (env, mut all) = (&self.brain.env, Vec::new());
        for namespace in self.brain.index().queues.namespaces() {
            let account = env.shares().map(|shares| shares.account(namespace));
            let mut headroom = account.map(|one| Headroom::under(&one.quota.limit, &one.held)).unwrap_or_default();
            for ((_, app, service, _), pending) in env.pending_by_rank(namespace, PENDING_MAX) {
                let Some(mut work) = self.work(app, service, 0).filter(|_| !pending.at_limit) else { continue };
                let amounts = quota_amounts(&pending.need);
                work.count = self.unbound_count(&work, pending).min(headroom.copies(&amounts));
                work.waited_ms = env.majority_now().wall.saturating_sub(pending.rank.since);
                if work.count > 0 && !is_follower(work.spec) && (!work.spec.gang || work.count == pending.count) {
                    headroom.take(&amounts, work.count);
                    all.push(work);
                }
            }
        }
        all
    }

    /// The tasks on a machine that would need another one after a drain.
    pub fn work_on(&self, peer: &PeerId) -> Vec<Work<'a>> {
        let (index, mut counts) = (self.brain.index(), BTreeMap::new());
        for claim in index.claims_of(peer).filter(|claim| claim.state < ClaimState::Stopping) {
            let task = &claim.task;
            let mut of_slot =
                index.slots(&task.app, &task.service).and_then(|all| all.get(&task.slot)).into_iter().flatten();
            let is_replaced =
                of_slot.any(|other| other.claim.attempt > claim.attempt && !other.claim.state.has_ended());
            if !is_replaced && self.service_wanting(task).is_some() {
                *counts.entry((&task.app, task.service.as_str())).or_insert(0) += 1;
            }
        }
        counts.into_iter().filter_map(|((app, service), count)| self.work(app, service, count)).collect()
    }

    fn work(&self, app: &'a AppId, service: &'a str, count: u32) -> Option<Work<'a>> {
        let spec = self.brain.documents().get(app)?.spec.services.get(service)?;
        needs_capacity(spec).then_some(Work { app, service, spec, count, waited_ms: 0 })
    }

    /// The number of pending tasks that no volume of their own ties to a machine.
    fn unbound_count(&self, work: &Work<'_>, pending: &Pending) -> u32 {
        let (env, mounts) = (&self.brain.env, &work.spec.container.mounts);
        let Some(document) = self.brain.documents().get(work.app).filter(|_| mounts.has_per_replica()) else {
            return pending.count;
        };
        let slots = steward::shown_slots(env, work.app, document, work.service, work.spec).into_iter();
        let tasks = slots.map(|slot| TaskId { app: work.app.clone(), service: work.service.into(), slot });
        let is_new = |task: &TaskId| {
            mounts.replica_names(task, None).into_iter().all(|(name, _)| volumes::holder(env, &name).is_none())
        };
        pending.count.min(tasks.filter(is_new).count() as u32)
    }

    /// Whether a machine could run these tasks if it had no others and enough capacity.
    pub fn is_eligible(&self, work: &Work<'_>, peer: &PeerId) -> bool {
        let machine = self.brain.index().machines.get(peer);
        machine.is_some_and(|one| rules::passed_over(&self.brain.env, work.app, peer, one, work.spec, 0).is_none())
    }

    /// How many more of these tasks the placement rules allow on a machine, whatever its free capacity.
    pub fn allowed_on(&self, work: &Work<'_>, peer: &PeerId) -> u32 {
        let (env, index) = (&self.brain.env, self.brain.index());
        if is_follower(work.spec) {
            return u32::MAX;
        }
        if !self.is_eligible(work, peer) {
            return 0;
        }
        let (apart, mut has) = (rules::apart_from(env, work.app, work.service, work.spec), 0);
        for task in index.claims_of(peer).filter(|claim| !claim.state.has_ended()).map(|claim| &claim.task) {
            if names(&apart, work.app, (&task.app, &task.service)) {
                return 0;
            }
            has += u32::from(task.app == *work.app && task.service == work.service);
        }
        work.per_machine().saturating_sub(has)
    }

    /// Whether an anti-affinity rule keeps two services off the same machine.
    pub fn are_apart(&self, one: &Work<'_>, other: &Work<'_>) -> bool {
        let excludes = |one: &Work<'_>, other: &Work<'_>| {
            let listed = one.spec.placement.apart_from.iter().filter_map(|text| ServiceRef::read(&one.app.name, text));
            names(&listed.collect::<Vec<_>>(), one.app, (other.app, other.service))
        };
        (one.app, one.service) != (other.app, other.service) && (excludes(one, other) || excludes(other, one))
    }

    /// What the global services reserve on each new machine of a pool.
    pub fn pool_overhead(&self, pool: &Pool) -> Resources {
        let (machine, mut sum) = (self.machine_of_shape(pool), Resources::default());
        for (app, document) in self.living() {
            let global = document.spec.services.values().filter(|spec| spec.mode == Mode::Global && spec.replicas > 0);
            for spec in global.filter(|spec| !spec.is_batch() && !spec.is_spare()) {
                if machine.as_ref().is_some_and(|machine| self.suits(machine, app, spec)) {
                    sum.add(&spec.need().without_gpus());
                }
            }
        }
        sum
    }

    fn suits(&self, machine: &Machine, app: &AppId, spec: &ServiceSpec) -> bool {
        machine.capacity.lacks(&Resources::default(), &spec.need()).is_none()
            && rules::unfit(&self.brain.env, app, &NEW_MACHINE, machine, spec, 0).is_none()
    }

    fn no_growth(&self, pool: &Pool, app: &AppId, spec: &ServiceSpec) -> Option<NoGrowth> {
        let namespace = self.brain.index().namespaces.get(&app.namespace);
        if pool.is_being_removed() || !self.machine_of_shape(pool).is_some_and(|one| self.suits(&one, app, spec)) {
            return Some(NoGrowth::Unfit);
        }
        if !namespace.is_some_and(|namespace| namespace.policy.allows_pool(&pool.spec.name)) {
            return Some(NoGrowth::NoPermission);
        }
        pool.spec.paused.then_some(NoGrowth::Paused)
    }

    /// Whether pending tasks may grow a pool. Of several pools, they grow the first by name that is not exhausted.
    pub fn grows(&self, work: &Work<'_>, pool: &Pool) -> bool {
        let is_able = |pool: &Pool| self.no_growth(pool, work.app, work.spec).is_none();
        let takes_it = |other: &Pool| {
            let each =
                || other.spec.shape.capacity().copies(&Resources::default(), &work.spec.need(), work.per_machine());
            is_able(other)
                && (!work.spec.gang || each().saturating_mul(other.spec.max) >= work.count)
                && !self.pool_report(&other.spec.name).is_some_and(|report| report.is_exhausted)
        };
        let mut earlier = self.brain.index().pools.iter().take_while(|other| other.spec.name < pool.spec.name);
        is_able(pool) && !earlier.any(takes_it)
    }

    /// Describes what each pool does for a service whose tasks find no machine.
    pub(super) fn explain_pools(&self, app: &AppId, spec: &ServiceSpec) -> Vec<String> {
        let pools = self.brain.index().pools.iter().filter(|_| needs_capacity(spec));
        let describe = |pool: &Pool| {
            let (name, namespace) = (&pool.spec.name, &app.namespace);
            let report = self.pool_report(name).cloned().unwrap_or_default();
            let size = || self.pool_members(pool).iter().filter(|member| !member.has_departed).count() as u32;
            let state = match self.no_growth(pool, app, spec) {
                Some(NoGrowth::Unfit) => "cannot add a machine that would take the task".into(),
                Some(NoGrowth::Paused) => "is paused".into(),
                Some(NoGrowth::NoPermission) => format!(
                    "does not grow for namespace {namespace}; `rialto namespace update {namespace} --allow pool={name}` \
                     allows it{FOR_ADMINS}"
                ),
                None if report.starting > 0 => {
                    format!("is starting {}", crate::model::format::count(report.starting.into(), "machine"))
                }
                None if size() + report.deleting >= pool.spec.max => format!("is at its maximum of {}", pool.spec.max),
                None if !report.problems.is_empty() => {
                    format!("has a problem, which `rialto pool inspect {name}` shows{FOR_ADMINS}")
                }
                None => "adds machines for tasks that lack capacity and are within their namespace's limit".into(),
            };
            format!("pool {name} {state}")
        };
        pools.map(describe).collect()
    }
}

impl Work<'_> {
    /// The most tasks of the service that one machine may run.
    pub fn per_machine(&self) -> u32 {
        Some(self.spec.placement.max_per_machine).filter(|most| *most > 0).unwrap_or(u32::MAX)
    }
}

/// Whether a service's tasks go wherever those of another service are.
fn is_follower(spec: &ServiceSpec) -> bool {
    spec.container.network.shared_with.is_some() || spec.sidecar_of().is_some()
}

/// Whether a list that belongs to the app `of` names a service.
fn names(list: &[ServiceRef], of: &AppId, (app, service): (&AppId, &str)) -> bool {
    of.namespace == app.namespace && list.iter().any(|one| one.app == app.name && one.service == service)
}
