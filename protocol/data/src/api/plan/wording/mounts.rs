//! Lists the volumes, configs, secrets and other mounts of a service.

use std::collections::BTreeSet;

use super::{Settings, command, quoted, short_digest, size, with_details};
use crate::model::filesystem::Filesystem;
use crate::model::protection::{BackupPolicy, Retention, SnapshotPolicy};
use crate::model::shipped::{ShippedMount, WritableCopy, slug};
use crate::model::volume::{Bind, Content, FileMount, Named, VolumeMount};
use crate::model::{Container, Mounts, ServiceSpec, VolumeOptions};

/// The permission bits of a config or a secret that sets none.
const FILE_MODE: u32 = 0o444;

pub(super) fn list(all: &mut Settings, service: &ServiceSpec) {
    let mounts = &service.container.mounts;
    volumes(all, mounts);
    service.options().volumes().for_each(|(path, options)| volume_options(all, declared_as(mounts, path), options));
    for Bind { host, path, read_only, create } in &mounts.binds {
        let create = (!create).then(|| "create_host_path: false".into());
        let fallback = mounts.docker_api.contains(path).then(|| "or the read-only Docker API".into());
        all.entry("volumes", path, with_details(short(host, path, *read_only), [create, fallback]));
    }
    for ShippedMount { path, source, digest, read_only, copy, .. } in &mounts.shipped {
        let digest = (!digest.is_empty()).then(|| format!("content {}", short_digest(digest)));
        let copy = copy.map(|copy| match copy {
            WritableCopy::Volume => "kept in a volume".into(),
            WritableCopy::Machine => "copied to each machine".into(),
        });
        all.entry("volumes", path, with_details(short(source, path, *read_only), [digest, copy]));
    }
    for Filesystem { path, kind, device, options, read_only } in &mounts.filesystems {
        let access = read_only.then(|| "read_only: true".into());
        all.entry("volumes", path, with_details(path, [Some(format!("type: {kind}")), access]));
        all.set(format!("volumes.{path}.driver_opts.device"), quoted(device));
        all.optional(
            format!("volumes.{path}.driver_opts.o"),
            (!options.is_empty()).then(|| quoted(&options.join(","))),
        );
    }
    if let Some(cache) = &service.container.options().cache {
        all.entry("volumes", &cache.path, format!("{} (cache {})", cache.path, cache.key));
    }
    tmpfs(all, &service.container);
    mounts.files.iter().for_each(|one| file(all, one));
    for (variable, path) in &service.container.options().secret_env {
        let secret = service.container.secret_at(path).map_or(path.as_str(), |(_, secret)| secret.name());
        all.set(format!("x-rialto.secret_env.{variable}"), secret);
    }
}

fn short(source: &str, target: &str, read_only: bool) -> String {
    format!("{source}:{target}{}", if read_only { ":ro" } else { "" })
}

/// Stands for a text that is too long to show.
pub(super) fn content(text: &str) -> String {
    format!("content {}", short_digest(&blake3::hash(text.as_bytes()).to_hex()))
}

/// How a volume or a secret is shared with other apps.
fn sharing(named: &Named) -> Option<String> {
    match named {
        Named::Own(_) => None,
        Named::Shared { external, .. } => Some(if *external { "external" } else { "shared" }.into()),
    }
}

/// The local directory that became this volume, as far as the volume's name shows it.
fn local_directory(volume: &VolumeMount) -> Option<String> {
    let Some(Named::Own(name)) = volume.name.as_ref().filter(|_| volume.no_copy) else { return None };
    let own = name.strip_prefix("dir-")?;
    let Some((last, _)) = own.rsplit_once("---") else { return Some(format!("./{}", own.replace("--", "/"))) };
    // The name has only the last component and a hash of the path.
    let starts = ["./", "../", "../../", "~/", "~/."].map(|start| format!("{start}{last}"));
    let found = [".", "..", "~"].map(String::from).into_iter().chain(starts).find(|path| slug(path) == own);
    Some(found.unwrap_or_else(|| format!("…/{last}")))
}

fn volumes(all: &mut Settings, mounts: &Mounts) {
    let mut subpaths = mounts.subpaths.clone();
    for volume in &mounts.volumes {
        let VolumeMount { path, name, read_only, no_copy } = volume;
        if mounts.shipped.iter().any(|file| file.path == *path && file.copy == Some(WritableCopy::Volume)) {
            subpaths.remove(path);
            continue;
        }
        let no_copy = no_copy.then(|| "nocopy: true".into());
        let text = match (name, local_directory(volume)) {
            (Some(name), Some(directory)) => {
                let part = subpaths.remove(path).map(|part| format!("/{part}")).unwrap_or_default();
                with_details(short(&(directory + &part), path, *read_only), [Some(format!("volume {}", name.name()))])
            }
            (Some(name), None) => {
                let each = (name.declared_name() != name.name()).then(|| "per_replica: true".into());
                with_details(short(name.declared_name(), path, *read_only), [sharing(name), each, no_copy])
            }
            (None, _) => with_details(path, [read_only.then(|| "read_only: true".into()), no_copy]),
        };
        all.entry("volumes", path, text);
    }
    for (path, part) in subpaths {
        all.set(format!("volumes.{path}.volume.subpath"), part);
    }
    for (path, bytes) in &mounts.sizes {
        all.set(format!("volumes.{}.x-rialto.size", declared_as(mounts, path)), size(*bytes));
    }
}

/// The key under which an app file declares the volume at a path.
fn declared_as<'a>(mounts: &'a Mounts, path: &'a str) -> &'a str {
    let named = mounts.volumes.iter().find(|volume| volume.path == path).and_then(|volume| volume.name.as_ref());
    named.map_or(path, Named::declared_name)
}

pub(super) fn accepted(kinds: &BTreeSet<String>) -> Option<String> {
    (!kinds.is_empty()).then(|| format!("[{}]", Vec::from_iter(kinds.iter().cloned()).join(", ")))
}

fn volume_options(all: &mut Settings, volume: &str, options: &VolumeOptions) {
    let VolumeOptions { copies, min_copies, sync_always, snapshots, backup, accept } = options;
    let key = |name: &str| format!("volumes.{volume}.x-rialto.{name}");
    all.optional(key("accept"), accepted(accept));
    all.unless_default(key("copies"), copies);
    all.unless_default(key("min_copies"), min_copies);
    all.optional(key("sync"), sync_always.then_some("always"));
    if let Some(SnapshotPolicy { schedule, keep }) = snapshots.clone().map(SnapshotPolicy::with_defaults) {
        all.set(key("snapshots.schedule"), quoted(&schedule));
        retention(all, &key("snapshots.keep"), &keep);
    }
    if let Some(policy @ BackupPolicy { to, secret, schedule, keep, dump, disabled }) = backup {
        all.optional(key("backup"), (*policy == BackupPolicy::default()).then_some("{}"));
        all.optional(key("backup"), disabled.then_some(false));
        all.optional(key("backup.to"), (!to.is_empty()).then(|| quoted(to)));
        all.optional(key("backup.secret"), secret.as_ref().map(|named| with_details(named.name(), [sharing(named)])));
        all.optional(key("backup.schedule"), (!schedule.is_empty()).then(|| quoted(schedule)));
        retention(all, &key("backup.keep"), keep);
        all.optional(key("backup.dump"), (!dump.is_empty()).then(|| command(dump)));
    }
}

fn retention(all: &mut Settings, key: &str, keep: &Retention) {
    if *keep == Retention::of_last(keep.last) {
        return all.unless_default(key, &keep.last);
    }
    keep.counts().iter().for_each(|(name, count)| all.unless_default(format!("{key}.{name}"), count));
}

fn tmpfs(all: &mut Settings, container: &Container) {
    let further = &container.mounts.tmpfs_options;
    let mut listed = BTreeSet::new();
    for path in container.tmpfs.iter().map(|one| &one.path).chain(further.keys()).filter(|path| listed.insert(*path)) {
        let mut options = Vec::new();
        if let Some(tmpfs) = container.tmpfs.iter().find(|one| one.path == *path) {
            options.extend(tmpfs.bytes.map(|bytes| format!("size={}", size(bytes))));
            options.extend(tmpfs.mode.map(|mode| format!("mode={mode:o}")));
        }
        options.extend(further.get(path).into_iter().flatten().cloned());
        all.entry(
            "tmpfs",
            path,
            if options.is_empty() { path.clone() } else { format!("{path}:{}", options.join(",")) },
        );
    }
}

fn file(all: &mut Settings, FileMount { path, content, uid, gid, mode }: &FileMount) {
    let target = Some(format!("target: {path}"));
    // The spec does not keep the name of a config that is not external.
    let (key, subject, details) = match content {
        Content::Text(text) => ("configs", path.as_str(), [Some(self::content(text)), None]),
        Content::File(name) => ("configs", path.as_str(), [Some(format!("file: {name}")), None]),
        Content::Variable(name) => ("configs", path.as_str(), [Some(format!("environment: {name}")), None]),
        Content::Sealed(named) => {
            let is_usual = path.strip_prefix("/run/secrets/") == Some(named.name());
            let is_config = named.is_external() && path.strip_prefix('/') == Some(named.name());
            let key = if is_config { "configs" } else { "secrets" };
            (key, named.name(), [sharing(named), target.filter(|_| !is_usual && !is_config)])
        }
    };
    let owner = [("uid", uid), ("gid", gid)].map(|(key, id)| (*id > 0).then(|| format!("{key}: {id}")));
    let mode = (*mode != FILE_MODE).then(|| format!("mode: {mode:04o}"));
    all.entry(key, path, with_details(subject, details.into_iter().chain(owner).chain([mode])));
}
