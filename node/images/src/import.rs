//! Imports an image from an OCI image layout or a `docker save` archive.
//!
//! The input is untrusted until its digests are verified. Paths in the archive never become paths on this machine, and
//! only the blobs that the image needs are kept.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::Instant;

use nix::libc;
use rialto_data::model::shipped::is_shipped;

use super::blob::{Digest, Hashing, receive};
use super::docker_archive::{self, Saved};
use super::manifest::{BlobRef, Choice, Manifest, choices, is_index};
use super::name::{Reference, check_name, familiar};
use super::platform::{Fit, check_config};
use super::relabel::relabel;
use super::tar_entries;
use super::unpack::decompressed;
use super::{
    DOCUMENT_BYTES_MAX, IMAGE_BYTES_MAX, ImageError, ImageInfo, Images, Incoming, Origin, read_document, too_large,
};

const ENTRIES_MAX: usize = 10_000;
/// The maximum nesting of indexes.
const DEPTH_MAX: usize = 3;
/// The maximum length of a chain of symlinks.
const LINKS_MAX: usize = 8;
/// The maximum length of a path in the archive. Each path stays in memory until the archive ends.
const PATH_BYTES_MAX: usize = 1024;

/// How to name an imported image.
#[derive(Clone, Copy, Debug)]
pub enum Naming<'a> {
    As(&'a str),
    /// Use the name in the archive, or this one if the archive has none.
    OwnOr(Option<&'a str>),
}

impl<'a> Naming<'a> {
    fn chosen(self) -> Option<&'a str> {
        match self {
            Naming::As(name) => Some(name),
            Naming::OwnOr(_) => None,
        }
    }

    /// Validates the name, if one is given.
    pub fn check(self) -> Result<(), ImageError> {
        match self {
            Naming::As(name) | Naming::OwnOr(Some(name)) => check_name(name),
            Naming::OwnOr(None) => Ok(()),
        }
    }
}

/// Imports a tar stream.
pub fn archive(
    images: &Images,
    name: Naming<'_>,
    archive: impl Read,
    admits: &dyn Fn(&str, u64) -> bool,
) -> Result<ImageInfo, ImageError> {
    let mut importer = Importer::new(images)?;
    let mut archive = decompressed(archive)?.take(importer.bytes_max);
    let mut count = 0;
    tar_entries::read(&mut archive, |member, content| {
        count += 1;
        if count > ENTRIES_MAX {
            return Err(ImageError::Invalid(format!("the archive has more than {ENTRIES_MAX} entries")));
        }
        let parts = parts(&member.path)?;
        match &member.link {
            Some(target) => importer.link(&parts, target, member.kind.is_symlink()),
            None if member.kind.is_dir() => Ok(()),
            None if member.kind.is_file() => importer.put(&parts, content).map_err(torn),
            None => Err(ImageError::Invalid(format!("archive entry {} is not a regular file", parts.join("/")))),
        }
    })?;
    importer.finish(images, name, admits)
}

/// Imports a directory that holds an OCI image layout.
pub fn dir(images: &Images, name: Naming<'_>, dir: &Path) -> Result<ImageInfo, ImageError> {
    let mut importer = Importer::new(images)?;
    for document in ["oci-layout", "index.json"] {
        importer.put(&[document.to_owned()], &mut open(&dir.join(document))?)?;
    }
    for (count, entry) in fs::read_dir(dir.join("blobs/sha256"))?.enumerate() {
        let entry = entry?;
        if count == ENTRIES_MAX {
            return Err(ImageError::Invalid(format!("the layout has more than {ENTRIES_MAX} blobs")));
        }
        let name = entry.file_name().to_string_lossy().into_owned();
        importer.put(&["blobs".to_owned(), "sha256".to_owned(), name], &mut open(&entry.path())?)?;
    }
    importer.finish(images, name, &|_, _| true)
}

fn open(path: &Path) -> io::Result<File> {
    fs::OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

struct Importer {
    incoming: Incoming,
    /// The size limit of the archive, which may hold several images.
    bytes_max: u64,
    bytes_left: u64,
    has_layout: bool,
    index: Option<Vec<u8>>,
    /// The digests of the received blobs.
    blobs: BTreeSet<Digest>,
    /// The `manifest.json` of a Docker archive. It refers to `files` and `links` by path.
    saved: Option<Vec<u8>>,
    files: BTreeMap<String, BlobRef>,
    links: BTreeMap<String, String>,
    /// A file in `blobs/sha256` whose name is no digest. Only a Docker archive may have one.
    misnamed: Option<String>,
}

impl Importer {
    fn new(images: &Images) -> io::Result<Self> {
        let bytes_max = images.0.bounds.0.max(IMAGE_BYTES_MAX);
        Ok(Self {
            incoming: images.incoming()?,
            bytes_max,
            bytes_left: bytes_max,
            has_layout: false,
            index: None,
            blobs: BTreeSet::new(),
            saved: None,
            files: BTreeMap::new(),
            links: BTreeMap::new(),
            misnamed: None,
        })
    }

    fn put(&mut self, path: &[String], from: &mut dyn Read) -> Result<(), ImageError> {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        match path[..] {
            ["oci-layout"] => {
                #[derive(serde::Deserialize)]
                #[serde(rename_all = "camelCase")]
                struct Layout {
                    image_layout_version: String,
                }
                let layout: Layout = serde_json::from_slice(&document(from)?)
                    .map_err(|error| ImageError::Invalid(format!("cannot parse oci-layout: {error}")))?;
                if !layout.image_layout_version.starts_with("1.") {
                    let version = layout.image_layout_version;
                    return Err(ImageError::Invalid(format!(
                        "unsupported OCI layout version {version}; only version 1 is supported"
                    )));
                }
                self.has_layout = true;
            }
            ["index.json"] => self.index = Some(document(from)?),
            ["manifest.json"] => self.saved = Some(document(from)?),
            ["blobs", "sha256", name] => {
                // Bazel's rules list such blobs in a Docker manifest and add an extension to layers.
                let Some(digest) = Digest::from_hex(name.strip_suffix(".tar.gz").unwrap_or(name)) else {
                    self.misnamed = Some(name.to_owned());
                    return self.put_part(&path.join("/"), from);
                };
                let bytes = receive(from, &self.place(&digest), &digest, self.bytes_left)?;
                self.bytes_left -= bytes;
                self.blobs.insert(digest.clone());
                self.files.insert(path.join("/"), BlobRef { digest, bytes });
            }
            // A Docker manifest may list any file, and it often comes last.
            _ => self.put_part(&path.join("/"), from)?,
        }
        Ok(())
    }

    /// Stores a file whose digest is not known in advance.
    fn put_part(&mut self, path: &str, from: &mut dyn Read) -> Result<(), ImageError> {
        // If the image needs the file, the import fails later because the archive lacks it.
        if path.len() > PATH_BYTES_MAX {
            return Ok(());
        }

        let temporary = self.incoming.path().join("part");
        let mut file = Hashing::new(File::create(&temporary)?);
        io::copy(&mut from.take(self.bytes_left.saturating_add(1)), &mut file)?;
        if file.bytes > self.bytes_left {
            return Err(too_large(self.bytes_max));
        }
        self.bytes_left -= file.bytes;
        let named = BlobRef { digest: file.digest(), bytes: file.bytes };
        fs::rename(temporary, self.place(&named.digest))?;
        self.blobs.insert(named.digest.clone());
        self.files.insert(path.to_owned(), named);
        Ok(())
    }

    /// Records a link. Docker stores a repeated layer once and links to it, so links within the archive are allowed.
    fn link(&mut self, path: &[String], target: &Path, is_symlink: bool) -> Result<(), ImageError> {
        let own = path.join("/");
        let target = target.to_string_lossy();
        if target.starts_with('/') || own.len().max(target.len()) > PATH_BYTES_MAX {
            return Err(a_link(path));
        }

        // A symlink starts at its own directory, and a hard link at the archive's root.
        let target = if is_symlink { format!("{own}/../{target}") } else { target.into_owned() };
        let target = docker_archive::clean(&target).ok_or_else(|| a_link(path))?;
        self.links.insert(own, target);
        Ok(())
    }

    fn finish(
        mut self,
        images: &Images,
        naming: Naming<'_>,
        admits: &dyn Fn(&str, u64) -> bool,
    ) -> Result<ImageInfo, ImageError> {
        if let Some(name) = &self.misnamed
            && (self.has_layout || self.saved.is_none())
        {
            return Err(ImageError::Invalid(format!("the blob name {name:?} is not a SHA-256 digest")));
        }

        let index = self.index.take();
        let (bytes, own) = match (&index, &self.saved) {
            (Some(index), _) if self.has_layout => self.choose(index, naming.chosen(), DEPTH_MAX)?,
            (_, Some(saved)) if !self.has_layout => {
                let saved = docker_archive::read(saved)?;
                self.resolve_links();
                self.choose_saved(&saved, naming.chosen())?
            }
            _ if self.has_layout => return Err(ImageError::Invalid("the layout has no index.json".into())),
            _ => {
                let reason =
                    "not an image archive: it has neither an OCI `oci-layout` file nor a Docker `manifest.json`";
                return Err(ImageError::Invalid(reason.into()));
            }
        };
        let name = match (naming, own) {
            (Naming::As(name), _) => name.to_owned(),
            (Naming::OwnOr(_), Some(own)) if check_name(&own).is_ok() => own,
            (Naming::OwnOr(Some(name)), _) => name.to_owned(),
            _ => return Err(ImageError::Invalid("the archive has no name for the image; specify one".into())),
        };
        let manifest = Manifest::read(&bytes)?;
        images.check_size(&manifest)?;
        if !admits(&Digest::of(&bytes).to_string(), manifest.bytes().saturating_add(bytes.len() as u64)) {
            return Err(ImageError::Invalid(format!("image {name} is not admitted")));
        }
        for blob in manifest.blobs() {
            // An upload of shipped content omits the blobs that the store has.
            let is_stored = || fs::hard_link(images.blob_file(&blob.digest), self.place(&blob.digest)).is_ok();
            if !(self.blobs.contains(&blob.digest) || (is_shipped(&name) && is_stored())) {
                return Err(ImageError::Invalid(format!("the layout lacks blob {}", blob.digest)));
            }
            let size = fs::metadata(self.place(&blob.digest))?.len();
            if size != blob.bytes {
                let (digest, promised) = (&blob.digest, blob.bytes);
                return Err(ImageError::Invalid(format!(
                    "blob {digest} has {size} bytes, but its manifest specifies {promised}"
                )));
            }
        }
        let config = read_document(&self.place(&manifest.config.digest))?;
        check_config(&config)?;
        let config = manifest.config(&config)?;
        // The blobs are already on this file system, so only the unpacked layers need space.
        images.relieve(manifest.bytes().saturating_mul(2))?;
        let lease = images.lease(&[Digest::of(&bytes)], &manifest, Some(&config));
        for digest in manifest.blobs().map(|blob| &blob.digest).collect::<BTreeSet<_>>() {
            // Unpacking syncs the disk only if it adds a layer.
            File::open(self.place(digest))?.sync_all()?;
            fs::rename(self.place(digest), images.blob_file(digest))?;
        }
        // Importing an image again replaces its damaged layers.
        for layer in images.layer_names(&config.layers).into_iter().filter(|_| !is_shipped(&name)) {
            images.verify_layer(&layer, Instant::now())?;
        }
        let installed = images.install(&name, &[], &bytes, Origin::Import, false);
        drop(lease);
        if installed.is_err() {
            // Leave nothing of a rejected image behind.
            images.collect(None)?;
        }
        installed
    }

    /// Returns the manifest for this machine's platform and its name in the archive.
    fn choose(
        &mut self,
        index: &[u8],
        name: Option<&str>,
        depth: usize,
    ) -> Result<(Vec<u8>, Option<String>), ImageError> {
        let all: Vec<Choice> =
            choices(index)?.into_iter().filter(|choice| self.blobs.contains(&choice.named.digest)).collect();
        let is_it = |choice: &&Choice| choice.name.as_deref().zip(name).is_some_and(|(own, name)| is_called(own, name));
        let called = all.iter().find(is_it);
        // Entries without a name, such as signatures, are not separate images.
        let mut named: Vec<&Choice> = all.iter().filter(|choice| choice.name.is_some()).collect();
        // Nor is a 32-bit variant beside a better one.
        let is_narrow = |choice: &Choice| matches!(choice.fit, Fit::Narrow(_));
        if named.iter().any(|choice| !is_narrow(choice)) {
            named.retain(|choice| !is_narrow(choice));
        }
        let images: BTreeSet<&Digest> = named.iter().map(|choice| &choice.named.digest).collect();
        // A nested index describes one image for several platforms.
        if depth == DEPTH_MAX && called.is_none() && images.len() > 1 {
            return Err(several(named.iter().filter_map(|choice| choice.name.as_deref())));
        }
        let here = called.or_else(|| named.first().copied()).or_else(|| all.first());
        let here =
            here.ok_or_else(|| ImageError::Invalid("the layout has no image for this machine's platform".into()))?;
        let bytes = read_document(&self.place(&here.named.digest))?;
        // `latest` alone is a tag, not a name.
        let own = here.name.as_deref().map(familiar).filter(|name| *name != "latest").map(str::to_owned);
        match (is_index(&bytes), depth) {
            (false, _) => Ok((self.with_listed_architecture(bytes, here)?, own)),
            (true, 0) => Err(ImageError::Invalid("the layout's indexes are nested too deeply".into())),
            (true, _) => self.choose(&bytes, name, depth - 1).map(|(bytes, inner)| (bytes, own.or(inner))),
        }
    }

    /// Returns the manifest of an index entry, corrected if only the entry says that this machine can run the image.
    fn with_listed_architecture(&mut self, manifest: Vec<u8>, entry: &Choice) -> Result<Vec<u8>, ImageError> {
        let Some(architecture) = &entry.architecture else { return Ok(manifest) };
        let digest = Manifest::read(&manifest)?.config.digest;
        if !self.blobs.contains(&digest) {
            return Ok(manifest);
        }

        let config = read_document(&self.place(&digest))?;
        if check_config(&config).is_ok() {
            return Ok(manifest);
        }

        let corrected = relabel(&manifest, &config, architecture)?;
        fs::write(self.place(&Digest::of(&corrected.config)), &corrected.config)?;
        self.blobs.insert(Digest::of(&corrected.config));
        Ok(corrected.manifest)
    }

    fn choose_saved(&self, all: &[Saved], name: Option<&str>) -> Result<(Vec<u8>, Option<String>), ImageError> {
        let called =
            all.iter().find(|saved| name.is_some_and(|name| saved.names().iter().any(|own| is_called(own, name))));
        let chosen = match (called, all) {
            (Some(called), _) => called,
            (None, [only]) => only,
            _ => return Err(several(all.iter().flat_map(Saved::names).map(String::as_str))),
        };
        let own = chosen.names().first().map(|own| familiar(own).to_owned());
        Ok((chosen.manifest(&self.files)?, own))
    }

    fn resolve_links(&mut self) {
        for (path, first) in &self.links {
            let mut target = first;
            for _ in 0..LINKS_MAX {
                match self.links.get(target) {
                    Some(further) => target = further,
                    None => break,
                }
            }
            if let Some(named) = self.files.get(target).cloned() {
                self.files.insert(path.clone(), named);
            }
        }
    }

    fn place(&self, digest: &Digest) -> PathBuf {
        self.incoming.path().join(digest.hex())
    }
}

/// Returns whether the archive's name `own` matches the requested `name`. `web` matches `web:latest`, and a layout may
/// give only the tag.
fn is_called(own: &str, name: &str) -> bool {
    let Ok(asked) = Reference::parse(familiar(name)) else { return false };
    own == asked.version || Reference::parse(familiar(own)).is_ok_and(|own| own == asked)
}

fn several<'a>(names: impl Iterator<Item = &'a str>) -> ImageError {
    let names = names.map(familiar).collect::<Vec<_>>().join(", ");
    ImageError::Invalid(match names.is_empty() {
        true => "the archive has several unnamed images; create an archive with only one".into(),
        false => format!("the archive has several images; choose one of {names}"),
    })
}

fn a_link(path: &[String]) -> ImageError {
    ImageError::Invalid(format!("archive entry {} is a link to no file of the archive", path.join("/")))
}

/// Reports a read error as an invalid archive, unless the disk caused it.
fn torn(error: ImageError) -> ImageError {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    match error {
        ImageError::Io(error) if matches!(error.kind(), UnexpectedEof | InvalidData | InvalidInput) => {
            ImageError::Invalid(format!("cannot read the archive: {error}"))
        }
        other => other,
    }
}

fn document(from: &mut dyn Read) -> Result<Vec<u8>, ImageError> {
    let mut bytes = Vec::new();
    from.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
        return Err(ImageError::Invalid(format!(
            "a JSON file in the archive is larger than {DOCUMENT_BYTES_MAX} bytes"
        )));
    }
    Ok(bytes)
}

/// Splits a path into its components. Fails if the path points outside the archive.
fn parts(path: &Path) -> Result<Vec<String>, ImageError> {
    let refuse = || ImageError::Invalid(format!("the path {} points outside the archive", path.display()));
    path.components()
        .filter(|component| !matches!(component, Component::CurDir))
        .map(|component| match component {
            Component::Normal(name) => Ok(name.to_string_lossy().into_owned()),
            _ => Err(refuse()),
        })
        .collect()
}
