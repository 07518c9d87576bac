//! Words the changes of a plan with the keys and the value syntax of an app file.
//!
//! `service`, `container`, `mounts` and `routes` list the settings of a service, and `conflicts` rewords the message of
//! a conflict. A new field of a service needs a line in one of the first four, and a test fails until it has one.
//!
//! Free text, which may hold a credential, is written as a JSON string or list. Only such values are masked.

mod conflicts;
mod container;
mod mounts;
mod routes;
mod service;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::{Deref, DerefMut};

use rialto_primitives::decimal;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Change, FieldChange, Plan, VALUE_CHARS_MAX, as_stored, shortened};
use crate::model::{AppSpec, ServiceSpec};
pub(in crate::api) use conflicts::conflict_changes;

/// The number of digits shown of a digest.
const DIGEST_DIGITS: usize = 12;

/// The changes that a deploy would make, also in the terms of an app file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
// Generated clients know this response as `Plan`.
#[schemars(rename = "Plan")]
pub struct WordedPlan {
    /// The plan, whose fields are those of the API.
    #[serde(flatten)]
    pub plan: Plan,
    /// By service, the changes for display. Each has a key of the app file, such as `healthcheck.interval`, and values
    /// as that file writes them. A list has one change for each entry.
    #[serde(default)]
    pub settings: BTreeMap<String, Vec<FieldChange>>,
    /// The names of the secrets that get a new value, also those that no task reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
}

impl WordedPlan {
    /// Words a plan that compares `now` with `then`.
    pub fn new(plan: Plan, now: Option<&AppSpec>, then: &AppSpec) -> Self {
        let mut settings = BTreeMap::new();
        for service in plan.services.iter().filter(|one| matches!(one.change, Change::Created | Change::Changed)) {
            let mut changes = changes_of(&service.service, now, then);
            changes.extend(service.fields.iter().filter(|field| field.field.starts_with("secrets.")).cloned());
            if changes.is_empty() {
                let after = Some("a setting that Rialto derives from the others".into());
                changes.push(FieldChange { field: "implied".into(), before: None, after });
            }
            settings.insert(service.service.clone(), changes);
        }
        Self { plan, settings, secrets: Vec::new() }
    }

    /// Whether the deploy would change neither a service nor a secret.
    pub fn changes_nothing(&self) -> bool {
        self.plan.is_empty() && self.secrets.is_empty()
    }
}

impl Deref for WordedPlan {
    type Target = Plan;

    fn deref(&self) -> &Plan {
        &self.plan
    }
}

impl DerefMut for WordedPlan {
    fn deref_mut(&mut self) -> &mut Plan {
        &mut self.plan
    }
}

/// The changed settings of the service `name`. Those of a new service are the ones that differ from the defaults.
pub(super) fn changes_of(name: &str, now: Option<&AppSpec>, then: &AppSpec) -> Vec<FieldChange> {
    let has_sidecars = |app: &AppSpec| app.services.values().any(|other| other.sidecar_of() == Some(name));
    let Some(service) = then.services.get(name) else { return Vec::new() };
    let old = now.and_then(|app| app.services.get(name));
    let mut after = Settings::of(&as_stored(service, old), has_sidecars(then));
    let before = match old {
        Some(old) => Settings::of(old, now.is_some_and(has_sidecars)),
        None => {
            let defaults = Settings::of(&ServiceSpec { replicas: 1, ..ServiceSpec::default() }, false);
            after.0.retain(|key, entries| defaults.0.get(key) != Some(entries));
            Settings::default()
        }
    };
    before.changes_to(&after)
}

/// The value of a key, or one entry of a list.
#[derive(Debug, PartialEq, Eq)]
struct Entry {
    /// Entries with the same identity are versions of each other, such as two mounts at one path.
    identity: String,
    text: String,
}

/// The settings of a service, by their keys in an app file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Settings(BTreeMap<String, Vec<Entry>>);

impl Settings {
    fn of(service: &ServiceSpec, has_sidecars: bool) -> Self {
        let mut settings = Self::default();
        service::list(&mut settings, service, has_sidecars);
        container::list(&mut settings, &service.container);
        mounts::list(&mut settings, service);
        routes::list(&mut settings, service);
        settings
    }

    fn entry(&mut self, key: impl Display, identity: &str, text: impl Display) {
        self.0.entry(key.to_string()).or_default().push(Entry { identity: identity.into(), text: text.to_string() });
    }

    fn set(&mut self, key: impl Display, text: impl Display) {
        self.entry(key, "", text);
    }

    fn optional(&mut self, key: impl Display, text: Option<impl Display>) {
        if let Some(text) = text {
            self.set(key, text);
        }
    }

    /// Sets a number, a switch or a word, unless it has its default value.
    fn unless_default<T: Default + PartialEq + Serialize>(&mut self, key: impl Display, value: &T) {
        self.optional(key, (*value != T::default()).then(|| word(value)));
    }

    fn list(&mut self, key: impl Display, entries: impl IntoIterator<Item = impl Display>) {
        for entry in entries {
            let text = entry.to_string();
            self.entry(&key, &text, &text);
        }
    }

    /// Sets `KEY.NAME` for each entry of a mapping with free text.
    fn mapping(&mut self, key: impl Display, entries: &BTreeMap<String, String>) {
        for (name, value) in entries {
            self.set(format!("{key}.{name}"), quoted(value));
        }
    }

    /// The differences, with the image first.
    fn changes_to(&self, after: &Self) -> Vec<FieldChange> {
        let keys: BTreeSet<_> = self.0.keys().chain(after.0.keys()).map(|key| (key != "image", key)).collect();
        let mut changes = Vec::new();
        for (_, key) in keys {
            let [old, new] = [self, after].map(|settings| settings.0.get(key).map_or(&[][..], Vec::as_slice));
            let shown = |text: Option<String>| text.map(|text| shortened(text, VALUE_CHARS_MAX));
            for (before, after) in differences(old, new) {
                changes.push(FieldChange { field: key.clone(), before: shown(before), after: shown(after) });
            }
        }
        changes
    }
}

/// The removed, changed and added entries of one key. If only their order differs, the whole lists are one change.
fn differences(old: &[Entry], new: &[Entry]) -> Vec<(Option<String>, Option<String>)> {
    let mut added: Vec<&Entry> = new.iter().filter(|entry| !old.contains(entry)).collect();
    let mut found = Vec::new();
    for removed in old.iter().filter(|entry| !new.contains(entry)) {
        let successor = added.iter().position(|entry| entry.identity == removed.identity).map(|at| added.remove(at));
        found.push((Some(removed.text.clone()), successor.map(|entry| entry.text.clone())));
    }
    found.extend(added.into_iter().map(|entry| (None, Some(entry.text.clone()))));
    if found.is_empty() && old != new {
        let whole = |entries: &[Entry]| Some(sequence(entries.iter().map(|entry| entry.text.clone())));
        found.push((whole(old), whole(new)));
    }
    found
}

/// A number, a switch, or the variant of an enum whose serialized name is also its name in a file.
fn word(value: &impl Serialize) -> String {
    match serde_json::to_value(value).unwrap_or_default() {
        Value::String(word) => word,
        other => other.to_string(),
    }
}

fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

fn sequence(entries: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", entries.into_iter().collect::<Vec<_>>().join(", "))
}

fn command(words: &[String]) -> String {
    sequence(words.iter().map(|word| quoted(word)))
}

/// Appends the details that the short syntax cannot express, if there are any.
fn with_details(text: impl Display, details: impl IntoIterator<Item = Option<String>>) -> String {
    let details: Vec<String> = details.into_iter().flatten().collect();
    if details.is_empty() { text.to_string() } else { format!("{text} ({})", details.join(", ")) }
}

fn short_digest(digest: &str) -> String {
    digest.trim_start_matches("sha256:").chars().take(DIGEST_DIGITS).collect()
}

/// Writes a duration such as `1m30s`.
fn duration(ms: u64) -> String {
    let (mut text, mut rest) = (String::new(), ms);
    for (unit, length) in [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)] {
        if rest >= length {
            text += &format!("{}{unit}", rest / length);
            rest %= length;
        }
    }
    if ms == 0 { "0s".into() } else { text }
}

/// Writes a size in the largest unit that is exact, such as `1536m`.
fn size(bytes: u64) -> String {
    let units = [("t", 40), ("g", 30), ("m", 20), ("k", 10)];
    match units.into_iter().find(|(_, bits)| bytes > 0 && bytes.trailing_zeros() >= *bits) {
        Some((unit, bits)) => format!("{}{unit}", bytes >> bits),
        None => bytes.to_string(),
    }
}
