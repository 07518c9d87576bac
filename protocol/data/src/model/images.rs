//! The names of image builds.
//!
//! A *build* is one digest of a tag. Machines store the newest build under the tag, and earlier ones as `TAG@DIGEST`.

use crate::base::ids::PeerId;

/// Separates the repository from the ID in the name of an image that a deploy built.
pub const BUILD_TAG: &str = ":build-";
/// The number of digits of that ID.
pub const BUILD_ID_DIGITS: usize = 12;
/// The entry in the layers of an `image` record that marks an imported image. The record and its request are closed
/// types. Peers of protocol 3 see a layer that nobody asks for.
pub const IMPORT_MARK: u64 = u64::MAX;

/// The start of the error of an image that no peer or registry has delivered. Claims and rollouts carry errors as
/// text, and released peers use the same words.
#[doc(hidden)]
pub const PULL_FAILED: &str = "cannot pull the image";

/// Whether the reason of a task, a rollout or a change is a failed pull, which does not show that the image is bad.
#[doc(hidden)]
pub fn is_pull_failure(reason: &str) -> bool {
    reason.contains(PULL_FAILED)
}

/// A name without its digest.
#[doc(hidden)]
pub fn without_digest(image: &str) -> &str {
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
#[doc(hidden)]
pub fn built_repository(image: &str) -> Option<&str> {
    let (repository, id) = image.rsplit_once(BUILD_TAG)?;
    (id.len() == BUILD_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(repository)
}

/// The start of a digest, for messages.
#[doc(hidden)]
pub fn short(digest: &str) -> String {
    digest.trim_start_matches("sha256:").chars().take(12).collect()
}

impl super::ServiceSpec {
    /// Returns an error message if the service follows its image and cannot.
    #[doc(hidden)]
    pub fn follow_image_fault(&self) -> Option<&'static str> {
        if !(1_000..=30 * 86_400_000).contains(&self.options().follow_image_ms?) {
            return Some("the time between lookups must be from 1 s to 30 days");
        }
        let is_fixed = self.image == "host" || digest_of(&self.image).is_some();
        is_fixed.then_some("only a tag can be followed, and this image never changes")
    }
}

/// One digest of a tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Build)]
#[non_exhaustive]
pub struct ImageBuild {
    /// The tag for its newest build, and `TAG@DIGEST` for the others.
    pub name: String,
    pub digest: String,
    /// Whether the tag stands for this build.
    pub is_newest: bool,
    /// Whether it may exist nowhere outside the cluster.
    pub is_imported: bool,
    /// When a user imported or pulled it, in ms since the Unix epoch, or 0.
    pub brought_at: u64,
    /// Whether it may be deleted unless an app or a recent revision names it.
    pub is_superseded: bool,
    /// The reachable machines that have it.
    pub holders: Vec<PeerId>,
    /// The machines that must fetch it to complete its copies.
    pub wanted_on: Vec<PeerId>,
    /// The machines that must store it as `name`, because the tag has moved.
    pub misnamed_on: Vec<PeerId>,
    /// Whether this machine has one of the copies that must stay.
    pub is_kept_here: bool,
    /// Its names on this machine.
    pub local_names: Vec<String>,
    /// The digests under the tag on this machine whose import or pull is already in the ledger.
    pub recorded_here: Vec<String>,
}
