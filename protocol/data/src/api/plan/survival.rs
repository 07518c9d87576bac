//! The notes on which services stop when one machine is lost, and on the mirrors that cross sites.

use std::collections::BTreeMap;

use crate::api::findings::{Finding, Knowledge, advice, app_volumes};
use crate::api::{VolumeDetails, VolumeList};
use crate::model::AppSpec;

/// The kinds of findings that a plan shows.
const NOTED: [&str; 4] = [Finding::SINGLE_COPY, Finding::PINNED, Finding::REPLICAS_TOGETHER, Finding::TOO_FEW_MACHINES];
/// The consequence of a mirror that crosses sites.
#[doc(hidden)]
pub const CROSSING_COST: &str = "every flush waits for a round trip between sites";

/// Notes on the services that one machine's loss would stop. `cluster` has the namespace's volumes and the number of
/// machines that are up, if they are known.
pub fn survival_notes(app: &str, spec: &AppSpec, cluster: Option<(&[VolumeDetails], u32)>) -> Vec<String> {
    let copies = copies_by_name(app, spec, cluster.map_or(&[], |(volumes, _)| volumes));
    let known = Knowledge { machines: cluster.map(|(_, machines)| machines), copies, ..Knowledge::default() };
    advice(app, spec, &known).iter().filter(|finding| NOTED.contains(&finding.kind)).map(Finding::line).collect()
}

/// Notes on the app's mirrored volumes whose copies are in several sites, or will be.
pub fn site_notes(app: &str, spec: &AppSpec, list: &VolumeList) -> Vec<String> {
    let Some(most) = list.copies_per_site else { return Vec::new() };
    let note = |(name, copies): (String, u8)| {
        let existing = list.volumes.iter().filter(|volume| volume.row.name == name);
        let mut known = existing.filter_map(|volume| volume.mirror.as_ref().filter(|mirror| mirror.wanted == copies));
        known.find_map(|mirror| mirror.notes.first().cloned()).or_else(|| {
            (u32::from(copies) > most).then(|| {
                format!("volume {name} crosses sites, because none has machines for {copies} copies; {CROSSING_COST}")
            })
        })
    };
    copies_by_name(app, spec, &list.volumes).into_iter().filter_map(note).collect()
}

/// The copies that each of the app's volumes will have. Another app may have asked for those of a shared volume.
fn copies_by_name(app: &str, spec: &AppSpec, existing: &[VolumeDetails]) -> BTreeMap<String, u8> {
    let mut copies = BTreeMap::<String, u8>::new();
    let own = format!("{app}/");
    for (name, asked) in app_volumes(app, spec) {
        let shared = existing.iter().find(|volume| {
            volume.row.name == name && volume.row.services.iter().any(|service| !service.starts_with(&own))
        });
        let others = shared.and_then(|volume| volume.mirror.as_ref()).map_or(0, |mirror| mirror.wanted);
        copies.insert(name, asked.options.copies.max(others));
    }
    copies
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::{Named, VolumeMount};
    use crate::model::{ServiceOptions, ServiceSpec, VolumeOptions};

    fn app(volumes: &[(&str, u8)], constraint: Option<&str>) -> AppSpec {
        let (mut db, mut options) = (ServiceSpec { replicas: 1, ..ServiceSpec::default() }, ServiceOptions::default());
        for (name, copies) in volumes {
            let (path, name) = (format!("/{name}"), Some(Named::Own(name.to_string())));
            options.set_volume(&path, VolumeOptions { copies: *copies, ..VolumeOptions::default() });
            db.container.mounts.volumes.push(VolumeMount { path, name, read_only: false, no_copy: false });
        }
        db.set_options(options);
        db.constraints.extend(constraint.map(|text| text.parse().unwrap()));
        AppSpec { services: [("db".to_string(), db)].into(), ..AppSpec::default() }
    }

    #[test]
    fn each_reason_to_stop_with_one_machine_has_a_note() {
        for (volumes, constraint, machines, expected) in [
            (&[][..], None, 3, ""),
            (&[("a", 2)], None, 3, ""),
            (&[("a", 0)], None, 3, "db stops with one machine, because volume shop/a has only one copy"),
            (&[("dir-a", 0)], None, 3, "as in `volumes: {dir-a: {x-rialto: {copies: 2}}}`"),
            (&[("a", 1)], None, 3, "because volume shop/a has only one copy"),
            (&[("a", 2), ("b", 0)], None, 3, "although volume shop/a is mirrored, because volume shop/b has only one"),
            (&[("a", 2)], Some("node.hostname == m1"), 3, "db stops while m1 is down"),
            (&[("a", 2)], Some("node.hostname != m1"), 3, ""),
            (&[("a", 2)], None, 2, "add a third machine"),
            (&[("a", 3)], None, 2, "stays degraded until 3 machines"),
        ] {
            let notes = survival_notes("shop", &app(volumes, constraint), Some((&[], machines)));
            assert_eq!(notes.len(), usize::from(!expected.is_empty()), "{notes:?}");
            assert!(notes.concat().contains(expected), "{notes:?}");
        }
        let notes = survival_notes("shop", &app(&[("a", 1), ("b", 0)], None), None);
        assert!(matches!(&notes[..], [a, b] if a.contains("shop/a") && b.contains("shop/b")), "{notes:?}");
    }
}
