//! Turns the merged tree back into one file, for `rialto config`. Beside the first app file, it gives the same app.
//!
//! The parser reads some values relative to the file that they came from. This module resolves those: variables without
//! a value, `env_file` and local paths. It never reads the source of a secret.

use std::collections::{BTreeMap, BTreeSet};

use super::build::is_remote;
use super::local_paths::Origin;
use super::mount_options::Parts;
use super::normalize::each;
use super::parse::Reader;
use super::printed::MergedFile;
use super::tree::{Entry, Node, Position, Value};
use crate::model::AppSpec;

/// The keys whose value is a path, or a list of paths.
const PATHS: [&str; 7] = [
    "configs.*.file",
    "secrets.*.file",
    "services.*.env_file",
    "services.*.env_file.[]",
    "services.*.env_file.[].path",
    "services.*.label_file",
    "services.*.label_file.[]",
];

/// `spec` is the result of parsing `root`. A path that one file cannot express is reported to `reader`.
pub fn file(reader: &mut Reader, mut root: Node, spec: &AppSpec) -> MergedFile {
    // Extensions at the top only hold anchors, which are expanded. The caller knows the app's final name.
    if let Value::Map(entries) = &mut root.value {
        entries.retain(|entry| !entry.key.starts_with("x-") && entry.key != "name" && entry.key != "version");
    }

    let secret_files = file_names(&mut root, &["secrets.*.file"]);
    each(&mut root, "services", &mut |services| {
        let Value::Map(entries) = &mut services.value else { return };
        for Entry { key, value: service, .. } in entries {
            // The remaining services are active, also for a deploy that names no profile.
            service.take("profiles");
            if let Some(parsed) = spec.services.get(&key.replace('.', "-")) {
                resolve_environment(service, &parsed.environment, &secret_files);
            }
        }
    });
    each(&mut root, "services.*.build.args", &mut |arguments| resolve_arguments(reader, arguments));
    each(&mut root, "configs.*", &mut |config| resolve_config(reader, config));

    for path in PATHS {
        each(&mut root, path, &mut |node| relocate(reader, node));
    }
    each(&mut root, "services.*.build", &mut |build| relocate_build(reader, build));
    each(&mut root, "services.*.volumes.[]", &mut |mount| relocate_mount(reader, mount));
    each(&mut root, "volumes.*.driver_opts", &mut |options| relocate_device(reader, options));

    MergedFile::of(&root)
}

/// The last component of each path at these keys.
fn file_names(node: &mut Node, keys: &[&str]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for key in keys {
        each(node, key, &mut |path| {
            names.extend(path.scalar().and_then(|path| path.rsplit('/').next()).map(String::from));
        });
    }
    names
}

/// Gives a service's `environment` the values that the parser has found, including those of its env files.
fn resolve_environment(service: &mut Node, values: &BTreeMap<String, String>, secret_files: &BTreeSet<String>) {
    // An env file that may also be a secret stays a reference, so that its content is not printed.
    let env_files = file_names(service, &["env_file", "env_file.[]", "env_file.[].path"]);
    let keeps_files = !env_files.is_disjoint(secret_files);

    let mut entries = service.take("environment").map(|entry| entries_of(entry.value)).unwrap_or_default();

    // A variable that comes from a secret may keep a plain value for Docker Compose. That value is the secret's content.
    if let Some(from_secrets) = service.get("x-rialto").and_then(|extension| extension.get("secret_env")) {
        entries.retain(|entry| from_secrets.get(&entry.key).is_none());
    }

    for entry in entries.iter_mut().filter(|entry| has_no_value(entry)) {
        if let Some(value) = values.get(&entry.key) {
            entry.value.value = Value::Scalar(value.clone());
        }
    }

    // A variable without a value still removes that of an env file.
    if !keeps_files {
        service.take("env_file");
        entries.retain(|entry| !has_no_value(entry));

        let written: BTreeSet<String> = entries.iter().map(|entry| entry.key.clone()).collect();
        let from_files = values.iter().filter(|(name, _)| !written.contains(*name));
        entries.extend(from_files.map(|(name, value)| entry(service.place, name, Some(value))));
    }

    let at = service.place;
    if let Value::Map(keys) = &mut service.value
        && !entries.is_empty()
    {
        keys.push(Entry { key: "environment".into(), at, value: Node { place: at, value: Value::Map(entries) } });
    }
}

/// Gives each build argument without a value that of the shell or `.env`, or else drops it.
fn resolve_arguments(reader: &Reader, arguments: &mut Node) {
    let scope = reader.scope_of(arguments.place);
    let mut entries = entries_of(arguments.clone());
    for entry in entries.iter_mut().filter(|entry| has_no_value(entry)) {
        entry.value.value = scope.variable(&entry.key).map_or(Value::Null, Value::Scalar);
    }

    entries.retain(|entry| !has_no_value(entry));
    arguments.value = Value::Map(entries);
}

/// Replaces the variable of a config with its value.
fn resolve_config(reader: &Reader, config: &mut Node) {
    let Some(name) = config.get("environment") else { return };
    if let Some(content) = name.scalar().and_then(|variable| reader.scope_of(name.place).variable(variable)) {
        config.take("environment");
        config.set("content", content);
    }
}

/// The entries of a mapping, or of a list of `NAME[=VALUE]`.
fn entries_of(node: Node) -> Vec<Entry> {
    let of_item = |item: &Node| {
        let text = item.scalar().filter(|text| !text.is_empty())?;
        Some(match text.split_once('=') {
            Some((name, value)) => entry(item.place, name, Some(value)),
            None => entry(item.place, text, None),
        })
    };
    match node.value {
        Value::Map(entries) => entries,
        Value::List(items) => items.iter().filter_map(of_item).collect(),
        _ => Vec::new(),
    }
}

fn entry(at: Position, key: &str, value: Option<&str>) -> Entry {
    let value = value.map_or(Value::Null, |text| Value::Scalar(text.into()));
    Entry { key: key.into(), at, value: Node { place: at, value } }
}

fn has_no_value(entry: &Entry) -> bool {
    matches!(entry.value.value, Value::Null | Value::Cleared)
}

/// Makes a path of the file at `at` relative to the first file. Returns `None` if it can stay as it is written.
fn located(reader: &mut Reader, at: Position, path: &str) -> Option<String> {
    let origin = Origin::at(reader, at);
    if origin.is_project() || path.starts_with(['/', '~']) {
        return None;
    }
    origin.locate(path).map_err(|message| reader.error(at, "", message)).ok()
}

fn relocate(reader: &mut Reader, node: &mut Node) {
    if let Some(path) = node.scalar().and_then(|path| located(reader, node.place, path)) {
        node.value = Value::Scalar(path);
    }
}

fn relocate_build(reader: &mut Reader, build: &mut Node) {
    let is_directory = |context: &str| !is_remote(context) && !context.starts_with("service:");

    if matches!(build.value, Value::Map(_)) && build.get("context").is_none() {
        build.set("context", ".");
    }
    let key = if build.scalar().is_some() { "" } else { "context" };
    each(build, key, &mut |context| {
        if context.scalar().is_some_and(is_directory) {
            relocate(reader, context);
        }
    });

    each(build, "additional_contexts", &mut |contexts| {
        let mut entries = entries_of(contexts.clone());
        for entry in entries.iter_mut().filter(|entry| entry.value.scalar().is_some_and(is_directory)) {
            // The parser takes the directory from the position of the whole key.
            entry.value.place = contexts.place;
            relocate(reader, &mut entry.value);
        }
        contexts.value = Value::Map(entries);
    });
}

fn relocate_mount(reader: &mut Reader, mount: &mut Node) {
    if Parts::of(mount).is_none_or(|parts| parts.is_volume) {
        return;
    }
    let Some((source, rest)) = mount.scalar().and_then(|text| text.split_once(':')) else {
        return each(mount, "source", &mut |source| relocate(reader, source));
    };
    if let Some(source) = located(reader, mount.place, source) {
        mount.value = Value::Scalar(format!("{source}:{rest}"));
    }
}

/// Only a volume that binds a directory has a path as its device.
fn relocate_device(reader: &mut Reader, options: &mut Node) {
    let flags = options.get("o").and_then(Node::scalar).unwrap_or_default();
    if flags.split(',').any(|flag| ["bind", "rbind"].contains(&flag.trim())) {
        each(options, "device", &mut |device| relocate(reader, device));
    }
}
