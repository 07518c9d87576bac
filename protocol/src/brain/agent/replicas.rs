//! Gives each task its own volumes, variables and names, and keeps two tasks of one slot from writing to a volume.
//!
//! A volume is on one machine, so that machine alone can enforce the rule, whatever its stewards believe.

use std::collections::BTreeMap;

use super::Agent;
use crate::base::ids::{PeerId, TaskId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::{rules, volumes};
use crate::model::copy_records::{CopyRecord, Layout};
use crate::model::replica::stable_address;
use crate::model::{Claim, Mode, ServiceSpec, TaskSpec, template};
use crate::wire::PROTOCOL_SAFETY;
use crate::wire::market::{Award, NackReason};

impl Agent {
    /// The volumes of each slot of an award, created if necessary. The list is empty if the service has none.
    pub(super) fn volumes_for(
        &mut self,
        env: &mut Env,
        steward: PeerId,
        award: &Award,
    ) -> Result<Vec<BTreeMap<String, VolumeId>>, NackReason> {
        let mounts = &award.container.mounts;
        if !mounts.has_named() {
            return Ok(Vec::new());
        }
        if self.has_other_writer(env, award) {
            // An older steward cannot decode the newer reason.
            let is_known = env.state.supports(&steward, PROTOCOL_SAFETY);
            return Err(if is_known { NackReason::VolumeInUse } else { NackReason::Elsewhere });
        }
        let machine = env.state.machine_name(&env.cx.me());
        let task = |slot: &str| TaskId { app: award.app.clone(), service: award.service.clone(), slot: slot.into() };
        let names: Vec<_> = award.slots.iter().map(|slot| mounts.task_names(&task(&slot.slot), &machine)).collect();
        if names.iter().any(|names| volumes::unavailable(env, names).is_some()) {
            return Err(NackReason::Elsewhere);
        }
        let tasks: Vec<TaskId> = award.slots.iter().map(|slot| task(&slot.slot)).collect();
        if tasks.iter().any(|task| self.awaits_new_revision(env, task, award.revision)) {
            return Err(NackReason::Elsewhere);
        }
        let mut sizes: BTreeMap<String, u64> =
            tasks.iter().flat_map(|task| mounts.task_sizes(task, &machine)).collect();
        // The primary of a block volume decides on its growth.
        sizes.retain(|name, _| volumes::block_named(env, name).is_none());
        let blocks = blocks_to_create(env, award, &tasks, &machine)?;
        let mut charged = sizes.clone();
        charged.extend(blocks.iter().map(|(name, layout)| (name.clone(), layout.bytes())));
        sizes.extend(blocks.iter().map(|(name, layout)| (name.clone(), layout.size)));
        let is_over_quota =
            rules::volume_hold(env, &award.app.namespace, rules::volume_growth(env, &charged), 0).is_some();
        if is_over_quota || volumes::new_volume_bytes(env, &sizes) > self.unreserved_disk(env) {
            return Err(NackReason::NoRoom);
        }
        let all = names.into_iter().map(|names| volumes::own_volumes(env, names).ok_or(NackReason::Elsewhere));
        let all: Vec<BTreeMap<String, VolumeId>> = all.collect::<Result<_, _>>()?;
        for (name, id) in all.iter().flatten() {
            self.unused_volumes.remove(id);
            if let Some(size) = sizes.get(name) {
                self.set_volume_size(env, *id, *size);
            }
            if let Some(layout) = blocks.get(name) {
                volumes::write_copy(env, id, &CopyRecord::first(env.cx.me(), layout.clone()));
            }
        }
        Ok(all)
    }

    /// Whether an award writes to a volume while one of its slots still has a task here. Its steward is then behind.
    /// A task of an earlier generation does not count, because the new claim stops it and waits for its end.
    fn has_other_writer(&self, env: &Env, award: &Award) -> bool {
        let writes = award.container.mounts.volumes.iter().any(|volume| volume.name.is_some() && !volume.read_only);
        if !writes || award.app.is_framework() || env.cx.has(InjectedBug::OverlapWriters) {
            return false;
        }
        let service = env.state.documents().get(&award.app).and_then(|one| one.spec.services.get(&award.service));
        let starts_first =
            !award.container.mounts.has_per_replica() && service.is_some_and(ServiceSpec::shares_volumes_in_rollouts);
        // The slot of a global task changes with the name of its machine, and its volumes stay.
        let is_global = service.is_some_and(|service| service.mode == Mode::Global);
        let is_rival = |claim: &Claim| {
            let TaskId { app, service, slot } = &claim.task;
            *service == award.service
                && app.generation >= award.app.generation
                && (!starts_first || claim.revision == award.revision)
                && (is_global || award.slots.iter().any(|awarded| awarded.slot == *slot))
        };
        self.bidder.live_named(&award.app.namespace, &award.app.name).any(|mine| is_rival(&mine.claim))
    }
}

/// The first layouts of the block volumes that the tasks of an award create, by stored name.
fn blocks_to_create(
    env: &Env,
    award: &Award,
    tasks: &[TaskId],
    machine: &str,
) -> Result<BTreeMap<String, Layout>, NackReason> {
    let service = env.state.documents().get(&award.app).and_then(|one| one.spec.services.get(&award.service));
    let of_task = |task| service.map(|service| volumes::new_blocks(env, service, task, machine)).unwrap_or_default();
    let mut blocks: BTreeMap<String, Layout> = tasks.iter().flat_map(of_task).collect();
    if env.state.lacks_copy_support(&env.cx.me()).is_some() {
        return if blocks.is_empty() { Ok(blocks) } else { Err(NackReason::Elsewhere) };
    }
    // Another service or app may declare the volume, such as the one on which a single run is based.
    let names = award.container.mounts.volumes.iter().filter_map(|mount| mount.name.as_ref());
    for name in names.filter(|name| !name.is_template()) {
        let name = name.stored(&award.app);
        if volumes::holder(env, &name).is_none()
            && let Some(declared) = env.state.declared_volume(&name).filter(|one| one.options.copies > 0)
        {
            blocks.entry(name).or_insert_with(|| Layout::first(&declared.options, declared.size));
        }
    }
    Ok(blocks)
}

/// Fills a task's placeholders, and adds its domain and its stable address.
pub(super) fn for_replica(env: &Env, award: &Award, mut spec: TaskSpec) -> TaskSpec {
    let (container, task) = (&award.container, &spec.task);
    if container.templates || container.mounts.has_per_replica() {
        let machine = env.state.machine_name(&env.cx.me());
        spec.container.mounts.fill_volumes(task, &machine);
        if container.templates {
            for text in spec.environment.values_mut().chain(spec.container.mounts.sources_mut()) {
                *text = template::fill(text, task, &machine);
            }
        }
    }
    if spec.address.is_none() || spec.network_of.is_some() {
        return spec;
    }
    if container.has_replica_name() {
        spec.container.network.domainname = Some(format!("{}.rialto.internal", task.app.name));
    }
    if let Some(address) = award.service_address.and_then(|service| stable_address(service, &task.slot)) {
        spec.environment.insert("RIALTO_STABLE_ADDRESS".into(), address.to_string());
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::ClaimId;
    use crate::brain::test_support::{app, founder};
    use crate::model::ClaimState;
    use crate::model::volume::{Named, VolumeMount};
    use crate::wire::market::Slot;

    #[test]
    fn a_slot_gets_its_volume_only_after_its_previous_task_has_ended() {
        for (slot, state, is_accepted) in [
            ("1", ClaimState::Running, false),
            ("1", ClaimState::Stopping, false),
            ("1", ClaimState::Stopped, true),
            ("2", ClaimState::Running, true),
        ] {
            let mut brain = founder();
            let task = TaskId { app: app("shop"), service: "db".into(), slot: slot.into() };
            brain.agent.bidder.restore(Claim { id: ClaimId([1; 16]), task, state, ..Claim::default() }, None);
            let slots = vec![Slot { slot: "1".into(), ..Slot::default() }];
            let mut award = Award { app: app("shop"), service: "db".into(), slots, ..Award::default() };
            let name = Some(Named::Own("data-{{.Task.Slot}}".into()));
            award.container.mounts.volumes =
                vec![VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false }];
            let me = brain.me();
            let volumes = brain.agent.volumes_for(&mut brain.env, me, &award);
            assert_eq!(volumes.is_ok_and(|all| all[0].contains_key("shop/data-1")), is_accepted, "{slot} {state:?}");
        }
    }
}
