//! A deployed app as a Compose file that a user can edit.
//!
//! The cluster stores specs, not files, so `service` and `mounts` derive the file from the spec, and `yaml` prints it.
//! No file can state all of a spec, such as its digests. A deploy of the edited file therefore does not replace the
//! spec: `update` applies only the difference between the two files to it.

mod mounts;
mod service;
#[cfg(test)]
mod tests;
pub(super) mod update;
mod yaml;

use std::collections::BTreeSet;

use axum::Json;
use rialto_protocol::api::plan::plan;
use rialto_protocol::api::{Envelope, ErrorCode};
use rialto_protocol::compose::{self, FILE_BYTES_MAX};
use rialto_protocol::model::volume::{Content, Named};
use rialto_protocol::model::{AppSpec, ServiceSpec};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::QUEUE_TIMEOUT;
use super::load::on_parser_thread;
use crate::Shared;
use crate::apps::{no_such_app, precondition};
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment};

/// The file's name in messages.
const FILE: &str = "compose.yaml";
/// How often the keys that the parser refuses are left out before the file is given up.
const ATTEMPTS_MAX: usize = 8;

/// The response of `GET /v1/apps/{app}/definition`.
#[derive(Serialize, JsonSchema)]
pub struct Definition {
    /// The Compose file. It has no secret's value.
    text: String,
    /// It changes with the app's settings. See `if_version` of an upload.
    version: String,
}

pub async fn read(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<Definition>>, Problem> {
    let Ok(slot) = timeout(QUEUE_TIMEOUT, api.pools.uploads.take(api.namespace())).await else {
        return Err(crate::pools::exhausted(api.namespace(), "uploads"));
    };
    let name = app.clone();
    let spec = api.read(move |view| view.app_spec(&name)).await?.ok_or_else(|| no_such_app(&app))?;
    let version = precondition::version(&spec);
    let text = on_parser_thread(slot.into(), move || definition(&app, &spec)).await?;
    api.answer_with(Definition { text, version }).await
}

/// Returns a file that the parser accepts. The API accepts some values that no file can have, and those are left out.
fn definition(app: &str, spec: &AppSpec) -> Result<String, Problem> {
    let (mut file, mut reason) = (File::of(app, spec).root, String::new());
    for _ in 0..ATTEMPTS_MAX {
        let text = yaml::print(&file);
        let errors = match compose::parse(&text, FILE) {
            Ok(parsed) => {
                let text = header(app, spec, parsed.spec) + &text;
                if text.len() <= FILE_BYTES_MAX {
                    return Ok(text);
                }
                reason = format!("it would exceed {} KiB", FILE_BYTES_MAX >> 10);
                break;
            }
            Err(errors) => errors,
        };
        reason = errors.first().map(|error| format!("{}: {}", error.key, error.message)).unwrap_or_default();
        if errors.iter().filter(|error| leave_out(&mut file, &error.key, 0)).count() == 0 {
            break;
        }
    }
    let problem = Problem::new(ErrorCode::Conflict, format!("cannot write {app} as a Compose file: {reason}"));
    Err(problem.hint("update it from its own files"))
}

/// Removes the deepest key of a path such as `services.web.ports`. A whole service or volume is never removed.
fn leave_out(value: &mut Value, path: &str, depth: usize) -> bool {
    let Some(entries) = value.as_object_mut() else { return false };
    let is_start = |key: &&String| path.strip_prefix(*key).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
    let Some(key) = entries.keys().filter(is_start).max_by_key(|key| key.len()).cloned() else { return false };
    let rest = path.get(key.len() + 1..).unwrap_or_default();
    leave_out(&mut entries[&key], rest, depth + 1) || (depth >= 2 && entries.remove(&key).is_some())
}

/// The comment that says what the file does not show.
fn header(app: &str, deployed: &AppSpec, parsed: AppSpec) -> String {
    let mounts = || deployed.services.values().map(|service| &service.container.mounts);
    let mut text = format!("# {app} as it is deployed. An update applies your edits and any changed secrets.\n");
    if mounts().any(|mounts| !mounts.shipped.is_empty()) {
        text += "# Local paths keep their content, unless you upload them.\n";
    }
    let is_set_here = |content: &Content| matches!(content, Content::Sealed(name) if !name.is_external());
    let has_unmounted_secret =
        deployed.services.values().flat_map(ServiceSpec::unmounted_secrets).any(|name| !name.is_external());
    if has_unmounted_secret || mounts().flat_map(|mounts| &mounts.files).any(|file| is_set_here(&file.content)) {
        text += "# Secrets keep their values, unless you set their variables.\n";
    }
    for field in unstated(deployed, parsed) {
        text += &format!("# Kept, but not shown in full: {}\n", field.escape_debug());
    }
    text
}

/// The fields in which a parsed definition differs from the spec, apart from those that the peer derives.
fn unstated(deployed: &AppSpec, mut parsed: AppSpec) -> Vec<String> {
    update::keep_shipped(&mut parsed, deployed, &|_| false);
    let comparable = |mut spec: AppSpec| {
        for service in spec.services.values_mut() {
            let ServiceSpec { container, membership, networks, autoscale, .. } = service;
            container.mounts.volumes.sort_by(|one, other| one.path.cmp(&other.path));
            container.mounts.files.sort_by(|one, other| one.path.cmp(&other.path));
            container.tmpfs.sort_by(|one, other| one.path.cmp(&other.path));
            membership.aliases.retain(|alias| alias.network.is_some());
            membership.aliases.sort_by_key(|alias| (alias.network.clone(), alias.name.clone()));
            networks.sort();
            if let Some(policy) = autoscale {
                policy.own_cpu_millis = None;
            }
        }
        spec.keep_sizes(None);
        spec
    };
    let changes = plan("", Some(&comparable(deployed.clone())), &comparable(parsed)).services;
    let fields = changes.iter().flat_map(|one| one.fields.iter().map(move |field| (&one.service, &field.field)));
    fields.map(|(service, field)| format!("{service}.{field}")).collect()
}

/// A Compose file under construction.
struct File {
    root: Value,
    /// The names of the app's own volumes, secrets and networks, which must be their keys.
    reserved: BTreeSet<String>,
}

impl File {
    fn of(app: &str, spec: &AppSpec) -> Self {
        let mut reserved = BTreeSet::from([service::DEFAULT_NETWORK.to_owned()]);
        for service in spec.services.values() {
            let all = &service.container.mounts;
            let volumes = all.volumes.iter().filter_map(|volume| volume.name.as_ref());
            let secrets = all.files.iter().filter_map(|file| match &file.content {
                Content::Sealed(name) => Some(name),
                _ => None,
            });
            for name in volumes.chain(secrets).chain(service.unmounted_secrets()) {
                if let Named::Own(name) = name {
                    reserved.insert(mounts::own_key(name).to_owned());
                }
            }
            reserved.extend(service.membership.private.iter().flatten().cloned());
        }
        let mut file = Self { root: json!({ "name": app }), reserved };
        for (name, service) in &spec.services {
            let keys = service::keys(&mut file, spec, service);
            file.root["services"][name] = keys;
        }
        file
    }

    /// Adds an entry with a fixed key to a top-level section, and returns the key.
    fn declare_own(&mut self, section: &str, key: &str, entry: Value) -> String {
        self.root[section][key] = entry;
        key.into()
    }

    /// Adds an entry to a top-level section, unless it is there. Returns its key, which resembles `name`.
    fn declare(&mut self, section: &str, name: &str, entry: Value) -> String {
        let words: Vec<&str> = name.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').collect();
        let stem: String = words.join("-").trim_matches(['-', '_']).chars().take(48).collect();
        let stem = if stem.is_empty() { "entry".to_owned() } else { stem };
        let (mut key, mut number) = (stem.clone(), 1);
        while self.reserved.contains(&key) || self.root[section].get(&key).is_some_and(|held| *held != entry) {
            number += 1;
            key = format!("{stem}-{number}");
        }
        self.declare_own(section, &key, entry)
    }
}

/// Sets the key at a path such as `deploy.replicas`, unless the value is null or an empty list.
fn put(keys: &mut Value, path: &str, value: impl Serialize) {
    let value = json!(value);
    if !value.is_null() && value != json!([]) {
        *path.split('.').fold(keys, |keys, key| &mut keys[key]) = value;
    }
}

/// Writes a number of bytes in the largest unit that keeps it exact.
fn size(bytes: u64) -> String {
    let unit = [(30, "g"), (20, "m"), (10, "k")].into_iter().find(|(bits, _)| bytes.trailing_zeros() >= *bits);
    let (bits, unit) = unit.unwrap_or((0, "b"));
    format!("{}{unit}", bytes >> bits)
}
