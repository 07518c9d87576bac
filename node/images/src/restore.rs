//! Stores the images of a cluster backup. They are unpacked when a task first needs them.

use std::fs;
use std::io::Read;

use rialto_data::model::images::ImageBuild;

use super::blob::{Digest, receive};
use super::{ImageError, Images};

impl Images {
    /// Verifies and stores a blob. Blocks.
    #[doc(hidden)]
    pub fn restore_blob(&self, digest: &str, content: &mut dyn Read) -> Result<u64, ImageError> {
        let digest = Digest::parse(digest).ok_or_else(|| ImageError::Invalid(format!("{digest:?} is no digest")))?;
        let incoming = self.incoming()?;
        let temporary = incoming.path().join("blob");
        let bytes = receive(content, &temporary, &digest, u64::MAX)?;
        fs::rename(temporary, self.blob_file(&digest))?;
        Ok(bytes)
    }

    /// Names an image whose blobs are stored, and keeps it like an import. It is durable on return. Blocks.
    #[doc(hidden)]
    pub fn restore_build(&self, name: &str, digest: &str) -> Result<(), ImageError> {
        let mut build = ImageBuild::default();
        (build.name, build.digest) = (name.into(), digest.into());
        (build.is_imported, build.is_kept_here) = (true, true);
        self.name_build(&build)
    }
}
