//! Parses the keys of a volume's `x-rialto` that protect its data: copies, snapshots and backups.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::container::switch;
use super::keys::{self, Level};
use super::parse::{Reader, join};
use super::quantity::shown;
use super::service;
use super::tree::{Entry, Node, Value};
use crate::model::copies::COPIES_MAX;
use crate::model::options::block_size_fault;
use crate::model::protection::{BackupPolicy, KEPT_MAX, Retention, SnapshotPolicy, schedule_fault};
use crate::model::volume::{Content, Named};
use crate::model::{ServiceSpec, VolumeOptions};

type Entries = BTreeMap<&'static str, Entry>;

/// Parses the remaining entries of `x-rialto` of the volume `key`, after its `driver_opts` and its size.
pub fn of_volume(reader: &mut Reader, mut level: Entries, key: &str, path: &str, named: &Named) {
    let places: BTreeMap<&str, _> = level.iter().map(|(key, entry)| (*key, entry.at)).collect();
    let Some((&first_key, &first_place)) = places.first_key_value() else { return };
    if reader.backings.contains_key(key) {
        return reader.error(first_place, &join(path, first_key), "conflicts with driver_opts");
    }
    let count = |text: &str| number(text, 1, COPIES_MAX.into()).map(|count| count as u8);
    let always = |text: &str| match text {
        "always" => Ok(true),
        _ => Err(format!("unsupported value '{}'; use always, or omit the key", shown(text))),
    };
    let copies = scalar(reader, &mut level, path, "copies", count);
    let options = build!(VolumeOptions {
        // An invalid number has been reported, and must not make the keys that need it look wrong too.
        copies: copies.unwrap_or(if places.contains_key("copies") { COPIES_MAX } else { 0 }),
        min_copies: scalar(reader, &mut level, path, "min_copies", count).unwrap_or(0),
        sync_always: scalar(reader, &mut level, path, "sync", always).unwrap_or(false),
        snapshots: level.remove("snapshots").and_then(|one| snapshots(reader, one.value, &join(path, "snapshots"))),
        backup: level.remove("backup").and_then(|one| backup(reader, one.value, &join(path, "backup"))),
        accept: level.remove("accept").map(|one| super::accept::of_volume(reader, one.value, path)).unwrap_or_default(),
    });
    let size = || block_size_fault(&options, reader.volume_sizes.get(named).copied()).map(|fault| ("size", fault));
    if let Some((key, message)) = options.fault().or_else(size) {
        reader.error(places.get(key).copied().unwrap_or(first_place), &join(path, key), message);
    }
    let earlier = reader.volume_options.entry(named.clone()).or_default();
    if !add_options(earlier, options) {
        reader.error(first_place, path, "another entry has the same name and other options; set them only once");
    }
}

/// Adds the options of a further entry with the same name. Returns false if the entries contradict each other.
fn add_options(all: &mut VolumeOptions, more: VolumeOptions) -> bool {
    fn add<T: Default + PartialEq>(all: &mut T, more: T) -> bool {
        if *all == T::default() {
            *all = more;
            return true;
        }
        more == T::default() || more == *all
    }
    all.sync_always |= more.sync_always;
    all.accept.extend(more.accept);
    add(&mut all.copies, more.copies)
        && add(&mut all.min_copies, more.min_copies)
        && add(&mut all.snapshots, more.snapshots)
        && add(&mut all.backup, more.backup)
}

/// Gives a service the options of the volumes that it mounts.
pub fn of_service(reader: &Reader, service: &mut ServiceSpec) {
    let mut all = service.options().clone();
    for mount in &service.container.mounts.volumes {
        if let Some(options) = mount.name.as_ref().and_then(|name| reader.volume_options.get(name)) {
            all.set_volume(&mount.path, options.clone());
        }
    }
    service.set_options(all);
}

fn snapshots(reader: &mut Reader, node: Node, path: &str) -> Option<SnapshotPolicy> {
    let mut level = reader.level(node, path, &keys::SNAPSHOTS)?;
    let schedule = scalar(reader, &mut level, path, "schedule", schedule).unwrap_or_default();
    Some(build!(SnapshotPolicy { schedule, keep: keep(reader, &mut level, path, &keys::SNAPSHOTS_KEEP) }))
}

fn backup(reader: &mut Reader, node: Node, path: &str) -> Option<BackupPolicy> {
    if node.scalar().is_some() {
        let off = |text: &str| match switch(text) {
            Ok(false) => Ok(BackupPolicy::disabled()),
            _ => Err(format!("expected a mapping or false, found '{}'", shown(text))),
        };
        return reader.value(&node, path, off);
    }
    let (mut level, known) = (reader.level(node, path, &keys::BACKUP)?, Rc::clone(&reader.secrets));
    let target = |text: &str| if text.is_empty() { Err("the target is empty".into()) } else { Ok(text.to_string()) };
    Some(build!(BackupPolicy {
        to: scalar(reader, &mut level, path, "to", target).unwrap_or_default(),
        secret: scalar(reader, &mut level, path, "secret", |name| secret(&known, name)),
        schedule: scalar(reader, &mut level, path, "schedule", schedule).unwrap_or_default(),
        keep: keep(reader, &mut level, path, &keys::BACKUP_KEEP),
        dump: level.remove("dump").map(|one| command(reader, one.value, &join(path, "dump"))).unwrap_or_default(),
        disabled: false,
    }))
}

/// Parses a list of words, or a line for `/bin/sh`.
pub(super) fn command(reader: &mut Reader, node: Node, path: &str) -> Vec<String> {
    if node.scalar().is_none() {
        return service::command(reader, node, path);
    }
    let in_shell = |line: &str| match line.trim() {
        "" => Err("the command is empty".into()),
        _ => Ok(["/bin/sh", "-c", line].map(String::from).to_vec()),
    };
    reader.value(&node, path, in_shell).unwrap_or_default()
}

/// Parses `keep`. It is empty if the key is absent.
fn keep(reader: &mut Reader, level: &mut Entries, path: &str, keys: &Level) -> Retention {
    let (Some(Entry { at, value, .. }), path) = (level.remove("keep"), join(path, "keep")) else {
        return Retention::default();
    };
    if !matches!(value.value, Value::Map(_)) {
        return Retention::of_last(reader.value(&value, &path, |text| number(text, 1, KEPT_MAX)).unwrap_or(0));
    }
    let (mut keep, mut is_read) = (Retention::default(), true);
    for (name, entry) in reader.level(value, &path, keys).unwrap_or_default() {
        match (reader.value(&entry.value, &join(&path, name), |text| number(text, 0, KEPT_MAX)), keep.field(name)) {
            (Some(count), Some(field)) => *field = count,
            _ => is_read = false,
        }
    }
    if is_read && keep.is_empty() {
        reader.error(at, &path, "nothing would be kept; set last, hourly, daily, weekly or monthly above 0");
    }
    keep
}

/// Looks up a secret that is not mounted among the top-level ones.
pub(super) fn secret(known: &BTreeMap<String, Content>, name: &str) -> Result<Named, String> {
    match known.get(name) {
        Some(Content::Sealed(named)) => Ok(named.clone()),
        _ => Err(format!(
            "'{}' is not defined in the top-level secrets; declare one from `rialto secret create` with external: true",
            shown(name)
        )),
    }
}

/// Removes a key from a mapping, and parses its value.
pub(super) fn scalar<T>(
    reader: &mut Reader,
    level: &mut Entries,
    path: &str,
    key: &str,
    read: impl FnOnce(&str) -> Result<T, String>,
) -> Option<T> {
    reader.value(&level.remove(key)?.value, &join(path, key), read)
}

pub(super) fn schedule(text: &str) -> Result<String, String> {
    schedule_fault(text).map_or_else(|| Ok(text.into()), Err)
}

fn number(text: &str, least: u32, most: u32) -> Result<u32, String> {
    let found = text.parse().ok().filter(|number| (least..=most).contains(number));
    found.ok_or_else(|| format!("expected a number from {least} to {most}, found '{}'", shown(text)))
}
