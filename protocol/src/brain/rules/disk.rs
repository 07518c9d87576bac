//! Applies disk quotas to placement: the sizes of new volumes, and the hold on a namespace that uses too much.

use std::collections::BTreeMap;

use super::slots::{machine_slots, task_of};
use super::terms::revision_of_any;
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::membership::State;
use crate::model::copy_records::Layout;
use crate::model::disk_use::{DiskUse, STOPS_MAX, StoppedService};
use crate::model::format::amount;
use crate::model::namespace::unqualify;
use crate::model::resources::DISK_BYTES;
use crate::model::{Mode, ServiceSpec};

/// The sizes of volumes in bytes, by their stored names.
pub(crate) type VolumeSizes = BTreeMap<String, u64>;

/// The measurements of a namespace on the machines that are up. The data on the others cannot be deleted.
fn reports<'a>(env: &'a Env, namespace: &str) -> impl Iterator<Item = (&'a PeerId, &'a DiskUse)> + use<'a> {
    let all = env.state.index().disk_uses.of(namespace);
    all.filter(move |(peer, _)| env.peers.members().state(peer) <= State::Suspect)
}

/// The bytes that a namespace with a disk limit uses: its images, and what its machines have measured.
pub(crate) fn disk_used(env: &Env, namespace: &str) -> u64 {
    let images = env.shares().map_or(0, |shares| shares.account(namespace).image_bytes);
    reports(env, namespace).fold(images, |sum, (_, report)| sum.saturating_add(report.bytes))
}

/// The bytes that the drills of a namespace with a disk limit use, in addition to [`disk_used`].
pub(crate) fn drill_disk_used(env: &Env, namespace: &str) -> u64 {
    reports(env, namespace).fold(0, |sum, (_, report)| sum.saturating_add(report.drill_bytes))
}

/// Whether the volume with this stored name belongs to the copy of a drill.
pub(crate) fn is_drill_volume(env: &Env, stored: &str) -> bool {
    let (namespace, name) = unqualify(stored);
    let app = name.split_once('/').and_then(|(app, _)| env.state.app_named(namespace, app));
    let document = app.and_then(|app| env.state.documents().get(app));
    document.is_some_and(|document| document.spec.drill_mark().is_some())
}

/// Says that a namespace uses more than its disk limit, and what helps. `None` if it does not.
pub(crate) fn disk_excess(env: &Env, namespace: &str) -> Option<String> {
    let (limit, used) = (env.state.index().disk_limit(namespace)?, disk_used(env, namespace));
    (used > limit).then(|| {
        let (limit, used) = (amount(DISK_BYTES, limit), amount(DISK_BYTES, used));
        format!(
            "namespace {namespace} uses {used} of disk, above its disk limit of {limit}; delete files, volumes, \
             images or the outputs of jobs, or have the limit raised"
        )
    })
}

/// Why a service starts no task while its namespace uses more than its disk limit. Only the revisions that were
/// stopped and the jobs with outputs are held, so that another task can delete files.
pub(crate) fn overuse_hold(env: &Env, (app, name, spec): (&AppId, &str, &ServiceSpec)) -> Option<String> {
    let is_it = |one: &StoppedService| {
        (&one.app, one.service.as_str()) == (app, name) && one.revision == revision_of_any(env, app, name, spec)
    };
    let holds = |report: &DiskUse| report.stopped.len() >= STOPS_MAX || report.stopped.iter().any(is_it);

    // Outputs add up, even if each is too small or is written too fast for its task to be stopped.
    if spec.container.options().output_dir.is_none() {
        reports(env, &app.namespace).find(|(_, report)| holds(report))?;
    }
    disk_excess(env, &app.namespace).map(|excess| format!("quota: {excess}"))
}

/// Whether a disk quota bounds the sizes of a namespace's volumes.
pub(crate) fn has_volume_quota(env: &Env, namespace: &str) -> bool {
    let is_promised = || {
        env.shares().is_some_and(|shares| shares.pinned_headroom(shares.account(namespace)).left(DISK_BYTES).is_some())
    };
    env.state.index().disk_limit(namespace).is_some() || is_promised()
}

/// Whether any volume of a service reserves disk space.
pub(crate) fn has_sizes(service: &ServiceSpec) -> bool {
    !service.container.mounts.sizes.is_empty() || volumes::declared_blocks(service).next().is_some()
}

/// Returns a function from a slot of a service to the sizes of its volumes. It omits the volumes that are named after
/// a machine that is not chosen yet. A new block volume counts with all its copies.
pub(crate) fn volume_sizes<'a>(
    env: &'a Env,
    (app, name, spec): (&'a AppId, &'a str, &'a ServiceSpec),
) -> impl Fn(&str) -> VolumeSizes + 'a {
    let mounts = &spec.container.mounts;
    let is_tied = spec.mode == Mode::Global && has_sizes(spec) && mounts.has_per_replica();
    let machines = if is_tied { machine_slots(env, app, name, spec) } else { BTreeMap::new() };
    move |slot: &str| {
        let (task, machine) = (task_of(app, name, slot), machines.get(slot).map(|peer| env.state.machine_name(peer)));
        let known: Vec<(String, bool)> =
            mounts.names(app).chain(mounts.replica_names(&task, machine.as_deref())).collect();
        let machine = machine.unwrap_or_default();
        let mut sizes: VolumeSizes = mounts.task_sizes(&task, &machine).collect();
        sizes
            .extend(volumes::new_blocks(env, spec, &task, &machine).into_iter().map(|(name, one)| (name, one.bytes())));
        sizes.retain(|volume, _| known.iter().any(|(one, _)| one == volume));
        sizes
    }
}

/// The bytes by which these sizes exceed those that the volumes have now. A block volume grows apart from its tasks.
pub(crate) fn volume_growth(env: &Env, sizes: &VolumeSizes) -> u64 {
    let growth = |(name, size): (&String, &u64)| {
        let held = volumes::holder(env, name).map(|(owner, volume)| env.state.index().volumes.size(&owner, &volume.id));
        size.saturating_sub(held.unwrap_or(0))
    };
    sizes.iter().filter(|(name, _)| volumes::block_named(env, name).is_none()).map(growth).fold(0, u64::saturating_add)
}

/// Why a namespace cannot reserve `growth` more bytes for volumes, together with `task_bytes` for their task. A volume
/// cannot be preempted, so it never borrows the disk space that is guaranteed to others.
pub(crate) fn volume_hold(env: &Env, namespace: &str, growth: u64, task_bytes: u64) -> Option<String> {
    let shares = env.shares().filter(|_| growth > 0)?;
    let (account, show) = (shares.account(namespace), |bytes| amount(DISK_BYTES, bytes));
    let (held, need) = (account.held.get(DISK_BYTES), growth.saturating_add(task_bytes));
    if let Some(limit) = account.quota.limit.0.get(DISK_BYTES).filter(|limit| held.saturating_add(need) > **limit) {
        let (limit, held, need) = (show(*limit), show(held), show(need));
        return Some(format!(
            "quota: namespace {namespace} has a disk limit of {limit}, with {held} allocated; the task and the sizes \
             of its volumes need {need} more"
        ));
    }
    let left = shares.pinned_headroom(account).left(DISK_BYTES).filter(|left| growth > *left)?;
    let (growth, left) = (show(growth), show(left));
    Some(format!(
        "quota: a volume may not borrow guaranteed disk space; the task's volumes need {growth} more, and namespace \
         {namespace} can get {left} without borrowing; lower their sizes or raise the guarantee"
    ))
}

/// Why a disk quota keeps one slot's task from starting. Without `slot`, only the volumes that all slots share count.
pub(crate) fn disk_hold(
    env: &Env,
    service: (&AppId, &str, &ServiceSpec),
    slot: Option<&str>,
    task_bytes: u64,
) -> Option<String> {
    let (app, _, spec) = service;
    let mounts = &spec.container.mounts;
    if !has_sizes(spec) || !has_volume_quota(env, &app.namespace) {
        return overuse_hold(env, service);
    }
    let shared = mounts.sized().filter(|(volume, _)| !volume.is_template());
    let blocks = volumes::declared_blocks(spec)
        .filter(|(volume, ..)| !volume.is_template() && volumes::holder(env, &volume.stored(app)).is_none())
        .map(|(volume, options, size)| (volume, Layout::first(options, size).bytes()));
    let sizes: VolumeSizes = match slot {
        Some(slot) => volume_sizes(env, service)(slot),
        None => shared.chain(blocks).map(|(volume, size)| (volume.stored(app), size)).collect(),
    };
    overuse_hold(env, service).or_else(|| volume_hold(env, &app.namespace, volume_growth(env, &sizes), task_bytes))
}
