//! Decides which services are built, and gives them their images.
//!
//! A built image is named `REPOSITORY:build-ID`. Changed sources therefore give a new revision, and a rollback still
//! finds the earlier image.

use std::collections::BTreeMap;

use rialto_protocol::compose::build::Build;
use rialto_protocol::model::images::{BUILD_ID_DIGITS, BUILD_TAG};
use rialto_protocol::model::{AppSpec, PullPolicy};

/// The builds of an app, by service.
pub type Builds = BTreeMap<String, Build>;

/// Names the images of the services that have only `build`, as Compose does.
pub fn name_images(app: &str, spec: &mut AppSpec, builds: &Builds) {
    for (name, service) in &mut spec.services {
        if builds.get(name).is_some_and(|build| build.image.is_none()) {
            service.image = format!("{app}-{name}").to_ascii_lowercase();
            service.pull = PullPolicy::Never;
        }
    }
}

/// The builds in the order of `depends_on`, because one image may be the base of another.
pub fn in_order(spec: &AppSpec, builds: &Builds) -> Vec<(String, Build)> {
    let mut left = builds.clone();
    let mut ordered = Vec::new();
    loop {
        let is_free = |name: &&String| {
            spec.services.get(*name).is_none_or(|one| one.depends_on.keys().all(|other| !left.contains_key(other)))
        };
        let Some(next) = left.keys().find(is_free).or(left.keys().next()).cloned() else { return ordered };
        ordered.extend(left.remove_entry(&next));
    }
}

/// Whether only a build can give a service its image.
pub fn is_required(build: &Build) -> bool {
    build.image.is_none() || build.is_forced
}

/// The image that an earlier deploy built for a service.
pub fn earlier_build(spec: &AppSpec, deployed: Option<&AppSpec>, service: &str) -> Option<String> {
    let now = &spec.services.get(service)?.image;
    let before = &deployed?.services.get(service)?.image;
    before.strip_prefix(repository(now))?.starts_with(BUILD_TAG).then(|| before.clone())
}

/// Gives a built image to its service, and to the services without `build` that name the same image.
pub fn use_image(spec: &mut AppSpec, builds: &Builds, service: &str, image: &str) {
    let Some(named) = spec.services.get(service).map(|service| service.image.clone()) else { return };
    for (name, spec) in &mut spec.services {
        if name == service || (is_same(&spec.image, &named) && !builds.contains_key(name)) {
            spec.image = image.into();
            spec.pull = PullPolicy::Never;
        }
    }
}

/// The name of one build of the image `named`. `id` is hexadecimal.
pub fn built_name(named: &str, id: &str) -> String {
    format!("{}{BUILD_TAG}{}", repository(named), id.get(..BUILD_ID_DIGITS).unwrap_or(id))
}

pub fn is_same(one: &str, other: &str) -> bool {
    one.strip_suffix(":latest").unwrap_or(one) == other.strip_suffix(":latest").unwrap_or(other)
}

/// An image name without its tag and digest.
pub fn repository(image: &str) -> &str {
    let image = image.split_once('@').map_or(image, |(name, _)| name);
    image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(image, |(repository, _)| repository)
}
