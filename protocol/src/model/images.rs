//! The names of image builds.
//!
//! A *build* is one digest of a tag. Machines store the newest build under the tag, and earlier ones as `TAG@DIGEST`.

/// Separates the repository from the ID in the name of an image that a deploy built.
pub const BUILD_TAG: &str = ":build-";
/// The number of digits of that ID.
pub const BUILD_ID_DIGITS: usize = 12;
/// The entry in the layers of an `image` record that marks an imported image. The record and its request are closed
/// types. Peers of protocol 3 see a layer that nobody asks for.
pub const IMPORT_MARK: u64 = u64::MAX;

/// A name without its digest.
pub(crate) fn without_digest(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

/// The part of a name that all builds of a tag share. `web` and `web:latest` are one tag.
pub fn tag_of(image: &str) -> &str {
    let name = without_digest(image);
    name.strip_suffix(":latest").unwrap_or(name)
}

/// The digest in a name, if it has one.
pub fn digest_of(image: &str) -> Option<&str> {
    image.split_once('@').map(|(_, digest)| digest)
}

/// The repository of an image that a deploy built.
pub(crate) fn built_repository(image: &str) -> Option<&str> {
    let (repository, id) = image.rsplit_once(BUILD_TAG)?;
    (id.len() == BUILD_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(repository)
}

/// The start of a digest, for messages.
pub(crate) fn short(digest: &str) -> String {
    digest.trim_start_matches("sha256:").chars().take(12).collect()
}
