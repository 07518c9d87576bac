//! Resolves a name or digest to a manifest in the local store.
//!
//! A multi-platform image is an index with one digest for all platforms. Each machine follows the index to its own
//! manifest.

use super::blob::Digest;
use super::integrity::lost;
use super::manifest::{Config, Manifest, choices, is_index};
use super::{ImageError, Images, platform};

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
    /// Resolves a digest. Returns `None` if an index or the manifest is missing or damaged.
    pub(super) fn resolved(&self, digest: &Digest) -> Option<Resolved> {
        self.follow_indexes(digest).ok()
    }

    /// Like [`Images::resolved`]. The error is the document that is missing or damaged, if that is the cause.
    pub(super) fn follow_indexes(&self, digest: &Digest) -> Result<Resolved, Option<Digest>> {
        let mut digests = vec![digest.clone()];
        while digests.len() <= DEPTH_MAX + 1 {
            let last = &digests[digests.len() - 1];
            let bytes = self.document(last).ok_or_else(|| last.clone())?;
            if !is_index(&bytes) {
                return Ok(Resolved { digests, manifest: Manifest::read(&bytes).map_err(|_| None)? });
            }
            // An earlier release may have pulled another of the variants that this machine can run.
            let choices = choices(&bytes).map_err(|_| None)?;
            let choice = choices.iter().find(|choice| self.has_blob(&choice.named.digest)).or(choices.first());
            digests.push(choice.ok_or(None)?.named.digest.clone());
        }
        Err(None)
    }

    /// Resolves a name.
    pub(super) fn named(&self, name: &str) -> Option<Resolved> {
        self.resolved(&Digest::parse(&self.get(name)?.digest)?)
    }

    /// Resolves `digest`, or else `name`. Returns `None` unless a task can start without a download.
    pub(super) fn held(&self, name: &str, digest: Option<&Digest>) -> Option<Resolved> {
        let resolved = digest.map_or_else(|| self.named(name), |digest| self.resolved(digest))?;
        let has_blobs = resolved.manifest.blobs().all(|blob| self.has_blob(&blob.digest));
        // An unpacked layer stays usable when its blob is lost.
        let is_unpacked = || self.config_of(&resolved.manifest).is_ok_and(|config| self.has_layers(&config.layers));
        (has_blobs || is_unpacked()).then_some(resolved)
    }

    /// Fails if the configuration that a manifest refers to names a platform that this machine cannot run.
    pub(super) fn check_platform(&self, manifest: &Manifest) -> Result<(), ImageError> {
        let digest = &manifest.config.digest;
        platform::check_config(&self.document(digest).ok_or_else(|| lost(&self.blob_file(digest)))?)
    }

    /// Reads and verifies the configuration that a manifest refers to.
    pub(super) fn config_of(&self, manifest: &Manifest) -> Result<Config, ImageError> {
        let digest = &manifest.config.digest;
        manifest.config(&self.document(digest).ok_or_else(|| lost(&self.blob_file(digest)))?)
    }
}
