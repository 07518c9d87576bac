//! The note on the anonymous volumes of a service.

use std::collections::BTreeSet;

use super::shortened;
use crate::api::findings::Finding;
use crate::model::container::path_fault;
use crate::model::{AppSpec, Mode, ServiceSpec};

/// The maximum length of the list of paths in a note, in characters.
const PATHS_CHARS_MAX: usize = 200;

/// The notes on the anonymous volumes that an app file declares.
pub(super) fn notes(spec: &AppSpec) -> impl Iterator<Item = String> {
    spec.services.iter().filter_map(|(name, service)| {
        let anonymous = service.container.mounts.volumes.iter().filter(|volume| volume.name.is_none());
        note(name, service, "", anonymous.map(|volume| volume.path.as_str()))
    })
}

/// The note on the paths that a service's image declares as volumes, if the service mounts nothing at one of them.
pub fn image_volume_note(name: &str, service: &ServiceSpec, declared: &[String]) -> Option<String> {
    let paths = declared.iter().filter(|path| path_fault(path).is_none() && !service.container.mounts_at(path));
    note(name, service, ", as its image declares", paths.map(String::as_str))
}

fn note<'a>(name: &str, service: &ServiceSpec, origin: &str, paths: impl Iterator<Item = &'a str>) -> Option<String> {
    let paths = Vec::from_iter(paths.collect::<BTreeSet<_>>()).join(", ");
    if paths.is_empty() || service.accepts(Finding::LOCAL_DATA) {
        return None;
    }
    let lifetime = match service.mode {
        _ if service.schedule.is_some() => "each run starts with an empty one",
        Mode::Global => "it survives restarts and updates, and is deleted with the service",
        Mode::Replicated => "it survives restarts and updates on one machine, but a task that moves starts empty",
    };
    let overlap = match service.shares_volumes_in_rollouts() {
        true => " With start-first, the old and the new task write to it at the same time.",
        false => "",
    };
    let paths = shortened(paths.escape_debug().to_string(), PATHS_CHARS_MAX);
    Some(format!(
        "{name} has an anonymous volume at {paths}{origin}: {lifetime}.{overlap} Mount a named volume at that path to \
         keep the data"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::{Named, VolumeMount};

    #[test]
    fn only_a_mount_at_the_declared_path_replaces_an_images_volume() {
        let declared = ["/db/data/".to_string()];
        for (path, is_noted) in [("/db", true), ("/db/dta", true), ("/db/data", false)] {
            let mut service = ServiceSpec::default();
            let name = Some(Named::Own("data".into()));
            service.container.mounts.volumes =
                vec![VolumeMount { path: path.into(), name, read_only: false, no_copy: false }];
            let note = image_volume_note("db", &service, &declared);
            assert_eq!(
                note.is_some_and(|note| note.contains("/db/data/") && note.contains("moves")),
                is_noted,
                "{path}"
            );
        }
    }
}
