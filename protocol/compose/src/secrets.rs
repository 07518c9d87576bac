//! Parses `configs` and `secrets`, at the top level and in a service. A config's content becomes part of the app spec.
//! A secret's value never does.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::expansion::Expansion;
use super::inputs::ReadError;
use super::local_paths::Origin;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Position, Value};
use super::{keys, load, volumes};
use crate::model::container::path_fault;
use crate::model::volume::{CONFIG_BYTES_MAX, Content, FileMount, MOUNTS_MAX, Named, name_fault};
use crate::model::{AppSpec, ServiceSpec};

/// The default directory of secrets, as in Compose.
const SECRETS: &str = "/run/secrets/";
/// The default file mode.
const MODE: u32 = 0o444;

/// Selects configs or secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Config,
    Secret,
}

impl Kind {
    fn key(self) -> &'static str {
        match self {
            Kind::Config => "configs",
            Kind::Secret => "secrets",
        }
    }
}

/// Parses an octal file mode.
pub fn mode(text: &str) -> Result<u32, String> {
    let digits = text.strip_prefix("0o").unwrap_or(text);
    // A number that cannot be octal is decimal, as in Compose.
    let decimal = || text.parse().ok().filter(|_| !text.starts_with('0'));
    let mode = u32::from_str_radix(digits, 8).ok().or_else(decimal).filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| format!("invalid mode '{}'; use octal digits, such as 0440", shown(text)))
}

/// Parses the top-level definitions. The source of each secret is recorded separately, for the client to set.
pub fn top(reader: &mut Reader, node: Node, kind: Kind) -> BTreeMap<String, Content> {
    let mut known = BTreeMap::new();
    let at_top = kind.key();
    for Entry { key, at, value } in reader.map(node, at_top).unwrap_or_default() {
        let path = join(at_top, &key);
        if let Some(fault) = name_fault(&key) {
            reader.error(at, &path, fault);
            continue;
        }
        let level = if kind == Kind::Config { &keys::CONFIG } else { &keys::SECRET };
        let Some(mut level) = reader.level(value, &path, level) else { continue };
        let Some(named) = volumes::named(reader, &key, &path, &mut level) else { continue };
        let mut sources = Vec::new();
        for (word, make) in [
            ("file", Content::File as fn(String) -> Content),
            ("environment", Content::Variable),
            ("content", Content::Text),
        ] {
            if let Some(entry) = level.remove(word) {
                let path = join(&path, word);
                let text = reader.text(&entry.value, &path);
                sources.extend(text.map(|text| (make(text), entry.value.place, path)));
            }
        }
        match (kind, sources.pop(), sources.is_empty()) {
            (_, _, false) => reader.error(at, &path, "set only one of file, environment and content"),
            (_, Some(_), _) if named.is_external() => {
                reader.error(at, &path, "an external entry cannot also have a source");
            }
            (_, None, _) if !named.is_external() => {
                reader.error(at, &path, "a source is required; set file, environment or external: true");
            }
            (Kind::Config, Some((content, place, path)), _) => {
                if let Some(content) = read(reader, content, place, &path) {
                    known.insert(key, content);
                }
            }
            (_, source, _) => {
                if let Some((content, place, _)) = source {
                    let content = from_here(reader, content, place);
                    reader.to_set.insert(named.clone(), content);
                }
                known.insert(key, Content::Sealed(named));
            }
        }
    }
    known
}

/// Reads the content of a config. Records an error if that fails. A directory, or a large or binary file, stays a local
/// path.
fn read(reader: &mut Reader, content: Content, place: Position, path: &str) -> Option<Content> {
    let text = match content {
        Content::File(file) => {
            let local =
                Origin::at(reader, place).locate(&file).ok().filter(|_| !file.is_empty() && !file.starts_with('/'));
            match (reader.scope.read(reader.base(place), &file), local) {
                (Ok(source), Some(local)) if source.text.len() > CONFIG_BYTES_MAX => return Some(Content::File(local)),
                (Ok(source), _) => source.text,
                (Err(ReadError::Failed(_)), Some(local)) => return Some(Content::File(local)),
                (Err(error), _) => {
                    reader.error(place, path, format!("{}: {}", shown(&file), load::describe_read_error(&error)));
                    return None;
                }
            }
        }
        Content::Variable(name) => match reader.scope_of(place).variable(&name) {
            Some(value) => value,
            None => {
                reader.error(place, path, format!("the variable {} is not set", shown(&name)));
                return None;
            }
        },
        Content::Text(text) => text,
        Content::Sealed(_) => return None,
    };
    if text.len() > CONFIG_BYTES_MAX {
        reader.error(place, path, format!("a config may have at most {} KiB", CONFIG_BYTES_MAX >> 10));
        return None;
    }
    Some(Content::Text(text))
}

/// Resolves a secret's source for the client: a path no longer depends on the file that names it, and a variable
/// becomes its value.
fn from_here(reader: &Reader, content: Content, place: Position) -> Content {
    match content {
        Content::File(file) => match reader.base(place).rsplit_once('/') {
            Some((directory, _))
                if !file.starts_with('/')
                    && !file.starts_with("~/")
                    && reader.scope.expansion.charge(directory.len()) =>
            {
                Content::File(format!("{directory}/{file}"))
            }
            _ => Content::File(file),
        },
        Content::Variable(name) => {
            reader.scope_of(place).variable(&name).map_or(Content::Variable(name), Content::Text)
        }
        content => content,
    }
}

/// Parses a service's configs or secrets, in the short or long syntax.
pub fn of_service(reader: &mut Reader, node: Node, path: &str, kind: Kind) -> Vec<FileMount> {
    let known = Rc::clone(if kind == Kind::Config { &reader.configs } else { &reader.secrets });
    let expansion = reader.scope.expansion.clone();
    let mut files = Vec::new();
    let items = reader.items(node, path, MOUNTS_MAX);
    reader.each_once(&items, path);
    for item in items {
        let place = item.place;
        let find = |name: &str| {
            let missing = || format!("'{}' is not defined in the top-level {}", shown(name), kind.key());
            match known.get(name).ok_or_else(missing)? {
                Content::Text(text) | Content::File(text) if !expansion.charge(text.len()) => Err(Expansion::message()),
                content => Ok((name.to_string(), content.clone())),
            }
        };
        if !matches!(item.value, Value::Map(_)) {
            if let Some((name, content)) = reader.value(&item, path, find) {
                files.push(FileMount { path: target(kind, &name, None), content, uid: 0, gid: 0, mode: MODE });
            }
            continue;
        }
        let Some(mut level) =
            reader.level(item, path, if kind == Kind::Config { &keys::FILE } else { &keys::SECRET_FILE })
        else {
            continue;
        };
        let Some(source) = level.remove("source") else {
            reader.error(place, path, "source is required; use a name from the top-level section");
            continue;
        };
        let found = reader.value(&source.value, &join(path, "source"), find);
        let wanted = level.remove("target").and_then(|entry| reader.text(&entry.value, &join(path, "target")));
        let mut number = |reader: &mut Reader, key: &str| {
            let read =
                |text: &str| text.parse().map_err(|_| format!("invalid id '{}'; expected a number", shown(text)));
            level.remove(key).and_then(|entry| reader.value(&entry.value, &join(path, key), read)).unwrap_or(0)
        };
        let (uid, gid) = (number(reader, "uid"), number(reader, "gid"));
        let permissions = level.remove("mode");
        let mode = permissions.and_then(|entry| reader.value(&entry.value, &join(path, "mode"), mode));
        let Some((name, content)) = found else { continue };
        let path_inside = target(kind, &name, wanted.as_deref());
        match path_fault(&path_inside) {
            Some(fault) => reader.error(place, &join(path, "target"), fault),
            None => files.push(FileMount { path: path_inside, content, uid, gid, mode: mode.unwrap_or(MODE) }),
        }
    }
    files
}

/// The mount of a secret in the short syntax.
pub fn usual_file(name: &str, content: Content) -> FileMount {
    FileMount { path: target(Kind::Secret, name, None), content, uid: 0, gid: 0, mode: MODE }
}

fn target(kind: Kind, name: &str, wanted: Option<&str>) -> String {
    match (kind, wanted.unwrap_or(name)) {
        (_, path) if path.starts_with('/') => path.into(),
        (Kind::Secret, path) => format!("{SECRETS}{path}"),
        (Kind::Config, path) => format!("/{path}"),
    }
}

/// Drops the app's private secrets that no service mounts and no backup or route needs. As in Compose, their sources
/// may be missing.
pub fn needed(mut all: ToSet, spec: &AppSpec) -> ToSet {
    let files = spec.services.values().flat_map(|service| &service.container.mounts.files);
    let mounted: BTreeSet<&Named> =
        files.filter_map(|file| if let Content::Sealed(name) = &file.content { Some(name) } else { None }).collect();
    let mut unmounted: BTreeSet<&Named> = spec.services.values().flat_map(ServiceSpec::unmounted_secrets).collect();
    // The volume of a local path has its options before it is mounted.
    let options = spec.services.values().flat_map(|service| service.options().volumes());
    unmounted.extend(options.filter_map(|(_, options)| options.backup.as_ref()?.secret.as_ref()));
    all.retain(|name, _| !matches!(name, Named::Own(_)) || mounted.contains(name) || unmounted.contains(name));
    all
}

/// The secrets that the client must set before the deploy, and their sources.
pub type ToSet = BTreeMap<Named, Content>;
