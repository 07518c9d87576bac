//! Reads the `docker save` format: a `manifest.json` that lists configurations and layers by file name.

use std::collections::BTreeMap;

use serde_json::json;

use super::go_json::{Document, Value};
use super::manifest::BlobRef;
use super::{ImageError, LAYERS_MAX};

/// One image of an archive.
#[derive(Debug)]
pub struct Saved {
    config: String,
    repo_tags: Vec<String>,
    layers: Vec<String>,
}

/// Parses `manifest.json` and returns its images.
pub fn read(manifest: &[u8]) -> Result<Vec<Saved>, ImageError> {
    let document = Document::parse("manifest.json", manifest)?;
    let all = document.root().list()?.iter().map(Saved::read).collect::<Result<Vec<_>, _>>()?;
    if all.is_empty() {
        return Err(ImageError::Invalid("manifest.json in the archive lists no image".into()));
    }
    Ok(all)
}

impl Saved {
    fn read(entry: &Value<'_>) -> Result<Self, ImageError> {
        Ok(Self {
            config: entry.field("Config")?.text()?,
            repo_tags: entry.field("RepoTags")?.texts()?,
            layers: entry.field("Layers")?.texts()?,
        })
    }

    /// Returns the image's tags in the archive.
    pub fn names(&self) -> &[String] {
        &self.repo_tags
    }

    /// Builds the equivalent OCI manifest. `files` holds the received files by path.
    pub fn manifest(&self, files: &BTreeMap<String, BlobRef>) -> Result<Vec<u8>, ImageError> {
        if self.layers.len() > LAYERS_MAX {
            let count = self.layers.len();
            return Err(ImageError::Invalid(format!("the image has {count} layers; 1 to {LAYERS_MAX} are supported")));
        }
        let find = |path: &String| {
            clean(path)
                .and_then(|path| files.get(&path))
                .ok_or_else(|| ImageError::Invalid(format!("the archive lacks {path}, which its manifest lists")))
        };
        let of = |kind: &str, blob: &BlobRef| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": blob.digest.to_string(), "size": blob.bytes});
        let layers: Vec<_> =
            self.layers.iter().map(|path| Ok(of("layer.v1.tar", find(path)?))).collect::<Result<_, ImageError>>()?;
        let manifest = json!({
            "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": of("config.v1+json", find(&self.config)?), "layers": layers,
        });
        Ok(manifest.to_string().into_bytes())
    }
}

/// Returns a path of the archive without `.`, `..` and needless slashes, or `None` if it points outside the archive.
pub fn clean(path: &str) -> Option<String> {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}
