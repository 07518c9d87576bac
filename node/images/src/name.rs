//! Validates and parses image references.

use rialto_data::model::app::registry_of;

use super::ImageError;
use super::blob::Digest;

/// The maximum length of a reference with tag and digest. It must fit into a file name with an extension.
const BYTES_MAX: usize = 240;
/// The name of Docker Hub, the conventional registry for references without a host.
pub const DOCKER_HUB: &str = "docker.io";

/// Validates an image reference: lower-case letters, digits and `._-/:`, optionally followed by `@DIGEST`. Only the tag
/// may contain upper-case letters.
pub fn check_name(name: &str) -> Result<(), ImageError> {
    let (bare, digest) = name.split_once('@').map_or((name, None), |(bare, digest)| (bare, Some(digest)));
    let (path, tag) = split_tag(bare);
    let in_path = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-/:".contains(c);
    let in_tag = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_good = name.len() <= BYTES_MAX
        && path.chars().all(in_path)
        && tag.is_none_or(|tag| !tag.is_empty() && tag.chars().all(in_tag))
        && digest.is_none_or(|digest| Digest::parse(digest).is_some())
        && path.starts_with(|c: char| c.is_ascii_alphanumeric())
        && path.split('/').all(|word| !word.is_empty() && word != "." && word != "..");
    match name {
        "host" => Err(ImageError::Invalid(
            "the image name `host` is reserved for the machine's own programs; choose another name".into(),
        )),
        _ if is_good => Ok(()),
        _ => Err(ImageError::Invalid(format!("invalid image name {name:?}; use only a-z, 0-9 and . _ - / :"))),
    }
}

/// Strips the `docker.io/` and `library/` prefixes that other tools add to short names.
pub fn familiar(name: &str) -> &str {
    let bare = name.strip_prefix(DOCKER_HUB).and_then(|rest| rest.strip_prefix('/'));
    bare.map_or(name, |bare| bare.strip_prefix("library/").unwrap_or(bare))
}

/// Returns `NAME@DIGEST`, the name to use when `name` already refers to another image.
pub fn with_digest(name: &str, digest: &Digest) -> String {
    let bare = name.split_once('@').map_or(name, |(bare, _)| bare);
    format!("{bare}@{digest}")
}

/// A parsed image reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// `HOST[:PORT]`, or `None` if the reference names no registry.
    pub registry: Option<String>,
    pub repository: String,
    /// The digest if the reference has one, otherwise the tag.
    pub version: String,
    /// The digest in the reference, if any.
    pub digest: Option<Digest>,
}

impl Reference {
    /// Parses `[HOST[:PORT]/]REPOSITORY[:TAG][@DIGEST]`. As in Docker, the first component is a host if it has a dot or
    /// a port, or is `localhost`.
    pub fn parse(name: &str) -> Result<Self, ImageError> {
        check_name(name)?;
        let (bare, digest) = name.split_once('@').map_or((name, None), |(bare, digest)| (bare, Digest::parse(digest)));
        let (path, tag) = split_tag(bare);
        let (registry, repository) = match registry_of(path) {
            Some(host) => (Some(host.to_owned()), &path[host.len() + 1..]),
            None => (None, path),
        };
        if repository.contains(':') {
            return Err(ImageError::Invalid(format!(
                "invalid image name {name:?}: the repository must not contain a colon"
            )));
        }
        let version = digest.as_ref().map_or_else(|| tag.unwrap_or("latest").to_owned(), Digest::to_string);
        Ok(Self { registry, repository: repository.to_owned(), version, digest })
    }

    /// Returns this reference at `registry`. On Docker Hub, official images get the prefix `library/`.
    pub fn at(&self, registry: &str) -> Self {
        let mut there = Self { registry: Some(registry.to_owned()), ..self.clone() };
        if registry == DOCKER_HUB && !there.repository.contains('/') {
            there.repository = format!("library/{}", there.repository);
        }
        there
    }
}

/// Splits off the tag, which starts at a colon after the last slash.
fn split_tag(bare: &str) -> (&str, Option<&str>) {
    match bare.rsplit_once(':') {
        Some((path, tag)) if !tag.contains('/') => (path, Some(tag)),
        _ => (bare, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_and_path_traversal_are_rejected() {
        let digest = Digest::of(b"");
        for good in ["web", "web:1", "registry.example/shop/web:1.2-RC_3", &format!("web@{digest}")] {
            assert!(check_name(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "host",
            "../x",
            "a/../b",
            "/a",
            "a//b",
            "A",
            "a b",
            "a+b",
            ".",
            "a/.",
            "web:",
            "web@",
            "web@sha256:1",
            "web@../../x",
            &"a".repeat(300),
        ] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_docker_hub_prefix_is_stripped() {
        for (name, short) in [
            ("docker.io/library/redis:7", "redis:7"),
            ("docker.io/a/b", "a/b"),
            ("r.example/library/x", "r.example/library/x"),
        ] {
            assert_eq!(familiar(name), short);
        }
    }

    #[test]
    fn a_host_has_a_dot_or_a_port() {
        let digest = Digest::of(b"").to_string();
        let read = |name: &str| {
            let Reference { registry, repository, version, .. } = Reference::parse(name).unwrap();
            (registry.unwrap_or_default(), repository, version)
        };
        let is = |host: &str, repository: &str, version: &str| (host.into(), repository.into(), version.into());
        assert_eq!(read("web"), is("", "web", "latest"));
        assert_eq!(read("shop/web:1"), is("", "shop/web", "1"));
        assert_eq!(read("localhost/web"), is("localhost", "web", "latest"));
        assert_eq!(read("r.example:5000/a/b:V2"), is("r.example:5000", "a/b", "V2"));
        assert_eq!(read(&format!("r.example/a:1@{digest}")), is("r.example", "a", &digest));
        assert!(Reference::parse("a:1/b:2").is_ok() && Reference::parse("a/b:1:2").is_err());
        let hub = Reference::parse("redis:7").unwrap().at(DOCKER_HUB);
        assert_eq!((hub.registry.as_deref(), hub.repository.as_str()), (Some("docker.io"), "library/redis"));
    }
}
