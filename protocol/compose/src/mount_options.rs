//! Parses what changes the source or the options of a mount: `driver_opts`, `subpath` and the options of the short
//! syntax.

use std::collections::BTreeMap;

use super::container::{absolute, switch};
use super::keys;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Node, Value};
use crate::model::Container;
use crate::model::filesystem::{Filesystem, split_options, subpath_fault};

/// Options of the short syntax that Rialto applies, or that have no effect on Linux without SELinux labels.
const PLAIN_OPTIONS: [&str; 10] =
    ["ro", "rw", "nocopy", "z", "Z", "cached", "delegated", "consistent", "private", "rprivate"];
const PROPAGATIONS: [&str; 4] = ["shared", "rshared", "slave", "rslave"];

/// What a volume with `driver_opts` stands for.
#[derive(Clone, Debug)]
pub enum Backing {
    /// A host path, and whether it is read-only.
    Bind(Node, bool),
    /// A file system without a path in the container.
    Filesystem(Filesystem),
}

/// The parts that the short and the long syntax of a mount have in common. The parser validates them later.
pub struct Parts<'a> {
    pub source: Option<&'a str>,
    pub target: &'a str,
    /// The options of the short syntax.
    options: Vec<&'a str>,
    pub read_only: bool,
    no_copy: bool,
    /// Whether the source, if any, names a volume.
    pub is_volume: bool,
}

impl<'a> Parts<'a> {
    pub fn of(item: &'a Node) -> Option<Self> {
        let Some(text) = item.scalar() else {
            let is_set = |flag: Option<&Node>| flag.and_then(Node::scalar).is_some_and(|text| switch(text) == Ok(true));
            return Some(Self {
                source: item.get("source").and_then(Node::scalar).filter(|source| !source.is_empty()),
                target: item.get("target")?.scalar()?,
                options: Vec::new(),
                read_only: is_set(item.get("read_only")),
                no_copy: is_set(item.get("volume").and_then(|volume| volume.get("nocopy"))),
                is_volume: item.get("type")?.scalar()? == "volume",
            });
        };
        let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
            [target] => (None, target, ""),
            [source, target] => (Some(source), target, ""),
            [source, target, options] => (Some(source), target, options),
            _ => return None,
        };
        let options: Vec<&str> = options.split(',').filter(|option| !option.is_empty()).collect();
        Some(Self {
            source,
            target,
            read_only: options.iter().rfind(|option| ["ro", "rw"].contains(*option)) == Some(&"ro"),
            no_copy: options.contains(&"nocopy"),
            is_volume: source.is_none_or(|source| !source.starts_with(['/', '.', '~'])),
            options,
        })
    }
}

/// Parses the `driver_opts` of a top-level volume. Returns `None` if the volume stays an ordinary one.
pub fn backing(reader: &mut Reader, node: Node, path: &str) -> Option<Backing> {
    let place = node.place;
    let mut level = reader.level(node, path, &keys::DRIVER_OPTIONS)?;
    let mut text = |key: &str| {
        let node = level.remove(key)?.value;
        Some((reader.text(&node, &join(path, key))?, node)).filter(|(text, _)| !text.is_empty())
    };
    let (kind, options, device) = (text("type"), text("o"), text("device"));
    let (kind, options) = (kind.map(|(text, _)| text), options.map(|(text, _)| text).unwrap_or_default());
    let options = split_options(kind.as_deref().unwrap_or_default(), &options);
    let mut options: Vec<&str> = options.into_iter().map(str::trim).filter(|option| !option.is_empty()).collect();
    if kind.as_deref() == Some("tmpfs") {
        let message = "ignored: the volume is stored on disk and keeps its content; use the tmpfs key of a service";
        reader.warn(place, path, message);
        return None;
    }
    let Some((mut device, device_node)) = device else {
        if kind.is_some() || !options.is_empty() {
            reader.error(place, &join(path, "device"), "this key is required with type and o");
        }
        return None;
    };
    if options.iter().any(|option| ["bind", "rbind"].contains(option)) {
        let is_plain = device.starts_with(['/', '.', '~']);
        let source = if is_plain { device } else { format!("./{device}") };
        return Some(Backing::Bind(Node::text(device_node.place, source), options.contains(&"ro")));
    }
    if let Some(server) = options.iter().rev().find_map(|option| option.strip_prefix("addr=")) {
        device = with_server(&device, server);
    }
    options.retain(|option| !option.starts_with("addr="));
    if options.iter().any(|option| option.starts_with("pass")) {
        reader.warn(place, path, "the password is stored unencrypted with the app, like an environment variable");
    }
    let options = options.into_iter().map(str::to_string).collect();
    let filesystem =
        build!(Filesystem { path: "/x".into(), kind: kind.unwrap_or_default(), device, options, read_only: false });
    if let Some(message) = filesystem.fault() {
        reader.error(place, path, message);
        return None;
    }
    Some(Backing::Filesystem(filesystem))
}

/// Names the server in the device, so that one string identifies the source.
fn with_server(device: &str, server: &str) -> String {
    if let Some((_, share)) = device.strip_prefix("//").and_then(|rest| rest.split_once('/')) {
        return format!("//{server}/{share}");
    }
    let export = device.find(":/").map_or(device, |at| &device[at + 1..]);
    if server.contains(':') {
        format!("[{}]:{export}", server.trim_matches(['[', ']']))
    } else {
        format!("{server}:{export}")
    }
}

/// Applies the options of one entry of a service's `volumes`. Returns the entry that remains to be parsed, if any.
pub fn apply(reader: &mut Reader, item: Node, path: &str, container: &mut Container) -> Option<Node> {
    let Some(parts) = Parts::of(&item) else { return Some(item) };
    let place = item.place;
    for option in parts.options.iter().filter(|option| !PLAIN_OPTIONS.contains(*option)) {
        let message = match PROPAGATIONS.contains(option) {
            true => format!("ignored: {option}; {}", keys::NO_PROPAGATION),
            false => format!("ignored: the unknown option '{}'; supported options: ro, rw, nocopy", shown(option)),
        };
        reader.warn(place, path, message);
    }
    let subpath = item.get("volume").and_then(|volume| volume.get("subpath")).and_then(|node| {
        let read = |text: &str| match text {
            "" => Ok(None),
            text => subpath_fault(text).map_or_else(|| Ok(Some(text.to_string())), Err),
        };
        reader.value(node, &join(path, "volume.subpath"), read).flatten().filter(|_| parts.is_volume)
    });
    let backings: &BTreeMap<String, Backing> = &reader.backings;
    let backing = parts.source.filter(|_| parts.is_volume).and_then(|name| backings.get(name)).cloned();
    let (target, read_only) = (absolute(parts.target).unwrap_or_else(|_| parts.target.into()), parts.read_only);
    if backing.is_some() && !parts.no_copy && !read_only && subpath.is_none() {
        let message = "a volume with driver_opts does not start with the image's files, even if it is empty; add the \
                       option nocopy to confirm that";
        reader.warn(place, path, message);
    }
    match backing {
        Some(Backing::Bind(source, is_read_only)) => {
            let host = [source.scalar(), subpath.as_deref()].into_iter().flatten().collect::<Vec<_>>().join("/");
            reader.scope.expansion.charge(host.len()).then_some(())?;
            let flag = |value: bool| Node::text(place, value.to_string());
            let bind = [
                ("type", Node::text(place, "bind")),
                ("source", Node::text(source.place, host)),
                ("target", Node::text(place, target)),
                ("read_only", flag(read_only || is_read_only)),
                ("bind", Node::mapping(place, [("create_host_path", flag(false))])),
            ];
            Some(Node::mapping(place, bind))
        }
        Some(Backing::Filesystem(filesystem)) => {
            if let Value::Map(_) = item.value {
                keys::check(reader, &item, path, keys::Shape::Map(&keys::MOUNT));
            }
            container.mounts.subpaths.extend(subpath.map(|subpath| (target.clone(), subpath)));
            let filesystem = build!(Filesystem { path: target, read_only, ..filesystem });
            match filesystem.fault() {
                Some(message) => reader.error(place, path, message),
                None => container.mounts.filesystems.push(filesystem),
            }
            None
        }
        None => {
            container.mounts.subpaths.extend(subpath.map(|subpath| (target, subpath)));
            Some(item)
        }
    }
}
