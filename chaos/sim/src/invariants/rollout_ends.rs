//! Every rollout ends. Without faults, a service runs its newest revision or stops where its policy or an operator put
//! it: at its canaries, paused or failed.

use rialto_protocol::model::ServiceSpec;
use rialto_protocol::view::View;

use super::rollout::at_once;
use super::settles;
use crate::World;
use crate::executor::Container;

/// Returns the phase of a service's rollout as the API names it, or `None` if it never had one.
pub fn phase(view: &View<'_>, app: &str, service: &str) -> Option<String> {
    view.rollouts(app)?.into_iter().find(|row| row.service == service).map(|row| row.phase)
}

/// For a rollout that has ended, returns how many slots may be empty and whether older revisions may still run. Returns
/// `None` for a rollout in progress.
pub fn rests(service: &ServiceSpec, phase: Option<&str>) -> Option<(usize, bool)> {
    match phase {
        None | Some("done") => Some((0, false)),
        Some("canary") if service.rollout.canary > 0 => Some((0, true)),
        // Failing tasks restart with backoff, and tasks that were stopped before a pause stay stopped.
        Some("paused" | "failed") => Some((at_once(&service.rollout, service.replicas as usize, true), true)),
        Some(_) => None,
    }
}

/// Lists the services whose rollout is still in progress.
pub fn going(world: &World) -> Vec<String> {
    let Some(view) = settles::reader(world) else { return Vec::new() };
    let mut found = Vec::new();
    for app in view.apps() {
        // A service with no replicas has no rollout, and a changed batch starts over.
        let kept_up = |(_, service): &(&String, &ServiceSpec)| service.replicas > 0 && !service.is_batch();
        for (name, service) in app.spec.services.iter().filter(kept_up) {
            let phase = phase(&view, &app.app, name);
            if rests(service, phase.as_deref()).is_none() {
                found.push(format!(
                    "the rollout of {}.{name} is still in progress: {}",
                    app.app,
                    phase.unwrap_or_default()
                ));
            }
        }
    }
    found
}

/// Measures the remaining rollout work: the unfinished rollouts plus the containers of older revisions.
pub fn left(world: &World) -> usize {
    let apps = settles::reader(world).map(|view| view.apps()).unwrap_or_default();
    let is_older = |one: &&Container| {
        let task = &one.spec.task;
        let service =
            apps.iter().find(|app| app.app == task.app.name).and_then(|app| app.spec.services.get(&task.service));
        service.is_some_and(|service| !is_newest(one, service))
    };
    let alive = world.machines.iter().filter(|machine| !machine.dead);
    going(world).len() + alive.flat_map(|machine| machine.executor.live.values()).filter(is_older).count()
}

/// Whether a container's environment matches the service's current spec.
pub fn is_newest(container: &Container, service: &ServiceSpec) -> bool {
    service.environment.iter().all(|(key, value)| container.spec.environment.get(key) == Some(value))
}
