//! Adapts the revision that a restore brings back to the app as it is now.

use std::collections::BTreeMap;

use rialto_data::model::AppSpec;
use rialto_data::model::options::VolumeOptions;
use rialto_data::model::restore::{AppBefore, RestoreSource};
use rialto_data::model::volume::Named;

/// Gives the volumes of `saved` the copies, sizes, snapshots and backups that they have in `present`. A restore brings
/// back data, and must not weaken its protection. `block_size` returns the size of an existing block volume, in bytes.
pub fn with_present_storage(
    saved: &AppSpec,
    present: Option<&AppSpec>,
    block_size: impl Fn(&Named) -> Option<u64>,
) -> AppSpec {
    let mut settings: BTreeMap<&Named, (VolumeOptions, Option<u64>)> = BTreeMap::new();
    for service in present.iter().flat_map(|spec| spec.services.values()) {
        let mounts = &service.container.mounts;
        for (name, path) in mounts.volumes.iter().filter_map(|mount| Some((mount.name.as_ref()?, &mount.path))) {
            settings.insert(name, (service.options().volume(path), mounts.sizes.get(path).copied()));
        }
    }
    let mut spec = saved.clone();
    for service in spec.services.values_mut() {
        let mut options = service.options().clone();
        let mounts = &mut service.container.mounts;
        for (name, path) in mounts.volumes.iter().filter_map(|mount| Some((mount.name.as_ref()?, &mount.path))) {
            let mut size = mounts.sizes.remove(path);
            match settings.get(name) {
                Some((present, present_size)) => {
                    options.set_volume(path, present.clone());
                    size = *present_size;
                }
                None => size = size.map(|bytes| bytes.max(block_size(name).unwrap_or(0))),
            }
            mounts.sizes.extend(size.map(|bytes| (path.clone(), bytes)));
        }
        service.set_options(options);
    }
    spec
}

/// Whether a service that the user has stopped stays so. A revision that the user has named, as in an undo, comes with its
/// own replicas.
#[doc(hidden)]
pub fn stays_stopped(source: &RestoreSource, before: Option<&AppBefore>, service: &str) -> bool {
    source.revision.is_none() && before.is_some_and(|before| before.is_held_back(service))
}

/// The size that a revision gives to a block volume, in bytes.
#[doc(hidden)]
pub fn size_of_volume(spec: &AppSpec, app: &str, volume: &str) -> Option<u64> {
    spec.services.values().find_map(|service| {
        let mounts = &service.container.mounts;
        let mount =
            mounts.volumes.iter().find(|mount| mount.name.as_ref().is_some_and(|name| name.of(app) == volume))?;
        let size = *mounts.sizes.get(&mount.path)?;
        (service.options().volume(&mount.path).copies > 0).then_some(size)
    })
}

/// The jobs that a deploy of `restored` starts, because the app has no record of their success.
pub fn jobs_that_run<'a>(restored: &'a AppSpec, present: Option<&AppSpec>) -> Vec<&'a str> {
    let jobs = restored.services.iter().filter(|(_, one)| one.is_batch() && one.schedule.is_none() && one.replicas > 0);
    let changed = jobs.filter(|(name, job)| {
        let now = present.and_then(|spec| spec.services.get(*name));
        now.is_none_or(|now| now.revision() != job.revision())
    });
    changed.map(|(name, _)| name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use rialto_data::model::volume::VolumeMount;
    use rialto_data::model::{Restart, ServiceSpec};

    use super::*;

    fn app(image: &str, copies: u8, size: u64) -> AppSpec {
        let mut job = ServiceSpec { image: image.into(), restart: Restart::No, replicas: 1, ..ServiceSpec::default() };
        let name = Some(Named::Own("data".into()));
        job.container.mounts.volumes.push(VolumeMount { path: "/d".into(), name, read_only: false, no_copy: false });
        job.container.mounts.sizes.insert("/d".into(), size);
        let mut volume = VolumeOptions::default();
        volume.copies = copies;
        let mut options = job.options().clone();
        options.set_volume("/d", volume);
        job.set_options(options);
        AppSpec { services: [("migrate".to_string(), job)].into(), single_run: false }
    }

    #[test]
    fn a_restore_keeps_the_copies_and_the_size_and_names_changed_jobs() {
        let (saved, present) = (app("shop:1", 1, 64), app("shop:2", 2, 128));
        assert_eq!(with_present_storage(&saved, Some(&present), |_| None), app("shop:1", 2, 128));
        assert_eq!(with_present_storage(&saved, None, |_| Some(256)), app("shop:1", 1, 256));
        assert_eq!(jobs_that_run(&saved, Some(&present)), ["migrate"]);
        assert_eq!(jobs_that_run(&saved, Some(&saved)), [""; 0]);
    }
}
