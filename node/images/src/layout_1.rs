//! Converts the images that releases up to bb2a02a6 unpacked.
//!
//! Layout 1 has no records, and a layer in it may carry directory metadata from another image. When a task first
//! needs such an image, its blobs get records and its dependent layers are unpacked again. No directory changes in
//! place, because running tasks may have mounted it.

use std::fs::File;
use std::io::{self, Read};
use std::sync::PoisonError;

use super::blob::{Digest, Hashing};
use super::layer_names::ImageLayer;
use super::manifest::Manifest;
use super::unpack::decompressed;
use super::{IMAGE_BYTES_MAX, ImageError, Images};

/// The estimated size of unpacked layers, as a multiple of their compressed size.
const UNPACKED_FACTOR: u64 = 3;

impl Images {
    /// Returns the directory names of an image's layers for a task, lowest first. It unpacks what is missing.
    pub(super) fn layers_for_task(
        &self,
        manifest: &Manifest,
        layers: &[ImageLayer],
    ) -> Result<Vec<String>, ImageError> {
        if let Some(names) = self.verified_names(layers) {
            return Ok(names);
        }

        let ids: Vec<Digest> = layers.iter().map(|layer| layer.id.clone()).collect();
        let old_names = self.layer_names(&ids);
        if !old_names.iter().all(|name| self.has_layer(name)) {
            return self.unpack_all(layers);
        }

        // The image ran before the upgrade. A full disk, a lost blob or the size limit must not stop it now.
        let is_short = self.is_short_of(manifest.bytes().saturating_mul(UNPACKED_FACTOR))?;
        if is_short && self.has_true_diff_ids(layers) {
            return Ok(old_names);
        }
        match self.unpack_all(layers) {
            Err(error) if self.has_true_diff_ids(layers) => {
                tracing::warn!(%error, "cannot unpack an image again; using the layers of an earlier release");
                Ok(old_names)
            }
            unpacked => unpacked,
        }
    }

    /// Checks an image's diff IDs without writing to the disk. A blob that is lost cannot be checked, and passes.
    fn has_true_diff_ids(&self, layers: &[ImageLayer]) -> bool {
        layers.iter().all(|layer| match self.record(&layer.blob) {
            Some(record) => record.confirms(&layer.id),
            // The verification deletes a damaged blob, which then counts as lost.
            None => {
                self.hashes_to_diff_id(layer).unwrap_or(false) || matches!(self.verify_blob(&layer.blob), Ok(false))
            }
        })
    }

    fn hashes_to_diff_id(&self, layer: &ImageLayer) -> Result<bool, ImageError> {
        // A large blob takes minutes, so only the first task reads it, and the others wait for the result.
        let mutex = self.layer_mutex(&layer.blob.hex());
        let _guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
        let confirmed = || self.0.confirmed_diff_ids.lock().unwrap_or_else(PoisonError::into_inner);
        if confirmed().get(&layer.blob) == Some(&layer.id) {
            return Ok(true);
        }

        let packed = File::open(self.blob_file(&layer.blob))?;
        let mut stream = decompressed(packed)?.take(self.0.bounds.0.max(IMAGE_BYTES_MAX));
        let mut seen = Hashing::new(io::sink());
        io::copy(&mut stream, &mut seen)?;
        if seen.digest() != layer.id {
            return Ok(false);
        }

        confirmed().insert(layer.blob.clone(), layer.id.clone());
        Ok(true)
    }
}
