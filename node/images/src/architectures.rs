//! Asks an image's registry for which CPU architectures the image is built.

use std::collections::BTreeSet;

use futures::StreamExt;

use super::Images;
use super::blob::Digest;
use super::fetch::Sources;
use super::go_json::Document;
use super::manifest::{BlobRef, Manifest, is_index};
use super::platform::Platform;
use super::throttle::{Purpose, Throttled};

impl Images {
    /// Returns the Linux architectures of an image, or `None` if no registry reveals them. Without a digest, the name
    /// is resolved first.
    #[doc(hidden)]
    pub async fn architectures(&self, name: &str, digest: Option<&str>) -> Option<BTreeSet<String>> {
        let sources = Sources::new(self, name, &[], &(), Purpose::Lookup).await.ok()?;
        for registry in sources.in_turn() {
            if let Some(platforms) = platforms(registry, digest.and_then(Digest::parse)).await {
                let linux = platforms.into_iter().filter(|platform| platform.os == "linux");
                // A platform without an architecture may be for any, so the result is then unknown.
                return linux.map(|platform| platform.architecture).collect();
            }
        }
        None
    }
}

async fn platforms(registry: &Throttled, digest: Option<Digest>) -> Option<Vec<Platform>> {
    let digest = match digest {
        Some(digest) => digest,
        None => registry.resolve().await.ok()?,
    };
    let document = registry.manifest(&digest).await.ok()?;
    if is_index(&document) {
        let index = Document::parse("index", &document).ok()?;
        let entries = index.root().field("manifests").ok()?.list().ok()?;
        return entries.iter().map(|entry| Platform::read(&entry.field("platform").ok()?).ok()).collect();
    }
    let config = configuration(registry, &Manifest::read(&document).ok()?.config).await?;
    Some(vec![Platform::of_config(&config).ok()?])
}

/// Downloads and verifies an image's configuration. Parsing the manifest has already limited its size.
async fn configuration(throttled: &Throttled, config: &BlobRef) -> Option<Vec<u8>> {
    let (_, mut chunks) = throttled.registry.blob(&config.digest, 0, throttled.limits()).await.ok()?;
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        bytes.extend_from_slice(&chunk.ok()?);
        if bytes.len() as u64 > config.bytes {
            return None;
        }
    }
    (Digest::of(&bytes) == config.digest).then_some(bytes)
}
