//! Reads the `docker save` format: a `manifest.json` that lists configurations and layers by file name.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::manifest::{BlobRef, document};
use super::{ImageError, LAYERS_MAX};

/// One image of an archive.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Saved {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Parses `manifest.json` and returns its images.
pub fn read(manifest: &[u8]) -> Result<Vec<Saved>, ImageError> {
    let all: Vec<Saved> = document("manifest.json", manifest)?;
    if all.is_empty() {
        return Err(ImageError::Invalid("manifest.json in the archive lists no image".into()));
    }
    Ok(all)
}

impl Saved {
    /// Returns the image's tags in the archive.
    pub fn names(&self) -> &[String] {
        self.repo_tags.as_deref().unwrap_or_default()
    }

    /// Builds the equivalent OCI manifest. `files` holds the received files by path.
    pub fn manifest(&self, files: &BTreeMap<String, BlobRef>) -> Result<Vec<u8>, ImageError> {
        if self.layers.len() > LAYERS_MAX {
            let count = self.layers.len();
            return Err(ImageError::Invalid(format!("the image has {count} layers; 1 to {LAYERS_MAX} are supported")));
        }
        let find = |path: &String| {
            files
                .get(path)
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

/// Returns whether a path can be part of a `docker save` image. The import keeps no other file.
pub fn is_part(path: &[&str]) -> bool {
    let is_hex = |text: &str| text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit());
    match path {
        // Jib's name for the configuration.
        ["config.json"] => true,
        [file] => {
            // The names that Docker and compatible tools use.
            let ends = [".json", ".tar", ".tar.gz"].iter().find_map(|end| file.strip_suffix(end));
            ends.or_else(|| file.strip_prefix("sha256:")).is_some_and(is_hex)
        }
        [dir, "layer.tar"] => is_hex(dir),
        _ => false,
    }
}
