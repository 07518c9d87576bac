//! What a name or a digest means on this machine. An image for several kinds of machines is an index, and has one
//! digest for all of them: each follows it to the manifest that is its own.

use std::fs;

use super::blob::Digest;
use super::manifest::{Config, Manifest, choices, is_index};
use super::{ImageError, Images, read_document};

/// Indexes within indexes.
pub(super) const DEPTH_MAX: usize = 3;

/// The manifest for this machine, and what led to it.
pub(super) struct Meaning {
    /// Of the indexes on the way, the one that was asked for first, and of the manifest itself at last.
    pub digests: Vec<Digest>,
    pub manifest: Manifest,
}

impl Meaning {
    /// What the image is known by, here and elsewhere.
    pub fn digest(&self) -> &Digest {
        &self.digests[0]
    }
}

impl Images {
    /// What a digest means, as far as the documents are here.
    pub(super) fn meaning(&self, digest: &Digest) -> Option<Meaning> {
        let mut digests = vec![digest.clone()];
        while digests.len() <= DEPTH_MAX + 1 {
            let bytes = fs::read(self.blob_file(&digests[digests.len() - 1])).ok()?;
            if !is_index(&bytes) {
                return Some(Meaning { digests, manifest: Manifest::read(&bytes).ok()? });
            }
            digests.push(choices(&bytes).ok()?.into_iter().next()?.named.digest);
        }
        None
    }

    /// The image that is meant, if everything that it needs is here: that of the digest, or else whatever the name means.
    pub(super) fn held(&self, name: &str, digest: Option<&Digest>) -> Option<Meaning> {
        let own = || Digest::parse(&self.get(name)?.digest);
        let meaning = self.meaning(&digest.cloned().or_else(own)?)?;
        let is_whole = meaning.manifest.blobs().all(|blob| self.has_blob(&blob.digest));
        is_whole.then_some(meaning)
    }

    /// The configuration that a manifest names; it is here.
    pub(super) fn config_of(&self, manifest: &Manifest) -> Result<Config, ImageError> {
        manifest.config(&read_document(&self.blob_file(&manifest.config.digest))?)
    }
}
