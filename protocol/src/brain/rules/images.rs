//! The images that a service's tasks need, and whether a machine can provide them.

use super::terms::{HOST_IMAGE, digest_to_run};
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::ledger::index::images::ImageCopy;
use crate::membership::State;
use crate::model::images::digest_of;
use crate::model::{PullPolicy, ServiceSpec};

/// An image that a service names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NamedImage {
    pub name: String,
    /// `None` stands for the newest build of the tag.
    pub digest: Option<String>,
}

impl NamedImage {
    fn new(name: &str, pinned: Option<String>) -> Self {
        Self { name: name.into(), digest: pinned.or_else(|| digest_of(name).map(Into::into)) }
    }

    /// The images of a service and of its `pre_start` steps. `pinned` is the digest of the service's own.
    pub fn all_of(service: &ServiceSpec, pinned: Option<String>) -> Vec<Self> {
        let steps = service.container.pre_start.iter().filter_map(|step| step.image.as_deref());
        let steps = steps.filter(|image| *image != service.image).map(|image| Self::new(image, None));
        let all = std::iter::once(Self::new(&service.image, pinned)).chain(steps);
        all.filter(|image| image.name != HOST_IMAGE).collect()
    }

    /// The copies of this build, including those on machines that are down.
    pub fn copies<'a>(&self, env: &'a Env, namespace: &str) -> Vec<ImageCopy<'a>> {
        let index = env.state.index();
        let newest = || index.newest_build(namespace, &self.name).map(|copy| copy.image.digest.clone());
        let Some(digest) = self.digest.clone().or_else(newest) else { return Vec::new() };
        index.copies_of(namespace, &self.name).filter(|copy| copy.image.digest == digest).collect()
    }
}

/// The images that a deployed service's tasks run.
pub(crate) fn images_to_run(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> Vec<NamedImage> {
    let pinned = (service.image != HOST_IMAGE).then(|| digest_to_run(env, app, name, service));
    NamedImage::all_of(service, pinned.flatten())
}

/// Like [`images_to_run`], and also the service's shipped content.
pub(crate) fn images_to_start(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> Vec<NamedImage> {
    let shipped = service.container.mounts.shipped.iter().map(|mount| NamedImage::new(&mount.image(&app.name), None));
    images_to_run(env, app, name, service).into_iter().chain(shipped).collect()
}

pub(crate) fn is_reachable(env: &Env, peer: &PeerId) -> bool {
    env.peers.members().state(peer) <= State::Suspect
}

/// An image that a service needs and that only unreachable machines have, with those machines.
pub(crate) fn stranded_image(env: &Env, app: &AppId, name: &str) -> Option<(String, Vec<PeerId>)> {
    if env.state.index().images.is_empty() {
        return None;
    }
    let service = env.state.documents().get(app)?.spec.services.get(name)?;
    images_to_start(env, app, name, service).into_iter().find_map(|image| {
        let copies = image.copies(env, &app.namespace);
        let never_pulls = image.name == service.image && service.pull == PullPolicy::Never;
        let is_stranded = !copies.is_empty()
            && copies.iter().all(|copy| !is_reachable(env, &copy.peer))
            && (never_pulls || copies.iter().any(ImageCopy::is_imported));
        is_stranded.then(|| (image.name, copies.iter().map(|copy| copy.peer).collect()))
    })
}
