//! Holds back the tasks whose volumes are not available, and lets one task create each new volume.

use super::Steward;
use super::dormancy::Recheck;
use crate::base::ids::AppId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::model::namespace::unqualify;
use crate::model::{AppSpec, ServiceSpec};
use crate::wire::market::Slot;

/// Interval between checks on whether another task has created an awaited volume, in ms.
const VOLUME_RECHECK_MS: u64 = 1_000;
/// Time for concurrently deployed apps to learn of each other and agree which one creates a shared volume, in ms.
const CONCURRENT_DEPLOY_MS: u64 = 500;
/// How long the other apps wait for that app, whose task may not fit anywhere, in ms.
const CREATOR_WAIT_MS: u64 = 10_000;

impl Steward {
    /// Limits `missing` to the slots that may be placed now. One task creates a new volume, and all others wait until
    /// its machine is known. That includes tasks of other apps, which may have other stewards.
    pub(super) fn with_volumes(
        &mut self,
        env: &Env,
        app: &AppId,
        spec: &AppSpec,
        service: &str,
        missing: &mut Vec<Slot>,
    ) {
        let names = |app: &AppId, spec: &ServiceSpec| {
            spec.container.mounts.names(app).map(|(name, _)| name).collect::<Vec<String>>()
        };
        let Some(wanted) = spec.services.get(service) else { return };
        if env.state.awaits_restore(app) || names(app, wanted).iter().any(|name| env.state.is_awaited(name)) {
            return missing.clear();
        }
        if let Some(recheck) = names(app, wanted).iter().filter_map(|name| transit_recheck(env, name)).max() {
            self.schedule_recheck(env.cx.now().ms, app, recheck);
            return missing.clear();
        }
        let new: Vec<String> =
            names(app, wanted).into_iter().filter(|name| volumes::holder(env, name).is_none()).collect();
        if new.is_empty() || env.cx.has(InjectedBug::ForgetVolumes) {
            return;
        }
        // Tied volumes are created one after the other, so that the later ones can follow the first.
        let mut unplaced = volumes::tied_in_app(app, spec, wanted);
        unplaced.retain(|name| volumes::holder(env, name).is_none());
        let makes = |(app, service): (&AppId, &String)| {
            let spec = env.state.documents().get(app).and_then(|document| document.spec.services.get(service));
            spec.is_some_and(|spec| names(app, spec).iter().any(|name| unplaced.contains(name)))
        };
        let is_made = self.placing().any(makes);
        let wait_ms = match volume_creator(env, &new) {
            _ if is_made => VOLUME_RECHECK_MS,
            None if is_base_active(env, app, wanted) => {
                self.awaited_ms(env, app, env.wait_for_all_ms(CREATOR_WAIT_MS, 48))
            }
            None => 0,
            Some(first) if first == *app => self.awaited_ms(env, app, env.wait_for_all_ms(CONCURRENT_DEPLOY_MS, 6)),
            Some(_) => self.awaited_ms(env, app, env.wait_for_all_ms(CREATOR_WAIT_MS, 48)),
        };
        missing.truncate(if wait_ms > 0 { 0 } else { 1 });
        if wait_ms > 0 {
            self.timers.schedule(app, env.cx.now().ms + wait_ms);
        }
    }

    /// How much of `all_ms` an app must still wait before it creates a shared volume, in ms.
    fn awaited_ms(&mut self, env: &Env, app: &AppId, all_ms: u64) -> u64 {
        let now = env.cx.now().ms;
        self.awaiting_volume.retain(|app, _| self.stewarded.contains_key(app));
        let since = *self.awaiting_volume.entry(app.clone()).or_insert(now);
        since.saturating_add(all_ms).saturating_sub(now)
    }
}

/// When to check a volume again, or `None` if it is neither in transit nor held by a restore.
pub(super) fn transit_recheck(env: &Env, name: &str) -> Option<Recheck> {
    if env.state.app_holding_volume(name).is_some() {
        return Some(Recheck::OnChange);
    }
    volumes::transit_of(env, name)?;

    // Once the source has deleted the volume, the wait can end with any record of the destination.
    Some(if volumes::holder(env, name).is_some() { Recheck::OnChange } else { Recheck::Soon })
}

/// Whether a one-off task is based on a service that is about to create their volumes itself.
fn is_base_active(env: &Env, app: &AppId, task: &ServiceSpec) -> bool {
    let base = task.container.base_service().and_then(|base| {
        let document = env.state.documents().get(env.state.app_named(&app.namespace, &base.app)?)?;
        document.spec.services.get(&base.service)
    });
    let mut borrowed = task.container.mounts.names(app).filter(|(name, _)| volumes::holder(env, name).is_none());
    base.is_some_and(|base| base.replicas > 0 && base.schedule.is_none())
        && borrowed.any(|(name, _)| !unqualify(&name).1.starts_with(&format!("{}/", app.name)))
}

/// The app that creates these shared volumes. `None` if all of them are private to one app.
fn volume_creator(env: &Env, names: &[String]) -> Option<AppId> {
    let shared = |name: &&String| !name.contains('/');
    let shared: Vec<&String> = names.iter().filter(shared).collect();
    if shared.is_empty() {
        return None;
    }
    let documents = shared.iter().flat_map(|name| env.state.apps_naming_volume(name));
    let living = documents.filter(|(_, document)| !document.deleted);
    let uses = |app: &AppId, spec: &AppSpec| {
        let services = spec.services.values().filter(|service| service.replicas > 0);
        services.flat_map(|service| service.container.mounts.names(app)).any(|(name, _)| shared.contains(&&name))
    };
    living.filter(|(app, document)| uses(app, &document.spec)).map(|(app, _)| app).min().cloned()
}
