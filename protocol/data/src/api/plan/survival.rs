//! The notes on which services stop when one machine is lost, and on the mirrors that cross sites.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{VolumeDetails, VolumeList, listed};
use crate::model::{AppSpec, Mode, ServiceSpec, template};

/// The number of machines that a lock group needs to survive the loss of any one.
const MACHINES_FOR_FAILOVER: u32 = 3;
/// The consequence of a mirror that crosses sites.
#[doc(hidden)]
pub const CROSSING_COST: &str = "every flush waits for a round trip between sites";

/// Notes on the services that one machine's loss would stop. `cluster` has the namespace's volumes and the number of
/// machines that are up, if they are known.
pub fn survival_notes(app: &str, spec: &AppSpec, cluster: Option<(&[VolumeDetails], u32)>) -> Vec<String> {
    let copies = copies_by_name(app, spec, cluster.map_or(&[], |(volumes, _)| volumes));
    let mut notes = Vec::new();
    let (mut stopping, mut single) = (Vec::new(), BTreeSet::new());
    for (name, service) in &spec.services {
        let (mirrored, plain): (BTreeSet<String>, BTreeSet<String>) =
            mounted(app, service).map(|(volume, _)| volume).partition(|volume| copies[volume] > 1);
        if let Some(machine) = only_machine(service) {
            notes.push(format!("{name} stops while {machine} is down, because a constraint allows only that machine"));
        } else if let (Some(mirrored), Some(plain)) = (mirrored.first(), plain.first()) {
            notes.push(format!(
                "{name} stops while its machine is down although volume {mirrored} is mirrored, because volume {plain} \
                 has only one copy"
            ));
        } else if plain.iter().any(|volume| service.replicas == 1 || !template::is_template(volume)) {
            stopping.push(name.clone());
            single.extend(plain);
        }
    }
    if !stopping.is_empty() {
        let verb = if stopping.len() == 1 { "stops" } else { "stop" };
        let (noun, has) = if single.len() == 1 { ("volume", "has") } else { ("volumes", "have") };
        // The app file need not declare the volume of a local path.
        let mut keys = single.iter().filter_map(|volume| volume.strip_prefix(app)?.strip_prefix('/'));
        let local = keys.find(|key| key.starts_with("dir-") || key.starts_with("file-"));
        let example =
            local.map(|key| format!(", as in `volumes: {{{key}: {{x-rialto: {{copies: 2}}}}}}` at the top level"));
        let example = example.unwrap_or_default();
        notes.push(format!(
            "{} {verb} with one machine, because {noun} {} {has} only one copy; `x-rialto: {{copies: 2}}` mirrors a \
             volume{example}",
            listed(stopping),
            listed(single)
        ));
    }
    notes.extend(cluster.and_then(|(_, machines)| too_few_machines(&copies, machines)));
    notes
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

/// The full name of each named volume that a service mounts, with the copies that the service asks for.
fn mounted<'a>(app: &'a str, service: &'a ServiceSpec) -> impl Iterator<Item = (String, u8)> {
    let volumes = service.container.mounts.volumes.iter();
    volumes.filter_map(|volume| Some((volume.name.as_ref()?.of(app), service.options().volume(&volume.path).copies)))
}

/// The copies that each of the app's volumes will have. Another app may have asked for those of a shared volume.
fn copies_by_name(app: &str, spec: &AppSpec, existing: &[VolumeDetails]) -> BTreeMap<String, u8> {
    let mut copies = BTreeMap::<String, u8>::new();
    let own = format!("{app}/");
    for (name, asked) in spec.services.values().flat_map(|service| mounted(app, service)) {
        let shared = existing.iter().find(|volume| {
            volume.row.name == name && volume.row.services.iter().any(|service| !service.starts_with(&own))
        });
        let others = shared.and_then(|volume| volume.mirror.as_ref()).map_or(0, |mirror| mirror.wanted);
        let most = copies.entry(name).or_default();
        *most = asked.max(others).max(*most);
    }
    copies
}

/// The machine to which a constraint ties a service.
pub(super) fn only_machine(service: &ServiceSpec) -> Option<&str> {
    let mut by_name = service.constraints.iter().filter(|one| one.label.is_none() && one.equal);
    let only = by_name.find(|one| one.values.len() == 1).filter(|_| service.mode != Mode::Global)?;
    only.values.first().map(String::as_str)
}

fn too_few_machines(copies: &BTreeMap<String, u8>, machines: u32) -> Option<String> {
    let (volume, most) = copies.iter().filter(|(_, copies)| **copies > 1).max_by_key(|(_, copies)| **copies)?;
    if machines < u32::from(*most) {
        return Some(format!("volume {volume} stays degraded until {most} machines can store its copies"));
    }
    (machines < MACHINES_FOR_FAILOVER).then(|| {
        format!(
            "with two machines, volume {volume} needs an operator after the loss of the one that votes; add a third \
             machine, which needs no copy"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::{Named, VolumeMount};
    use crate::model::{ServiceOptions, VolumeOptions};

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
            (&[("a", 1), ("b", 0)], None, 3, "because volumes shop/a, shop/b have only one copy"),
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
    }
}
