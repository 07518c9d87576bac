//! Verifies whole images, and restores their damaged parts from peers or the registry.

use std::time::Instant;

use rialto_data::base::ids::PeerId;
use rialto_data::model::shipped::is_shipped;

use super::blob::Digest;
use super::fetch::{Fetch, Sources};
use super::integrity::lost;
use super::layer_names::ImageLayer;
use super::names::Entry;
use super::throttle::Purpose;
use super::{ImageError, ImageInfo, Images, Origin, blocking};

impl Images {
    /// Reads all blobs and unpacked layers of an image, and discards the damaged ones. Returns whether the image is
    /// complete. Blocks.
    pub fn verify(&self, name: &str) -> Result<bool, ImageError> {
        let Some(resolved) = self.named(name) else { return Ok(false) };
        let config = self.config_of(&resolved.manifest).ok();
        let _lease = self.lease(&resolved.digests, &resolved.manifest, config.as_ref());
        for layer in &resolved.manifest.layers {
            self.verify_blob(&layer.digest)?;
        }
        for layer in config.iter().flat_map(|config| self.layer_names(&config.layers)) {
            self.verify_layer(&layer, Instant::now())?;
        }
        Ok(self.is_complete(name))
    }

    /// Returns whether all blobs and unpacked layers of an image are present. Shipped content needs only blobs.
    #[doc(hidden)]
    pub fn is_complete(&self, name: &str) -> bool {
        self.named(name).is_some_and(|resolved| {
            resolved.manifest.blobs().all(|blob| self.has_blob(&blob.digest))
                && self
                    .config_of(&resolved.manifest)
                    .is_ok_and(|config| is_shipped(name) || self.has_layers(&config.layers))
        })
    }

    /// Fetches the missing blobs of an image from `holders` or its registry, and unpacks its missing layers.
    pub async fn repair(&self, name: &str, holders: &[PeerId], fetch: &dyn Fetch) -> Result<(), ImageError> {
        let pull = self.pulling(name);
        let _guard = pull.mutex.lock().await;
        let Some(Entry { info, origin }) = self.entry(name) else { return self.damage(name).map_or(Ok(()), Err) };
        let (images, own) = (self.clone(), name.to_owned());
        let unpacked = blocking(move || {
            let Some(resolved) = images.named(&own) else { return Ok(false) };
            let config = images.config_of(&resolved.manifest)?;
            let _lease = images.lease(&resolved.digests, &resolved.manifest, Some(&config));
            images.unpack_all(&ImageLayer::all(&own, &resolved.manifest, &config))?;
            Ok(images.is_complete(&own))
        });
        match unpacked.await {
            Ok(true) => return Ok(()),
            Ok(false) | Err(ImageError::Missing(_)) => {}
            Err(error) => return Err(error),
        }
        let mut sources = Sources::new(self, name, holders, fetch, Purpose::Task).await?;
        if origin == Origin::Import {
            sources.registries.clear();
        }
        let pulled = self.pull_from_any(Digest::parse(&info.digest).as_ref(), &sources, &pull.progress).await;
        pulled.map_err(|error| self.with_damage(name, error))?;
        // Without the manifest, the other files could not be verified. Further damage causes another repair.
        let (images, own) = (self.clone(), name.to_owned());
        blocking(move || images.verify(&own)).await.map(drop)
    }

    /// Rewrites a damaged name file with the digest and size that the ledger records, or else deletes it. Blocks.
    #[doc(hidden)]
    pub fn restore_name(&self, name: &str, recorded: Option<(String, u64)>) -> Result<(), ImageError> {
        if !self.is_name_damaged(name) {
            return Ok(());
        }
        let file = self.name_file(name);
        let Some((digest, bytes)) = recorded else {
            tracing::warn!(file = %file.display(), "deleted a damaged image name; import or pull {name} again");
            return Ok(self.drop_name(name)?);
        };
        let resolved = Digest::parse(&digest).and_then(|digest| self.resolved(&digest));
        let layers = resolved.iter().flat_map(|resolved| &resolved.manifest.layers).map(|layer| layer.digest.ring());
        let info = ImageInfo { name: name.to_owned(), digest, bytes, layers: layers.collect() };
        // The origin is lost. An imported image is never evicted, so that is the safe assumption.
        self.write_name(&Entry { info, origin: Origin::Import })?;
        tracing::warn!(file = %file.display(), "restored a damaged image name from the ledger");
        Ok(())
    }

    /// Completes when a read has found damage.
    #[doc(hidden)]
    pub async fn damage_found(&self) {
        self.0.damage.notified().await;
    }

    /// Returns an error that names the first damaged or missing file of a named image, if there is one.
    #[doc(hidden)]
    pub fn damage(&self, name: &str) -> Option<ImageError> {
        if self.is_name_damaged(name) {
            return Some(lost(&self.name_file(name)));
        }
        let missing = match self.follow_indexes(&Digest::parse(&self.get(name)?.digest)?) {
            Ok(resolved) => resolved.manifest.blobs().find(|blob| !self.has_blob(&blob.digest))?.digest.clone(),
            Err(missing) => missing?,
        };
        Some(lost(&self.blob_file(&missing)))
    }

    /// Prefixes the error of a failed pull with the damage that made the pull necessary.
    pub(super) fn with_damage(&self, name: &str, error: ImageError) -> ImageError {
        match self.damage(name) {
            Some(damage) => ImageError::Missing(format!("{damage}; {error}")),
            None => error,
        }
    }
}
