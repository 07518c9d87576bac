//! Turns the errors of test containers into the abilities that a machine lacks, each with its cure.
//!
//! An ability that fails only because a more basic one does gets that one's reason, so that no cure misleads.

use rialto_data::model::fitness::Ability;

use super::Results;

/// The most characters of an error. The cure after it must fit into the record too.
const ERROR_CHARS_MAX: usize = 240;
/// The remapping that `userns-remap` applies to every container may be what fails.
const OR_NO_REMAP: &str = ", or remove userns-remap from rialtod.toml, which needs user namespaces and Linux 5.19";

/// The same result for every ability.
pub fn all(result: Result<(), String>) -> Results {
    [Ability::Containers, Ability::Layers, Ability::UserNamespaces].map(|ability| (ability, result.clone())).into()
}

/// The results of a machine that has run a container from layers.
pub fn with_layers(remapped: Result<(), String>) -> Results {
    let remapped = remapped.map_err(user_namespaces);
    vec![(Ability::Containers, Ok(())), (Ability::Layers, Ok(())), (Ability::UserNamespaces, remapped)]
}

/// The results of a machine that has run only a container of the image `host`.
pub fn without_layers(error: String, has_overlayfs: bool, is_remapped: bool) -> Results {
    let reason = if has_overlayfs {
        let other = if is_remapped { OR_NO_REMAP } else { "" };
        let cure = format!("put the data directory on ext4, xfs or btrfs{other}");
        explain("overlayfs does not work on the data directory", error, &cure)
    } else {
        "the kernel has no overlayfs; install and load the kernel module overlay".into()
    };
    vec![(Ability::Containers, Ok(())), (Ability::Layers, Err(reason.clone())), (Ability::UserNamespaces, Err(reason))]
}

/// The results of a machine that has run no container.
pub fn without_containers(error: String, is_remapped: bool) -> Results {
    let other = if is_remapped { OR_NO_REMAP } else { "" };
    let cure = format!("let rialtod create cgroups, namespaces and mounts{other}");
    all(Err(explain("a test container fails", error, &cure)))
}

/// The reason of a machine on which only the remapped container fails.
pub fn user_namespaces(error: String) -> String {
    let cure = "allow user namespaces, and use Linux 5.19 or later with the data directory on ext4, xfs or btrfs";
    explain("a container from layers fails in a user namespace", error, cure)
}

/// The reason for a failure that says nothing about the kernel or the file system.
pub fn accident(what: &str) -> String {
    format!("{what}; see whether the machine is overloaded or short of memory")
}

/// An error that brings its own cure stays as it is.
fn explain(piece: &str, error: String, cure: &str) -> String {
    if error.contains("; ") {
        return error;
    }
    let error: String = error.chars().take(ERROR_CHARS_MAX).collect();
    format!("{piece} ({error}); {cure}")
}

#[cfg(test)]
mod tests {
    use rialto_data::model::volume_move::bounded_reason;

    use super::*;

    fn reasons(results: Results) -> Vec<Option<String>> {
        results.into_iter().map(|(_, result)| result.err()).collect()
    }

    #[test]
    fn a_missing_overlayfs_is_not_blamed_on_user_namespaces() {
        let reason = Some("the kernel has no overlayfs; install and load the kernel module overlay".to_owned());
        assert_eq!(reasons(without_layers("ENODEV".into(), false, false)), [None, reason.clone(), reason]);
    }

    #[test]
    fn an_accident_is_not_blamed_on_the_file_system() {
        let killed = accident("the test container was killed");
        assert_eq!(reasons(without_layers(killed.clone(), true, false))[1], Some(killed));
    }

    #[test]
    fn the_cure_fits_into_the_record_after_a_long_error() {
        let long = || "x".repeat(10_000);
        let results = [without_layers(long(), true, true), without_containers(long(), true), with_layers(Err(long()))];
        for reason in results.into_iter().flat_map(reasons).flatten() {
            assert_eq!(bounded_reason(&reason), reason);
        }
    }
}
