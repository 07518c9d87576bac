//! Turns the uploaded paths that an app mounts into shipped content and volumes, by the rules of `rialto deploy`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use rialto_protocol::api::{VOLUME_AWAITED, VOLUME_MISSING, VolumeRow};
use rialto_protocol::base::ids::hex;
use rialto_protocol::compose::local_paths::{self, Role, is_local};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::shipped::{ARCHITECTURE, ROOT, image_name};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::load::Report;
use super::upload::{File, Files, OUTSIDE, join};

/// The maximum number of mounts of local paths in one upload.
const MOUNTS_MAX: usize = 256;
/// The maximum total size of the archives. A file is in several if nested directories are mounted.
const PACKED_BYTES_MAX: usize = 32 << 20;
/// A file with this prefix would hide another file in a layer.
const WHITEOUT: &str = ".wh.";
const MEDIA_TYPE: &str = "application/vnd.oci.image";

/// The archives that must reach the cluster before the deploy.
#[derive(Default)]
pub struct LocalPaths {
    /// The OCI layouts of the shipped content, by image name.
    pub images: BTreeMap<String, Vec<u8>>,
    /// The size of the layer in each of those, by its digest.
    pub sizes: BTreeMap<String, u64>,
    /// The content for the volumes that may still be empty, by volume.
    pub seeds: BTreeMap<String, Vec<u8>>,
    /// The directories whose content is not copied because their volumes exist, each with its volume.
    pub unused: Vec<(String, String)>,
}

/// Replaces the local paths in `spec`, which are relative to the file `first`. Also returns a note on each path.
pub fn resolve(
    files: &Files,
    first: &str,
    app: &str,
    spec: &mut AppSpec,
    volumes: &[VolumeRow],
    report: &mut Report,
) -> (LocalPaths, Vec<String>) {
    let mut paths = LocalPaths::default();
    let mut notes = Vec::new();
    let keys = check(files, first, spec, report);
    if !report.errors.is_empty() {
        return (paths, notes);
    }

    // Decide what each path becomes. That depends on the volumes that the app already has.
    let own = format!("{app}/");
    let held =
        volumes.iter().filter(|row| ["here", "down", VOLUME_AWAITED, VOLUME_MISSING].contains(&row.state.as_str()));
    let held: BTreeMap<&str, &VolumeRow> = held.filter_map(|row| Some((row.name.strip_prefix(&own)?, row))).collect();
    let existing: BTreeSet<String> = held.keys().map(ToString::to_string).collect();
    let inspect = |source: &str| match join(first, source) {
        Some(path) => (format!("/{path}"), files.get(&path).is_some()),
        None => (source.to_string(), false),
    };
    let (roles, ignored) = local_paths::resolve_with_notes(spec, &inspect, &existing);
    notes.extend(ignored);

    let mut packed = 0;
    for (source, role) in roles {
        let path = join(first, &source).unwrap_or_default();
        let mut ship = |holes: &[String], effect: &str| -> io::Result<(usize, String)> {
            let layer = pack(files, &path, ROOT, holes)?;
            let (digest, layout) = layout(&layer)?;
            paths.sizes.insert(format!("sha256:{digest}"), layer.len() as u64);
            local_paths::set_digest(spec, &source, &digest);
            let size = layout.len();
            paths.images.insert(image_name(app, &source, &digest), layout);
            Ok((size, format!("{source} ships with the app{effect}")))
        };

        // The outcome is the size of the path's archive, and a note for the user.
        let outcome = match role {
            Role::Shipped { holes } => ship(&holes, ""),
            Role::WritableFile { volume: Some(name) } => {
                ship(&[], &format!("; tasks write to a copy in the volume {own}{name} (add :ro if none writes)"))
            }
            Role::Within { volume, subpath } => Ok((0, format!("{source} is {subpath} in the volume {own}{volume}"))),
            Role::Volume { name } => {
                let row = held.get(name.as_str()).copied();
                mount_as_volume(files, &source, &path, format!("{own}{name}"), row, &mut paths)
            }
            _ => ship(&[], "; tasks write to a separate copy on each machine"),
        };

        let message = match outcome {
            Ok((size, note)) if packed + size <= PACKED_BYTES_MAX => {
                packed += size;
                notes.push(note);
                continue;
            }
            Ok(_) => format!("the mounted paths exceed {} MiB in total", PACKED_BYTES_MAX >> 20),
            Err(error) => format!("cannot mount {source}: {error}"),
        };
        report.error(keys.get(&source).map_or("", String::as_str), message, "mount fewer files");
        break;
    }
    (paths, notes)
}

/// Makes the uploaded `path`, which the app calls `source`, the initial content of `volume`, unless that may hold data.
/// `row` is the volume if it exists. Returns the size of the archive and a note for the user.
fn mount_as_volume(
    files: &Files,
    source: &str,
    path: &str,
    volume: String,
    row: Option<&VolumeRow>,
    paths: &mut LocalPaths,
) -> io::Result<(usize, String)> {
    // An interrupted copy leaves an empty volume that no service mounts.
    let may_be_empty = row.is_none_or(|row| row.state == "here" && row.services.is_empty());
    let is_content = |(name, _): (&str, &File)| !name.rsplit('/').next().is_some_and(|name| name.starts_with(".git"));
    if !may_be_empty && files.below(path).any(is_content) {
        paths.unused.push((source.to_string(), volume.clone()));
    }

    let note = match (row.is_some(), files.exists(path)) {
        (true, _) => format!("{source} is the volume {volume}, whose data a deploy never overwrites"),
        (false, true) => format!("{source} becomes the volume {volume}, filled once from the upload"),
        (false, false) => format!("{source} becomes the empty volume {volume}"),
    };
    let note = format!("{note}; {}", local_paths::VOLUME_EFFECT);
    if !may_be_empty || !files.exists(path) {
        return Ok((0, note));
    }

    let archive = pack(files, path, ".", &[])?;
    let size = archive.len();
    paths.seeds.insert(volume, archive);
    Ok((size, note))
}

/// Reports the mounts that the upload cannot serve. Returns the key of one mount of each path.
fn check(files: &Files, first: &str, spec: &AppSpec, report: &mut Report) -> BTreeMap<String, String> {
    let binds = spec.services.iter().flat_map(|(name, service)| {
        service.container.mounts.binds.iter().filter(|bind| is_local(&bind.host)).map(move |bind| (name, bind))
    });
    let binds: Vec<_> = binds.collect();
    let mut keys = BTreeMap::new();
    if binds.len() > MOUNTS_MAX {
        report.error("services", format!("an upload may mount at most {MOUNTS_MAX} paths"), "use `rialto deploy`");
        return keys;
    }
    for (service, bind) in &binds {
        let (key, source) = (format!("services.{service}.volumes.{}", bind.path.trim_end_matches('/')), &bind.host);
        let is_written = binds.iter().any(|(_, other)| other.host == *source && !other.read_only);
        match join(first, source) {
            None => report.error(
                &key,
                format!("cannot mount {source}: {OUTSIDE}"),
                "upload a directory that contains both the Compose file and this path",
            ),
            Some(path) if files.exists(&path) => {}
            Some(_) if is_written && bind.create => {
                report
                    .warn(&key, format!("{source} is not in the upload, so it is mounted as a directory in a volume"));
            }
            Some(_) => report.error(&key, format!("{source} is not in the upload"), "add it to the upload"),
        }
        keys.entry(source.clone()).or_insert(key);
    }
    keys
}

/// Packs the file or directory `path` as a tar archive, under the name `root`. The `holes` become empty directories.
fn pack(files: &Files, path: &str, root: &str, holes: &[String]) -> io::Result<Vec<u8>> {
    let mut entries: BTreeMap<&Path, Option<&File>> = BTreeMap::from([(Path::new(""), files.get(path))]);
    for (inner, file) in files.below(path) {
        if inner.split('/').any(|name| name.starts_with(WHITEOUT)) && root == ROOT {
            return Err(io::Error::other(format!("{inner}: names that start with {WHITEOUT} cannot ship")));
        }
        let inner = Path::new(inner);
        if !holes.iter().any(|hole| inner.starts_with(hole)) {
            entries.extend(inner.ancestors().skip(1).map(|directory| (directory, None)));
            entries.insert(inner, Some(file));
        }
    }
    for directory in holes.iter().flat_map(|hole| Path::new(hole).ancestors()) {
        entries.entry(directory).or_insert(None);
    }
    let mut archive = Builder::new(Vec::new());
    for (inner, file) in entries {
        // Joining an empty path would add a slash.
        let name: std::path::PathBuf = Path::new(root).components().chain(inner.components()).collect();
        match file {
            Some(file) if file.is_executable => append(&mut archive, &name, EntryType::Regular, 0o755, &file.bytes)?,
            Some(file) => append(&mut archive, &name, EntryType::Regular, 0o644, &file.bytes)?,
            None => append(&mut archive, &name, EntryType::Directory, 0o755, &[])?,
        }
    }
    archive.into_inner()
}

/// Wraps one layer in an OCI image layout. Also returns the manifest's digest in hexadecimal.
fn layout(layer: &[u8]) -> io::Result<(String, Vec<u8>)> {
    let mut archive = Builder::new(Vec::new());
    let mut blob = |kind: &str, bytes: &[u8]| -> io::Result<(String, Value)> {
        let digest = hex(&Sha256::digest(bytes));
        append(&mut archive, Path::new(&format!("blobs/sha256/{digest}")), EntryType::Regular, 0o644, bytes)?;
        let (media_type, id) = (format!("{MEDIA_TYPE}.{kind}"), format!("sha256:{digest}"));
        Ok((digest, json!({ "digest": id, "mediaType": media_type, "size": bytes.len() })))
    };
    // The keys are sorted, so the digests do not depend on whether the JSON library preserves their order.
    let (_, layer) = blob("layer.v1.tar", layer)?;
    let rootfs = json!({ "diff_ids": [layer["digest"]], "type": "layers" });
    let config = json!({ "architecture": ARCHITECTURE, "history": [], "os": "linux", "rootfs": rootfs });
    let (_, config) = blob("config.v1+json", config.to_string().as_bytes())?;
    let media_type = format!("{MEDIA_TYPE}.manifest.v1+json");
    let manifest = json!({ "config": config, "layers": [layer], "mediaType": media_type, "schemaVersion": 2 });
    let (digest, manifest) = blob("manifest.v1+json", manifest.to_string().as_bytes())?;
    for (name, document) in [
        ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ("index.json", json!({ "manifests": [manifest], "schemaVersion": 2 })),
    ] {
        append(&mut archive, Path::new(name), EntryType::Regular, 0o644, document.to_string().as_bytes())?;
    }
    Ok((digest, archive.into_inner()?))
}

/// Appends an entry that root owns. It has no time, so the same content always has the same digest.
fn append(archive: &mut Builder<Vec<u8>>, name: &Path, kind: EntryType, mode: u32, bytes: &[u8]) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(bytes.len() as u64);
    archive.append_data(&mut header, name, bytes)
}
