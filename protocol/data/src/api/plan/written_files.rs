//! The note on a deploy that leaves behind what tasks have written to a shipped file.

use std::collections::BTreeSet;

use crate::model::AppSpec;
use crate::model::shipped::WritableCopy;

/// The notes on the files that had a copy on each machine, and get one in a volume.
pub(super) fn notes(now: Option<&AppSpec>, then: &AppSpec) -> Vec<String> {
    let per_machine = now.map(|now| sources(now, WritableCopy::Machine)).unwrap_or_default();
    let note = |source: &&str| {
        format!(
            "{source:?} has a copy on each machine, and now gets one in a volume, which starts with the local file's \
             content. To keep what a task has written, first fetch it with `rialto cp`"
        )
    };
    per_machine.intersection(&sources(then, WritableCopy::Volume)).map(note).collect()
}

/// The local paths of the files whose copy is in this place.
fn sources(spec: &AppSpec, place: WritableCopy) -> BTreeSet<&str> {
    let shipped = spec.services.values().flat_map(|service| &service.container.mounts.shipped);
    shipped.filter(|file| file.copy == Some(place)).map(|file| file.source.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ServiceSpec;
    use crate::model::shipped::ShippedMount;

    fn app(place: WritableCopy) -> AppSpec {
        let mut service = ServiceSpec::default();
        let file = ShippedMount { source: "./state.json".into(), copy: Some(place), ..ShippedMount::default() };
        service.container.mounts.shipped.push(file);
        AppSpec { services: [("web".to_string(), service)].into(), ..AppSpec::default() }
    }

    #[test]
    fn only_the_change_to_a_volume_is_noted() {
        let (spread, single) = (app(WritableCopy::Machine), app(WritableCopy::Volume));
        assert!(notes(Some(&spread), &single)[0].contains("./state.json"));
        for now in [None, Some(&single)] {
            assert_eq!(notes(now, &single), [""; 0]);
        }
        assert_eq!(notes(Some(&spread), &spread), [""; 0]);
    }
}
