//! Gives the volumes of local paths the settings that the top-level `volumes` declares under their names.
//!
//! Only the client knows which volume a path becomes. Until then, a service holds the settings of every volume that its
//! paths could become. Their key is the volume's name instead of a path in the container, so it never starts with `/`.

use std::collections::{BTreeMap, BTreeSet};

use super::local_paths::is_local;
use super::parse::{Reader, join};
use crate::model::shipped::slug;
use crate::model::volume::Named;
use crate::model::{AppSpec, ServiceSpec, VolumeOptions};

/// The name of the volume of a local directory.
pub fn of_directory(source: &str) -> String {
    format!("dir-{}", slug(source))
}

/// The name of the volume with the copy of a local file.
pub fn of_file(source: &str) -> String {
    format!("file-{}", slug(source))
}

/// The volumes that can store a service's local paths: their own, and those of the directories above them.
fn candidates(service: &ServiceSpec) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for source in service.container.mounts.binds.iter().map(|bind| &bind.host).filter(|source| is_local(source)) {
        names.extend([of_directory(source), of_file(source)]);
        names.extend(source.match_indices('/').map(|(at, _)| of_directory(&source[..at])));
    }
    names
}

/// Stores the declared settings in the services, and reports those that apply to no volume.
pub fn hold(reader: &mut Reader, spec: &mut AppSpec) {
    let mut unused = std::mem::take(&mut reader.configured_volumes);
    if unused.is_empty() {
        return;
    }
    let declared: BTreeSet<Named> = unused.keys().cloned().collect();
    for service in spec.services.values_mut() {
        for name in service.container.mounts.volumes.iter().filter_map(|volume| volume.name.as_ref()) {
            unused.remove(name);
        }
        let mut options = service.options().clone();
        for named in candidates(service).into_iter().map(Named::Own).filter(|named| declared.contains(named)) {
            unused.remove(&named);
            options.set_volume(named.name(), reader.volume_options.get(&named).cloned().unwrap_or_default());
            let size = reader.volume_sizes.get(&named).map(|size| (named.name().to_string(), *size));
            service.container.mounts.sizes.extend(size);
        }
        service.set_options(options);
    }
    // A service that is left out may mount the volume.
    if reader.has_inactive_services {
        return;
    }
    let mut binds = spec.services.values().flat_map(|service| &service.container.mounts.binds);
    let written = binds.find(|bind| is_local(&bind.host) && !bind.read_only).map(|bind| &bind.host);
    let example = written.map(|source| format!("; a directory {source} is the volume {}", of_directory(source)));
    let message = format!("ignored: no service mounts this volume{}", example.unwrap_or_default());
    for (key, at) in unused.into_values() {
        let path = join(&join("volumes", &key), "x-rialto");
        // Strict mode has always accepted an unused volume.
        match key.starts_with("dir-") || key.starts_with("file-") {
            true => reader.warn(at, &path, &message),
            false => reader.note(at, &path, &message),
        }
    }
}

/// Moves the held settings to the mounts of their volumes. Returns the names of the volumes that no service mounts.
pub fn apply(spec: &mut AppSpec) -> BTreeSet<String> {
    let is_held = |key: &str| !key.starts_with('/');
    let mut all_options = BTreeMap::new();
    let mut sizes = BTreeMap::new();
    for service in spec.services.values_mut() {
        let mut options = service.options().clone();
        for (name, held) in service.options().volumes().filter(|(key, _)| is_held(key)) {
            all_options.insert(name.to_string(), held.clone());
            options.set_volume(name, VolumeOptions::default());
        }
        service.set_options(options);
        let own = &mut service.container.mounts.sizes;
        sizes.extend(own.iter().filter(|(key, _)| is_held(key)).map(|(name, size)| (name.clone(), *size)));
        own.retain(|key, _| !is_held(key));
    }
    let mut unused: BTreeSet<String> = all_options.keys().chain(sizes.keys()).cloned().collect();
    for service in spec.services.values_mut() {
        let mut options = service.options().clone();
        let mounts = &mut service.container.mounts;
        for volume in &mounts.volumes {
            let Some(Named::Own(name)) = &volume.name else { continue };
            unused.remove(name);
            if let Some(held) = all_options.get(name) {
                options.set_volume(&volume.path, held.clone());
            }
            mounts.sizes.extend(sizes.get(name).map(|size| (volume.path.clone(), *size)));
        }
        service.set_options(options);
    }
    unused
}
