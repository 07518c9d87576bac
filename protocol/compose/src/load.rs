//! Builds one tree from an app's files: parsing, interpolation, `extends`, `include`, merging and profiles.

use std::collections::{BTreeMap, BTreeSet};

use super::inputs::{ReadError, Source};
use super::interpolate::{self, Diagnostic, InterpolationError};
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{self, Entry, Node, Position, Value};
use super::{FILE_BYTES_MAX, dotenv, extends, keys, merge, normalize, numbers, unused, volumes_from};

/// The maximum number of files of one app, including included and extended files.
pub const FILES_MAX: usize = 2_048;
/// The maximum nesting depth of `include`.
const DEPTH_MAX: usize = 32;
/// The maximum length of `project_directory`, which is that of a path in Linux.
const DIRECTORY_BYTES_MAX: usize = 4_096;

/// Merges files into one tree, with later files taking precedence. Reports an error and returns `None` on failure.
pub fn load(reader: &mut Reader, sources: Vec<Source>) -> Option<Node> {
    project_variables(reader, &sources.first()?.name);
    let outer = reader.scope.clone();
    let name = project_name(reader, &sources);
    reader.scope = outer.within(name.map(|name| ("COMPOSE_PROJECT_NAME".into(), name)).into_iter().collect());
    let base = sources.first()?.name.clone();
    reader.first.file = u16::try_from(reader.files()).unwrap_or(u16::MAX);
    let root = project(reader, sources, &base, 0);
    reader.scope = outer;
    let mut root = root?;
    if matches!(&root.value, Value::Map(entries) if entries.is_empty()) {
        let hint = "a minimal file:\n    services:\n      web:\n        image: NAME";
        reader.error_with_hint(root.place, "", "the file is empty", Some(hint.into()));
        return None;
    }
    leave_out(reader, &mut root)?;
    merge::settle(&mut root);
    // The steps below take quadratic time in the number of services.
    if let Some(Node { place, value: Value::Map(services) }) = root.get("services")
        && !services.is_empty()
        && !reader.check_service_count(*place, services.len())
    {
        return None;
    }
    normalize::deduplicate(&mut root);
    normalize::remove_unset(&mut root);
    volumes_from::resolve(reader, &mut root);
    unused::remove(reader, &mut root);
    Some(root)
}

/// The value that Compose gives `COMPOSE_PROJECT_NAME` if the user does not set it: the last `name` of the files, or
/// else the name of the first file's directory.
fn project_name(reader: &Reader, sources: &[Source]) -> Option<String> {
    let mut reparsed = 0;
    let named = |source: &Source| {
        let may_have_one = source.text.len() <= FILE_BYTES_MAX && source.text.contains("name");
        let (documents, _) = may_have_one.then(|| tree::read(&source.text, 0, &mut reparsed).ok())??;
        let name = documents.iter().rev().find_map(|root| root.get("name")?.scalar())?;
        let name = interpolate::fill(name, &|name| reader.scope.variable(name), &mut Vec::new()).ok();
        name.filter(|name| !name.is_empty())
    };
    let name = sources.iter().rev().find_map(named).or_else(|| reader.scope.directory_name(&sources.first()?.name))?;
    let kept = name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c), "");
    Some(kept.trim_start_matches(['_', '-']).to_string())
}

/// Loads the files of one project: the app itself or an included one. Their paths are relative to the file `base`.
fn project(reader: &mut Reader, sources: Vec<Source>, base: &str, depth: usize) -> Option<Node> {
    let files: Vec<(u16, String)> =
        sources.into_iter().map(|source| (reader.add_file(source.name, base.into()), source.text)).collect();
    let mut whole: Option<Node> = None;
    for (file, text) in files {
        let mut root = read(reader, &text, file)?;
        // A service may extend an included one.
        include(reader, &mut root, depth)?;
        extends::extend(reader, &mut root, file)?;
        whole = Some(match whole {
            Some(base) => merge::merge(base, root, &mut Vec::new()),
            None => root,
        });
    }
    whole
}

/// Parses one file and interpolates its variables.
pub fn read(reader: &mut Reader, text: &str, file: u16) -> Option<Node> {
    let start = Position { file, line: 1, column: 1 };
    if text.len() > FILE_BYTES_MAX {
        reader.error(start, "", format!("the file is larger than {} KiB", FILE_BYTES_MAX >> 10));
        return None;
    }
    let (documents, unquoted) = match tree::read(text, file, &mut reader.reparsed) {
        Ok(read) => read,
        Err(broken) => {
            reader.error(broken.place, "", broken.message);
            return None;
        }
    };
    let mut whole = None;
    for mut root in documents {
        let Some(left) = reader.nodes.checked_sub(root.value.weight()) else {
            reader.error(root.place, "", "the app's files are too large in total, or expand too many aliases");
            return None;
        };
        reader.nodes = left;
        numbers::check(reader, &root, &unquoted);
        numbers::convert(&mut root, &unquoted);
        let Value::Map(entries) = &mut root.value else {
            reader.error(root.place, "", format!("expected a mapping, found {}", root.value.kind()));
            return None;
        };
        let own = entries.iter_mut().filter(|entry| !entry.key.starts_with("x-"));
        // Stop here, because a value that failed to interpolate would cause a second error.
        if own.map(|entry| fill(reader, &mut entry.value, &entry.key)).filter(|is_filled| !is_filled).count() > 0 {
            return None;
        }
        each_key_once(reader, &root, "");
        normalize::deduplicate(&mut root);
        // As in Compose, each document overrides the earlier ones.
        whole = Some(match whole {
            Some(base) => merge::merge(base, root, &mut Vec::new()),
            None => root,
        });
    }
    // A file of comments changes nothing.
    whole.or(Some(Node::mapping(start, [])))
}

/// Reports duplicate keys, which would make merging ambiguous.
fn each_key_once(reader: &mut Reader, node: &Node, path: &str) {
    match &node.value {
        Value::Map(entries) => {
            let mut seen = BTreeSet::new();
            for entry in entries {
                let path = join(path, &entry.key);
                if !seen.insert(&entry.key) {
                    reader.error(entry.at, &path, "duplicate key");
                }
                each_key_once(reader, &entry.value, &path);
            }
        }
        Value::List(items) => items.iter().for_each(|item| each_key_once(reader, item, path)),
        _ => {}
    }
}

/// Interpolates a subtree and returns whether that succeeded.
fn fill(reader: &mut Reader, node: &mut Node, key: &str) -> bool {
    let (mut budget, mut is_filled) = (reader.budget, true);
    let scope = reader.scope.clone();
    interpolate::tree(node, key, &|name| scope.variable(name), &mut budget, &mut |node, path, what| {
        let (message, hint) = match what {
            Diagnostic::Unset(name) => return reader.warn(node.place, path, unset(name)),
            Diagnostic::InterpolationError(InterpolationError::Malformed) => {
                let hint = "use ${NAME} or ${NAME:-default}; use $$ for a literal dollar sign";
                ("invalid ${ expression".into(), Some(hint))
            }
            Diagnostic::InterpolationError(InterpolationError::TooDeep) => {
                ("defaults are nested too deeply".into(), None)
            }
            Diagnostic::InterpolationError(InterpolationError::Required { name, message }) => {
                let because = if message.is_empty() { "it has no value" } else { message.as_str() };
                let hint = "set it in the shell or in a .env file next to this file";
                (format!("the variable {} is required: {}", shown(name), shown(because)), Some(hint))
            }
            Diagnostic::TooMuch => (String::from("the values in the file are too large in total"), None),
        };
        is_filled = false;
        reader.error_with_hint(node.place, path, message, hint.map(Into::into));
    });
    reader.budget = budget;
    is_filled
}

fn unset(name: &str) -> String {
    format!("the variable {} is not set; using an empty string", shown(name))
}

/// Loads the variables of the app whose first file is `first`: the named env files, or else `.env`.
pub fn project_variables(reader: &mut Reader, first: &str) {
    let mut named = reader.env_files();
    if named.is_empty() {
        let listed = reader.scope.variable("COMPOSE_ENV_FILES").unwrap_or_default();
        named.extend(listed.split(',').filter(|path| !path.is_empty()).map(String::from));
    }
    let is_true = |value: String| ["1", "t", "true"].contains(&value.to_ascii_lowercase().as_str());
    if !named.is_empty() {
        variables(reader, "", &named);
    } else if !reader.scope.variable("COMPOSE_DISABLE_ENV_FILE").is_some_and(is_true) {
        if reader.scope.has_outer_variables() {
            variables(reader, "", &[]);
        }
        variables(reader, first, &[]);
    }
}

/// Loads the `.env` next to the file `base`, or the files that replace it, for the app files that are read next.
fn variables(reader: &mut Reader, base: &str, files: &[String]) {
    let named: Vec<(&str, bool)> = match files {
        [] => vec![(".env", false)],
        files => files.iter().map(|file| (file.as_str(), true)).collect(),
    };
    let mut found = Vec::new();
    for (path, is_named) in named {
        match reader.scope.read_variables(base, path) {
            Ok(source) => found.push(source),
            Err(ReadError::Missing) if !is_named => {}
            Err(error) => {
                let file = reader.add_file(path.into(), base.into());
                reader.error(Position { file, line: 1, column: 1 }, "", describe_read_error(&error));
            }
        }
    }
    set(reader, found);
}

fn set(reader: &mut Reader, files: Vec<Source>) {
    let outer = reader.scope.clone();
    let mut variables = BTreeMap::new();
    for file in files {
        env_file(reader, file, false, &|name| outer.variable(name), &|_| None, &mut variables);
    }
    reader.scope = outer.within(variables);
}

/// Adds the variables of an environment file to `variables`, and reports its errors and warnings.
pub fn env_file(
    reader: &mut Reader,
    source: Source,
    raw: bool,
    lookup: &dyn Fn(&str) -> Option<String>,
    fallback: &dyn Fn(&str) -> Option<String>,
    variables: &mut BTreeMap<String, String>,
) {
    let read = match source.text.len() > FILE_BYTES_MAX {
        true => Err(dotenv::SyntaxError {
            line: 1,
            message: format!("the file is larger than {} KiB", FILE_BYTES_MAX >> 10),
        }),
        false => dotenv::parse(&source.text, raw, lookup, fallback, &reader.scope.expansion, variables),
    };
    let garbled = dotenv::garbled_line(&source.text);
    if garbled.is_none() && matches!(&read, Ok(names) if names.is_empty()) {
        return;
    }
    let file = reader.add_file(source.name.clone(), source.name);
    if let Some(line) = garbled {
        let message = "invalid UTF-8 is replaced with U+FFFD, as in Docker Compose; save the file as UTF-8";
        reader.warn(Position { file, line, column: 1 }, "", message);
    }
    match read {
        Ok(names) => {
            for (line, name) in names {
                reader.warn(Position { file, line, column: 1 }, "", unset(&name));
            }
        }
        Err(broken) => reader.error(Position { file, line: broken.line, column: 1 }, "", broken.message),
    }
}

pub fn describe_read_error(error: &ReadError) -> String {
    match error {
        ReadError::Missing => "file not found".into(),
        ReadError::Failed(why) => why.clone(),
    }
}

/// Loads the files of `include` and merges them into `root`.
fn include(reader: &mut Reader, root: &mut Node, depth: usize) -> Option<()> {
    let Some(Entry { at, value, .. }) = root.take("include") else { return Some(()) };
    if matches!(value.value, Value::Null) {
        return Some(());
    }
    if depth == DEPTH_MAX {
        reader.error(at, "include", "includes form a cycle or are nested too deeply");
        return None;
    }

    let items = reader.items(value, "include", FILES_MAX);
    let mut under = BTreeMap::new();
    for item in items {
        let place = item.place;
        let Include { paths, env_files, directory } = read_include(reader, item)?;
        if paths.is_empty() {
            reader.error(place, "include", "path is required");
            continue;
        }
        if directory.as_ref().is_some_and(|directory| directory.len() > DIRECTORY_BYTES_MAX) {
            reader.error(place, "include.project_directory", "the path is too long");
            return None;
        }

        let sources = included_sources(reader, place, paths)?;
        let Some(first) = sources.first() else { continue };

        // Paths are relative to a file's directory, so the file `base` need not exist.
        let base = match (directory, reader.base(place).rsplit_once('/')) {
            (None, _) => first.name.clone(),
            (Some(directory), Some((own, _))) if !directory.starts_with('/') => {
                format!("{own}/{directory}/compose.yaml")
            }
            (Some(directory), _) => format!("{directory}/compose.yaml"),
        };

        // The included project's variables apply only while it loads.
        let outer = reader.scope.clone();
        set_include_variables(reader, place, &base, &env_files);
        let included = project(reader, sources, &base, depth + 1);
        reader.scope = outer;
        let included = included?;

        // Merging takes time in proportion to the definitions so far.
        if !reader.scope.expansion.charge(root.value.weight()) {
            return None;
        }
        add(reader, root, included, place, &mut under);
    }
    Some(())
}

/// One item of `include`.
struct Include {
    paths: Vec<String>,
    env_files: Vec<String>,
    /// The value of `project_directory`.
    directory: Option<String>,
}

/// Parses an item of `include`, which is a path or a mapping.
fn read_include(reader: &mut Reader, item: Node) -> Option<Include> {
    if matches!(item.value, Value::Scalar(_)) {
        let path = reader.text(&item, "include")?;
        return Some(Include { paths: vec![path], env_files: Vec::new(), directory: None });
    }

    let mut level = reader.level(item, "include", &keys::INCLUDE)?;
    let mut texts = |key: &'static str| match level.remove(key) {
        Some(entry) => reader.one_or_more(entry.value, &join("include", key)),
        None => Vec::new(),
    };
    let paths = texts("path");
    let env_files = texts("env_file");
    let directory = texts("project_directory").pop();
    Some(Include { paths, env_files, directory })
}

/// Reads an item's files, and reports and skips the unreadable ones. Returns `None` if there are too many.
fn included_sources(reader: &mut Reader, place: Position, paths: Vec<String>) -> Option<Vec<Source>> {
    let mut sources = Vec::new();
    for path in paths {
        let Some(source) = reader.read_relative(place, &path, "include") else { continue };
        if reader.files() + sources.len() >= FILES_MAX {
            reader.error(place, "include", format!("an app may consist of at most {FILES_MAX} files"));
            return None;
        }
        sources.push(source);
    }
    Some(sources)
}

/// Sets an included project's variables from its `env_files`, or else from the default file next to `base`.
fn set_include_variables(reader: &mut Reader, place: Position, base: &str, env_files: &[String]) {
    if env_files.is_empty() {
        variables(reader, base, &[]);
        return;
    }

    let mut found = Vec::new();
    for path in env_files {
        match reader.scope.read_variables(reader.base(place), path) {
            Ok(source) => found.push(source),
            Err(error) => {
                reader.error(place, "include", format!("{}: {}", shown(path), describe_read_error(&error)));
            }
        }
    }
    set(reader, found);
}

/// Merges an included file into `root`, definition by definition. The including file takes precedence, and
/// then the file that was included first. `under` records the origin of each included definition that is overridden.
fn add(
    reader: &Reader,
    root: &mut Node,
    included: Node,
    place: Position,
    under: &mut BTreeMap<(String, String), Position>,
) {
    let (Value::Map(entries), Value::Map(theirs)) = (&mut root.value, included.value) else { return };
    for Entry { key, at, value } in theirs {
        let Value::Map(parts) = value.value else {
            // The `name` of an included file is ignored.
            continue;
        };
        // Its extensions are ignored too.
        if key.starts_with("x-") {
            continue;
        }
        let slot = match entries.iter().position(|entry| entry.key == key) {
            Some(slot) => slot,
            None => {
                entries.push(Entry { key, at, value: Node { place, value: Value::Map(Vec::new()) } });
                entries.len() - 1
            }
        };
        let key = entries[slot].key.clone();
        let Value::Map(ours) = &mut entries[slot].value.value else { continue };
        let places = merge::places(ours, &parts);
        for (part, at) in parts.into_iter().zip(places) {
            let Some(at) = at else {
                ours.push(part);
                continue;
            };
            let known = &mut ours[at];
            let name = (key.clone(), part.key.clone());
            let held = under.get(&name).copied().unwrap_or(known.at);
            // A file may be included more than once.
            if reader.is_same(held, part.at) {
                continue;
            }
            under.insert(name, part.at);
            let own = std::mem::replace(&mut known.value, Node { place, value: Value::Null });
            known.value = merge::merge(part.value, own, &mut vec![key.clone(), part.key]);
        }
    }
}

/// Removes the services that are in no active profile. Returns `None` if no service remains.
fn leave_out(reader: &mut Reader, root: &mut Node) -> Option<()> {
    let active = reader.profiles();
    let place = root.place;
    let Value::Map(top) = &mut root.value else { return Some(()) };
    let services = top.iter_mut().find(|entry| entry.key == "services").map(|entry| &mut entry.value.value);
    let Some(Value::Map(services)) = services else { return Some(()) };
    let count = services.len();
    let mut named: Vec<String> = Vec::new();
    services.retain(|entry| {
        let Some(Value::List(items)) = entry.value.get("profiles").map(|node| &node.value) else { return true };
        let names: Vec<&str> = items.iter().filter_map(Node::scalar).collect();
        named.extend(names.iter().map(|name| shown(name)));
        names.is_empty() || active.iter().any(|active| active == "*" || names.contains(&active.as_str()))
    });
    reader.has_inactive_services |= services.len() < count;
    if count > 0 && services.is_empty() {
        named.sort();
        named.dedup();
        named.truncate(10);
        let hint = format!("activate one with --profile: {}", named.join(", "));
        reader.error_with_hint(
            place,
            "services",
            "every service is in a profile, and no such profile is active",
            Some(hint),
        );
        return None;
    }
    Some(())
}
