//! Parses `build`. A service's specification has only the resulting image.

use super::container::switch;
use super::keys::{self, Support};
use super::local_paths::Origin;
use super::parse::{Reader, join};
use super::placement;
use super::quantity::{self, shown};
use super::tree::{Entry, Node, Value};
use crate::model::build_task::BuildSettings;
use crate::model::constraint::oci_architecture;
use crate::model::volume::Content;

/// The image of a service that names none, until the client has named the one that it builds.
pub const UNNAMED: &str = "unbuilt";
/// Docker's variable for the platform of a service that names none.
const DEFAULT_PLATFORM: &str = "DOCKER_DEFAULT_PLATFORM";

/// The instructions for building a service's image. Relative paths start at the first app file's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Build {
    /// A directory or a URL.
    pub context: String,
    /// The Dockerfile's path, relative to the context.
    pub dockerfile: Option<String>,
    /// The Dockerfile's text.
    pub inline: Option<String>,
    /// Options in Docker's syntax, each as `--NAME` or `--NAME=VALUE`. podman and buildah accept all of them, except
    /// some values of `--cache-from`.
    pub options: Vec<String>,
    /// The secrets of the build, by ID.
    pub secrets: Vec<(String, Content)>,
    /// The service's `image`.
    pub image: Option<String>,
    /// Whether `pull_policy` is `build`.
    pub is_forced: bool,
    /// They apply if the cluster builds.
    pub settings: BuildSettings,
    /// The platforms that the file permits, each as `linux/ARCHITECTURE[/VARIANT]`. An empty list permits all.
    platforms: Vec<String>,
}

impl Build {
    /// The architectures that the file permits. An empty list permits all.
    pub fn architectures(&self) -> Vec<String> {
        self.platforms.iter().map(|platform| architecture(platform).into()).collect()
    }

    /// The platform to build for, or `None` for the builder's own. `machine` is the architecture of the machine that
    /// stores the image, and `builder` is that of the builder.
    pub fn platform(&self, machine: Option<&str>, builder: &str) -> Option<String> {
        let wanted = oci_architecture(machine.unwrap_or(builder));
        match self.platforms.first() {
            Some(first) => Some(self.platforms.iter().find(|one| architecture(one) == wanted).unwrap_or(first).clone()),
            None => (wanted != oci_architecture(builder)).then(|| format!("linux/{wanted}")),
        }
    }
}

/// The architecture in a result of [`Build::platform`].
pub fn architecture(platform: &str) -> &str {
    platform.split('/').nth(1).unwrap_or(platform)
}

/// Spells a platform as all builders accept it. Returns `None` unless it names an architecture of Linux.
fn full_platform(text: &str) -> Option<String> {
    let architecture = placement::platform(text).ok()??;
    let variant = text.split('/').nth(2).filter(|variant| !variant.is_empty());
    Some(format!("linux/{architecture}{}", variant.map(|one| format!("/{}", one.to_lowercase())).unwrap_or_default()))
}

/// Whether a build context is a URL or an image instead of a directory.
pub fn is_remote(context: &str) -> bool {
    context.contains("://") || context.starts_with("git@") || context.starts_with("github.com/")
}

/// Parses a service's `build`. `service` returns the text of another key of that service.
pub(super) fn read<'a>(
    reader: &mut Reader,
    node: &Node,
    path: &str,
    service: impl Fn(&str) -> Option<&'a str>,
) -> Build {
    keys::check(reader, node, path, keys::BUILD_SHAPE);
    let context = if node.scalar().is_some() { Some(node) } else { node.get("context") };
    let text = |key: &str| node.get(key).and_then(Node::scalar).filter(|text| !text.is_empty()).map(String::from);
    let mut build = Build {
        context: locate(reader, context.unwrap_or(node), context.and_then(Node::scalar).unwrap_or("."), path),
        dockerfile: text("dockerfile"),
        inline: text("dockerfile_inline"),
        image: service("image").map(String::from),
        is_forced: service("pull_policy") == Some("build"),
        ..Build::default()
    };
    if build.dockerfile.is_some() && build.inline.is_some() {
        reader.error(node.place, path, "set only one of dockerfile and dockerfile_inline");
    }
    if let Value::Map(entries) = &node.value {
        entries.iter().for_each(|entry| option(reader, entry, &join(path, &entry.key), &mut build));
    }
    let is_listed = |platform: &String| {
        build.platforms.is_empty() || build.platforms.iter().any(|one| architecture(one) == architecture(platform))
    };
    let default = || full_platform(&reader.scope_of(node.place).variable(DEFAULT_PLATFORM)?).filter(is_listed);
    if let Some(platform) = service("platform").and_then(full_platform).or_else(default) {
        build.platforms = vec![platform];
    }
    build
}

/// Adds the builder's options for one key.
fn option(reader: &mut Reader, entry: &Entry, path: &str, build: &mut Build) {
    let node = &entry.value;
    let pair = |(name, value): (String, Option<String>), by: char| match value {
        Some(value) => format!("{name}{by}{value}"),
        None => name,
    };
    let joined = || pairs(node).into_iter().map(|one| pair(one, '=')).collect::<Vec<_>>();
    let (flag, values) = match entry.key.as_str() {
        "args" => {
            // An argument without a value takes it from the shell or `.env`, or else keeps the Dockerfile's default.
            let scope = reader.scope_of(node.place);
            let set = |(name, value): (String, Option<String>)| {
                value.or_else(|| scope.variable(&name)).map(|value| format!("{name}={value}"))
            };
            ("build-arg", pairs(node).into_iter().filter_map(set).collect())
        }
        "additional_contexts" => {
            let mut contexts = Vec::new();
            for (name, context) in pairs(node) {
                contexts.push(format!("{name}={}", locate(reader, node, &context.unwrap_or_default(), path)));
            }
            ("build-context", contexts)
        }
        // podman and buildah reject the brackets of an IPv6 address.
        "extra_hosts" => {
            ("add-host", pairs(node).into_iter().map(|one| pair(one, ':').replace(['[', ']'], "")).collect())
        }
        "labels" => ("label", joined()),
        "ssh" => ("ssh", joined()),
        "cache_from" => ("cache-from", joined()),
        "target" => ("target", joined()),
        // To podman and buildah, `default` is the name of a network.
        "network" => ("network", joined().into_iter().filter(|name| name != "default").collect()),
        // They also pass a size to the kernel as it is written, and the kernel rejects `2gb`.
        "shm_size" => {
            let bytes = |size: String| quantity::memory(&size).map_or(size, |bytes| bytes.to_string());
            ("shm-size", joined().into_iter().map(bytes).collect())
        }
        "platforms" => {
            let listed = joined();
            build.platforms = listed.iter().filter_map(|one| full_platform(one)).collect();
            if build.platforms.is_empty() && !listed.is_empty() {
                reader.warn(entry.at, path, "ignored: no entry is a Linux platform, such as linux/amd64");
            }
            return;
        }
        "no_cache" | "pull" => {
            if reader.value(node, path, switch) == Some(true) {
                build.options.push(format!("--{}", entry.key.replace('_', "-")));
            }
            return;
        }
        "x-rialto" => return settings(reader, node, path, &mut build.settings),
        "secrets" => return secrets(reader, node, path, build),
        name => {
            if let Some(key) = keys::BUILD.key(name).filter(|key| key.support == Support::Ignored) {
                reader.warn(entry.at, path, format!("ignored: {}", key.note));
            }
            return;
        }
    };
    build.options.extend(values.into_iter().map(|value| format!("--{flag}={value}")));
}

fn settings(reader: &mut Reader, node: &Node, path: &str, settings: &mut BuildSettings) {
    let mut number = |key: &str, read: fn(&str) -> Result<u64, String>| {
        reader.value(node.get(key).filter(|value| value.scalar().is_some())?, &join(path, key), read)
    };
    settings.memory_bytes = number("memory", quantity::memory).unwrap_or(settings.memory_bytes);
    settings.disk_bytes = number("disk", quantity::memory).unwrap_or(settings.disk_bytes);
    settings.deadline_ms = number("deadline", super::extension::duration).unwrap_or(settings.deadline_ms);
    settings.builder = node.get("builder").and_then(Node::scalar).filter(|name| !name.is_empty()).map(String::from);
    if let Some(message) = settings.fault() {
        reader.error(node.place, path, message);
    }
}

/// The entries of a mapping, of a list of `NAME[=VALUE]`, or of one such scalar. The shape has been checked.
fn pairs(node: &Node) -> Vec<(String, Option<String>)> {
    match &node.value {
        Value::Scalar(text) if text.is_empty() => Vec::new(),
        Value::Scalar(text) => match text.split_once('=') {
            Some((name, value)) => vec![(name.into(), Some(value.into()))],
            None => vec![(text.clone(), None)],
        },
        Value::List(items) => items.iter().flat_map(pairs).collect(),
        Value::Map(entries) => {
            let values = |entry: &Entry| {
                let pair = |value: &Node| (entry.key.clone(), value.scalar().map(String::from));
                match &entry.value.value {
                    Value::List(items) => items.iter().map(pair).collect::<Vec<_>>(),
                    _ => vec![pair(&entry.value)],
                }
            };
            entries.iter().flat_map(values).collect()
        }
        _ => Vec::new(),
    }
}

fn locate(reader: &mut Reader, node: &Node, context: &str, path: &str) -> String {
    if context.starts_with("service:") {
        reader.warn(node.place, path, "a service cannot be a build context; name its image with docker-image://NAME");
    }
    if is_remote(context) || context.starts_with('/') || context.starts_with("service:") {
        return context.into();
    }
    Origin::at(reader, node.place).locate(context).unwrap_or_else(|message| {
        reader.error(node.place, path, message);
        String::new()
    })
}

fn secrets(reader: &mut Reader, node: &Node, path: &str, build: &mut Build) {
    let Value::List(items) = &node.value else { return };
    for item in items {
        let Some(source) = item.scalar().or_else(|| item.get("source")?.scalar()) else { continue };
        let id = item.get("target").and_then(Node::scalar).unwrap_or(source);
        let content = match reader.secrets.get(source) {
            Some(Content::Sealed(named)) => reader.to_set.get(named).cloned(),
            _ => None,
        };
        match content {
            Some(content) => build.secrets.push((id.into(), content)),
            None => {
                let message = format!("ignored: '{}' is not a top-level secret from a file or variable", shown(source));
                reader.warn(item.place, path, message);
            }
        }
    }
}
