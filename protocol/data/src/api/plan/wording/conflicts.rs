//! Translates the message of a conflict, which names a field of the document, into changes of settings.

use serde_json::{Deserializer, Value};

use super::{FieldChange, Settings};
use crate::model::autoscale::Autoscale;
use crate::model::{Pace, Schedule, ServiceSpec};

/// The fields whose keys are chosen by the user, and may contain dots.
const MAPPINGS: [&str; 4] = ["environment", "labels", "deploy_labels", "sysctls"];

/// Parses `services.SERVICE.FIELD is VALUE, and a concurrent change set VALUE, …`. In each change, `field` starts with
/// `services.SERVICE`, `before` is a discarded value and `after` the effective one. `None` for any other message.
pub(in crate::api) fn conflict_changes(conflict: &str) -> Option<Vec<FieldChange>> {
    let (path, rest) = conflict.strip_prefix("services.")?.split_once(" is ")?;
    let (service, field) = path.split_once('.')?;
    let (effective, rest) = match rest.strip_prefix("not set") {
        Some(rest) => (None, rest),
        None => value_in(rest).map(|(value, rest)| (Some(value), rest))?,
    };
    let mut rest = rest.strip_prefix(", and a concurrent change ")?;
    let mut discarded = Vec::new();
    while let Some(next) = rest.strip_prefix("set ").or_else(|| rest.strip_prefix(", ")) {
        let (value, after) = value_in(next)?;
        discarded.push(Some(value));
        rest = after;
    }
    discarded.extend(rest.ends_with("removed it").then_some(None));
    let effective = settings_with(field, effective)?;
    let mut changes = Vec::new();
    for value in discarded {
        changes.extend(settings_with(field, value)?.changes_to(&effective));
    }
    changes.iter_mut().for_each(|change| change.field = format!("services.{service}.{}", change.field));
    (!changes.is_empty()).then_some(changes)
}

/// Splits a text after the JSON value that it starts with.
fn value_in(text: &str) -> Option<(Value, &str)> {
    let mut values = Deserializer::from_str(text).into_iter();
    let value = values.next()?.ok()?;
    Some((value, text.get(values.byte_offset()..)?))
}

/// The settings of a service that has all optional parts, and this value in one field.
fn settings_with(field: &str, value: Option<Value>) -> Option<Settings> {
    let (schedule, autoscale) = (Some(Schedule::default()), Some(Autoscale::new(1, 1, 1)));
    let mut service = ServiceSpec { schedule, autoscale, ..ServiceSpec::default() };
    (service.rollout.update, service.rollout.rollback) = (Some(Pace::default()), Some(Pace::default()));
    let mut whole = serde_json::to_value(service).ok()?;
    let (mut parent, mut key) = (whole.as_object_mut()?, field);
    while let Some((part, rest)) = key.split_once('.') {
        parent = parent.entry(part).or_insert_with(|| Value::Object(Default::default())).as_object_mut()?;
        key = rest;
        if MAPPINGS.contains(&part) {
            break;
        }
    }
    match value {
        Some(value) => parent.insert(key.into(), value),
        None => parent.remove(key),
    };
    Some(Settings::of(&serde_json::from_value(whole).ok()?, false))
}
