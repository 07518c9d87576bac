//! Names the builds of a tag, and copies them from other machines.
//!
//! A peer stores the newest build of a tag under the tag, and the earlier ones as `TAG@DIGEST`.
//!
//! # Invariants
//!
//! - A peer never overwrites a build: the one that loses its tag stays as `TAG@DIGEST`. `view/image_builds.rs` decides
//!   which machines store a build, and `view/image_uses.rs` which builds stay.

use std::collections::BTreeMap;
use std::io;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rialto_data::model::images::ImageBuild;
use rialto_data::model::images::{IMPORT_MARK, digest_of, tag_of};
use rialto_data::model::shipped::is_shipped;

use super::blob::Digest;
use super::fetch::{Fetch, Sources};
use super::name::{check_name, with_digest};
use super::names::Entry;
use super::throttle::Purpose;
use super::{ImageError, ImageInfo, Images, Lease, Origin, blocking};

/// The time within which the ledger records an import or a pull. Until then, the new build looks like an earlier one.
const UNRECORDED_MAX: Duration = Duration::from_secs(30);

impl Images {
    /// Returns all images as the ledger records them. An imported image has the [`IMPORT_MARK`].
    #[doc(hidden)]
    pub fn records(&self) -> Vec<ImageInfo> {
        let record = |Entry { mut info, origin }| {
            info.layers.extend((origin == Origin::Import && !is_shipped(&info.name)).then_some(IMPORT_MARK));
            info
        };
        self.names().iter().filter_map(|name| self.entry(name)).map(record).collect()
    }

    /// Fetches a build from the machines that have it, never from a registry. An imported one is kept like an import.
    #[doc(hidden)]
    pub async fn copy_build(&self, mut build: ImageBuild, fetch: &dyn Fetch) -> Result<(), ImageError> {
        let (name, digest) = (build.name.clone(), parse(&build.digest)?);
        let pull = self.pulling(&name);
        let _guard = pull.mutex.lock().await;
        let mut sources = Sources::new(self, &name, &build.holders, fetch, Purpose::Task).await?;
        sources.registries.clear();
        self.pull_from_any(Some(&digest), &sources, &pull.progress).await?;
        build.is_kept_here = true;
        let images = self.clone();
        blocking(move || images.name_build(&build)).await
    }

    /// Gives a build that this machine has the name that the cluster has chosen. Blocks.
    #[doc(hidden)]
    pub fn name_build(&self, build: &ImageBuild) -> Result<(), ImageError> {
        check_name(&build.name)?;
        let (digest, brought) = (parse(&build.digest)?, self.brought());
        let tag = tag_of(&build.name);
        let tagged: Vec<Entry> =
            [tag.to_owned(), format!("{tag}:latest")].iter().filter_map(|name| self.entry(name)).collect();
        let is_unrecorded = |entry: &Entry| {
            brought.get(&entry.info.name).is_some_and(|at| at.elapsed() < UNRECORDED_MAX)
                && !build.recorded_here.contains(&entry.info.digest)
        };
        if tagged.iter().any(is_unrecorded) {
            return Ok(());
        }
        let _lease = self.lease_digest(&digest);
        let missing = || ImageError::Missing("the image is not on this machine".into());
        let resolved = self.held(&build.name, Some(&digest)).ok_or_else(missing)?;
        let manifest = resolved.digests.last().and_then(|manifest| self.document(manifest)).ok_or_else(missing)?;
        let own: Vec<&Entry> = tagged.iter().filter(|entry| entry.info.digest == build.digest).collect();
        let origin = match build.is_imported && build.is_kept_here {
            true => Origin::Import,
            false => own.first().map_or(Origin::Peer, |entry| entry.origin.clone()),
        };
        let info = ImageInfo {
            name: build.name.clone(),
            digest: build.digest.clone(),
            bytes: resolved.manifest.bytes() + manifest.len() as u64,
            layers: resolved.manifest.layers.iter().map(|layer| layer.digest.ring()).collect(),
        };
        self.replace_name(&Entry { info, origin })?;
        self.sync_entries()?;
        if digest_of(&build.name).is_some() {
            own.iter().try_for_each(|entry| self.drop_name(&entry.info.name))?;
        }
        Ok(())
    }

    /// Whether the store keeps the image with this name like an import.
    #[doc(hidden)]
    pub fn is_import(&self, name: &str) -> bool {
        self.entry(name).is_some_and(|entry| entry.origin == Origin::Import)
    }

    /// Gives a new image its name. `is_brought` means that it was requested by name, and not by digest.
    pub(super) fn assign_name(&self, entry: &Entry, is_brought: bool) -> io::Result<()> {
        let mut brought = self.brought();
        brought.retain(|_, at| at.elapsed() < UNRECORDED_MAX);
        if is_brought {
            brought.insert(entry.info.name.clone(), Instant::now());
        }
        self.replace_name(entry)
    }

    /// Writes a name. In a peer's store, the build that had the name stays as `TAG@DIGEST`, because an app may need it.
    fn replace_name(&self, entry: &Entry) -> io::Result<()> {
        let ImageInfo { name, digest, .. } = &entry.info;
        if !self.0.is_of_peer || digest_of(name).is_some() {
            return self.write_name(entry);
        }
        let replaced = self.entry(name).filter(|old| old.info.digest != *digest);
        // A sweep that lists the names during the change could miss either build.
        let digests = replaced.iter().map(|old| &old.info.digest).chain([digest]);
        let _leases: Vec<Lease> = digests.filter_map(|digest| self.lease_digest(&Digest::parse(digest)?)).collect();
        if let Some(mut old) = replaced {
            old.info.name = format!("{name}@{}", old.info.digest);
            if check_name(&old.info.name).is_ok() && !self.is_import(&old.info.name) {
                self.write_name(&old)?;
                self.sync_entries()?;
            }
        }
        self.write_name(entry)?;
        match Digest::parse(digest).map(|digest| with_digest(name, &digest)) {
            Some(duplicate) if entry.origin == Origin::Import && self.get(&duplicate).is_some() => {
                self.drop_name(&duplicate)
            }
            _ => Ok(()),
        }
    }

    /// Leases the blobs and layers of an image, if the store has its manifest.
    fn lease_digest(&self, digest: &Digest) -> Option<Lease> {
        let resolved = self.resolved(digest)?;
        Some(self.lease(&resolved.digests, &resolved.manifest, self.config_of(&resolved.manifest).ok().as_ref()))
    }

    fn brought(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.0.brought.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn parse(digest: &str) -> Result<Digest, ImageError> {
    Digest::parse(digest).ok_or_else(|| ImageError::Invalid(format!("{digest:?} is not a SHA-256 digest")))
}
