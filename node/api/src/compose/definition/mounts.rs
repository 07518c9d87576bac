//! Writes a service's mounts as `volumes`, `tmpfs`, `configs` and `secrets`.

use rialto_protocol::model::protection::Retention;
use rialto_protocol::model::volume::{Content, FileMount, Named};
use rialto_protocol::model::{ServiceSpec, VolumeOptions};
use serde_json::{Value, json};

use super::{File, put, size};

/// The end of the name of a volume with `per_replica`.
const PER_REPLICA: &str = "-{{.Task.Slot}}";
/// The default mode of a config or a secret.
const MODE: u32 = 0o444;

/// The key of one of the app's own volumes or secrets.
pub fn own_key(name: &str) -> &str {
    name.strip_suffix(PER_REPLICA).unwrap_or(name)
}

pub fn write(file: &mut File, keys: &mut Value, service: &ServiceSpec) {
    let container = &service.container;
    let (all, mut volumes) = (&container.mounts, Vec::new());
    let in_volume = |source: Option<&str>, target: &str, read_only: bool, no_copy: bool| {
        let mut options = Value::Null;
        put(&mut options, "volume.nocopy", no_copy.then_some(true));
        put(&mut options, "volume.subpath", all.subpaths.get(target));
        mount("volume", source, target, read_only, options)
    };
    // The volume for the copy of a shipped file is part of that mount.
    for volume in all.volumes.iter().filter(|volume| all.shipped.iter().all(|shipped| shipped.path != volume.path)) {
        let key = volume.name.as_ref().map(|name| {
            let mut entry = Value::Null;
            put(&mut entry, "x-rialto.size", all.sizes.get(&volume.path).copied().map(size));
            let is_per_replica = matches!(name, Named::Own(name) if name.ends_with(PER_REPLICA));
            put(&mut entry, "x-rialto.per_replica", is_per_replica.then_some(true));
            protection(file, &mut entry, service.options().volume(&volume.path));
            declare(file, "volumes", name, entry)
        });
        volumes.push(in_volume(key.as_deref(), &volume.path, volume.read_only, volume.no_copy));
    }
    for filesystem in &all.filesystems {
        let mut entry = json!({ "driver_opts": { "type": filesystem.kind, "device": filesystem.device } });
        put(&mut entry, "driver_opts.o", (!filesystem.options.is_empty()).then(|| filesystem.options.join(",")));
        let key = file.declare("volumes", &filesystem.kind, entry);
        volumes.push(in_volume(Some(&key), &filesystem.path, filesystem.read_only, true));
    }
    for bind in &all.binds {
        let options = if bind.create { Value::Null } else { json!({ "bind": { "create_host_path": false } }) };
        volumes.push(mount("bind", Some(&bind.host), &bind.path, bind.read_only, options));
    }
    for shipped in &all.shipped {
        volumes.push(mount("bind", Some(&shipped.source), &shipped.path, shipped.read_only, Value::Null));
    }
    put(keys, "volumes", volumes);

    let tmpfs = container.tmpfs.iter().map(|tmpfs| {
        let mut options = all.tmpfs_options.get(&tmpfs.path).cloned().unwrap_or_default();
        options.extend(tmpfs.bytes.map(|bytes| format!("size={}", size(bytes))));
        options.extend(tmpfs.mode.map(|mode| format!("mode={mode:o}")));
        if options.is_empty() { tmpfs.path.clone() } else { format!("{}:{}", tmpfs.path, options.join(",")) }
    });
    put(keys, "tmpfs", tmpfs.collect::<Vec<_>>());

    let (mut configs, mut secrets) = (Vec::new(), Vec::new());
    for mounted in &all.files {
        match &mounted.content {
            Content::Text(text) => {
                let name = mounted.path.rsplit('/').next().unwrap_or_default();
                configs.push(file_mount(&file.declare("configs", name, json!({ "content": text })), "/", mounted));
            }
            Content::Sealed(name) => secrets.push(file_mount(&declare_secret(file, name), "/run/secrets/", mounted)),
            Content::File(_) | Content::Variable(_) => {}
        }
    }
    put(keys, "configs", configs);
    put(keys, "secrets", secrets);
    for variable in container.secret_variables() {
        keys["x-rialto"]["secret_env"][variable.name] = json!(declare_secret(file, variable.secret));
    }
}

/// Writes the copies, snapshots and backups of a volume into its declaration.
fn protection(file: &mut File, entry: &mut Value, options: VolumeOptions) {
    put(entry, "x-rialto.copies", (options.copies > 0).then_some(options.copies));
    put(entry, "x-rialto.min_copies", (options.min_copies > 0).then_some(options.min_copies));
    put(entry, "x-rialto.accept", (!options.accept.is_empty()).then_some(&options.accept));
    put(entry, "x-rialto.sync", options.sync_always.then_some("always"));
    let timing = |schedule: &str, keep: Retention| {
        let mut keys = json!({});
        put(&mut keys, "schedule", (!schedule.is_empty()).then_some(schedule));
        let written = if keep == Retention::of_last(keep.last) { json!(keep.last) } else { json!(keep) };
        put(&mut keys, "keep", (!keep.is_empty()).then_some(written));
        keys
    };
    put(entry, "x-rialto.snapshots", options.snapshots.map(|policy| timing(&policy.schedule, policy.keep)));
    if let Some(policy) = options.backup {
        let mut keys = timing(&policy.schedule, policy.keep);
        put(&mut keys, "to", (!policy.to.is_empty()).then_some(&policy.to));
        put(&mut keys, "secret", policy.secret.as_ref().map(|name| declare_secret(file, name)));
        put(&mut keys, "dump", &policy.dump);
        put(entry, "x-rialto.backup", if policy.disabled { json!(false) } else { keys });
    }
}

pub(super) fn declare_secret(file: &mut File, name: &Named) -> String {
    let (Named::Own(bare) | Named::Shared { name: bare, .. }) = name;
    // A secret that the app sets needs a source. `update` keeps its value while that variable is unset.
    let mut entry = Value::Null;
    put(&mut entry, "environment", (!name.is_external()).then(|| format!("SECRET_{bare}")));
    declare(file, "secrets", name, entry)
}

/// Declares a volume or a secret, and returns its key.
fn declare(file: &mut File, section: &str, named: &Named, mut entry: Value) -> String {
    match named {
        Named::Own(name) => file.declare_own(section, own_key(name), entry),
        Named::Shared { name, external } => {
            put(&mut entry, "name", name);
            put(&mut entry, "external", external.then_some(true));
            file.declare(section, own_key(name), entry)
        }
    }
}

/// An entry of `volumes`, in the short syntax if that can express it. `options` are keys of the long syntax.
fn mount(kind: &str, source: Option<&str>, target: &str, read_only: bool, mut options: Value) -> Value {
    let no_copy = options == json!({ "volume": { "nocopy": true } });
    let flags: Vec<&str> = [read_only.then_some("ro"), no_copy.then_some("nocopy")].into_iter().flatten().collect();
    let flags = flags.join(",");
    let parts: Vec<&str> = source.into_iter().chain([target, flags.as_str()]).filter(|part| !part.is_empty()).collect();
    let is_ambiguous = parts.iter().any(|part| part.contains(':')) || (source.is_none() && !flags.is_empty());
    if (options.is_null() || no_copy) && !is_ambiguous {
        return json!(parts.join(":"));
    }
    put(&mut options, "type", kind);
    put(&mut options, "source", source);
    put(&mut options, "target", target);
    put(&mut options, "read_only", read_only.then_some(true));
    options
}

/// An entry of `configs` or `secrets`, whose default target is in `directory`.
fn file_mount(key: &str, directory: &str, mounted: &FileMount) -> Value {
    let mut keys = Value::Null;
    put(&mut keys, "target", (mounted.path != format!("{directory}{key}")).then_some(&mounted.path));
    put(&mut keys, "uid", (mounted.uid != 0).then(|| mounted.uid.to_string()));
    put(&mut keys, "gid", (mounted.gid != 0).then(|| mounted.gid.to_string()));
    put(&mut keys, "mode", (mounted.mode != MODE).then(|| format!("0{:o}", mounted.mode)));
    if keys.is_null() {
        return json!(key);
    }
    put(&mut keys, "source", key);
    keys
}
