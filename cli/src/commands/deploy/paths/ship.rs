//! Packs a file or directory as an image, and uploads the layers that the peer lacks.
//!
//! The entries are split into layers at points that depend only on their own names and sizes. A changed file therefore
//! changes one layer. Times are left out, so the same content has the same digest after a new checkout.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rialto_client::{Client, Naming};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::hex;
use rialto_protocol::model::shipped::{ARCHITECTURE, BYTES_MAX, ENTRIES_MAX, ROOT, image_name};
use serde_json::json;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::progress_bar;
use super::walk::{escapes, leads_out, unreadable, walk};
use crate::commands::deadline::Deadline;
use crate::commands::image::import::stream;
use crate::exit::{Exit, Failure};
use crate::human;
use crate::output::{one_line, report};

/// The average size of a layer.
const LAYER_BYTES: u64 = 8 << 20;
/// The maximum number of layers. The last one takes all remaining entries.
const LAYERS_MAX: usize = 256;
/// The size of an entry's header.
const HEADER_BYTES: u64 = 512;
const READ_BYTES: usize = 256 << 10;
/// A file with this prefix would hide another file in a layer.
const WHITEOUT: &[u8] = b".wh.";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// Decides whether an entry ships, given its path below the root. It sees a directory before its entries.
pub type Filter<'a> = dyn FnMut(&Path, &Metadata) -> io::Result<bool> + 'a;

/// A file or directory, read and hashed. It holds no file contents.
pub struct Shipment {
    source: String,
    root: PathBuf,
    entries: Vec<Entry>,
    layers: Vec<Layer>,
    config: Vec<u8>,
    manifest: Vec<u8>,
    /// The manifest's digest, in hexadecimal.
    pub digest: String,
}

struct Entry {
    /// The path below the root. It is empty for the root.
    path: PathBuf,
    kind: EntryType,
    mode: u32,
    owner: (u32, u32),
    bytes: u64,
}

struct Layer {
    entries: Range<usize>,
    digest: String,
    bytes: u64,
}

impl Entry {
    fn of(path: &Path, found: &Metadata) -> Self {
        let (kind, bytes) = match found.is_file() {
            true => (EntryType::Regular, found.len()),
            false => (if found.is_dir() { EntryType::Directory } else { EntryType::Symlink }, 0),
        };
        Self { path: path.into(), kind, mode: found.mode() & 0o7777, owner: (found.uid(), found.gid()), bytes }
    }

    /// A directory that does not exist locally, as Docker would create it.
    fn created(path: &Path) -> Self {
        Self { path: path.into(), kind: EntryType::Directory, mode: 0o755, owner: (0, 0), bytes: 0 }
    }

    /// Whether a layer ends after this entry. The probability is proportional to the entry's size.
    fn ends_layer(&self) -> bool {
        let hash = Sha256::digest(self.path.as_os_str().as_bytes());
        u64::from(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])) % LAYER_BYTES < self.bytes + HEADER_BYTES
    }
}

impl Shipment {
    /// Reads `root`. A missing path is an empty directory, and so are the `holes` in it. The `omitted` files stay out.
    pub fn read(source: &str, root: &Path, holes: &[String], omitted: &[PathBuf]) -> io::Result<Self> {
        let mut entries = list(root, holes, &mut |_, _| Ok(true))?;
        entries.retain(|entry| !omitted.contains(&entry.path));
        Self::of(source, root, entries)
    }

    /// Reads the entries of the directory `root` that `keeps` accepts. Every user of the task may read them.
    pub fn read_project(source: &str, root: &Path, holes: &[String], keeps: &mut Filter<'_>) -> io::Result<Self> {
        let mut entries = list(root, holes, keeps)?;
        for entry in &mut entries {
            entry.owner = (0, 0);
            entry.mode = if entry.kind.is_dir() || entry.mode & 0o100 != 0 { 0o755 } else { 0o644 };
        }
        Self::of(source, root, entries)
    }

    /// Splits the entries into layers, and hashes them.
    fn of(source: &str, root: &Path, entries: Vec<Entry>) -> io::Result<Self> {
        let mut layers: Vec<Layer> = Vec::new();
        for (at, entry) in entries.iter().enumerate() {
            if at + 1 == entries.len() || (layers.len() + 1 < LAYERS_MAX && entry.ends_layer()) {
                let range = layers.last().map_or(0, |last| last.entries.end)..at + 1;
                let mut hashing = Hashing::default();
                pack(root, &entries[range.clone()], &mut hashing)?;
                layers.push(Layer { entries: range, digest: hex(&hashing.hash.finalize()), bytes: hashing.bytes });
            }
        }
        // The documents are formatted by hand, because their digests must never depend on a library's order of keys.
        let joined = |item: &dyn Fn(&Layer) -> String| layers.iter().map(item).collect::<Vec<_>>().join(",");
        let ids = joined(&|layer| format!(r#""sha256:{}""#, layer.digest));
        let rootfs = format!(r#"{{"type":"layers","diff_ids":[{ids}]}}"#);
        let config = format!(r#"{{"architecture":"{ARCHITECTURE}","os":"linux","rootfs":{rootfs},"history":[]}}"#);
        let parts = joined(&|layer| descriptor("layer.v1.tar", &layer.digest, layer.bytes));
        let own = descriptor("config.v1+json", &digest_of(config.as_bytes()), config.len() as u64);
        let manifest =
            format!(r#"{{"schemaVersion":2,"mediaType":"{MANIFEST_TYPE}","config":{own},"layers":[{parts}]}}"#);
        let (digest, config, manifest) = (digest_of(manifest.as_bytes()), config.into_bytes(), manifest.into_bytes());
        Ok(Self { source: source.into(), root: root.into(), entries, layers, config, manifest, digest })
    }

    /// Whether this path below the root ships.
    pub fn contains(&self, path: &Path) -> bool {
        self.entries.iter().any(|entry| entry.path == path)
    }

    /// The total size of the files.
    pub fn bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.bytes).sum()
    }

    /// The number and the total size of the files, for messages.
    pub fn size(&self) -> String {
        let files = self.entries.iter().filter(|entry| entry.kind.is_file());
        let bytes = human::bytes(self.bytes());
        format!("{}, {bytes}", human::count(files.count() as u64, "file"))
    }

    /// Uploads the content unless the cluster has it, and waits until its copies are stored.
    pub async fn upload(self, client: &Client, app: &str, deadline: &Deadline) -> Result<(), Failure> {
        let (name, source) = (image_name(app, &self.source, &self.digest), one_line(&self.source));
        let copies = match client.copy_files(&name).await {
            Err(error) if error.code() == Some(ErrorCode::NotFound) => {
                let sent = human::bytes(self.send(client, &name, deadline).await?);
                let copies = client.copy_files(&name).await?.data;
                report(format!(
                    "shipped {source} ({sent} sent); stored on {}",
                    human::count(copies.copies.into(), "peer")
                ));
                copies
            }
            answer => answer?.data,
        };
        for failure in copies.failures {
            report(format!("warning: cannot copy {source} to {failure}; the cluster keeps trying"));
        }
        Ok(())
    }

    /// Sends the layers that the peer lacks, and returns their size.
    async fn send(mut self, client: &Client, name: &str, deadline: &Deadline) -> Result<u64, Failure> {
        let id = |layer: &Layer| format!("sha256:{}", layer.digest);
        let missing = match client.missing_blobs(self.layers.iter().map(id).collect()).await {
            Err(error) if error.code() == Some(ErrorCode::NotFound) => {
                let message = format!("cannot ship {}: this peer's version does not support it", self.source);
                return Err(Failure::new(Exit::Refused, message).hint("upgrade rialtod on every machine"));
            }
            answer => answer?.data.blobs,
        };
        self.layers.retain(|layer| missing.contains(&id(layer)));
        let (bytes, source) = (self.layers.iter().map(|layer| layer.bytes).sum(), self.source.clone());
        let bar = progress_bar(&source, bytes);
        let counting = bar.clone();
        let archive = stream(move |sink| self.write_layout(&mut counting.wrap_write(sink)));
        let imported = deadline.excluding_progress(|| bar.position(), client.import(Naming::As(name), archive)).await;
        bar.finish_and_clear();
        imported.map(|_| bytes).map_err(|error| {
            let failure = Failure::from(error);
            Failure { message: format!("cannot ship {source}: {}", failure.message), ..failure }
                .hint("if a file changed during the upload, deploy again")
        })
    }

    /// Writes an OCI image layout with the remaining layers.
    fn write_layout(&self, to: &mut dyn Write) -> io::Result<()> {
        let header = |path: &str, bytes: u64| {
            let mut header = Header::new_gnu();
            header.set_path(path)?;
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(bytes);
            header.set_cksum();
            io::Result::Ok(header)
        };
        let manifest = descriptor("manifest.v1+json", &self.digest, self.manifest.len() as u64);
        let index = format!(r#"{{"schemaVersion":2,"manifests":[{manifest}]}}"#);
        let layout = json!({"imageLayoutVersion": "1.0.0"}).to_string();
        let blob = |digest: &str| format!("blobs/sha256/{digest}");
        let mut archive = Builder::new(to);
        for (path, bytes) in [
            ("oci-layout".to_string(), layout.as_bytes()),
            ("index.json".to_string(), index.as_bytes()),
            (blob(&self.digest), self.manifest.as_slice()),
            (blob(&digest_of(&self.config)), self.config.as_slice()),
        ] {
            archive.append(&header(&path, bytes.len() as u64)?, bytes)?;
        }
        for layer in &self.layers {
            // A layer consists of whole blocks, so it needs no padding.
            archive.get_mut().write_all(header(&blob(&layer.digest), layer.bytes)?.as_bytes())?;
            pack(&self.root, &self.entries[layer.entries.clone()], archive.get_mut())?;
        }
        archive.finish()
    }
}

/// Lists the entries in order, and enforces the limits before any file is read.
fn list(root: &Path, holes: &[String], keeps: &mut Filter<'_>) -> io::Result<Vec<Entry>> {
    let (mut entries, mut bytes) = (Vec::new(), 0_u64);
    let too_large = |limit: String| {
        io::Error::new(io::ErrorKind::FileTooLarge, format!("it exceeds the limit of {limit} for a path that ships"))
    };
    let mut visit = |path: &Path, found: &Metadata| {
        if holes.iter().any(|hole| path == Path::new(hole)) || !keeps(path, found)? {
            return Ok(false);
        }
        if found.is_symlink() && leads_out(root, path)? {
            return Err(escapes(&root.join(path)));
        }
        if path.file_name().is_some_and(|name| name.as_bytes().starts_with(WHITEOUT)) {
            return Err(io::Error::other(format!("{}: names that start with .wh. cannot ship", path.display())));
        }
        let entry = Entry::of(path, found);
        bytes = bytes.saturating_add(entry.bytes);
        entries.push(entry);
        match (bytes > BYTES_MAX, entries.len() > ENTRIES_MAX) {
            (true, _) => Err(too_large(human::bytes(BYTES_MAX))),
            (_, true) => Err(too_large(format!("{ENTRIES_MAX} files"))),
            _ => Ok(true),
        }
    };
    if root.exists() {
        walk(root, &mut visit)?;
    }
    let mount_points = holes.iter().flat_map(|hole| Path::new(hole).ancestors());
    entries.extend(mount_points.chain([Path::new("")]).map(Entry::created));
    // The sort is stable, so a directory that exists keeps its own entry.
    entries.sort_by(|one, other| one.path.cmp(&other.path));
    entries.dedup_by(|later, first| later.path == first.path);
    Ok(entries)
}

/// Writes one layer.
fn pack(root: &Path, entries: &[Entry], to: &mut dyn Write) -> io::Result<()> {
    let mut archive = Builder::new(to);
    for entry in entries {
        // Joining an empty path would add a slash.
        let within = |base: &Path| base.components().chain(entry.path.components()).collect::<PathBuf>();
        let (from, name) = (within(root), within(Path::new(ROOT)));
        let mut header = Header::new_gnu();
        header.set_entry_type(entry.kind);
        header.set_mode(entry.mode);
        header.set_uid(entry.owner.0.into());
        header.set_gid(entry.owner.1.into());
        header.set_mtime(0);
        header.set_size(entry.bytes);
        match entry.kind {
            EntryType::Symlink => {
                archive.append_link(&mut header, name, fs::read_link(&from).map_err(unreadable(&from))?)?
            }
            EntryType::Directory => archive.append_data(&mut header, name, io::empty())?,
            _ => {
                let file = io::BufReader::with_capacity(READ_BYTES, File::open(&from).map_err(unreadable(&from))?);
                // Write exactly the size in the header. The peer rejects a layer whose content has changed.
                archive.append_data(&mut header, name, file.chain(io::repeat(0)).take(entry.bytes))?;
            }
        }
    }
    archive.finish()
}

fn descriptor(kind: &str, digest: &str, bytes: u64) -> String {
    format!(r#"{{"mediaType":"application/vnd.oci.image.{kind}","digest":"sha256:{digest}","size":{bytes}}}"#)
}

fn digest_of(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

/// Counts and hashes the bytes that are written to it.
#[derive(Default)]
struct Hashing {
    hash: Sha256,
    bytes: u64,
}

impl Write for Hashing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
