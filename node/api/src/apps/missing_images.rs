//! Rejects a deploy or a rollback that would replace a service's image with one that its registry does not have.
//!
//! Only the registry's own "not found" rejects a deploy. The registry may be unreachable from this peer, or deny it
//! access, while other machines can pull the image. A new app is accepted too, because it has no tasks to lose.

use std::time::Duration;

use rialto_node_images::LookupError;
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::model::app::registry_of;
use rialto_protocol::model::{AppSpec, PullPolicy};
use rialto_protocol::view::View;

use super::HOST;
use super::resolve::Lookups;
use crate::Shared;
use crate::http::error::Problem;

/// The timeout of each lookup. It is short because the client may already have waited for a slow registry, but it
/// outlasts the wait for a silent mirror.
const TIMEOUT: Duration = Duration::from_secs(7);

impl Shared {
    /// Checks the unresolved images of a resolved spec. Names in `known` are not looked up again.
    pub async fn check_images(&self, app: &str, spec: &AppSpec, mut known: Lookups) -> Result<(), Problem> {
        if spec.services.values().all(|service| service.image == HOST || service.image_digest.is_some()) {
            return Ok(());
        }
        let replaced = || async {
            let (app, spec) = (app.to_owned(), spec.clone());
            let found = self.read(move |view| replacements(&view, &app, &spec));
            found.await
        };
        let at_registry = |image: &String| match registry_of(image) {
            Some(_) => Some(image.clone()),
            None => self.images.whole_name(image),
        };
        let names = replaced().await?.into_iter().filter_map(|(_, image)| at_registry(&image));
        let unknown = names.filter(|name| !known.contains_key(name)).collect();
        known.extend(self.query_registries(unknown, TIMEOUT).await);
        // The image may have been imported in the meantime.
        let (mut first, mut faults) = (None, Vec::new());
        for (service, image) in replaced().await? {
            if let Some(Err(LookupError::NotFound(reason))) = at_registry(&image).and_then(|name| known.get(&name)) {
                faults.push(format!("the image {image} of {app}.{service} does not exist ({reason})"));
                first.get_or_insert(service);
            }
        }
        let Some(service) = first else { return Ok(()) };
        Err(Problem::new(ErrorCode::Unplaceable, format!("{}; nothing was changed", listed(faults)))
            .at(format!("spec.services.{service}.image"))
            .hint("check the name and the tag, or push or import the image first"))
    }

    /// Checks the registry images of the revision that a rollback brings back, if no machine has them. The brain checks
    /// the other images.
    pub async fn check_rollback_images(&self, app: &str, spec: AppSpec) -> Result<(), Problem> {
        let app = app.to_owned();
        let absent = self.read(move |view| {
            let current = view.app_spec(&app);
            let pinned = spec.services.iter().filter_map(|(name, service)| {
                let (image, digest) = (&service.image, service.image_digest.as_ref()?);
                let now = current.as_ref().and_then(|current| current.services.get(name));
                let is_held = now.is_some_and(|now| now.image_digest.as_ref() == Some(digest))
                    || view.image_builds(image).iter().any(|build| build.digest == *digest);
                let is_pulled = service.replicas > 0 && registry_of(image).is_some() && !image.contains('@');
                (is_pulled && !is_held).then(|| format!("{image}@{digest}"))
            });
            pinned.collect()
        });
        let mut faults = Vec::new();
        for (image, result) in self.query_registries(absent.await?, TIMEOUT).await {
            let reason = match result {
                Err(LookupError::NotFound(reason)) => reason,
                // Podman and buildah give this host to images that are in no registry.
                Err(LookupError::Unreachable(reason)) if registry_of(&image) == Some("localhost") => reason,
                _ => continue,
            };
            faults.push(format!("the image {image} no longer exists ({reason})"));
        }
        if faults.is_empty() {
            return Ok(());
        }
        let message = format!("cannot roll back: {}; nothing was changed", listed(faults));
        Err(Problem::invalid(message).at("to").hint("push or import it again, or choose another revision"))
    }
}

/// Returns the services and images that would replace existing tasks, if the image is unresolved and on no machine.
fn replacements(view: &View<'_>, app: &str, spec: &AppSpec) -> Vec<(String, String)> {
    let Some(current) = view.app(app).map(|app| app.spec.services) else { return Vec::new() };
    // A new service may be a renamed one.
    let removes = current.iter().any(|(name, service)| service.replicas > 0 && !spec.services.contains_key(name));
    let is_in_cluster = |image: &str| {
        let has_digest = |(_, digest): (&str, &str)| view.images().iter().any(|row| row.digest == digest);
        view.has_image(image) || image.split_once('@').is_some_and(has_digest)
    };
    let replacing = spec.services.iter().filter(|(name, service)| {
        current.get(*name).map_or(removes, |old| old.replicas > 0 && old.image != service.image)
            && service.replicas > 0
            && service.image != HOST
            && service.image_digest.is_none()
            && service.pull != PullPolicy::Never
            && !is_in_cluster(&service.image)
    });
    replacing.map(|(name, service)| (name.clone(), service.image.clone())).collect()
}
