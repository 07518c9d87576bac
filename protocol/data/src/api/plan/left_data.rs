//! The notes on the data that a change takes from a service, and on the protection that it takes from a volume.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::volume::{Named, VolumeMount};
use crate::model::{AppSpec, ServiceSpec, VolumeOptions, template};

/// Where the data of a mount is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Store<'a> {
    /// A named volume by its full name, and the mounted part of it, which is empty for the whole.
    Volume(String, &'a str),
    /// The anonymous volume at this path in the container.
    Anonymous(&'a str),
    Host(&'a str),
}

impl Store<'_> {
    /// Whether a task that mounts this store sees all data of `other`.
    fn covers(&self, other: &Self) -> bool {
        let contains = |outer: &str, inner: &str| {
            let rest = inner.strip_prefix(outer.trim_end_matches('/'));
            outer.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        match (self, other) {
            (Store::Volume(name, part), Store::Volume(its, inner)) => name == its && contains(part, inner),
            (Store::Host(path), Store::Host(inner)) => contains(path, inner),
            _ => self == other,
        }
    }
}

/// Describes what the change of an app from `now` to `then` takes away: the data that tasks no longer get, and the
/// copies, snapshots and backups that volumes no longer get.
#[doc(hidden)]
pub fn data_notes(app: &str, now: &AppSpec, then: &AppSpec) -> Vec<String> {
    let after = volume_options(then);
    let mounted: BTreeSet<String> = after.keys().map(|volume| volume.of(app)).collect();
    let mut notes = Vec::new();
    for (name, old) in &now.services {
        match then.services.get(name) {
            Some(new) => notes.extend(replaced_mounts(app, name, old, new)),
            None => notes.extend(removed_mounts(app, name, old, &mounted)),
        }
    }
    for (volume, before) in volume_options(now) {
        notes.extend(after.get(volume).into_iter().flat_map(|after| lost_protection(app, volume, &before, after)));
    }
    notes
}

/// The notes on the paths that the old image of a service declares as volumes, and whose data its new tasks lack. Each
/// version of the service comes with the paths that its image declares.
#[doc(hidden)]
pub fn image_data_notes(
    name: &str,
    (old, old_paths): (&ServiceSpec, &[String]),
    (new, new_paths): (&ServiceSpec, &[String]),
) -> Vec<String> {
    let is_kept = |path: &str| {
        let is_anonymous = |volume: &VolumeMount| volume.name.is_none() && trimmed(&volume.path) == path;
        let is_declared = new_paths.iter().any(|own| trimmed(own) == path) && !new.container.mounts_at(path);
        is_declared || new.container.mounts.volumes.iter().any(is_anonymous)
    };
    let paths = old_paths.iter().map(|path| trimmed(path)).filter(|_| old.schedule.is_none());
    let lost = paths.filter(|path| !old.container.mounts_at(path) && !is_kept(path));
    lost.map(|path| anonymous_note(name, path, "")).collect()
}

fn trimmed(path: &str) -> &str {
    path.trim_end_matches('/')
}

/// The stores that a service mounts, by their paths in the container. Shipped files have notes of their own.
fn stores<'a>(app: &str, service: &'a ServiceSpec) -> BTreeMap<&'a str, Store<'a>> {
    let mounts = &service.container.mounts;
    let mut stores = BTreeMap::new();
    for volume in mounts.volumes.iter().filter(|volume| mounts.shipped.iter().all(|file| file.path != volume.path)) {
        let path = trimmed(&volume.path);
        let part = mounts.subpaths.get(&volume.path).map_or("", String::as_str);
        let named = volume.name.as_ref().map(|name| Store::Volume(name.of(app), part));
        stores.insert(path, named.unwrap_or(Store::Anonymous(path)));
    }
    stores.extend(mounts.binds.iter().map(|bind| (trimmed(&bind.path), Store::Host(&bind.host))));
    stores
}

/// Those stores of a service in which its tasks may have data.
fn data_stores<'a>(app: &str, service: &'a ServiceSpec) -> BTreeMap<&'a str, Store<'a>> {
    let mut stores = stores(app, service);
    stores.retain(|_, store| match store {
        Store::Volume(..) => true,
        Store::Anonymous(_) => service.schedule.is_none(),
        Store::Host(path) => service.container.mounts.host_data().any(|own| own == *path),
    });
    stores
}

fn replaced_mounts(app: &str, name: &str, old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let after = stores(app, new);
    let mut left = data_stores(app, old);
    // A store that is now mounted elsewhere is still missing where another one has taken its place.
    left.retain(|path, store| match after.get(path) {
        Some(successor) => !successor.covers(store),
        None => !after.values().any(|other| other.covers(store)),
    });
    let note = |(path, store): (&&str, &Store<'_>)| {
        let start = format!("{name} starts without the data that it has at {}", path.escape_debug());
        match store {
            Store::Volume(volume, "") => {
                format!("{start}, which stays in volume {volume}{}", copy_hint(volume, after.get(path)))
            }
            Store::Volume(volume, part) => {
                format!("{start}, which stays in {} of volume {volume}", part.escape_debug())
            }
            Store::Host(host) => format!("{start}, which stays in {} on its machine", host.escape_debug()),
            Store::Anonymous(_) if new.container.mounts_at(path) => anonymous_note(name, path, ""),
            Store::Anonymous(_) => anonymous_note(name, path, ", unless its image declares one there"),
        }
    };
    left.iter().map(note).collect()
}

fn anonymous_note(name: &str, path: &str, condition: &str) -> String {
    format!(
        "{name} starts without the data of its anonymous volume at {}{condition}. To keep it, first fetch it with \
         `rialto cp`",
        path.escape_debug()
    )
}

/// How to copy a volume into the one that takes its place.
fn copy_hint(volume: &str, successor: Option<&Store<'_>>) -> String {
    match successor {
        Some(Store::Volume(new, "")) if !template::is_template(volume) && !template::is_template(new) => format!(
            ". If volume {new} is new, it starts empty. To replace its contents with that data, stop the service and \
             run `rialto volume export {volume} data.tar` and `rialto volume restore {new} data.tar`"
        ),
        _ => String::new(),
    }
}

/// The notes on a removed service. `mounted` are the volumes of the services that remain.
fn removed_mounts(app: &str, name: &str, old: &ServiceSpec, mounted: &BTreeSet<String>) -> Vec<String> {
    let mut notes = BTreeSet::new();
    for store in data_stores(app, old).into_values() {
        match &store {
            Store::Anonymous(path) => {
                notes.insert(format!("the removal of {name} deletes its anonymous volume at {}", path.escape_debug()));
            }
            Store::Volume(volume, _) if !mounted.contains(volume) => {
                notes.insert(format!("the data of {name} stays in volume {volume}, and no service of {app} gets it"));
            }
            _ => {}
        }
    }
    notes.into_iter().collect()
}

/// The options of each named volume that an app mounts.
fn volume_options(spec: &AppSpec) -> BTreeMap<&Named, VolumeOptions> {
    let mut all = BTreeMap::<&Named, VolumeOptions>::new();
    for service in spec.services.values() {
        for volume in service.container.mounts.volumes.iter().filter_map(|volume| volume.name.as_ref()) {
            all.entry(volume).or_default();
        }
        for (volume, stated) in service.volumes_with_options() {
            let options = all.entry(volume).or_default();
            options.copies = options.copies.max(stated.copies);
            options.snapshots = options.snapshots.take().or_else(|| stated.snapshots.clone());
            options.backup = options.backup.take().or_else(|| stated.backup.clone());
        }
    }
    all
}

fn lost_protection(app: &str, volume: &Named, before: &VolumeOptions, after: &VolumeOptions) -> Vec<String> {
    let is_backed_up = |options: &VolumeOptions| options.backup.as_ref().map(|policy| !policy.disabled);
    let mut losses = Vec::new();
    if before.copies > 1 && after.copies <= 1 {
        losses.push("is no longer mirrored, and keeps only one copy".to_string());
    } else if after.copies > 1 && after.copies < before.copies {
        losses.push(format!("keeps only {} of its {} copies", after.copies, before.copies));
    }
    if before.snapshots.is_some() && after.snapshots.is_none() {
        losses.push("gets no more scheduled snapshots".into());
    }
    match (is_backed_up(before), is_backed_up(after)) {
        (Some(true), None) => losses.push("gets no more backups, except those of its namespace's default".into()),
        (Some(true) | None, Some(false)) => losses.push("gets no more backups".into()),
        _ => {}
    }
    let condition = if matches!(volume, Named::Own(_)) { "" } else { ", unless another app asks for more" };
    losses.into_iter().map(|loss| format!("volume {} {loss}{condition}", volume.of(app))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ServiceOptions;
    use crate::model::protection::{BackupPolicy, SnapshotPolicy};
    use crate::model::volume::Bind;

    /// A service with mounts of the form `[VOLUME[/PART]:]PATH` or `/HOST:PATH`.
    fn service(mounts: &str) -> ServiceSpec {
        let mut service = ServiceSpec::default();
        let all = &mut service.container.mounts;
        for mount in mounts.split_whitespace() {
            let (source, path) = mount.split_once(':').unwrap_or(("", mount));
            if source.starts_with('/') {
                all.binds.push(Bind { host: source.into(), path: path.into(), ..Bind::default() });
                continue;
            }
            let (name, part) = source.split_once('/').unwrap_or((source, ""));
            all.subpaths.extend((!part.is_empty()).then(|| (path.into(), part.into())));
            let name = (!name.is_empty()).then(|| Named::Own(name.into()));
            all.volumes.push(VolumeMount { path: path.into(), name, read_only: false, no_copy: false });
        }
        service
    }

    fn app(name: &str, service: ServiceSpec) -> AppSpec {
        AppSpec { services: [(name.to_string(), service)].into(), ..AppSpec::default() }
    }

    fn assert_note(notes: &[String], expected: &str) {
        assert_eq!(notes.len(), usize::from(!expected.is_empty()), "{expected}: {notes:?}");
        assert!(notes.concat().contains(expected), "{expected}: {notes:?}");
    }

    #[test]
    fn a_mount_that_loses_its_data_has_a_note() {
        for (now, then, expected) in [
            ("a:/d /cache /srv:/s", "a:/d/ /cache /srv:/s b:/more", ""),
            ("a:/d", "a:/elsewhere", ""),
            ("a/db:/d/db", "a:/d", ""),
            ("/var/run/docker.sock:/s", "", ""),
            ("a:/d", "b:/d", "export shop/a data.tar` and `rialto volume restore shop/b data.tar`"),
            ("a:/d", "b:/d a:/old", "stays in volume shop/a"),
            ("a:/d", "", "db starts without the data that it has at /d, which stays in volume shop/a"),
            ("a:/d", "a-{{.Task.Slot}}:/d", "stays in volume shop/a"),
            ("a/db:/d", "a/db2:/d", "stays in db of volume shop/a"),
            ("/d", "a:/d", "its anonymous volume at /d. To keep it"),
            ("/d", "/e", "unless its image declares one there"),
            ("/srv/db:/d", "a:/d", "stays in /srv/db on its machine"),
            ("/srv/db:/d", "/srv/db2:/d", "stays in /srv/db on its machine"),
        ] {
            assert_note(&data_notes("shop", &app("db", service(now)), &app("db", service(then))), expected);
        }
    }

    #[test]
    fn a_renamed_service_keeps_only_its_named_volumes() {
        for (now, then, expected) in [
            ("a:/d", "a:/d", ""),
            ("a:/d", "b:/d", "the data of db stays in volume shop/a"),
            ("/d", "/d", "the removal of db deletes its anonymous volume at /d"),
        ] {
            assert_note(&data_notes("shop", &app("db", service(now)), &app("other", service(then))), expected);
        }
    }

    #[test]
    fn the_volume_of_an_image_is_lost_to_a_mount_or_to_another_image() {
        let declared = ["/db/".to_string()];
        for (now, then, path, is_lost) in [
            ("", "", "/db", false),
            ("", "/db", "/other", false),
            ("a:/db", "a:/db", "/other", false),
            ("", "a:/db", "/db", true),
            ("", "", "/other", true),
        ] {
            let notes = image_data_notes("db", (&service(now), &declared), (&service(then), &[path.into()]));
            assert_note(&notes, if is_lost { "anonymous volume at /db" } else { "" });
        }
    }

    #[test]
    fn less_protection_has_a_note() {
        let with = |options: &VolumeOptions| {
            let mut all = ServiceOptions::default();
            all.set_volume("/d", options.clone());
            let mut db = service("a:/d");
            db.set_options(all);
            app("db", db)
        };
        let copies = |copies| VolumeOptions { copies, ..VolumeOptions::default() };
        let backup = |policy| VolumeOptions { backup: Some(policy), ..VolumeOptions::default() };
        let snapshots = VolumeOptions { snapshots: Some(SnapshotPolicy::default()), ..VolumeOptions::default() };
        for (now, then, expected) in [
            (copies(2), copies(0), "volume shop/a is no longer mirrored"),
            (copies(3), copies(2), "keeps only 2 of its 3 copies"),
            (snapshots, copies(0), "no more scheduled snapshots"),
            (backup(BackupPolicy::default()), copies(0), "no more backups, except"),
            (backup(BackupPolicy::default()), backup(BackupPolicy::disabled()), "no more backups"),
        ] {
            assert_note(&data_notes("shop", &with(&now), &with(&then)), expected);
            assert_note(&data_notes("shop", &with(&then), &with(&now)), "");
        }
    }
}
