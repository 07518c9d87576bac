//! Files and read-only directories that ship with an app.
//!
//! Shipped content is stored as an image of the app's namespace, so machines fetch, verify and repair it as they do
//! layers. The image's name is `rialto-files/APP/PATH:DIGEST`, and its layers hold one top-level entry, [`ROOT`].
//!
//! # Invariants
//!
//! - Shipped content is an image in the namespace's store, named by its own digest. It never comes from a registry and
//!   is never evicted. `view/shipped.rs` decides which versions stay, and on which machines.

use serde::{Deserialize, Serialize};

use super::container::{VALUE_BYTES_MAX, path_fault};
use super::volume::{Mounts, NAME_BYTES_MAX};

/// The maximum size of one shipped file or directory, in bytes.
pub const BYTES_MAX: u64 = 512 << 20;
/// The maximum number of files, directories and links in one shipped directory.
pub const ENTRIES_MAX: usize = 100_000;
/// The name of the shipped file or directory in its layers.
pub const ROOT: &str = "content";
/// The architecture in the image's configuration. Every machine accepts it.
pub const ARCHITECTURE: &str = "any";
/// The number of machines that keep shipped content.
pub const COPIES: usize = 3;
/// The subject of the error in a cluster that has older peers.
pub const FEATURE: &str = "shipping files with an app";

const PREFIX: &str = "rialto-files/";
/// The maximum length of a [`slug`]. It leaves room for the prefix of a volume's name.
const SLUG_BYTES_MAX: usize = NAME_BYTES_MAX - 8;

/// A mount of shipped content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, Build)]
#[non_exhaustive]
pub struct ShippedMount {
    /// The absolute path in the container.
    pub path: String,
    /// The local path, relative to the app file or to `~`.
    pub source: String,
    /// The SHA-256 digest of the content's manifest, in hexadecimal.
    pub digest: String,
    #[serde(default)]
    pub read_only: bool,
    /// For a file that any service writes, the place of the copy that tasks see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<WritableCopy>,
    /// For a one-off task, the app of its base service if the content has shipped with that app.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
}

/// The place of a shipped file's writable copy. Versions with the same bytes share one copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum WritableCopy {
    /// In the volume that is mounted at the same path. The file's name is the digest.
    Volume,
    /// On each machine that runs a task.
    Machine,
}

impl ShippedMount {
    /// The name of the image that holds the content.
    pub fn image(&self, app: &str) -> String {
        self.image_of_version(app, &self.digest)
    }

    /// The name of the image that holds any version of the same path.
    pub fn image_of_version(&self, app: &str, digest: &str) -> String {
        image_name(self.app.as_deref().unwrap_or(app), &self.source, digest)
    }

    /// Returns an error message if the mount is invalid. `mounts` are all mounts of its service.
    pub(super) fn fault(&self, mounts: &Mounts) -> Option<String> {
        let has_volume = mounts.volumes.iter().any(|volume| volume.path == self.path && volume.name.is_some());
        let message = match self.copy {
            _ if self.path.trim_matches('/').is_empty() => "cannot mount over the container's root directory",
            _ if self.source.len() > VALUE_BYTES_MAX => "the local path is too long",
            _ if !is_digest(&self.digest) => "shipped content needs a digest of 64 hexadecimal digits",
            None if !self.read_only => "a writable shipped file needs a place for its copy",
            Some(WritableCopy::Volume) if !has_volume => "a shipped file lacks the volume for its copy",
            _ => return path_fault(&self.path),
        };
        Some(message.into())
    }
}

/// The name of the image that holds one version of a local path.
pub fn image_name(app: &str, source: &str, digest: &str) -> String {
    // The hash separates paths that differ only in case.
    format!("{PREFIX}{app}/{}-{}:{digest}", slug(source).to_ascii_lowercase(), short_hash(source))
}

/// Whether an image name, with or without its tag, is reserved for shipped content.
pub fn is_shipped(image: &str) -> bool {
    image.starts_with(PREFIX)
}

/// The digest in the name of shipped content, in hexadecimal.
pub fn digest_in(image: &str) -> Option<&str> {
    image.strip_prefix(PREFIX)?.rsplit_once(':').map(|(_, digest)| digest).filter(|digest| is_digest(digest))
}

/// The app in the name of shipped content, and the part of the name that all versions of the path share.
#[doc(hidden)]
pub fn app_and_path(image: &str) -> Option<(&str, &str)> {
    let (app, _) = image.strip_prefix(PREFIX)?.split_once('/')?;
    Some((app, image.rsplit_once(':')?.0))
}

/// Converts a local path to a part of a name. Different paths give different results, which never change, because
/// volumes are found by them.
#[doc(hidden)]
pub fn slug(source: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_plain = |part: &str| {
        part.chars().all(is_allowed) && !part.contains("--") && !part.starts_with('-') && !part.ends_with('-')
    };
    let plain = source.strip_prefix("./").filter(|rest| rest.split('/').all(is_plain));
    if let Some(plain) = plain.map(|rest| rest.replace('/', "--")).filter(|plain| plain.len() <= SLUG_BYTES_MAX) {
        return plain;
    }
    let last = source.rsplit('/').next().unwrap_or_default().trim_matches(['.', '~']);
    let last: String = last.chars().filter(|c| is_allowed(*c)).take(SLUG_BYTES_MAX - 11).collect();
    // No plain slug has three hyphens in a row.
    format!("{}---{}", if last.is_empty() { "root" } else { &last }, short_hash(source))
}

fn short_hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..8].to_string()
}

fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::model::limits::is_image_name;
    use crate::model::volume::name_fault;

    #[test]
    fn different_paths_get_different_valid_names() {
        assert_eq!([slug("./data"), slug("./public/system")], ["data", "public--system"]);
        let long = format!("./{}", "a".repeat(200));
        let sources =
            [".", "..", "~", "./a/b", "./a--b", "./a-/b", "./a/-b", "../a", "~/a", "./a", "./A", "./é", &long];
        let digest = "0".repeat(64);
        let volumes: BTreeSet<String> = sources.iter().map(|source| format!("file-{}", slug(source))).collect();
        let images: BTreeSet<String> = sources.iter().map(|source| image_name("shop", source, &digest)).collect();
        assert_eq!((volumes.len(), images.len()), (sources.len(), sources.len()));
        assert!(volumes.iter().all(|name| name_fault(name).is_none()), "{volumes:?}");
        for image in &images {
            assert!(is_image_name(image) && digest_in(image) == Some(digest.as_str()), "{image}");
            assert_eq!(app_and_path(image).map(|(app, _)| app), Some("shop"));
        }
    }
}
