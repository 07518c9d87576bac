//! Decides what each mounted path beside the app file becomes: shipped content, a volume, or a part of a volume.
//!
//! The parser leaves such a path as a bind mount whose source starts with `.` or `~`. The client inspects the local
//! file system and calls [`resolve`], which replaces those mounts.

use std::collections::{BTreeMap, BTreeSet};

use super::local_volumes::{self, of_directory, of_file};
use super::parse::Reader;
use super::quantity::shown;
use super::tree::Position;
use crate::model::shipped::{ShippedMount, WritableCopy};
use crate::model::volume::{Bind, Named, VolumeMount};
use crate::model::{AppSpec, Mode, Mounts, ServiceSpec};

/// Completes the note on a directory that is a volume.
pub const VOLUME_EFFECT: &str = "all replicas that mount it are pinned to one machine, and later edits of the directory are \
                                 ignored (add :ro if no task writes to it)";

/// What a local path becomes. Volume names lack the app's prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// A file or directory that no service writes. `holes` are the directories in it that are volumes.
    Shipped { holes: Vec<String> },
    /// A shipped file that a service writes. Without a volume, each machine has its own copy.
    WritableFile { volume: Option<String> },
    /// A directory that a service writes.
    Volume { name: String },
    /// A path inside a directory that is a volume.
    Within { volume: String, subpath: String },
}

/// One local path and its uses.
struct Used {
    source: String,
    is_file: bool,
    is_written: bool,
    /// Whether a service that mounts it is meant to run on several machines.
    is_spread: bool,
}

/// Whether the source of a bind mount is a path on the client.
pub fn is_local(source: &str) -> bool {
    source.starts_with(['.', '~'])
}

/// The directories of the first file and of the file at a position, to which paths are relative.
pub(super) struct Origin {
    project: String,
    own: String,
}

impl Origin {
    pub fn at(reader: &Reader, at: Position) -> Self {
        let dir = |at| reader.base(at).rsplit_once('/').map_or_else(String::new, |(dir, _)| format!("{dir}/"));
        Self { project: dir(reader.first), own: dir(at) }
    }

    /// Whether the file's paths are already relative to the first file.
    pub fn is_project(&self) -> bool {
        self.own == self.project
    }

    /// Normalizes a path that starts with `~` or is relative, and makes it relative to the first file.
    pub fn locate(&self, path: &str) -> Result<String, String> {
        if let Some(rest) = path.strip_prefix('~') {
            return match rest.is_empty() || rest.starts_with('/') {
                true => Ok(["~"].into_iter().chain(components(rest)).collect::<Vec<_>>().join("/")),
                false => Err(format!("cannot expand '{}'; only ~ and ~/PATH are supported", shown(path))),
            };
        }
        let whole = format!("{}{path}", self.own);
        let (mut parts, project) = (components(path), components(&self.project));
        if self.own != self.project {
            parts = components(&whole);
            let common = project.iter().zip(&parts).take_while(|(one, other)| one == other).count();
            if self.own.starts_with('/') != self.project.starts_with('/') || project[common..].contains(&"..") {
                let path = shown(path);
                return Err(format!("cannot relate '{path}' to the first app file; give that file's absolute path"));
            }
            parts = std::iter::repeat_n("..", project.len() - common).chain(parts.split_off(common)).collect();
        }
        if parts.first() != Some(&"..") {
            parts.insert(0, ".");
        }
        Ok(parts.join("/"))
    }
}

/// Splits a path and resolves `.` and `..` lexically, as Compose does.
pub(super) fn components(path: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." && parts.last().is_some_and(|last| *last != "..") {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts
}

/// Replaces the mounts of local paths, and returns the role of each path. Shipped mounts still need [`set_digest`].
///
/// `inspect` returns a path's normalized absolute form, and whether it is a file. `volumes` are the app's existing
/// volumes. Data stays in the volume that has it, even if the app now mounts other paths above or below.
pub fn resolve(
    spec: &mut AppSpec,
    inspect: &dyn Fn(&str) -> (String, bool),
    volumes: &BTreeSet<String>,
) -> BTreeMap<String, Role> {
    resolve_with_notes(spec, inspect, volumes).0
}

/// Like [`resolve`]. Also returns a note for each declared volume whose settings apply to none of the paths.
pub fn resolve_with_notes(
    spec: &mut AppSpec,
    inspect: &dyn Fn(&str) -> (String, bool),
    volumes: &BTreeSet<String>,
) -> (BTreeMap<String, Role>, Vec<String>) {
    let mut paths: BTreeMap<String, Used> = BTreeMap::new();
    for service in spec.services.values() {
        for bind in service.container.mounts.binds.iter().filter(|bind| is_local(&bind.host)) {
            let (absolute, is_file) = inspect(&bind.host);
            let new = || Used { source: bind.host.clone(), is_file, is_written: false, is_spread: false };
            let used = paths.entry(absolute).or_insert_with(new);
            if (bind.host.len(), &bind.host) < (used.source.len(), &used.source) {
                used.source.clone_from(&bind.host);
            }
            used.is_written |= !bind.read_only;
            used.is_spread |= is_spread(service);
        }
    }
    let roles = roles(&paths, inspect, volumes);
    for service in spec.services.values_mut() {
        let targets = targets(service);
        let mounts = &mut service.container.mounts;
        let local: Vec<Bind> = mounts.binds.extract_if(.., |bind| is_local(&bind.host)).collect();
        for bind in local {
            let (absolute, _) = inspect(&bind.host);
            let Some((used, role)) = paths.get(&absolute).zip(roles.get(&absolute)) else { continue };
            mount(mounts, bind.path.clone(), bind.read_only, &used.source, role);
            // Paths below it that are stored separately must appear in it too.
            for (inner, inner_role) in roles.iter().filter(|(_, inner)| is_separate(role, inner)) {
                let Some(rest) = below(&absolute, inner) else { continue };
                let target = format!("{}/{rest}", bind.path.trim_end_matches('/'));
                let covers = |own: &String| {
                    below(&bind.path, own).is_some() && (*own == target || below(own, &target).is_some())
                };
                if !targets.iter().any(covers) {
                    mount(mounts, target, bind.read_only, &paths[inner].source, inner_role);
                }
            }
        }
    }
    let ignored =
        |name| format!("the settings of volume {name} are ignored, because no local path becomes that volume");
    let notes = local_volumes::apply(spec).into_iter().map(ignored).collect();
    (roles.into_iter().map(|(absolute, role)| (paths[&absolute].source.clone(), role)).collect(), notes)
}

/// Records the digest of a shipped path's content.
pub fn set_digest(spec: &mut AppSpec, source: &str, digest: &str) {
    for mounts in spec.services.values_mut().map(|service| &mut service.container.mounts) {
        for shipped in mounts.shipped.iter_mut().filter(|shipped| shipped.source == source && shipped.app.is_none()) {
            shipped.digest = digest.into();
            if shipped.copy == Some(WritableCopy::Volume) {
                mounts.subpaths.insert(shipped.path.clone(), digest.into());
            }
        }
    }
}

/// Decides the roles, by absolute path.
fn roles(
    paths: &BTreeMap<String, Used>,
    inspect: &dyn Fn(&str) -> (String, bool),
    existing: &BTreeSet<String>,
) -> BTreeMap<String, Role> {
    let mut roles: BTreeMap<String, Role> = BTreeMap::new();
    // A directory sorts before everything in it.
    for (absolute, used) in paths {
        let own = if used.is_file { of_file(&used.source) } else { of_directory(&used.source) };
        let mounted = roles.iter().filter_map(|(outer, role)| match role {
            Role::Volume { name } => Some((name.clone(), below(outer, absolute)?)),
            _ => None,
        });
        let mut around: Vec<(String, &str)> = mounted.collect();
        if (used.is_written && !used.is_file) || !around.is_empty() {
            let parents = used.source.rmatch_indices('/').map(|(at, _)| &used.source[..at]);
            let earlier = parents.filter(|parent| existing.contains(&of_directory(parent)));
            around.extend(
                earlier.filter_map(|parent| Some((of_directory(parent), below(&inspect(parent).0, absolute)?))),
            );
        }
        let has_data = existing.contains(&own) && (used.is_written || !around.is_empty());
        let role = match around.into_iter().min_by_key(|(_, subpath)| subpath.len()) {
            Some((volume, subpath)) if !has_data => Role::Within { volume, subpath: subpath.into() },
            _ if !has_data && !used.is_written => Role::Shipped { holes: Vec::new() },
            _ if used.is_file => Role::WritableFile { volume: (has_data || !used.is_spread).then_some(own) },
            _ => Role::Volume { name: own },
        };
        if !used.is_file && matches!(role, Role::Volume { .. } | Role::Within { .. }) {
            for (outer, role) in &mut roles {
                if let (Role::Shipped { holes }, Some(rest)) = (role, below(outer, absolute)) {
                    holes.push(rest.into());
                }
            }
        }
        roles.insert(absolute.clone(), role);
    }
    roles
}

/// Whether the content of a path is missing from the shipped directory or volume around it.
fn is_separate(outer: &Role, inner: &Role) -> bool {
    match inner {
        Role::Volume { .. } | Role::WritableFile { .. } => true,
        Role::Within { .. } => matches!(outer, Role::Shipped { .. }),
        Role::Shipped { .. } => false,
    }
}

fn is_spread(service: &ServiceSpec) -> bool {
    service.mode == Mode::Global || service.most_replicas() > 1 || service.gang
}

/// The paths in the container at which a service mounts something.
fn targets(service: &ServiceSpec) -> Vec<String> {
    let Mounts { volumes, binds, files, .. } = &service.container.mounts;
    let stored = volumes.iter().map(|volume| &volume.path).chain(binds.iter().map(|bind| &bind.path));
    let other = files.iter().map(|file| &file.path).chain(service.container.tmpfs.iter().map(|tmpfs| &tmpfs.path));
    stored.chain(other).map(|path| path.trim_end_matches('/').to_string()).collect()
}

/// The rest of `inner`, if it is strictly inside the directory `outer`.
fn below<'a>(outer: &str, inner: &'a str) -> Option<&'a str> {
    inner.strip_prefix(outer.trim_end_matches('/'))?.strip_prefix('/').filter(|rest| !rest.is_empty())
}

fn mount(mounts: &mut Mounts, path: String, read_only: bool, source: &str, role: &Role) {
    let shipped = |copy| {
        build!(ShippedMount {
            path: path.clone(),
            source: source.into(),
            digest: String::new(),
            read_only,
            copy,
            app: None,
        })
    };
    let volume = match role {
        Role::Shipped { .. } => return mounts.shipped.push(shipped(None)),
        Role::WritableFile { volume: None } => return mounts.shipped.push(shipped(Some(WritableCopy::Machine))),
        Role::WritableFile { volume: Some(name) } => {
            mounts.shipped.push(shipped(Some(WritableCopy::Volume)));
            name
        }
        Role::Volume { name } => name,
        Role::Within { volume, subpath } => {
            mounts.subpaths.insert(path.clone(), subpath.clone());
            volume
        }
    };
    // A bind mount hides the image's files, so the volume does not start with them.
    mounts.volumes.push(VolumeMount { path, name: Some(Named::Own(volume.clone())), read_only, no_copy: true });
}
