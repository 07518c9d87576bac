//! The data that a replica keeps on its machine without being tied to it: anonymous volumes and writable host paths.
//!
//! A machine records its anonymous volumes. For host paths, the replica's last claim that ran shows the machine.

use super::anonymous_holders;
use crate::api::listed;
use crate::base::ids::{AppId, PeerId, TaskId};
use crate::brain::env::Env;
use crate::ledger::index::ClaimEntry;
use crate::model::{Claim, Mode, ServiceSpec, template};
use crate::steward::array;

/// The latest claim of a slot whose task has started.
pub(crate) fn last_started<'a>(env: &'a Env, app: &AppId, service: &str, slot: &str) -> Option<&'a ClaimEntry> {
    let entries = env.state.index().slots(app, service)?.get(slot)?;
    let started = entries.iter().filter(|entry| entry.claim.started_at.is_some());
    started.max_by_key(|entry| (entry.claim.attempt, entry.claim.started_at))
}

/// The specification of a service whose replicas write to a host path.
fn host_writer<'a>(env: &'a Env, app: &AppId, service: &str) -> Option<&'a ServiceSpec> {
    let spec = env.state.desired_service(app, service)?;
    let writes = spec.container.mounts.host_data().next().is_some();
    (writes && spec.mode == Mode::Replicated && !app.is_framework()).then_some(spec)
}

/// The machine on which a slot has last written to a host path.
fn host_data_holder(env: &Env, app: &AppId, service: &str, slot: &str) -> Option<PeerId> {
    host_writer(env, app, service)?;
    Some(last_started(env, app, service, slot)?.owner)
}

/// The machines that have local data of a slot.
pub(crate) fn local_data_holders(env: &Env, app: &AppId, service: &str, slot: &str) -> Vec<PeerId> {
    let mut holders = anonymous_holders(env, app, service, slot);
    holders.extend(host_data_holder(env, app, service, slot).filter(|holder| !holders.contains(holder)));
    holders
}

/// Describes the local data that a task has on a machine, if it has any.
pub(crate) fn local_data_on(env: &Env, task: &TaskId, peer: &PeerId) -> Option<String> {
    let mut parts = Vec::new();
    if anonymous_holders(env, &task.app, &task.service, &task.slot).contains(peer) {
        parts.push("its anonymous volumes".to_string());
    }
    parts.extend(host_paths(env, task, peer));
    (!parts.is_empty()).then(|| parts.join(" and "))
}

fn host_paths(env: &Env, task: &TaskId, peer: &PeerId) -> Option<String> {
    let paths = host_writer(env, &task.app, &task.service)?.container.mounts.host_data();
    let machine = env.state.machine_name(peer);
    let shown = paths.map(|path| template::fill(path, task, &machine).escape_debug().to_string());
    Some(format!("the host path {}", listed(shown)))
}

/// Whether a finished claim must stay, because it alone shows where a replica's host paths have its data.
pub(in crate::brain) fn marks_host_data(env: &Env, claim: &Claim) -> bool {
    let TaskId { app, service, slot } = &claim.task;
    // A service without replicas is only stopped.
    let may_return =
        |spec: &ServiceSpec| !spec.is_batch() && (spec.replicas == 0 || array::is_own(slot, spec.replicas));
    host_writer(env, app, service).is_some_and(may_return)
        && last_started(env, app, service, slot).is_some_and(|last| last.claim.id == claim.id)
}

/// Logs the data that a task leaves on other machines when it starts on this one.
pub(in crate::brain) fn note_left_data(env: &mut Env, task: &TaskId) {
    let TaskId { app, service, slot } = task;
    let me = env.cx.me();
    let holders = anonymous_holders(env, app, service, slot);
    let mut losses = Vec::new();
    if !holders.is_empty() && !holders.contains(&me) {
        let loss = "with empty anonymous volumes; a named volume would keep the data".to_string();
        losses.push((env.state.machine_names(&holders), loss));
    }
    if let Some(last) = host_data_holder(env, app, service, slot).filter(|last| *last != me)
        && let Some(paths) = host_paths(env, task, &last)
    {
        losses.push((env.state.machine_name(&last), format!("without what it has written there to {paths}")));
    }
    for (from, loss) in losses {
        let text = format!("moves from {from} to {}, and starts {loss}", env.state.machine_name(&me));
        env.note_in(&app.namespace, "volume", task.to_string(), text);
    }
}
