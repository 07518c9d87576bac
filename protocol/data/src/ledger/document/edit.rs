//! Translates the edits of users and stewards into Automerge operations. Only fields that differ are written, so
//! concurrent edits of different fields both survive.

use std::collections::BTreeMap;

use automerge::transaction::Transactable;
use automerge::{AutomergeError, ObjId, ObjType, ROOT, ScalarValue, Value, hydrate};
use serde_json::Value as Json;

use super::{RUNS_MAX, sizes, to_json};
use crate::model::{AppSpec, Outcome, RequestedRun, RolloutRequest, ServiceSpec};

/// An edit that a user or a steward makes to a document.
#[derive(Clone, Debug)]
pub enum Edit {
    /// Sets exactly these services.
    Spec(AppSpec),
    /// Like `Spec`, but restores an earlier specification.
    Again(AppSpec),
    /// Sets the number of replicas of one service, or of all. A suspended schedule resumes at `at`, in ms since the
    /// Unix epoch.
    Replicas {
        service: Option<String>,
        replicas: u32,
        at: u64,
    },
    /// Sets the size of an autoscaled service. `detail` describes the step for the history.
    Autoscale {
        service: String,
        replicas: u32,
        detail: String,
    },
    /// Restarts the tasks of one service, or of all.
    Restart {
        service: Option<String>,
    },
    Delete,
    /// Records finished tasks and schedule cursors, by service. `batch` is a cluster-wide unique name for this edit,
    /// and `by` names its steward.
    Outcomes {
        batch: String,
        by: String,
        outcomes: BTreeMap<String, Vec<Outcome>>,
        cursors: BTreeMap<String, u64>,
    },
    /// Requests one more run of a batch service.
    Run {
        service: String,
        id: String,
        asked: RequestedRun,
    },
    /// Gives a command to a rollout.
    Order {
        service: String,
        order: RolloutRequest,
    },
    /// Rolls a service back to an earlier specification.
    Back {
        service: String,
        spec: Box<ServiceSpec>,
        order: RolloutRequest,
    },
}

/// Writes an edit into an open document.
pub(super) fn write<T: Transactable>(doc: &mut T, edit: &Edit) -> Result<(), AutomergeError> {
    match edit {
        Edit::Spec(AppSpec { services, single_run }) | Edit::Again(AppSpec { services, single_run }) => {
            if let Some((_, held)) = doc.get(ROOT, "services")? {
                for name in doc.keys(&held).filter(|name| !services.contains_key(name)).collect::<Vec<_>>() {
                    doc.delete(&held, name)?;
                }
                for (name, service) in services {
                    put_service(doc, &held, name, service)?;
                }
            }
            put(doc, &ROOT, "single_run", &Json::Bool(*single_run))
        }
        Edit::Replicas { service, replicas, at } => {
            for (name, one) in meant(doc, service.as_ref())? {
                let before = doc.get(&one, "replicas")?.and_then(|(value, _)| value.as_u64());
                let autoscales = sizes::autoscales(doc, &one);
                let stored = sizes::store(doc, &name, autoscales, *replicas)?;
                put(doc, &one, "replicas", &Json::from(stored))?;
                if let (Some(0), Some((Value::Object(ObjType::Map), schedule))) = (before, doc.get(&one, "schedule")?) {
                    put(doc, &schedule, "since", &Json::from(*at))?;
                }
            }
            Ok(())
        }
        Edit::Autoscale { service, replicas, .. } => sizes::write(doc, service, *replicas),
        Edit::Restart { service } => {
            for (_, one) in meant(doc, service.as_ref())? {
                let before = doc.get(&one, "restarts")?.and_then(|(value, _)| value.as_u64());
                put(doc, &one, "restarts", &Json::from(before.unwrap_or(0).saturating_add(1)))?;
            }
            Ok(())
        }
        Edit::Delete => put(doc, &ROOT, "deleted", &Json::Bool(true)),
        Edit::Outcomes { batch, by, outcomes, cursors } => {
            for (service, outcomes) in outcomes {
                let text = serde_json::to_string(outcomes).unwrap_or_default();
                note(doc, "outcomes", &format!("{service}/{batch}"), &Json::String(text))?;
            }
            for (service, cursor) in cursors {
                note(doc, "cursors", &format!("{service}/{by}"), &Json::from(*cursor))?;
            }
            Ok(())
        }
        Edit::Run { service, id, asked } => {
            let Some((_, map)) = doc.get(ROOT, "runs")? else { return Ok(()) };
            let own = |key: &String| key.split_once('/').is_some_and(|(of, _)| of == service);
            let mut held: Vec<(RequestedRun, String)> = Vec::new();
            for key in doc.keys(&map).filter(own).collect::<Vec<_>>() {
                let text = doc.get(&map, key.as_str())?.and_then(|(value, _)| Some(value.as_str()?.to_string()));
                held.push((text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default(), key));
            }
            held.sort_unstable();
            for (_, key) in held.iter().take((held.len() + 1).saturating_sub(RUNS_MAX)) {
                doc.delete(&map, key.as_str())?;
            }
            let text = serde_json::to_string(asked).unwrap_or_default();
            put(doc, &map, &format!("{service}/{id}"), &Json::String(text))
        }
        Edit::Order { service, order } => give_order(doc, service, order),
        Edit::Back { service, spec, order } => {
            let Some((_, services)) = doc.get(ROOT, "services")? else { return Ok(()) };
            put_service(doc, &services, service, spec)?;
            give_order(doc, service, order)
        }
    }
}

/// Maps that every service has even when they are empty, as (parent, key), with parents first. Two users who
/// concurrently add the first entry then write into the same map.
const MAPS: [(&str, &str); 8] = [
    ("", "container"),
    ("", "placement"),
    ("", "batch"),
    ("", "depends_on"),
    ("", "rollout"),
    ("/container", "mounts"),
    ("/container", "ulimits"),
    ("/container", "sysctls"),
];

/// Updates a service to match `service`.
///
/// The image and its digest are always written as consecutive operations. One of two concurrent edits then wins both
/// fields, so a name never gets the digest of another image.
fn put_service<T: Transactable>(
    doc: &mut T,
    services: &ObjId,
    name: &str,
    service: &ServiceSpec,
) -> Result<(), AutomergeError> {
    let mut fields = fields(service);
    fields["replicas"] = sizes::store(doc, name, service.autoscale.is_some(), service.replicas)?.into();
    let image = ["image", "image_digest"].map(|key| (key, to_scalar(fields.get(key).unwrap_or(&Json::Null))));
    for one in maps_at(doc, services, name)? {
        let reads = |(key, wanted): &(&str, ScalarValue)| {
            let held = doc.get_all(&one, *key).unwrap_or_default();
            is_all(&held, wanted) || held.is_empty() && wanted.is_null()
        };
        if image.iter().all(reads) {
            continue;
        }
        for (key, wanted) in &image {
            // Force a write, because Automerge skips a put of an unchanged value.
            doc.put(&one, *key, "")?;
            doc.put(&one, *key, wanted.clone())?;
        }
    }
    put(doc, services, name, &fields)
}

/// A service in the form that documents store.
pub(super) fn fields(service: &ServiceSpec) -> Json {
    let mut fields = serde_json::to_value(service).unwrap_or_default();
    strip_nulls(&mut fields);
    if let Some(Json::Object(policy)) = fields.pointer_mut("/metadata/options/resources") {
        policy.remove("applied");
    }
    for (within, map) in MAPS {
        if let Some(Json::Object(within)) = fields.pointer_mut(within) {
            within.entry(map).or_insert_with(|| Json::Object(serde_json::Map::new()));
        }
    }
    fields
}

/// Removes null fields. In a document, null marks a field that was removed.
fn strip_nulls(value: &mut Json) {
    match value {
        Json::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(strip_nulls);
        }
        Json::Array(items) => items.iter_mut().for_each(strip_nulls),
        _ => {}
    }
}

/// Whether a field is one of [`MAPS`] and is empty, including the maps within it.
pub(super) fn is_filler(key: &str, value: &Json) -> bool {
    let is_bare = |fields: &serde_json::Map<String, Json>| fields.iter().all(|(key, value)| is_filler(key, value));
    MAPS.iter().any(|(_, map)| *map == key) && value.as_object().is_some_and(is_bare)
}

/// The maps of one service, or of all, each with the service's name.
fn meant<T: Transactable>(doc: &T, only: Option<&String>) -> Result<Vec<(String, ObjId)>, AutomergeError> {
    let Some((_, services)) = doc.get(ROOT, "services")? else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    for name in doc.keys(&services).filter(|name| only.is_none_or(|only| only == name)) {
        found.extend(maps_at(doc, &services, &name)?.into_iter().map(|map| (name.clone(), map)));
    }
    Ok(found)
}

/// The maps in a field, or none if the field also has other values.
///
/// There are several maps if they were created concurrently. Every write goes to all of them; otherwise equal maps
/// would diverge and become a conflict.
fn maps_at<T: Transactable>(doc: &T, map: &ObjId, key: &str) -> Result<Vec<ObjId>, AutomergeError> {
    let held = doc.get_all(map, key)?.into_iter();
    let maps = held.map(|(value, one)| matches!(value, Value::Object(ObjType::Map)).then_some(one));
    Ok(maps.collect::<Option<_>>().unwrap_or_default())
}

pub(super) fn give_order<T: Transactable>(
    doc: &mut T,
    service: &str,
    order: &RolloutRequest,
) -> Result<(), AutomergeError> {
    note(doc, "orders", service, &Json::String(serde_json::to_string(order).unwrap_or_default()))
}

pub(super) fn forget_order<T: Transactable>(doc: &mut T, service: &str) -> Result<(), AutomergeError> {
    let Some((_, orders)) = doc.get(ROOT, "orders")? else { return Ok(()) };
    doc.delete(&orders, service)
}

fn note<T: Transactable>(doc: &mut T, map: &str, key: &str, value: &Json) -> Result<(), AutomergeError> {
    let Some((_, map)) = doc.get(ROOT, map)? else { return Ok(()) };
    put(doc, &map, key, value)
}

/// Fields that hold an enum, encoded as a map with one key. Merging two variants would give a value that cannot be
/// decoded.
const SHAPES: [&str; 4] = ["test", "seccomp", "on_lost", "secret"];

/// Sets `key` of a map to `value` with the fewest operations.
///
/// Maps merge field by field. Lists, enums and ulimits, whose two values belong together, are replaced as a whole. A
/// removed field is set to null, because Automerge would hide a delete that is concurrent with a write.
fn put<T: Transactable>(doc: &mut T, map: &ObjId, key: &str, value: &Json) -> Result<(), AutomergeError> {
    // If the field has concurrent values, writing the effective one again resolves the conflict.
    let all = doc.get_all(map, key)?;
    let held = all.last();
    let is_whole = |fields: &serde_json::Map<String, Json>| {
        let is_limit = |(key, value): (&String, &Json)| ["soft", "hard"].contains(&key.as_str()) && value.is_number();
        fields.len() == 1 && SHAPES.contains(&key) || fields.len() == 2 && fields.iter().all(is_limit)
    };
    match value {
        // A service from an earlier version may lack this map. Do not create an empty one, which could win over a
        // concurrent edit that fills it.
        _ if held.is_none() && is_filler(key, value) => {}
        Json::Object(wanted) if !is_whole(wanted) => {
            let maps = maps_at(doc, map, key)?;
            if maps.is_empty() {
                doc.batch_create_object(map, key, &whole(value), false)?;
            }
            for one in maps {
                let gone: Vec<String> = doc.keys(&one).filter(|held| !wanted.contains_key(held)).collect();
                for key in gone {
                    put(doc, &one, &key, &Json::Null)?;
                }
                for (key, value) in wanted {
                    put(doc, &one, key, value)?;
                }
            }
        }
        Json::Array(_) | Json::Object(_) => {
            let same = match &all[..] {
                [(Value::Object(shape), object)] => to_json(doc, object, *shape) == *value,
                _ => false,
            };
            if !same {
                doc.batch_create_object(map, key, &whole(value), false)?;
            }
        }
        scalar => {
            let wanted = to_scalar(scalar);
            if !is_all(&all, &wanted) {
                doc.put(map, key, wanted)?;
            }
        }
    }
    Ok(())
}

/// Whether every concurrent value of a field equals `wanted`.
fn is_all(held: &[(Value<'_>, ObjId)], wanted: &ScalarValue) -> bool {
    !held.is_empty() && held.iter().all(|(value, _)| matches!(value, Value::Scalar(value) if **value == *wanted))
}

/// Converts a new value for insertion in one batch.
fn whole(json: &Json) -> hydrate::Value {
    match json {
        Json::Object(fields) => {
            // Automerge writes the entries in key order, regardless of the map's iteration order.
            let mut map = hydrate::Map::default();
            let value = |value| hydrate::MapValue { value: whole(value), conflict: false };
            map.extend(fields.iter().map(|(key, field)| (key.clone(), value(field))));
            map.into()
        }
        Json::Array(items) => hydrate::List::from(items.iter().map(whole).collect::<Vec<_>>()).into(),
        scalar => to_scalar(scalar).into(),
    }
}

pub(super) fn to_scalar(json: &Json) -> ScalarValue {
    match json {
        Json::Bool(value) => ScalarValue::Boolean(*value),
        Json::String(text) => ScalarValue::Str(text.as_str().into()),
        Json::Number(number) => number
            .as_u64()
            .map(ScalarValue::Uint)
            .or_else(|| number.as_i64().map(ScalarValue::Int))
            .unwrap_or_else(|| ScalarValue::F64(number.as_f64().unwrap_or_default())),
        _ => ScalarValue::Null,
    }
}
