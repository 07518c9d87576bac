//! Detects conflicts between concurrent edits. A conflict is reported until a later edit resolves it.
//!
//! Automerge keeps every value of a field that was set concurrently. It keeps nothing of a removed service, not even
//! concurrent changes to it. So every change to a service also writes a marker next to the services, and removing a
//! service deletes the markers that the editor has seen. A marker without its service reveals a lost change. Optional
//! parts of a service work the same way.
//!
//! Removing an app deletes nothing. The dependencies of the removal show which changes its author had seen.

use std::collections::BTreeSet;
use std::sync::Arc;

use automerge::transaction::Transactable;
use automerge::{Automerge, AutomergeError, Change, ChangeHash, ObjId, ObjType, ROOT, ReadDoc, Value, ValueRef};
use serde_json::Value as Json;

use super::change_bytes::ChangeBytes;
use super::edit::is_filler;
use super::{Edit, ids_of, notes_only, to_json};
use crate::model::{AppSpec, ServiceSpec};

/// The maximum number of conflicts of each kind that are reported for one document.
const CONFLICTS_MAX: usize = 100;

/// The key prefix of markers. Earlier versions ignore these fields.
const MARK: &str = "changed/";

/// The maps that only stewards write. No user requested these changes, so losing them with the app is not a conflict.
const STEWARDS_NOTES: [&str; 2] = ["outcomes", "cursors"];

/// The location and cause of a conflict between concurrent changes.
#[derive(Clone, Debug)]
pub(super) struct Conflict {
    /// The path below `services`, such as `web.image`.
    pub path: String,
    /// Whether one change removed the path. Otherwise the changes gave it different values.
    pub is_removal: bool,
}

/// Describes every conflict in the services, one sentence each. The order is the same on all peers.
pub(super) fn find(doc: &Automerge) -> Vec<(Conflict, String)> {
    let mut found = Vec::new();
    if let Ok(Some((Value::Object(ObjType::Map), services))) = doc.get(ROOT, "services") {
        find_values(doc, &services, &["services"], &mut found);
    }
    let lost: BTreeSet<String> = lost(doc).into_iter().map(|(path, _)| path).collect();
    // If a whole service was removed, do not also report its parts.
    let whole = lost.iter().filter(|path| !lost.contains(service_of(path)) || service_of(path) == **path);
    found.extend(whole.take(CONFLICTS_MAX).map(|path| {
        let message = format!("services.{path} was removed, and a concurrent change modified it");
        (Conflict { path: path.clone(), is_removal: true }, message)
    }));
    found
}

/// Whether a change touches only the stewards' maps. There can be thousands of these, and they never create or resolve
/// a conflict.
pub(super) fn is_steward_note(doc: &Automerge, change: &Change) -> bool {
    notes_only(change, &ids_of(doc, &STEWARDS_NOTES))
}

/// The changes that no removal of the app had seen. A removal is applied only once all its dependencies are present, so
/// garbage-collected changes are not mistaken for unseen ones.
pub(super) fn lost_with_app(doc: &Automerge, changes: &[ChangeBytes]) -> BTreeSet<Arc<[u8]>> {
    let removals = doc.get_all(ROOT, "deleted").unwrap_or_default();
    let removals: Vec<ChangeHash> = removals.iter().filter_map(|(_, id)| doc.hash_for_opid(id)).collect();
    if removals.is_empty() {
        return BTreeSet::new();
    }
    let unknown: BTreeSet<ChangeHash> = doc.get_changes_meta(&removals).iter().map(|change| change.hash).collect();
    let notes = ids_of(doc, &STEWARDS_NOTES);
    // Search from the end: there may be thousands of changes, and the few unseen ones arrived late.
    let changes = changes.iter().rev().filter_map(|bytes| Some((bytes, Change::from_bytes(bytes.to_vec()).ok()?)));
    let late = changes.filter(|(_, change)| unknown.contains(&change.hash())).take(unknown.len());
    late.filter(|(_, change)| !notes_only(change, &notes)).map(|(bytes, _)| bytes[..].into()).collect()
}

/// Finds fields with several concurrent values. The last value is the effective one.
fn find_values(doc: &Automerge, map: &ObjId, path: &[&str], found: &mut Vec<(Conflict, String)>) {
    for field in doc.map_range(map, ..) {
        if found.len() >= CONFLICTS_MAX {
            return;
        }
        let path = [path, &[&*field.key]].concat();
        if is_added(&path) {
            continue;
        }
        let values = if field.conflict { doc.get_all(map, &*field.key).unwrap_or_default() } else { Vec::new() };
        if let [others @ .., read] = &values[..] {
            // `None` means that the field was removed.
            let show = |(value, id): &(Value<'_>, ObjId)| match value {
                Value::Object(shape) => {
                    let mut said = to_json(doc, id, *shape);
                    strip(&path, &mut said);
                    Some(said.to_string())
                }
                Value::Scalar(value) => (!value.is_null()).then(|| value.to_string()),
            };
            let read = show(read);
            // Concurrent writes of the same value lose nothing.
            let others: Vec<Option<String>> = others.iter().map(show).filter(|other| *other != read).collect();
            if !others.is_empty() {
                let read = read.map_or("not set".into(), |read| read);
                let set: Vec<&str> = others.iter().flatten().map(String::as_str).collect();
                let set = (!set.is_empty()).then(|| format!("set {}", set.join(", ")));
                let removed = others.contains(&None).then(|| "removed it".to_string());
                let did: Vec<String> = set.into_iter().chain(removed).collect();
                let message = format!("{} is {read}, and a concurrent change {}", path.join("."), did.join(" or "));
                found.push((Conflict { path: path[1..].join("."), is_removal: false }, message));
            }
        }
        if field.value == ValueRef::Object(ObjType::Map) {
            find_values(doc, &field.id(), &path, found);
        }
    }
}

/// Whether the field is one that peers generate or increment independently, rather than one that a user sets.
fn is_added(path: &[&str]) -> bool {
    matches!(
        path,
        [_, _, "address" | "restarts"]
            | [_, _, "schedule", "since"]
            | [_, _, "metadata", "options", "route_history" | "server" | "kept_revision" | "joined_at"]
    )
}

/// Removes generated fields and empty placeholder maps from a value.
fn strip(path: &[&str], value: &mut Json) {
    let Json::Object(fields) = value else { return };
    fields.retain(|key, value| {
        let path = [path, &[key.as_str()]].concat();
        strip(&path, value);
        !is_added(&path) && !is_filler(key, value)
    });
}

/// Writes the markers for an edit that has just been made. `before` is the previous specification.
pub(super) fn mark<T: Transactable>(doc: &mut T, edit: &Edit, before: &AppSpec) -> Result<(), AutomergeError> {
    for (service, was) in before.services.iter().filter(|(name, was)| changes(edit, name, was)) {
        let parts = made(edit, service).map_or_else(Vec::new, |is| changed_parts(was, is));
        let parts = parts.into_iter().map(|part| format!("{service}.{part}"));
        for path in std::iter::once(service.clone()).chain(parts) {
            let Some(map) = held_at(doc, &path).pop() else { continue };
            let mark = mark_of(&path, &map);
            let count = doc.get(ROOT, &mark)?.and_then(|(value, _)| value.as_u64()).unwrap_or(0);
            // Increment the marker, because writing an unchanged value produces no operation.
            doc.put(ROOT, mark, count.wrapping_add(1))?;
        }
    }
    match edit {
        Edit::Spec(_) | Edit::Again(_) => settle(doc, None),
        Edit::Back { service, .. } => settle(doc, Some(service)),
        _ => Ok(()),
    }
}

/// The new specification of a service, if the edit replaces it completely.
fn made<'a>(edit: &'a Edit, name: &str) -> Option<&'a ServiceSpec> {
    match edit {
        Edit::Spec(spec) | Edit::Again(spec) => spec.services.get(name),
        Edit::Back { spec, .. } => Some(spec),
        _ => None,
    }
}

/// The optional parts of a service that exist both before and after, and differ. Other optional fields are single
/// values, so they need no marker.
fn changed_parts(was: &ServiceSpec, is: &ServiceSpec) -> Vec<&'static str> {
    fn differ<T: PartialEq>(was: Option<&T>, is: Option<&T>) -> bool {
        matches!((was, is), (Some(was), Some(is)) if was != is)
    }
    let parts = [
        ("container.health", differ(was.container.health.as_ref(), is.container.health.as_ref())),
        ("schedule", differ(was.schedule.as_ref(), is.schedule.as_ref())),
        ("autoscale", differ(was.autoscale.as_ref(), is.autoscale.as_ref())),
        ("rollout.update", differ(was.rollout.update.as_ref(), is.rollout.update.as_ref())),
        ("rollout.rollback", differ(was.rollout.rollback.as_ref(), is.rollout.rollback.as_ref())),
    ];
    parts.into_iter().filter(|(_, differ)| *differ).map(|(part, _)| part).collect()
}

/// Whether an edit modifies a service without removing it.
fn changes(edit: &Edit, name: &str, was: &ServiceSpec) -> bool {
    match edit {
        Edit::Spec(spec) | Edit::Again(spec) => spec.services.get(name).is_some_and(|service| service != was),
        Edit::Back { service, spec, .. } => service == name && **spec != *was,
        Edit::Replicas { service, replicas, .. } => {
            service.as_ref().is_none_or(|only| only == name) && *replicas != was.replicas
        }
        Edit::Restart { service } => service.as_ref().is_none_or(|only| only == name),
        _ => false,
    }
}

/// Clears the lost-change markers of one service, or of all. An edit that replaces a whole service resolves them.
fn settle<T: Transactable>(doc: &mut T, only: Option<&String>) -> Result<(), AutomergeError> {
    for (_, mark) in lost(doc).into_iter().filter(|(path, _)| only.is_none_or(|only| only == service_of(path))) {
        doc.delete(ROOT, mark)?;
    }
    Ok(())
}

/// The markers whose map no longer exists, as (path, marker).
fn lost<R: ReadDoc>(doc: &R) -> Vec<(String, String)> {
    let is_lost = |mark: String| {
        let path = mark.strip_prefix(MARK)?.split_once('/')?.0.to_string();
        (!held_at(doc, &path).iter().any(|map| mark_of(&path, map) == mark)).then_some((path, mark))
    };
    doc.keys(ROOT).filter_map(is_lost).collect()
}

/// The service name at the start of a path.
fn service_of(path: &str) -> &str {
    path.split_once('.').map_or(path, |(service, _)| service)
}

/// The objects at a path under `services`. There are several if they were created concurrently; the last is the
/// effective one.
fn held_at<R: ReadDoc>(doc: &R, path: &str) -> Vec<ObjId> {
    let services = doc.get(ROOT, "services").ok().flatten().map(|(_, services)| services);
    path.split('.').fold(services.into_iter().collect(), |maps: Vec<ObjId>, key| {
        let held = maps.iter().flat_map(|map| doc.get_all(map, key).unwrap_or_default());
        held.map(|(_, object)| object).collect()
    })
}

/// The marker key of a map. A map that is removed and recreated gets a new key.
fn mark_of(path: &str, map: &ObjId) -> String {
    let number = if let ObjId::Id(number, ..) = map { *number } else { 0 };
    format!("{MARK}{path}/{number}")
}
