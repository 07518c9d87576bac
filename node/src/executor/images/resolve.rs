//! Resolves a name or digest to a manifest in the local store.
//!
//! A multi-platform image is an index with one digest for all platforms. Each machine follows the index to its own
//! manifest.

use std::fs;

use super::blob::Digest;
use super::manifest::{Config, Manifest, choices, is_index};
use super::{ImageError, Images, read_document};

/// The maximum nesting of indexes.
pub(super) const DEPTH_MAX: usize = 3;

/// The manifest for this machine's platform and the digests that lead to it.
pub(super) struct Resolved {
    /// The digests of the indexes, outermost first, followed by that of the manifest.
    pub digests: Vec<Digest>,
    pub manifest: Manifest,
}

impl Resolved {
    /// Returns the digest that identifies the image on every machine.
    pub fn digest(&self) -> &Digest {
        &self.digests[0]
    }
}

impl Images {
    /// Resolves a digest. Returns `None` if an index or the manifest is not in the store.
    pub(super) fn resolved(&self, digest: &Digest) -> Option<Resolved> {
        let mut digests = vec![digest.clone()];
        while digests.len() <= DEPTH_MAX + 1 {
            let bytes = fs::read(self.blob_file(&digests[digests.len() - 1])).ok()?;
            if !is_index(&bytes) {
                return Some(Resolved { digests, manifest: Manifest::read(&bytes).ok()? });
            }
            digests.push(choices(&bytes).ok()?.into_iter().next()?.named.digest);
        }
        None
    }

    /// Resolves `digest`, or else `name`. Returns `None` unless all blobs of the image are in the store.
    pub(super) fn held(&self, name: &str, digest: Option<&Digest>) -> Option<Resolved> {
        let own = || Digest::parse(&self.get(name)?.digest);
        let resolved = self.resolved(&digest.cloned().or_else(own)?)?;
        let is_whole = resolved.manifest.blobs().all(|blob| self.has_blob(&blob.digest));
        is_whole.then_some(resolved)
    }

    /// Reads the configuration that a manifest refers to. The blob must be in the store.
    pub(super) fn config_of(&self, manifest: &Manifest) -> Result<Config, ImageError> {
        manifest.config(&read_document(&self.blob_file(&manifest.config.digest))?)
    }
}
